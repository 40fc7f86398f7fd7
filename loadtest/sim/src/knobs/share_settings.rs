//! The settings of a `--shares` run, which tests erasure coding or a witness (a node that keeps metadata, and holds blocks only temporarily).
//!
//! A node's share of a block is a full copy or a fragment. Trimming replaces a full copy with the node's fragment.

use crate::net::HostId;

/// The zone of the witness, if there is one. It starts with a single node.
pub(crate) const WITNESS_ZONE: usize = 2;
/// The possible node capacities. If one zone has less capacity than the others, some partitions use two full copies instead of fragments.
pub(crate) const CAPACITIES: [u64; 3] = [1 << 38, 1 << 39, 1 << 40];

/// How the initial layout stores blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shape {
    /// Coding is off until the operator's first change.
    Copies,
    /// Blocks are erasure coded into two data fragments and one parity fragment.
    Halves,
    /// Zones have unequal capacity, so some partitions use fragments and others two full copies.
    Mixed,
    Witness,
}

/// The kind of event at which a zone is destroyed: a write is acknowledged, a copy is trimmed, or a layout change enters a new phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trigger {
    Acknowledgement,
    Trim,
    Phase,
}

/// A way in which a single node loses data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    BitRot,
    Disk,
    /// The node rebuilds its block index from its disks.
    Metadata,
    /// The node's metadata is restored from a snapshot, whose index names copies that were trimmed since.
    Snapshot,
    /// The operator ends a layout change without the node.
    Skipped,
}

#[derive(Clone, Debug)]
pub(crate) struct ShareKnobs {
    pub(crate) shape: Shape,
    /// The capacity of each node in the initial layout.
    pub(crate) capacities: Vec<u64>,
    /// The bytes of blocks that the witness may hold temporarily.
    pub(crate) spool: u64,
    /// The compression level of each gateway.
    pub(crate) compression: Vec<Option<i32>>,
    /// The fraction of writes that request the erasure-coded storage class.
    pub(crate) coded: f64,
    /// Layout changes in a round.
    pub(crate) changes: u32,
    /// Crashes during trims in a round.
    pub(crate) trim_crashes: u32,
    /// Nodes flip bits in parity fragments before they write them.
    pub(crate) flips_bits: bool,
    /// Whether a client completes a two-part upload. Few runs do, because the 5 MiB first part is slow to simulate.
    pub(crate) has_large_upload: bool,
    /// A data loss on one node. It is injected in a separate round, and repaired before the zone is destroyed.
    pub(crate) loss: Option<Loss>,
    pub(crate) destroyed_zone: usize,
    pub(crate) trigger: Trigger,
    /// A node that is switched off until a layout change needs it.
    pub(crate) spare: HostId,
    /// A node that is switched off until it replaces the destroyed zone.
    pub(crate) replacement: HostId,
}
