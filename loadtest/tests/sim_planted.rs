//! The simulator finds each planted bug, by the symptom that it should have.

use clap::ValueEnum as _;
use hayloft_loadtest::sim::{Bug, Options, Redundancy, simulate};

/// Any change of timing changes what a seed does, so the listed seed is only where the search begins.
const SEARCHED_SEEDS: u64 = 100;
const BRIEF: Option<u64> = Some(5);
/// The bugs that scripted scenarios in `sim/src` find, because random runs seldom do.
const SCRIPTED: [Bug; 24] = [
    Bug::SkipEpochCheck,
    Bug::OnlyRowsCount,
    Bug::NoScanAfterForce,
    Bug::FollowsForcedLayout,
    Bug::ChoiceIgnored,
    Bug::NoCollectionRounds,
    Bug::TooFewClockSamples,
    Bug::ReplayWithoutQuorum,
    Bug::PromisesNotDurable,
    Bug::SkipWriteBack,
    Bug::IgnoreChanges,
    Bug::FenceOldSetOnly,
    Bug::NoSecondRead,
    Bug::ReplicaFollowsLoss,
    Bug::NeighboursNotReplaced,
    Bug::MirrorSkipsComparison,
    Bug::PointBlocksFreed,
    Bug::PointAgesByWallClock,
    Bug::FullDiskDropsPoints,
    Bug::RestoredNodeTrusted,
    Bug::LayoutUnsigned,
    Bug::LayoutReplayed,
    Bug::GossipUnsigned,
    Bug::StagedUnsigned,
];

fn run(seed: u64, seconds: Option<u64>) -> Options {
    Options { seed, seconds, ..Options::default() }
}

/// For bugs that nearly every seed finds.
fn tiny() -> Options {
    Options { nodes: Some(3), ..run(0, Some(2)) }
}

fn is_found(bug: Bug, first: Options, symptom: &str) {
    let shows_symptom = |seed: &u64| {
        let report = simulate(&Options { seed: *seed, bug: Some(bug), ..first.clone() });
        let violations = report.violations.iter().map(ToString::to_string);
        let reported: Vec<String> = violations.chain(report.faults.iter().cloned()).collect();
        println!("{bug:?}, seed {seed}: {:?}", reported.first());
        reported.iter().any(|line| line.contains(symptom))
    };
    let found = (first.seed..first.seed + SEARCHED_SEEDS).find(shows_symptom);
    assert!(found.is_some(), "none of {SEARCHED_SEEDS} seeds reports {symptom:?} for {bug:?}");
}

macro_rules! planted {
    ($($(#[$attribute:meta])? $test:ident: $bug:ident, $first:expr, $symptom:literal;)*) => {
        const SEARCHED: &[Bug] = &[$(Bug::$bug),*];
        $(
            #[test]
            $(#[$attribute])?
            fn $test() {
                is_found(Bug::$bug, $first, $symptom);
            }
        )*
    };
}

planted! {
    dangerous: Dangerous, run(0, BRIEF), "1 copies and 1 references";
    no_fsync: NoFsync, tiny(), "after a power cut";
    older_database: OlderDatabaseTrusted, Options { seed: 1, ..tiny() }, "after OlderDatabase";
    false_health: LagIgnored, tiny(), "as a copy, but it lacks";
    early_block_deletion: ReleaseEarly, run(18, BRIEF), "which is needed";
    accept_without_check: AcceptWithoutCheck, run(0, None), "stands in the list";
    #[ignore = "long: deploy/scripts/test.sh simulator"]
    read_of_refused_write: ReadUndecided, run(57, None), "which was refused";
    unheld_locks: NodeIgnoresLocks, run(4, BRIEF), "deleted under a legal hold";
    tries_stay: LeakAttempts, run(10, BRIEF), "nobody was told of";
    torn_reads: TrustDetails, run(54, None), "allowed were";
    written_twice: WrittenTwice, run(5, BRIEF), "twice";
    invitation_twice: InvitationTwice, run(1, BRIEF), "cannot join with a valid token";
    roster_goes_back: RosterNotDurable, run(0, BRIEF), "has not saved its roster";
    removal_keeps_connections: RemovalKeepsConnections, run(1, BRIEF), "was removed, but";
    late_counts: LateEventAcknowledged, run(0, BRIEF), "neither an event nor a gap";
    fence_not_durable: FenceNotDurable, run(102, BRIEF), "gap";
    cursor_before_delivery: CursorBeforeDelivery, run(0, BRIEF), "the webhook has neither";
    drop_before_gone: DropBeforeTrimmed, run(0, BRIEF), "neither an event nor a gap";
    earlier_try_no_event: NoEventForEarlierAttempt, run(2, BRIEF), "neither an event nor a gap";
    not_withdrawn: NotWithdrawn, run(45, BRIEF), "an event of the refused request";
    trim_on_quorum: TrimOnQuorum, run(1, None), "P3: the reference";
    trim_ignores_references: TrimIgnoresReferences, run(2, None), "P3: the reference";
    trim_stale_answer: TrimStaleAnswer, run(18, None), "P3: the reference";
    fragment_counts_as_copy: FragmentCountsAsCopy, run(2, None), "P3: the reference";
    refer_on_quorum: ReferOnQuorum, run(2, None), "P3: the reference";
    phase_skips_holder: PhaseSkipsHolder, run(2, None), "P3: the reference";
    fetch_replaces_fragment: FetchReplacesFragment, run(6, None), "P3: the reference";
    code_the_envelope: FragmentsFromCompressedBytes, run(8, None), "cannot be rebuilt";
    parity_unchecked: ParityUnchecked, run(1, None), "cannot be rebuilt";
    row_before_block: RowBeforeBlock, run(0, BRIEF), "stores the row of";
    etag_in_condition: EtagInCondition, tiny(), "E1: an ETag in hexadecimal was sent";
    block_key_reused: BlockKeyReused, tiny(), "reused a key and nonce";
    plaintext_accepted: PlaintextAccepted, tiny(), "E4: an invention took effect";
    misplaced_accepted: MisplacedAccepted, tiny(), "marked data that is not what was written";
    visible_refusal: RefusedWriteStays, tiny(), "was refused for lack of space, but";
    refused_deletion: DeletionsNeedSpace, tiny(), "a full cluster cannot delete";
    overfilled_conversion: TrimIgnoresPoints, Options { seed: 10, redundancy: Redundancy::Coding, ..tiny() }, "is overfilled";
    hidden_quota: ReportedSpaceTrusted, Options { seed: 7, ..tiny() }, "writes are disabled because an earlier write";
    compaction_beside_a_snapshot: CompactionUnchecked, Options { seed: 4, ..tiny() }, "keeps compacting beside a snapshot";
    restore_when_full: RestoreNeedsSpace, tiny(), "a full cluster cannot restore";
    daily_points_only: NoHourlyPoints, tiny(), "existed for an hour, but";
    newest_point_only: NewestPointOnly, tiny(), "existed for an hour, but";
    restored_acl: RestoreKeepsAcls, tiny(), "a restore has made it public";
    undo_by_rewinding: UndoRewinds, tiny(), "is not intact after a restore";
    retire_early: RetireEarly, tiny(), "E5: ";
}

#[test]
fn every_planted_bug_has_a_test() {
    for bug in Bug::value_variants() {
        assert!(SEARCHED.contains(bug) || SCRIPTED.contains(bug), "add a test for {bug:?}");
    }
}
