//! The simulator gives the same run for the same seed, passes on some seeds, and finds bugs that were put in on
//! purpose. One seed of each kind runs with all tests; the others with `deploy/scripts/test.sh simulator`. More seeds:
//! `hayloft-loadtest sim --seeds 0..500`.

use hayloft_loadtest::sim::{Bug, Options, Workload, simulate};
use std::process::Command;

/// Seeds that run each time, and for how many virtual seconds. The first runs with all tests.
const FIRST: u64 = 1_000;
const OTHERS: std::ops::Range<u64> = 1_001..1_006;
const SECONDS: u64 = 5;
/// A broken variant must be found within so many seeds of as many seconds.
const BROKEN: u64 = 100;

fn options(seed: u64) -> Options {
    Options { seed, seconds: Some(SECONDS), ..Options::default() }
}

/// Runs a seed, which must pass and have done each of these operations.
fn passes(options: Options, arguments: &str, done: &[&str]) {
    let seed = options.seed;
    let report = simulate(&options);
    assert!(
        report.passed(),
        "seed {seed} fails:\n{}replay with: hayloft-loadtest sim --seed {seed} --seconds {SECONDS}{arguments}",
        report.explain(3)
    );
    for operation in done {
        let count = report.counts.get(*operation).copied().unwrap_or_default();
        assert!(count > 0, "seed {seed}: no {operation}");
    }
}

fn plain(seed: u64) {
    passes(options(seed), "", &["put: ok"]);
}

fn conditional(seed: u64) {
    let options = Options { workload: Some(Workload::Conditional), ..options(seed) };
    passes(options, " --workload conditional", &["conditional put: ok"]);
}

fn versions(seed: u64) {
    let options = Options { workload: Some(Workload::Versions), ..options(seed) };
    passes(options, " --workload versions", &["keep: ok", "remove version: ok"]);
}

/// With clients that use K2V, too.
fn items(seed: u64) {
    let options = Options { k2v: true, ..options(seed) };
    passes(options, " --k2v", &["k2v insert: ok", "k2v read: ok", "k2v follow: ok"]);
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

/// Seeds that once failed: one in a line, then the virtual seconds (`-`: as the seed draws them), then what it found.
#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn seeds_that_once_failed_pass() {
    for line in include_str!("../seeds/sim.txt").lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split_whitespace();
        let seed = words.next().and_then(|word| word.parse().ok()).expect("a seed");
        let seconds = words.next().filter(|word| *word != "-").map(|word| word.parse().expect("seconds"));
        let report = simulate(&Options { seed, seconds, ..Options::default() });
        assert!(report.passed(), "seed {seed} fails again ({line}):\n{}", report.explain(3));
    }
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

#[test]
fn the_same_seed_gives_the_same_log_in_two_processes() {
    let seconds = SECONDS.to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_hayloft-loadtest"));
    let output = command.args(["sim", "--seed", "3", "--seconds", &seconds, "--print-log"]).output();
    let one = String::from_utf8(output.expect("the program runs").stdout).expect("a log is text");
    let other = simulate(&options(3)).log;
    assert!(one.lines().count() > 50, "{one}");
    let differs = one.lines().zip(other.lines()).find(|(a, b)| a != b);
    assert_eq!(differs, None);
    assert_eq!(one, other);
}

/// Tries seeds from `first` on: one that is known to find it soon, so that the test is quick.
fn is_found(bug: Bug, first: u64, seconds: Option<u64>) {
    let found = (first..BROKEN).any(|seed| {
        let report = simulate(&Options { seed, seconds, bug: Some(bug), ..Options::default() });
        !report.passed()
    });
    assert!(found, "no seed from {first} to {BROKEN} finds {bug:?}");
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn nodes_that_acknowledge_before_they_sync_are_found() {
    is_found(Bug::NoFsync, 31, Some(SECONDS));
}

#[test]
fn gateways_that_need_no_quorum_are_found() {
    is_found(Bug::Dangerous, 0, Some(SECONDS));
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn nodes_that_release_blocks_too_early_are_found() {
    is_found(Bug::EarlyBlockDeletion, 9, Some(SECONDS));
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn locks_that_nobody_looks_at_are_found() {
    is_found(Bug::UnheldLocks, 1, Some(SECONDS));
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn gateways_that_leave_their_tries_behind_are_found() {
    is_found(Bug::TriesStay, 0, Some(SECONDS));
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn nodes_that_trust_torn_snapshots_are_found() {
    is_found(Bug::TornReads, 30, None);
}

#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn items_that_are_written_twice_are_found() {
    is_found(Bug::WrittenTwice, 1, Some(SECONDS));
}

/// The other rules of conditional writes: `sim/staged.rs`.
#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn nodes_that_accept_whatever_they_hold_are_found() {
    is_found(Bug::AcceptWithoutCheck, 0, None);
}

/// Takes as long as layouts take to change.
#[test]
#[ignore = "long: deploy/scripts/test.sh simulator"]
fn nodes_that_take_requests_of_any_epoch_are_found() {
    is_found(Bug::DroppedEpochCheck, 45, None);
}
