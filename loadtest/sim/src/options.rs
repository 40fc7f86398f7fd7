//! The options of a simulation run: its seed, workload and features, and the bugs that can be planted to test the checks.

pub use hayloft_planted::PlantedBug as Bug;
use hayloft_planted::PlantedBugs;
use std::fmt::Write as _;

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
    FullDisks,
    /// A node lies about membership in a cluster that requires signatures.
    Lies,
}

impl Needs {
    pub(super) fn of(bug: Bug) -> Self {
        match bug {
            Bug::InvitationTwice | Bug::RosterNotDurable | Bug::RemovalKeepsConnections => Self::Joining,
            Bug::PlaintextAccepted | Bug::MisplacedAccepted => Self::Forgery,
            Bug::EtagInCondition | Bug::BlockKeyReused => Self::Encryption,
            Bug::RetireEarly => Self::KeyRotation,
            Bug::LateEventAcknowledged
            | Bug::FenceNotDurable
            | Bug::FenceOldSetOnly
            | Bug::CursorBeforeDelivery
            | Bug::DropBeforeTrimmed
            | Bug::NoEventForEarlierAttempt
            | Bug::NotWithdrawn
            | Bug::NoSecondRead
            | Bug::ReplicaFollowsLoss => Self::Feed,
            Bug::TrimOnQuorum
            | Bug::TrimIgnoresReferences
            | Bug::TrimStaleAnswer
            | Bug::FragmentCountsAsCopy
            | Bug::ReferOnQuorum
            | Bug::PhaseSkipsHolder
            | Bug::FetchReplacesFragment
            | Bug::FragmentsFromCompressedBytes
            | Bug::ParityUnchecked => Self::Shares,
            Bug::NeighboursNotReplaced => Self::LargeCluster,
            Bug::MirrorSkipsComparison
            | Bug::PointBlocksFreed
            | Bug::PointAgesByWallClock
            | Bug::FullDiskDropsPoints
            | Bug::NoHourlyPoints
            | Bug::NewestPointOnly
            | Bug::RestoreKeepsAcls
            | Bug::UndoRewinds
            | Bug::RestoredNodeTrusted => Self::Points,
            Bug::LayoutUnsigned | Bug::LayoutReplayed | Bug::GossipUnsigned | Bug::StagedUnsigned => {
                Self::Lies
            }
            Bug::ReportedSpaceTrusted
            | Bug::CompactionUnchecked
            | Bug::DeletionsNeedSpace
            | Bug::RestoreNeedsSpace
            | Bug::RefusedWriteStays
            | Bug::TrimIgnoresPoints => Self::FullDisks,
            Bug::WrittenTwice => Self::K2v,
            _ => Self::Nothing,
        }
    }

    /// The encryption and forgery modes of this feature.
    fn encryption(self) -> (Encryption, Dishonesty) {
        match self {
            Self::Forgery => (Encryption::On, Dishonesty::Replies),
            Self::Encryption => (Encryption::On, Dishonesty::Off),
            Self::KeyRotation => (Encryption::Rotation, Dishonesty::Off),
            _ => (Encryption::Off, Dishonesty::Off),
        }
    }
}

impl Workload {
    fn exposing(bug: Bug) -> Self {
        match bug {
            Bug::AcceptWithoutCheck
            | Bug::PromisesNotDurable
            | Bug::SkipWriteBack
            | Bug::ReadUndecided
            | Bug::NoEventForEarlierAttempt
            | Bug::NotWithdrawn => Self::Conditional,
            Bug::NodeIgnoresLocks | Bug::LeakAttempts | Bug::IgnoreChanges => Self::Versions,
            _ => Self::Objects,
        }
    }
}

/// What the daemons get for `bug`. Gateways and nodes both check locks, so a fault in one of them alone would not show.
pub(super) fn planted(bug: Bug) -> PlantedBugs {
    PlantedBugs::default().with_if(bug, true).with_if(Bug::GatewayIgnoresLocks, bug == Bug::NodeIgnoresLocks)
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
    /// A further client sends S3 and K2V requests through the API layer.
    pub api: bool,
    pub redundancy: Redundancy,
    /// The replication factor; three if not given.
    pub copies: Option<usize>,
    /// The nodes' disks or their hosts' limits are filled, and freed again.
    pub fill: bool,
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
    value.to_possible_value().map_or_default(|value| value.get_name().to_owned())
}

impl Options {
    /// A run with a planted bug, and the features that the bug is in. The seed draws the rest.
    pub(super) fn exposing(bug: Bug, seed: u64) -> Self {
        let has_fragments =
            matches!(bug, Bug::OnlyRowsCount | Bug::NoScanAfterForce | Bug::TrimIgnoresPoints);
        let accidents = matches!(
            bug,
            Bug::OnlyRowsCount
                | Bug::NoScanAfterForce
                | Bug::FollowsForcedLayout
                | Bug::ChoiceIgnored
                | Bug::NoCollectionRounds
                | Bug::TooFewClockSamples
                | Bug::ReplicaFollowsLoss
        );
        let redundancy = if has_fragments { Redundancy::Coding } else { Redundancy::Copies };
        let fill = bug == Bug::FullDiskDropsPoints;
        let members = (bug == Bug::ChoiceIgnored).then_some(Members::Roster);
        Self { seed, bug: Some(bug), accidents, fill, redundancy, members, ..Self::default() }
    }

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
            ("api", flag(is_ordinary_run.then_some(self.api))),
            ("redundancy", is_ordinary_run.then(|| name_of(&self.redundancy))),
            ("archive", flag(is_ordinary_run.then_some(self.archive))),
            ("commands", flag(is_ordinary_run.then_some(self.commands))),
            ("points", flag(is_ordinary_run.then_some(self.points))),
            ("accidents", flag(is_ordinary_run.then_some(self.accidents))),
            ("copies", number(is_ordinary_run.then(|| self.copies() as u64))),
            ("fill", flag(is_ordinary_run.then_some(self.fill))),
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
        self.bug.map(Needs::of) == Some(feature)
    }

    pub(super) fn has_shares(&self) -> bool {
        self.shares || self.bug_needs(Needs::Shares)
    }

    pub(super) fn has_points(&self) -> bool {
        self.points || self.bug_needs(Needs::Points)
    }

    /// Erasure coding, witnesses, dishonest nodes, large clusters and accidents all start from three copies.
    pub(super) fn copies(&self) -> usize {
        let needs_three = self.redundancy != Redundancy::Copies
            || self.accidents
            || self.is_large()
            || self.dishonest.is_some_and(|kind| kind != Dishonesty::Off);
        self.copies.filter(|_| !needs_three).unwrap_or(3)
    }

    pub(super) fn fills(&self) -> bool {
        self.fill || self.bug_needs(Needs::FullDisks)
    }

    pub(super) fn is_large(&self) -> bool {
        self.large || self.bug_needs(Needs::LargeCluster)
    }

    pub(super) fn workload(&self) -> Workload {
        self.workload.or(self.bug.map(Workload::exposing)).unwrap_or(Workload::Objects)
    }

    /// The explicit option, or the mode that a dishonest node or the bug needs. `None` if the seed decides.
    pub(super) fn encryption(&self) -> Option<Encryption> {
        let is_dishonest = self.dishonest.is_some_and(|dishonesty| dishonesty != Dishonesty::Off);
        self.encryption
            .or(is_dishonest.then_some(Encryption::On))
            .or(self.bug.map(|bug| Needs::of(bug).encryption().0))
    }

    /// The explicit option, or the value that the bug needs. `None` if the seed decides.
    pub(super) fn feed(&self) -> Option<bool> {
        self.feed.or(self.bug.map(|bug| Needs::of(bug) == Needs::Feed))
    }

    /// The explicit option, or the value that the bug needs. `None` if the seed decides.
    pub(super) fn dishonesty(&self) -> Option<Dishonesty> {
        self.dishonest.or(self.bug.map(|bug| Needs::of(bug).encryption().1))
    }
}
