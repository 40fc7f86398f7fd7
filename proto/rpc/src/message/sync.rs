//! Anti-entropy and garbage collection between storage nodes: fingerprints, missing rows, tombstones, block availability, and completed
//! background work.

use super::message;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{Partition, Share};
use hayloft_common::schema::{BlockOwner, TableId};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};

/// The fingerprint of a set of rows: the sum of their hashes, and their count (`storage::tables::fingerprint`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowSum {
    #[serde(with = "serde_bytes")]
    pub sum: [u8; 16],
    pub rows: u64,
}

/// The fingerprints of whole partitions. Answered only after all writes of earlier epochs are done (a commit barrier).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadTotals {
    /// At most [`MAX_TOTALS`].
    pub partitions: Vec<Partition>,
}

/// The maximum number of partitions in one [`ReadTotals`]: reading that many fingerprints takes milliseconds.
pub const MAX_TOTALS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// One for each table and partition asked for that holds rows.
    pub totals: Vec<(TableId, Partition, RowSum)>,
    /// Partitions of which this node has no complete copy. The reply does not cover them.
    pub refused: Vec<Partition>,
}

/// Reads the fingerprint of each leaf, one of the 1,024 groups into which a table's partition is divided. Like [`ReadTotals`], waits for all writes
/// of earlier epochs to commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLeaves {
    pub table: TableId,
    pub partition: Partition,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavesReply {
    pub leaves: Vec<(u16, RowSum)>,
}

/// Fetches the rows that the caller lacks in some leaves and a key range: those whose hash prefix is not in `have`. It has the same barrier as
/// [`ReadTotals`].
///
/// The caller scans its own rows in key order and lists a few thousand at a time, so that each side reads its rows only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRows {
    pub table: TableId,
    pub partition: Partition,
    /// The leaves to compare, out of the partition's 1,024.
    pub leaves: Vec<u16>,
    /// The first 8 bytes (little-endian) of the hashes of the caller's rows in those leaves and that range. At most [`MAX_HAVE`].
    pub have: Vec<u64>,
    /// The range of stored keys is `from..to`. `None` means unbounded.
    pub from: Option<ByteBuf>,
    pub to: Option<ByteBuf>,
}

/// The maximum number of hashes in one [`SyncRows`]: 9 bytes each on the wire.
pub const MAX_HAVE: usize = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRowsReply {
    /// Encoded rows with their details.
    pub rows: Vec<ByteBuf>,
    /// The stored key at which the next page starts. `None` at the end of the range.
    pub next: Option<ByteBuf>,
}

/// Asks which copies or fragments of these blocks the node has on readable disks. At most 4,096.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HaveBlocks {
    pub blocks: Vec<Hash>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HaveBlocksReply {
    /// For each block, in order, whether the node has a whole copy.
    pub have: Vec<bool>,
    /// The blocks of which it has a fragment: their position in the request, and the fragment's index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fragments: Vec<(u16, u8)>,
}

impl HaveBlocksReply {
    /// The reply of a node with these shares.
    pub fn of(shares: &[Share]) -> Self {
        let fragment = |(at, share): (u16, &Share)| match share {
            Share::Fragment(index) => Some((at, *index)),
            Share::Nothing | Share::Whole => None,
        };
        let have = shares.iter().map(|share| *share == Share::Whole).collect();
        Self { have, fragments: (0..=u16::MAX).zip(shares).filter_map(fragment).collect() }
    }

    /// What the node holds of each block, in order.
    pub fn shares(&self) -> Vec<Share> {
        let whole = |has: &bool| if *has { Share::Whole } else { Share::Nothing };
        let mut shares: Vec<Share> = self.have.iter().map(whole).collect();
        for (at, index) in &self.fragments {
            if let Some(share) = shares.get_mut(usize::from(*at)) {
                *share = Share::Fragment(*index);
            }
        }
        shares
    }
}

/// A position among a node's packed blocks. They are scanned disk by disk, the newest segment first, each from its beginning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskPosition {
    pub disk: u32,
    pub segment: u32,
    pub offset: u64,
}

impl DiskPosition {
    /// The position at which a scan of `disk` and all later disks starts.
    pub fn before(disk: u32) -> Self {
        Self { disk, segment: u32::MAX, offset: 0 }
    }
}

/// Makes the node prefetch the next batch of blocks from its disks into memory, for a caller that is about to fetch many blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadAhead {
    pub from: DiskPosition,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadAheadReply {
    pub blocks: Vec<Hash>,
    /// The bytes that were read for `blocks`.
    pub bytes: u64,
    /// Where the next batch starts, on the same disk. `None` if no blocks were left.
    pub next: Option<DiskPosition>,
}

/// Merges tombstones (encoded rows of one table and partition) durably, and reports which of them equal the resulting stored row. At most
/// [`MAX_TOMBSTONES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldTombstones {
    pub table: TableId,
    pub partition: Partition,
    pub rows: Vec<ByteBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldTombstonesReply {
    /// One for each row, in order.
    pub held: Vec<bool>,
}

/// The maximum number of rows in one [`HoldTombstones`] or [`CollectTombstones`].
pub const MAX_TOMBSTONES: usize = 256;

/// Removes tombstones that every replica holds: stored key and row hash. At most [`MAX_TOMBSTONES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectTombstones {
    pub table: TableId,
    pub partition: Partition,
    pub rows: Vec<(ByteBuf, RowHash)>,
}

/// The hash of a stored row, little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowHash(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// Reports work that the sender has done for all replicas. The receiver may dequeue these keys, unless they were queued again within the last
/// minute, which means new work. Keys as in `storage::tables::queue`; at most [`MAX_WORK_DONE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkDone {
    pub keys: Vec<ByteBuf>,
}

/// The maximum number of keys in one [`WorkDone`].
pub const MAX_WORK_DONE: usize = 4096;

/// Asks whether work items are queued on the node. Keys as in `storage::tables::queue`; at most [`MAX_ARE_QUEUED`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AreQueued {
    pub partition: Partition,
    pub keys: Vec<ByteBuf>,
}

/// The maximum number of keys in one [`AreQueued`].
pub const MAX_ARE_QUEUED: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AreQueuedReply {
    /// One for each key, in order.
    pub queued: Vec<bool>,
}

/// Reads rows of one partition key without their details (the large fields that listings omit). At most [`MAX_READ_HEADS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadHeads {
    pub table: TableId,
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    pub sort_keys: Vec<ByteBuf>,
}

/// The maximum number of rows in one [`ReadHeads`]. A part's row may take about 4 KiB even without its detail.
pub const MAX_READ_HEADS: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadHeadsReply {
    /// One for each sort key, in order: the encoded row without its detail, tombstones included; `None` if there is none.
    pub rows: Vec<Option<ByteBuf>>,
}

/// Asks how long ago these references were last written or renewed on the node. All must be in one partition; at most [`MAX_REFERENCES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRenewals {
    pub references: Vec<(Hash, VersionId)>,
}

/// The maximum number of references in one [`ReadRenewals`].
pub const MAX_REFERENCES: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRenewalsReply {
    /// For each reference, in order, a lower bound on its age in milliseconds, by a monotonic clock. `None` if it is not queued for a check on
    /// that node.
    pub ages_ms: Vec<Option<u64>>,
}

/// Durably exchanges the latest known garbage collection round of some nodes. The reply has the receiver's values for those nodes. A node
/// that has lost the record of one of its own rounds rejects the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeRounds {
    pub rounds: BTreeMap<NodeId, u64>,
    /// If true, the receiver increments its own round before it replies.
    pub advance: bool,
}

/// Asks in which partitions the node lacks blocks that it should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIncomplete {}

/// Reads checksum terms for a page of a partition's objects or block references. The caller sums the terms by group, to compare the two tables
/// without transferring their rows (`storage::tables::digest`). Since release 0.4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SumReferences {
    pub table: TableId,
    pub partition: Partition,
    /// The stored key at which the page starts. `None` for the first page.
    pub from: Option<ByteBuf>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReferenceSums {
    /// Groups, and the numbers to add to their sums.
    pub terms: Vec<(u32, u64)>,
    /// The versions whose blocks are listed in manifest rows, and the number of those rows. The caller adds their terms.
    pub manifests: Vec<(BlockOwner, VersionId, u32)>,
    pub next: Option<ByteBuf>,
}

message!(SumReferences => ReferenceSums, 73, Bulk, epoch: true, from: Layout);
message!(ExchangeRounds => BTreeMap<NodeId, u64>, 71, Small, epoch: false, from: Layout);
message!(ReadIncomplete => BTreeSet<Partition>, 72, Small, epoch: true, from: Members);
message!(ReadTotals => Totals, 60, Small, epoch: true, from: Layout);
message!(ReadLeaves => LeavesReply, 61, Small, epoch: true, from: Layout);
message!(SyncRows => SyncRowsReply, 62, Bulk, epoch: true, from: Layout);
message!(HaveBlocks => HaveBlocksReply, 63, Small, epoch: true, from: Members);
message!(HoldTombstones => HoldTombstonesReply, 64, Small, epoch: true, from: Layout);
message!(CollectTombstones => (), 65, Small, epoch: true, from: Layout);
message!(WorkDone => (), 66, Small, epoch: true, from: Layout);
message!(AreQueued => AreQueuedReply, 67, Small, epoch: true, from: Layout);
message!(ReadHeads => ReadHeadsReply, 68, Small, epoch: true, from: Layout);
message!(ReadRenewals => ReadRenewalsReply, 69, Small, epoch: true, from: Layout);
message!(ReadAhead => ReadAheadReply, 70, Bulk, epoch: false, from: Layout);
