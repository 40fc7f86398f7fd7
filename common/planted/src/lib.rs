//! Planted bugs: safeguards that tests switch off, to prove that the simulator notices when one is missing.
//!
//! A bug can only be planted with the cargo feature `testing`. Without it, [`PlantedBugs`] is empty and [`PlantedBugs::has`] is
//! constant `false`, so the compiler removes the faulty branches. `deploy/scripts/tidy.py` checks that the package `hayloft`
//! does not enable the feature.
//!
//! The feature is in this small crate so that the tests of every other crate, `hayloft-common` included, can enable it in a dependency.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

/// Whether this build has the feature `testing`.
pub const IS_TEST_BUILD: bool = cfg!(feature = "testing");

/// A deliberate fault in a storage node or a gateway. `hayloft-loadtest sim --bug` takes those that are not marked `skip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PlantedBug {
    /// A node accepts requests of any layout epoch.
    #[value(alias = "dropped-epoch-check")]
    SkipEpochCheck,
    /// A node releases a block at once, without checking for other references.
    #[value(alias = "early-block-deletion")]
    ReleaseEarly,
    /// A node accepts the second phase of a conditional write without checking its stored row or its Paxos promises.
    AcceptWithoutCheck,
    /// A node loses its Paxos promises when it restarts.
    #[value(alias = "promise-not-durable")]
    PromisesNotDurable,
    /// A node lets any write delete a locked version.
    #[value(alias = "unheld-locks")]
    NodeIgnoresLocks,
    /// A node omits the companion rows (those written atomically with an object's row) from its reply to a Paxos prepare.
    #[value(alias = "changes-unseen")]
    IgnoreChanges,
    /// A node does not replay its redo records when it starts.
    #[value(skip)]
    SkipRedo,
    /// A node returns an object row and its separately stored detail (metadata and block list) without checking that they belong together.
    #[value(alias = "torn-reads")]
    TrustDetails,
    /// A gateway reports a failed condition without first writing the row back to a quorum.
    #[value(alias = "no-write-back")]
    SkipWriteBack,
    /// A gateway returns the newest row of a read quorum, although its write may yet be refused.
    ReadUndecided,
    /// A gateway does not check object locks. Harmless alone, because the nodes check them too.
    #[value(skip)]
    GatewayIgnoresLocks,
    /// A gateway does not clean up what its failed write attempts stored.
    #[value(alias = "tries-stay")]
    LeakAttempts,
    /// A gateway fails a plain write whose outcome is unknown instead of repeating it. This only costs availability, and lets
    /// a checker assume that every write happens at most once.
    #[value(skip)]
    NeverRepeat,
    /// The node that admits invited machines (the registrar) admits a second machine with an invitation that was already used.
    InvitationTwice,
    /// A member does not save its roster (the signed list of members), and returns to an older one when it restarts.
    #[value(alias = "roster-goes-back")]
    RosterNotDurable,
    /// A member keeps its open connections with a machine that was removed.
    RemovalKeepsConnections,
    /// A gateway of an encrypted cluster accepts rows that are not authenticated.
    PlaintextAccepted,
    /// A gateway accepts an authentic row that is not the row it requested.
    MisplacedAccepted,
    /// A gateway sends the `ETag` of a client's condition to the storage nodes.
    EtagInCondition,
    /// A gateway derives a block's key from its position, so that another block at the same position gets the same key.
    BlockKeyReused,
    /// A gateway retires the old keys without re-encrypting all rows.
    RetireEarly,
    /// A gateway acknowledges a write whose change feed event arrived below the fence, the position up to which readers may already have read.
    #[value(alias = "late-counts")]
    LateEventAcknowledged,
    /// A node loses the fences of its feeds when it restarts.
    #[value(alias = "seal-not-durable")]
    FenceNotDurable,
    /// During a layout change, a reader fences only the replica set that it reads from.
    #[value(alias = "seal-old-set-only")]
    FenceOldSetOnly,
    /// A gateway lets nodes drop events without first marking them as trimmed.
    #[value(alias = "drop-before-gone")]
    DropBeforeTrimmed,
    /// A gateway sends no event if an earlier attempt of a write turns out to have taken effect.
    #[value(alias = "earlier-try-no-event")]
    NoEventForEarlierAttempt,
    /// A gateway does not withdraw the events of attempts that took no effect.
    NotWithdrawn,
    /// A gateway advances a webhook's cursor before it has delivered the events.
    CursorBeforeDelivery,
    /// Replication does not read an object again after sending it.
    NoSecondRead,
    /// Replication copies every difference to the remote bucket, even a deletion that results from data loss rather than from a client's request.
    ReplicaFollowsLoss,
    /// A node trims its whole copy of a block down to its own share as soon as one other node, instead of all, has confirmed storing its share.
    TrimOnQuorum,
    /// A node confirms that it stores its share of a block without comparing its block references with those of the node that wants to trim.
    TrimIgnoresReferences,
    /// A node trims a block although its references have changed since the other nodes confirmed.
    TrimStaleAnswer,
    /// A node skips storing an uploaded block because it already has a fragment of that block.
    FragmentCountsAsCopy,
    /// A gateway accepts a new reference to an existing block on a write quorum, even if those nodes hold only fragments.
    ReferOnQuorum,
    /// A layout change moves reads to the new shares while one of their holders is down.
    PhaseSkipsHolder,
    /// During a layout change, a node replaces its old fragment with the new one.
    FetchReplacesFragment,
    /// A node encodes fragments from a block's compressed bytes, and does not check them.
    #[value(alias = "code-the-envelope")]
    FragmentsFromCompressedBytes,
    /// A node does not check a fragment after writing it.
    ParityUnchecked,
    /// A node flips a bit in some parity fragments before it writes them. Harmless alone, because it checks them.
    #[value(skip)]
    FlipFragmentBits,
    /// In sparse gossip, a member does not replace an unresponsive neighbour with another node.
    NeighboursNotReplaced,
    /// A member adopts any layout that `force-new-cluster` created, even if that splits the cluster.
    FollowsForcedLayout,
    /// Members follow the side of a split that they can reach, instead of the one that the recovery key has chosen.
    ChoiceIgnored,
    /// Tombstones are collected without advancing the round counter by which replicas detect a rolled-back node.
    NoCollectionRounds,
    /// A member confirms the current time by a majority of only the clocks that it has sampled, instead of a majority of all voters.
    #[value(alias = "heard-clocks-decide")]
    TooFewClockSamples,
    /// Skipping a node and dropping a former partition consider only rows, not blocks and fragments.
    OnlyRowsCount,
    /// A node does not look for missing blocks after `force-new-cluster`.
    NoScanAfterForce,
    /// A gateway sends the row of a single-block object without waiting for the block.
    RowBeforeBlock,
    /// After a crash, a node applies staged rows without copying their blocks to a quorum.
    #[value(alias = "replay-alone")]
    ReplayWithoutQuorum,
    /// After a restart, a node assumes that its metadata mirror is up to date.
    MirrorSkipsComparison,
    /// A node frees released blocks that a recovery point needs.
    PointBlocksFreed,
    /// A node expires recovery points by its wall clock alone.
    PointAgesByWallClock,
    /// A node releases its recovery points when a disk is full.
    FullDiskDropsPoints,
    /// A node that was restored from its metadata mirror serves without catching up.
    RestoredNodeTrusted,
    /// A member adopts a layout without checking its signature.
    LayoutUnsigned,
    /// A restarted gateway adopts any signed layout, however old.
    LayoutReplayed,
    /// A member accepts a node's addresses and progress without that node's signature.
    #[value(alias = "hearsay-believed")]
    GossipUnsigned,
    /// A member merges staged changes without checking their signatures.
    StagedUnsigned,
    /// Storage nodes acknowledge before anything is synced. The simulator plants this through their configuration.
    NoFsync,
    /// Gateways treat a single reply as a quorum. The simulator plants this through their configuration.
    Dangerous,
    /// A K2V write that is delayed by a slow node is applied twice. The simulator plants this through its clients.
    WrittenTwice,
    /// A full node refuses deletions like new data.
    DeletionsNeedSpace,
    /// A gateway reports a write as refused for lack of space, although a node may have stored it.
    RefusedWriteStays,
    /// A full node writes a fragment although a recovery point retains the whole copy.
    TrimIgnoresPoints,
    /// A node keeps no reserve file, and admits rows by the reported free space after a write has failed.
    ReportedSpaceTrusted,
    /// Compaction continues although it frees no space.
    CompactionUnchecked,
    /// A node takes only daily recovery points.
    NoHourlyPoints,
    /// A node looks for deleted objects only in its newest recovery point.
    NewestPointOnly,
    /// A restore gives objects their ACLs back without being asked.
    RestoreKeepsAcls,
    /// A full node refuses the rows of a restore like new data.
    RestoreNeedsSpace,
    /// The undo of a restore also reverts what clients have written since.
    UndoRewinds,
    /// A node serves a database that is older than its metadata mirror.
    OlderDatabaseTrusted,
    /// A node reports that it is a current copy, whatever it has missed.
    LagIgnored,
}

/// Released names of the simulator's bugs.
#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "aliases of variants")]
impl PlantedBug {
    pub const EarlyBlockDeletion: Self = Self::ReleaseEarly;
    pub const DroppedEpochCheck: Self = Self::SkipEpochCheck;
    pub const PromiseNotDurable: Self = Self::PromisesNotDurable;
    pub const NoWriteBack: Self = Self::SkipWriteBack;
    pub const UnheldLocks: Self = Self::NodeIgnoresLocks;
    pub const TriesStay: Self = Self::LeakAttempts;
    pub const ChangesUnseen: Self = Self::IgnoreChanges;
    pub const TornReads: Self = Self::TrustDetails;
    pub const RosterGoesBack: Self = Self::RosterNotDurable;
    pub const LateCounts: Self = Self::LateEventAcknowledged;
    pub const DropBeforeGone: Self = Self::DropBeforeTrimmed;
    pub const EarlierTryNoEvent: Self = Self::NoEventForEarlierAttempt;
    pub const CodeTheEnvelope: Self = Self::FragmentsFromCompressedBytes;
    pub const HeardClocksDecide: Self = Self::TooFewClockSamples;
    pub const ReplayAlone: Self = Self::ReplayWithoutQuorum;
    pub const HearsayBelieved: Self = Self::GossipUnsigned;
}

/// A set of planted bugs. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlantedBugs {
    #[cfg(feature = "testing")]
    bits: u128,
}

#[cfg(feature = "testing")]
impl PlantedBugs {
    /// Adds `bug` if `condition` holds.
    pub const fn with_if(self, bug: PlantedBug, condition: bool) -> Self {
        Self { bits: self.bits | (condition as u128) << bug as u32 }
    }

    pub const fn has(self, bug: PlantedBug) -> bool {
        self.bits & (1 << bug as u32) != 0
    }
}

#[cfg(not(feature = "testing"))]
impl PlantedBugs {
    #[inline]
    pub const fn has(self, _: PlantedBug) -> bool {
        false
    }
}
