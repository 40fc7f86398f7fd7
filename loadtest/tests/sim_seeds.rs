//! The simulator is deterministic, and passes its regression seeds (`seeds/sim.txt`).
//! `deploy/scripts/test.sh simulator` runs some more seeds; for a campaign see the README.

use clap::ValueEnum;
use hayloft_loadtest::sim::{Dishonesty, Encryption, Members, Options, Redundancy, Workload, simulate};
use std::collections::BTreeMap;
use std::process::Command;

/// Seeds that run each time, and for how many virtual seconds. The first runs with all tests.
const FIRST: u64 = 1_000;
const OTHERS: std::ops::Range<u64> = 1_001..1_006;
/// A seed that plans a second machine for a token, and a removal.
const JOINING: u64 = 1;
/// A seed whose feed has a webhook and replication, and one whose feed is trimmed to a single event.
const WITH_TARGETS: u64 = 5;
const WITH_TRIMMING: u64 = 16;
const SECONDS: u64 = 5;

fn options(seed: u64) -> Options {
    Options { seed, seconds: Some(SECONDS), ..Options::default() }
}

/// Runs a seed, which must pass and have done each of these operations.
fn passes(options: Options, done: &[&str]) {
    let seed = options.seed;
    let report = simulate(&options);
    assert!(
        report.passed(),
        "seed {seed} fails:\n{}replay with: hayloft-loadtest sim {}",
        report.explain(3),
        options.arguments()
    );
    for operation in done {
        let count = report.counts.get(*operation).copied().unwrap_or_default();
        assert!(count > 0, "seed {seed}: no {operation}");
    }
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
    let options = Options { k2v: true, ..options(seed) };
    passes(options, &["k2v insert: ok", "k2v read: ok", "k2v follow: ok"]);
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
fn items_keep_what_nobody_has_seen_and_pollers_miss_nothing() {
    items(FIRST);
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
fn a_bridge_proposes_no_layout_when_slow_links_delay_the_storage_nodes() {
    let report = simulate(&Options { seed: 1014, seconds: Some(10), thin: Some(true), ..Options::default() });
    assert!(report.passed(), "{}", report.explain(3));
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

/// What the seeds have done in total. Each must pass.
fn with_shares(seeds: std::ops::Range<u64>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for seed in seeds {
        let report = simulate(&Options { seed, shares: true, ..Options::default() });
        let replay = format!("hayloft-loadtest sim --seed {seed} --shares");
        assert!(report.passed(), "seed {seed} fails:\n{}replay with: {replay}", report.explain(3));
        for (name, count) in report.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    counts
}

#[test]
fn coded_data_survives_the_destruction_of_a_zone() {
    let counts = with_shares(0..4);
    for done in ["shares: trims to a fragment", "shares: trims to nothing", "shares: rebuilt reads"] {
        assert!(counts.contains_key(done), "no {done}: {counts:?}");
    }
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn more_seeds_pass_with_shares() {
    let counts = with_shares(4..40);
    assert!(counts.contains_key("shares: spool refusals"), "{counts:?}");
    for trigger in ["an answer", "a trim", "a layout phase"] {
        assert!(
            counts.contains_key(&format!("shares: zones destroyed after {trigger}")),
            "{trigger}: {counts:?}"
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_log_with_shares() {
    let log = || simulate(&Options { shares: true, seconds: Some(SECONDS), ..Options::default() }).log;
    let (one, other) = (log(), log());
    assert_eq!(one.lines().zip(other.lines()).find(|(a, b)| a != b), None);
    assert_eq!(one.len(), other.len());
}

/// The lines of a seed file, each with its second column and the options that the first and third give.
fn seed_lines(file: &str) -> impl Iterator<Item = (&str, &str, Options)> {
    file.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [seed, name, seconds, _description, ..] = words[..] else {
            panic!("a column is missing: {line}")
        };
        let seconds = (seconds != "-").then(|| seconds.parse().expect(line));
        (line, name, Options { seed: seed.parse().expect(line), seconds, ..Options::default() })
    })
}

/// Runs the regression seeds of these workloads.
fn regression_seeds_pass(is_selected: impl Fn(Workload) -> bool) {
    let (mut ran, mut failures) = (0, Vec::new());
    for (line, name, options) in seed_lines(include_str!("../seeds/sim.txt")) {
        let words: Vec<&str> = name.split('+').collect();
        let workload = Workload::from_str(words[0], false).expect(line);
        if is_selected(workload) {
            let k2v = words.contains(&"k2v");
            let encryption = (!words.contains(&"encryption")).then_some(Encryption::Off);
            let feed = Some(words.contains(&"feed"));
            let thin = Some(words.contains(&"thin"));
            let report =
                simulate(&Options { workload: Some(workload), k2v, feed, thin, encryption, ..options });
            ran += 1;
            if !report.passed() {
                failures.push(format!("{line}\n{}", report.explain(3)));
            }
        }
    }
    assert!(ran > 0, "no seed was selected");
    assert!(failures.is_empty(), "these seeds fail again:\n{}", failures.join("\n"));
}

#[test]
fn regression_seeds_pass_with_versions() {
    regression_seeds_pass(|workload| workload == Workload::Versions);
}

#[test]
fn regression_seeds_pass_with_other_workloads() {
    regression_seeds_pass(|workload| workload != Workload::Versions);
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
    for seed in [3, 4, WITH_TARGETS] {
        is_deterministic(&Options { seconds: Some(SECONDS), ..Options::drawn(seed) });
    }
}

#[test]
fn a_seed_with_several_readers_of_one_feed_is_deterministic_and_passes() {
    let options = Options { workload: Some(Workload::Versions), feed: Some(true), ..options(261_227_110) };
    is_deterministic(&options);
    let report = simulate(&Options { seconds: None, ..options });
    assert!(report.passed(), "{}", report.explain(3));
}
