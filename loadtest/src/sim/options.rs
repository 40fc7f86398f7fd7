//! The options of a simulation run: its seed, workload and features, and the bugs that can be planted to test the checks.

use hayloft_common::planted::{PlantedBug, PlantedBugs};
use std::fmt::Write as _;

/// A deliberately broken variant, to see that it is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Bug {
    /// Storage nodes acknowledge before anything is synced.
    NoFsync,
    /// Gateways treat a single reply as a quorum.
    Dangerous,
    /// Storage nodes release blocks immediately, without checking for references.
    EarlyBlockDeletion,
    /// Storage nodes accept requests of any layout epoch.
    DroppedEpochCheck,
    /// Storage nodes accept the second phase of a conditional write regardless of their stored row and promises.
    AcceptWithoutCheck,
    /// Storage nodes lose their promises for conditional writes when they stop.
    PromiseNotDurable,
    /// Gateways report a failed condition without writing the row back to a quorum.
    NoWriteBack,
    /// Object locks are not checked when a version is deleted.
    UnheldLocks,
    /// Gateways do not clean up the attempts of retried or failed writes.
    TriesStay,
    /// Storage nodes don't report which versions changed along with an object.
    ChangesUnseen,
    /// Storage nodes don't check that a row and its detail belong together.
    TornReads,
    /// A K2V write that is delayed by a slow node is applied twice.
    WrittenTwice,
    /// A registrar confirms a second machine for a used invitation.
    InvitationTwice,
    /// Members do not save their rosters.
    RosterGoesBack,
    /// Members keep their open connections with a removed machine.
    RemovalKeepsConnections,
    /// Gateways of an encrypted cluster accept rows that are not authenticated.
    PlaintextAccepted,
    /// Gateways accept a genuine row in answer to a request for another one.
    MisplacedAccepted,
    /// Gateways send the ETag of a client's condition to the storage nodes.
    EtagInCondition,
    /// Gateways encrypt different blocks with the same key.
    BlockKeyReused,
    /// Gateways retire the old keys without sealing all rows again.
    RetireEarly,
    /// Gateways count an event as stored in time although its date was sealed.
    LateCounts,
    /// Storage nodes lose the fences of feeds when they restart.
    #[value(alias = "seal-not-durable")]
    FenceNotDurable,
    /// During a layout change, readers seal a feed only on the old replica set.
    #[value(alias = "seal-old-set-only")]
    FenceOldSetOnly,
    /// A webhook's cursor is saved before its events are delivered.
    CursorBeforeDelivery,
    /// Storage nodes drop trimmed events before a quorum knows of the gap.
    DropBeforeGone,
    /// Gateways send no event for a write that an earlier attempt has applied.
    EarlierTryNoEvent,
    /// Gateways do not withdraw the events of attempts that failed.
    NotWithdrawn,
    /// Replication does not read an object again after sending it.
    NoSecondRead,
    /// Replication copies a loss of data to the replica.
    ReplicaFollowsLoss,
    /// A node trims a block when a majority has confirmed its shares.
    TrimOnQuorum,
    /// A node confirms its share without comparing references.
    TrimIgnoresReferences,
    /// A node commits a trim although the references have changed since the confirmation.
    TrimStaleAnswer,
    /// A node deduplicates a put against a fragment.
    FragmentCountsAsCopy,
    /// A gateway accepts a new reference when a write quorum holds fragments.
    ReferOnQuorum,
    /// A layout change moves reads to the new shares while one of their holders is down.
    PhaseSkipsHolder,
    /// During a layout change, a node replaces its old fragment with the new one.
    FetchReplacesFragment,
    /// A node cuts fragments from the compressed bytes of a block.
    CodeTheEnvelope,
    /// A node does not check a fragment after writing it.
    ParityUnchecked,
    /// In sparse gossip, a node calls no other node in place of a silent neighbour.
    NeighboursNotReplaced,
    /// A member follows any forced layout.
    FollowsForcedLayout,
    /// Tombstones are collected without a new collection round.
    NoCollectionRounds,
    /// A member confirms a time from the clocks reported to it, however few they are.
    HeardClocksDecide,
    /// Skipping a node and dropping a former partition consider only rows.
    OnlyRowsCount,
    /// A node does not look for missing blocks after `force-new-cluster`.
    NoScanAfterForce,
    /// A gateway sends the row of a single-block object without waiting for the block.
    RowBeforeBlock,
    /// After a crash, a node applies staged rows without copying their blocks to a quorum.
    ReplayAlone,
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
    /// Members adopt layouts without checking their signatures.
    LayoutUnsigned,
    /// A restarted gateway adopts any signed layout, however old.
    LayoutReplayed,
    /// Members accept a node's addresses and progress without that node's signature.
    HearsayBelieved,
    /// Members merge staged changes without checking their signatures.
    StagedUnsigned,
}

/// What clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Objects of all sizes are put, copied, deleted, listed and read.
    Objects,
    /// Many clients write a few small objects conditionally, mixed with unconditional writes.
    Conditional,
    /// Many clients concurrently put, delete, lock and modify versions of a few objects.
    Versions,
}

/// How the first layout stores blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Redundancy {
    #[default]
    Copies,
    /// The bucket's default class is erasure coded.
    Coding,
    /// Two zones and a witness.
    Witness,
}

/// How the hosts know each other as members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Members {
    /// All hosts share the cluster secret.
    Secret,
    /// All hosts are in the roster from the start.
    Roster,
    /// With a roster; more machines join while clients work, and some are removed again.
    Joining,
    /// The cluster is converted from the secret to a roster while clients work.
    Conversion,
}

/// Whether the cluster is encrypted, and whether its keys change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Encryption {
    #[default]
    Off,
    /// Encrypted from the start.
    On,
    /// The cluster is encrypted while clients work.
    Conversion,
    /// Encrypted from the start; the keys are rotated while clients work.
    Rotation,
}

/// What one storage node of an encrypted cluster forges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Dishonesty {
    #[default]
    Off,
    /// The rows in its replies to gateways.
    Replies,
    /// Also rows in its tables, which honest nodes then copy.
    Tables,
}

impl Encryption {
    pub(super) fn is_on_from_start(self) -> bool {
        matches!(self, Self::On | Self::Rotation)
    }

    pub(super) fn changes_keys(self) -> bool {
        matches!(self, Self::Conversion | Self::Rotation)
    }

    /// Whether this mode is compatible with `members`. Encryption requires a roster (signed member list) instead of the shared secret.
    pub(super) fn works_with(self, members: Members) -> bool {
        match members {
            Members::Secret => self == Self::Off,
            Members::Conversion => !self.is_on_from_start(),
            Members::Roster | Members::Joining => true,
        }
    }
}

impl Dishonesty {
    /// Whether this kind of forgery can be tested with `encryption`.
    ///
    /// No forgery works with a conversion, because gateways accept plaintext until it ends. Forged table rows also rule out key rotation, because
    /// they cannot be re-encrypted.
    pub(super) fn works_with(self, encryption: Encryption) -> bool {
        match self {
            Self::Off => true,
            Self::Replies => encryption.is_on_from_start(),
            Self::Tables => encryption == Encryption::On,
        }
    }
}

/// The feature that a run must enable to expose a planted bug.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Needs {
    Nothing,
    K2v,
    /// Machines join and are removed.
    Joining,
    Encryption,
    /// A storage node of an encrypted cluster forges its replies.
    Forgery,
    KeyRotation,
    Feed,
    Shares,
    LargeCluster,
    Points,
    /// A node lies about membership in a cluster that requires signatures.
    Lies,
}

impl Bug {
    /// Returns the defects to plant in the daemons, and the workload and feature that expose them. The list is empty for bugs that the simulator
    /// causes through configuration or client behaviour.
    fn definition(self) -> (&'static [PlantedBug], Workload, Needs) {
        use Workload::{Conditional, Objects, Versions};
        match self {
            Self::EarlyBlockDeletion => (&[PlantedBug::ReleaseEarly], Objects, Needs::Nothing),
            Self::DroppedEpochCheck => (&[PlantedBug::SkipEpochCheck], Objects, Needs::Nothing),
            Self::AcceptWithoutCheck => (&[PlantedBug::AcceptWithoutCheck], Conditional, Needs::Nothing),
            Self::PromiseNotDurable => (&[PlantedBug::PromisesNotDurable], Conditional, Needs::Nothing),
            Self::NoWriteBack => (&[PlantedBug::SkipWriteBack], Conditional, Needs::Nothing),
            Self::UnheldLocks => {
                (&[PlantedBug::NodeIgnoresLocks, PlantedBug::GatewayIgnoresLocks], Versions, Needs::Nothing)
            }
            Self::TriesStay => (&[PlantedBug::LeakAttempts], Versions, Needs::Nothing),
            Self::ChangesUnseen => (&[PlantedBug::IgnoreChanges], Versions, Needs::Nothing),
            Self::TornReads => (&[PlantedBug::TrustDetails], Objects, Needs::Nothing),
            Self::InvitationTwice => (&[PlantedBug::InvitationTwice], Objects, Needs::Joining),
            Self::RosterGoesBack => (&[PlantedBug::RosterNotDurable], Objects, Needs::Joining),
            Self::RemovalKeepsConnections => {
                (&[PlantedBug::RemovalKeepsConnections], Objects, Needs::Joining)
            }
            Self::PlaintextAccepted => (&[PlantedBug::PlaintextAccepted], Objects, Needs::Forgery),
            Self::MisplacedAccepted => (&[PlantedBug::MisplacedAccepted], Objects, Needs::Forgery),
            Self::EtagInCondition => (&[PlantedBug::EtagInCondition], Objects, Needs::Encryption),
            Self::BlockKeyReused => (&[PlantedBug::BlockKeyReused], Objects, Needs::Encryption),
            Self::RetireEarly => (&[PlantedBug::RetireEarly], Objects, Needs::KeyRotation),
            Self::LateCounts => (&[PlantedBug::LateEventAcknowledged], Objects, Needs::Feed),
            Self::FenceNotDurable => (&[PlantedBug::FenceNotDurable], Objects, Needs::Feed),
            Self::FenceOldSetOnly => (&[PlantedBug::FenceOldSetOnly], Objects, Needs::Feed),
            Self::CursorBeforeDelivery => (&[PlantedBug::CursorBeforeDelivery], Objects, Needs::Feed),
            Self::DropBeforeGone => (&[PlantedBug::DropBeforeTrimmed], Objects, Needs::Feed),
            Self::EarlierTryNoEvent => (&[PlantedBug::NoEventForEarlierAttempt], Conditional, Needs::Feed),
            Self::NotWithdrawn => (&[PlantedBug::NotWithdrawn], Conditional, Needs::Feed),
            Self::NoSecondRead => (&[PlantedBug::NoSecondRead], Objects, Needs::Feed),
            Self::ReplicaFollowsLoss => (&[PlantedBug::ReplicaFollowsLoss], Objects, Needs::Feed),
            Self::TrimOnQuorum => (&[PlantedBug::TrimOnQuorum], Objects, Needs::Shares),
            Self::TrimIgnoresReferences => (&[PlantedBug::TrimIgnoresReferences], Objects, Needs::Shares),
            Self::TrimStaleAnswer => (&[PlantedBug::TrimStaleAnswer], Objects, Needs::Shares),
            Self::FragmentCountsAsCopy => (&[PlantedBug::FragmentCountsAsCopy], Objects, Needs::Shares),
            Self::ReferOnQuorum => (&[PlantedBug::ReferOnQuorum], Objects, Needs::Shares),
            Self::PhaseSkipsHolder => (&[PlantedBug::PhaseSkipsHolder], Objects, Needs::Shares),
            Self::FetchReplacesFragment => (&[PlantedBug::FetchReplacesFragment], Objects, Needs::Shares),
            Self::CodeTheEnvelope => (&[PlantedBug::FragmentsFromCompressedBytes], Objects, Needs::Shares),
            Self::ParityUnchecked => (&[PlantedBug::ParityUnchecked], Objects, Needs::Shares),
            Self::NeighboursNotReplaced => {
                (&[PlantedBug::NeighboursNotReplaced], Objects, Needs::LargeCluster)
            }
            Self::FollowsForcedLayout => (&[PlantedBug::FollowsForcedLayout], Objects, Needs::Nothing),
            Self::NoCollectionRounds => (&[PlantedBug::NoCollectionRounds], Objects, Needs::Nothing),
            Self::HeardClocksDecide => (&[PlantedBug::TooFewClockSamples], Objects, Needs::Nothing),
            Self::OnlyRowsCount => (&[PlantedBug::OnlyRowsCount], Objects, Needs::Nothing),
            Self::NoScanAfterForce => (&[PlantedBug::NoScanAfterForce], Objects, Needs::Nothing),
            Self::RowBeforeBlock => (&[PlantedBug::RowBeforeBlock], Objects, Needs::Nothing),
            Self::ReplayAlone => (&[PlantedBug::ReplayWithoutQuorum], Objects, Needs::Nothing),
            Self::MirrorSkipsComparison => (&[PlantedBug::MirrorSkipsComparison], Objects, Needs::Points),
            Self::PointBlocksFreed => (&[PlantedBug::PointBlocksFreed], Objects, Needs::Points),
            Self::PointAgesByWallClock => (&[PlantedBug::PointAgesByWallClock], Objects, Needs::Points),
            Self::FullDiskDropsPoints => (&[PlantedBug::FullDiskDropsPoints], Objects, Needs::Points),
            Self::RestoredNodeTrusted => (&[PlantedBug::RestoredNodeTrusted], Objects, Needs::Points),
            Self::LayoutUnsigned => (&[PlantedBug::LayoutUnsigned], Objects, Needs::Lies),
            Self::LayoutReplayed => (&[PlantedBug::LayoutReplayed], Objects, Needs::Lies),
            Self::HearsayBelieved => (&[PlantedBug::GossipUnsigned], Objects, Needs::Lies),
            Self::StagedUnsigned => (&[PlantedBug::StagedUnsigned], Objects, Needs::Lies),
            Self::NoFsync | Self::Dangerous => (&[], Objects, Needs::Nothing),
            Self::WrittenTwice => (&[], Objects, Needs::K2v),
        }
    }

    pub(super) fn planted(self) -> PlantedBugs {
        let (faults, ..) = self.definition();
        faults.iter().fold(PlantedBugs::default(), |planted, fault| planted.with_if(*fault, true))
    }

    fn workload(self) -> Workload {
        self.definition().1
    }

    pub(super) fn needs(self) -> Needs {
        self.definition().2
    }

    /// The encryption and forgery modes that expose this bug.
    fn encryption(self) -> (Encryption, Dishonesty) {
        match self.needs() {
            Needs::Forgery => (Encryption::On, Dishonesty::Replies),
            Needs::Encryption => (Encryption::On, Dishonesty::Off),
            Needs::KeyRotation => (Encryption::Rotation, Dishonesty::Off),
            _ => (Encryption::Off, Dishonesty::Off),
        }
    }
}

/// The options of one simulation run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    pub seed: u64,
    /// Storage nodes; drawn from the seed if not given.
    pub nodes: Option<usize>,
    /// How long clients work and faults are injected, in virtual time; drawn from the seed if not given.
    pub seconds: Option<u64>,
    pub bug: Option<Bug>,
    /// Defaults to the workload that exposes the bug, or else to objects.
    pub workload: Option<Workload>,
    /// Also runs clients of the K2V key-value API.
    pub k2v: bool,
    pub redundancy: Redundancy,
    /// The run ends with operator mistakes and machine failures, instead of the loss of one zone.
    pub accidents: bool,
    /// A further client uses retention, snapshots and lifecycle rules, and deletes buckets.
    pub archive: bool,
    /// The operator also runs repairs, purges and skips at random moments.
    pub commands: bool,
    /// The nodes keep recovery points, from which objects are extracted.
    pub points: bool,
    /// A run with erasure coding or a witness, in which a zone is destroyed. It has a cluster and a workload of its own.
    pub shares: bool,
    /// A few nodes use the mechanisms of a large cluster: sparse gossip, connections on demand, index shards and the leaf index.
    pub large: bool,
    /// Whether the bucket has a change feed; drawn from the seed if not given.
    pub feed: Option<bool>,
    /// Drawn from the seed if not given.
    pub members: Option<Members>,
    /// Whether some zones are behind NAT; drawn from the seed if not given.
    pub nat: Option<bool>,
    /// Whether the zones have low-bandwidth uplinks and use the default block size; drawn from the seed if not given.
    pub thin: Option<bool>,
    /// Drawn from the seed if not given.
    pub encryption: Option<Encryption>,
    /// Drawn from the seed if not given.
    pub dishonest: Option<Dishonesty>,
    /// An encrypted run ends with the recovery of all gateways. Otherwise the seed decides.
    pub recovery: bool,
    /// Show events as they come, on standard error.
    pub echo: bool,
}

/// The name of a value on the command line.
pub(super) fn name_of(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Options {
    /// The arguments of `hayloft-loadtest sim` that make this run.
    pub fn arguments(&self) -> String {
        let is_ordinary_run = !self.shares;
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        let flag = |flag: Option<bool>| flag.map(|flag| flag.to_string());
        let values = [
            ("seconds", number(self.seconds)),
            ("nodes", number(self.nodes.map(|nodes| nodes as u64))),
            ("bug", self.bug.as_ref().map(name_of)),
            ("workload", is_ordinary_run.then(|| name_of(&self.workload()))),
            ("k2v", flag(is_ordinary_run.then_some(self.k2v))),
            ("redundancy", is_ordinary_run.then(|| name_of(&self.redundancy))),
            ("archive", flag(is_ordinary_run.then_some(self.archive))),
            ("commands", flag(is_ordinary_run.then_some(self.commands))),
            ("points", flag(is_ordinary_run.then_some(self.points))),
            ("accidents", flag(is_ordinary_run.then_some(self.accidents))),
            ("feed", flag(self.feed)),
            ("members", self.members.as_ref().map(name_of)),
            ("nat", flag(self.nat)),
            ("thin", flag(self.thin)),
            ("encryption", self.encryption.as_ref().map(name_of)),
            ("dishonest", self.dishonest.as_ref().map(name_of)),
        ];
        let mut text = format!("--seed {}", self.seed);
        // Writing to a string cannot fail.
        for (name, value) in values.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            let _ = write!(text, " --{name} {value}");
        }
        let switches = [(" --shares", self.shares), (" --large", self.large), (" --recovery", self.recovery)];
        text.extend(switches.into_iter().filter_map(|(name, is_on)| is_on.then_some(name)));
        text
    }

    pub(super) fn bug_needs(&self, feature: Needs) -> bool {
        self.bug.map(Bug::needs) == Some(feature)
    }

    pub(super) fn has_shares(&self) -> bool {
        self.shares || self.bug_needs(Needs::Shares)
    }

    pub(super) fn has_points(&self) -> bool {
        self.points || self.bug_needs(Needs::Points)
    }

    pub(super) fn is_large(&self) -> bool {
        self.large || self.bug_needs(Needs::LargeCluster)
    }

    pub(super) fn workload(&self) -> Workload {
        self.workload.or(self.bug.map(Bug::workload)).unwrap_or(Workload::Objects)
    }

    /// The explicit option, or the mode that a dishonest node or the bug needs. `None` if the seed decides.
    pub(super) fn encryption(&self) -> Option<Encryption> {
        let is_dishonest = self.dishonest.is_some_and(|dishonesty| dishonesty != Dishonesty::Off);
        self.encryption.or(is_dishonest.then_some(Encryption::On)).or(self.bug.map(|bug| bug.encryption().0))
    }

    /// The explicit option, or the value that the bug needs. `None` if the seed decides.
    pub(super) fn feed(&self) -> Option<bool> {
        self.feed.or(self.bug.map(|bug| bug.needs() == Needs::Feed))
    }

    /// The explicit option, or the value that the bug needs. `None` if the seed decides.
    pub(super) fn dishonesty(&self) -> Option<Dishonesty> {
        self.dishonest.or(self.bug.map(|bug| bug.encryption().1))
    }
}
