//! The simulator is deterministic, and random runs of every feature pass. Past bugs have scripted scenarios: `sim/src/regressions`.
//! `deploy/scripts/test.sh simulator` runs some more seeds; for a campaign see the README.

use clap::ValueEnum;
use hayloft_loadtest::sim::{
    Dishonesty, Encryption, Members, Options, Redundancy, Report, Workload, simulate,
};
use std::ops::Range;
use std::process::Command;

/// Seeds that run each time, and for how many virtual seconds. The first runs with all tests.
const FIRST: u64 = 1_000;
const OTHERS: Range<u64> = 1_001..1_006;
/// A seed that plans a second machine for a token, and a removal.
const JOINING: u64 = 1;
/// A seed whose feed has a webhook and replication, and one whose feed is trimmed to a single event.
const WITH_TARGETS: u64 = 5;
const WITH_TRIMMING: u64 = 16;
/// A seed that fills its disks, and one that restores from a recovery point.
const FILLING: u64 = 1_001;
const RESTORING: u64 = 1_001;
const SECONDS: u64 = 5;
/// Any change of timing changes what a seed does, so a test's seed is only where the search for a suitable run begins.
const SEARCHED_SEEDS: u64 = 100;

fn options(seed: u64) -> Options {
    Options { seed, seconds: Some(SECONDS), ..Options::default() }
}

/// Runs a seed, which must pass.
fn run(options: &Options) -> Report {
    let report = simulate(options);
    assert!(
        report.passed(),
        "seed {} fails:\n{}replay with: hayloft-loadtest sim {}",
        options.seed,
        report.explain(3),
        options.arguments()
    );
    report
}

/// Runs seeds from that of `options` onwards, until `missing` returns nothing for one. Every run must pass.
fn search<'a>(mut options: Options, mut missing: impl FnMut(&Report) -> Vec<&'a str>) -> Options {
    for _ in 0..SEARCHED_SEEDS {
        let missing = missing(&run(&options));
        if missing.is_empty() {
            return options;
        }
        println!("seed {} lacks {missing:?}", options.seed);
        options.seed += 1;
    }
    panic!("none of {SEARCHED_SEEDS} seeds does what the test needs");
}

fn not_done<'a>(report: &Report, operations: &[&'a str]) -> Vec<&'a str> {
    let is_missing = |operation: &&str| report.counts.get(*operation).is_none_or(|count| *count == 0);
    operations.iter().copied().filter(is_missing).collect()
}

/// Runs seeds until one has done all of these operations.
fn passes(first: Options, done: &[&str]) {
    search(first, |report| not_done(report, done));
}

fn plain(seed: u64) {
    passes(options(seed), &["put: ok"]);
}

fn conditional(seed: u64) {
    let options = Options { workload: Some(Workload::Conditional), ..options(seed) };
    passes(options, &["conditional put: ok"]);
}

fn versions(seed: u64) {
    let options = Options { workload: Some(Workload::Versions), ..options(seed) };
    passes(options, &["keep: ok", "remove version: ok"]);
}

/// With clients that use K2V, too.
fn items(seed: u64) {
    let options = Options { k2v: true, api: true, ..options(seed) };
    passes(options, &["s3 GET: ok", "k2v GET: ok", "k2v insert: ok", "k2v read: ok", "k2v follow: ok"]);
}

#[test]
fn acknowledged_writes_survive_faults() {
    plain(FIRST);
}

#[test]
fn conditional_and_plain_writes_have_one_order() {
    conditional(FIRST);
}

#[test]
fn versions_stay_until_they_are_deleted() {
    versions(FIRST);
}

#[test]
fn items_keep_concurrent_values_and_pollers_miss_nothing() {
    items(FIRST);
}

#[test]
fn deleting_makes_a_full_cluster_writable_with_any_number_of_copies() {
    for copies in 1..=3 {
        passes(Options { copies: Some(copies), fill: true, ..options(FILLING) }, &["space: writable again"]);
    }
}

/// With a change feed. `done` is what its consumers must have done besides reading.
fn with_feed(seed: u64, workload: &str, done: &[&str]) {
    let workload = Some(Workload::from_str(workload, false).expect("a workload"));
    passes(Options { feed: Some(true), workload, ..options(seed) }, &[&["feed: event"], done].concat());
}

#[test]
fn a_webhook_and_a_replica_get_every_write() {
    with_feed(WITH_TARGETS, "objects", &["webhook: event", "replication: put", "feed: waiter woke"]);
}

#[test]
fn trimmed_events_are_reported_as_gaps_and_deleted() {
    with_feed(WITH_TRIMMING, "objects", &["feed: gap", "feed: within its bound"]);
}

#[test]
fn refused_conditional_writes_have_no_events() {
    with_feed(FIRST, "conditional", &["conditional put: PreconditionFailed"]);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_a_feed() {
    for workload in ["objects", "conditional", "versions"] {
        OTHERS.take(2).for_each(|seed| with_feed(seed, workload, &[]));
    }
}

#[test]
fn coding_works_with_versions_a_feed_and_accidents() {
    let (workload, redundancy) = (Some(Workload::Versions), Redundancy::Coding);
    passes(
        Options { workload, redundancy, feed: Some(true), accidents: true, ..options(FIRST) },
        &["keep: ok", "feed: event", "accident: StartAll"],
    );
}

#[test]
fn a_witness_works_with_a_key_rotation_and_k2v() {
    let (encryption, redundancy) = (Some(Encryption::Rotation), Redundancy::Witness);
    passes(
        Options { encryption, redundancy, k2v: true, nodes: Some(3), ..options(FIRST) },
        &["keys: retired", "k2v read: ok"],
    );
}

#[test]
fn objects_are_extracted_from_recovery_points_with_coding_and_a_key_rotation() {
    let (encryption, redundancy) = (Some(Encryption::Rotation), Redundancy::Coding);
    passes(
        Options { encryption, redundancy, points: true, nodes: Some(3), ..options(RESTORING) },
        &["points: objects extracted", "points: retained blocks read", "restore: restored"],
    );
}

/// With sparse gossip, connections on demand, index shards and the leaf index.
fn large(seed: u64) {
    passes(Options { large: true, ..options(seed) }, &["put: ok"]);
}

#[test]
fn the_mechanisms_of_large_clusters_survive_faults() {
    large(FIRST);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_the_mechanisms_of_large_clusters() {
    OTHERS.for_each(large);
}

fn thin(seed: u64) {
    passes(Options { thin: Some(true), ..options(seed) }, &["transfer: upload", "transfer: download"]);
}

#[test]
fn transfers_on_thin_links_survive_faults() {
    thin(FIRST);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_on_thin_links() {
    OTHERS.take(3).for_each(thin);
}

#[test]
fn machines_join_and_are_removed_behind_nat() {
    let options = Options { members: Some(Members::Joining), nat: Some(true), ..options(JOINING) };
    let done = ["put: ok", "join: admitted", "join: token was used", "removal: cut off", "roles: refused"];
    passes(options, &done);
}

#[test]
fn a_cluster_is_converted_from_the_secret_under_load() {
    let options = Options { members: Some(Members::Conversion), ..options(FIRST) };
    passes(options, &["put: ok", "conversion: done", "roles: refused"]);
}

fn encrypted(seed: u64) {
    let options =
        Options { encryption: Some(Encryption::On), dishonest: Some(Dishonesty::Off), ..options(seed) };
    passes(options, &["put: ok", "marked read: ok"]);
}

fn converted(seed: u64) {
    let options = Options { encryption: Some(Encryption::Conversion), ..options(seed) };
    passes(options, &["put: ok", "keys: retired", "marked read: ok"]);
}

fn rotated(seed: u64) {
    let workload = Some(Workload::Versions);
    let options = Options { encryption: Some(Encryption::Rotation), workload, ..options(seed) };
    passes(options, &["keep: ok", "keys: retired"]);
}

fn with_forged_replies(seed: u64) {
    let options = Options { dishonest: Some(Dishonesty::Replies), k2v: true, ..options(seed) };
    passes(options, &["put: ok", "k2v read: ok", "forgery: without effect"]);
}

fn with_forged_tables(seed: u64) {
    let options = Options { dishonest: Some(Dishonesty::Tables), ..options(seed) };
    passes(options, &["put: ok", "forgery: without effect"]);
}

#[test]
fn new_gateways_read_everything_with_the_recovery_key() {
    let options = Options { encryption: Some(Encryption::On), recovery: true, ..options(FIRST) };
    passes(options, &["put: ok", "recovery: gateways replaced", "marked read: ok"]);
}

#[test]
fn a_cluster_is_encrypted_under_load() {
    converted(FIRST);
}

#[test]
fn keys_are_rotated_under_load() {
    rotated(FIRST);
}

#[test]
fn forged_replies_are_never_used() {
    with_forged_replies(FIRST);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_encryption() {
    for run in [encrypted, converted, rotated, with_forged_replies, with_forged_tables] {
        OTHERS.take(3).for_each(run);
    }
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass() {
    OTHERS.for_each(plain);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_conditional_writes() {
    OTHERS.for_each(conditional);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_versions() {
    OTHERS.for_each(versions);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_k2v() {
    OTHERS.take(2).for_each(items);
}

/// Runs all of `seeds`, and then further ones until each of these operations was done in some run.
fn with_shares(seeds: Range<u64>, done: &[&str]) {
    let options = |seed| Options { seed, shares: true, ..Options::default() };
    let (next, mut missing) = (options(seeds.end), done.to_vec());
    for seed in seeds {
        missing = not_done(&run(&options(seed)), &missing);
    }
    if !missing.is_empty() {
        search(next, |report| {
            missing = not_done(report, &missing);
            missing.clone()
        });
    }
}

#[test]
fn coded_data_survives_the_destruction_of_a_zone() {
    with_shares(0..4, &["shares: trims to a fragment", "shares: trims to nothing", "shares: rebuilt reads"]);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_shares() {
    let done = [
        "shares: spool refusals",
        "shares: zones destroyed after an answer",
        "shares: zones destroyed after a trim",
        "shares: zones destroyed after a layout phase",
    ];
    with_shares(4..40, &done);
}

#[test]
fn the_same_seed_gives_the_same_log_with_shares() {
    let log = || simulate(&Options { shares: true, seconds: Some(SECONDS), ..Options::default() }).log;
    let (one, other) = (log(), log());
    assert_eq!(one.lines().zip(other.lines()).find(|(a, b)| a != b), None);
    assert_eq!(one.len(), other.len());
}

/// Runs seeds that draw their own features and duration. They are split over several tests so that they run in parallel.
fn drawn(seeds: Range<u64>) {
    for seed in seeds {
        run(&Options::drawn(seed));
    }
}

#[test]
fn drawn_seeds_0_to_1_pass() {
    drawn(0..2);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn drawn_seeds_2_to_9_pass() {
    drawn(2..10);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn drawn_seeds_10_to_14_pass() {
    drawn(10..15);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn drawn_seeds_15_to_19_pass() {
    drawn(15..20);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn the_same_seed_gives_the_same_log_in_one_process() {
    for seed in 0..3 {
        let options = |seed| Options { k2v: seed == 2, ..options(seed) };
        let (one, other) = (simulate(&options(seed)), simulate(&options(seed)));
        let differs = one.log.lines().zip(other.log.lines()).find(|(a, b)| a != b);
        assert_eq!(differs, None, "seed {seed}");
        assert_eq!(one.log.len(), other.log.len(), "seed {seed}");
    }
    assert_ne!(simulate(&options(0)).hash(), simulate(&options(1)).hash());
}

/// Runs a seed in the program, and in this process.
fn is_deterministic(options: &Options) {
    let seed = options.seed;
    let mut command = Command::new(env!("CARGO_BIN_EXE_hayloft-loadtest"));
    command.args(["sim", "--print-log"]).args(options.arguments().split(' '));
    let one = String::from_utf8(command.output().expect("the program runs").stdout).expect("a log is text");
    let other = simulate(options).log;
    assert!(one.lines().count() > 50, "{one}");
    let differs = one.lines().zip(other.lines()).find(|(a, b)| a != b);
    assert_eq!(differs, None, "seed {seed}");
    assert_eq!(one, other, "seed {seed}");
}

#[test]
fn the_same_seed_gives_the_same_log_in_two_processes() {
    is_deterministic(&Options { seconds: Some(SECONDS), ..Options::drawn(WITH_TARGETS) });
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_give_the_same_log_in_two_processes() {
    for seed in [3, 4] {
        is_deterministic(&Options { seconds: Some(SECONDS), ..Options::drawn(seed) });
    }
}

#[test]
fn a_seed_with_several_readers_of_one_feed_is_deterministic_and_passes() {
    let options = Options { workload: Some(Workload::Versions), feed: Some(true), ..options(261_227_110) };
    // The log begins with what the seed has drawn.
    let options = search(options, |report| {
        if report.log.contains("readers: 2") {
            not_done(report, &["feed: event"])
        } else {
            vec!["a second reader"]
        }
    });
    is_deterministic(&options);
    run(&Options { seconds: None, ..options });
}
