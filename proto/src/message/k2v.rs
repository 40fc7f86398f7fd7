//! K2V items: inserts, reads, listings of partition keys, and watches for pollers.
//!
//! Nobody speaks these messages but [`crate::quorum::k2v`] (what gateways call) and the storage nodes:
//! - Gateways write rows to all replicas (`WriteRows`, mode `Put`). Those of release 0.1 send [`InsertK2v`] to one node that
//!   holds the items' partitions: it makes the dots, commits, and spreads the merged rows to write quorums before it answers.
//! - Reads go to read quorums, whose answers are merged: [`ReadK2vItems`], [`ReadK2vRange`].
//! - [`ReadK2vIndex`] and [`ReadK2vTotals`] go to all nodes, since a bucket's partition keys lie on all of them.
//! - [`WatchK2v`] says what a gateway waits for at a node, [`PollK2v`] waits. What fired is read again from a quorum: a
//!   watch only wakes up.

use super::message;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, KeyRange, LogId, Marker};
use hayloft_common::layout::Partition;
use hayloft_common::schema::{K2vItemRow, TableId};
use hayloft_common::sealing::{Opener, RejectedRow, Requested};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// One write. A deletion is a write of `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vInsert {
    pub partition_key: String,
    pub sort_key: String,
    /// What the client has seen: superseded by this write.
    pub seen: Context,
    pub value: Option<bytes::Bytes>,
}

/// Writes items of partition keys that the node holds; durable on write quorums when answered. Asking twice may write a
/// value twice, as concurrent ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsertK2v {
    pub bucket: BucketId,
    /// At most [`MAX_K2V_INSERTS`].
    pub items: Vec<K2vInsert>,
}

/// Most items of one [`InsertK2v`], and most sort keys of one [`ReadK2vItems`].
pub const MAX_K2V_INSERTS: usize = 1000;

/// Why an item was not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum K2vRefusal {
    /// Its concurrent values would be too large together, or too many: read it, merge them, and write with the token.
    TooLarge,
    /// The token names times that leave no room above them, or more writers than any server's.
    Token,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsertK2vReply {
    /// Items that were not written, by their index. All others are.
    pub refused: Vec<(u32, K2vRefusal)>,
}

/// Items of one partition key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vItems {
    pub bucket: BucketId,
    pub partition_key: String,
    /// At most [`MAX_K2V_INSERTS`].
    pub sort_keys: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vItemsReply {
    /// Encoded rows (`K2vItemRow`) in the order asked for, tombstones included. May end early, when there are many bytes:
    /// ask for the others again.
    pub rows: Vec<Option<ByteBuf>>,
}

/// Items of a range of one partition key, in order, tombstones included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vRange {
    pub bucket: BucketId,
    pub partition_key: String,
    pub range: KeyRange,
    /// Most rows to answer with; the node may answer with fewer and `next`.
    pub limit: u32,
    /// Rows that are not wanted here are given by their hash only: they may be wanted when another node's differs.
    pub want: Want,
    /// Tell apart what the marker has seen.
    pub marker: Option<Marker>,
}

/// Which rows are wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// All, tombstones included.
    All,
    /// Those with a value.
    Live,
    /// Those with several distinct values.
    Conflicts,
    /// Those that the marker has not seen. What it has seen is left out altogether if the marker knows this node's log;
    /// if not, nothing is known to be seen.
    Unseen,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vEntry {
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    pub row: K2vEntryRow,
    /// The marker says that this node's row, as it is, was delivered.
    pub seen: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum K2vEntryRow {
    /// The encoded row.
    Row(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The first bytes of its hash.
    Hash(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vRangeReply {
    /// In the order of the range.
    pub entries: Vec<K2vEntry>,
    /// Complete up to this sort key, which is the first left out; `None`: to the end of the range.
    pub next: Option<ByteBuf>,
    /// The node's log, and the position up to which the answer holds all of the range.
    pub log: LogId,
    pub position: u64,
    /// The marker knows this node's log.
    pub known: bool,
    /// Items named in the marker that this node has as new as the marker says, or newer: by their index there.
    pub caught_up: Vec<u32>,
    /// A deletion that the marker may not have seen is forgotten.
    pub expired: bool,
}

/// Partition keys of a bucket that the node holds rows of, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vIndex {
    pub bucket: BucketId,
    pub range: KeyRange,
    pub limit: u32,
}

/// What a node counts of a partition key, or of all those of a bucket in one partition. Deleted items do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vCounts {
    /// Items with at least one value.
    pub entries: u64,
    /// Those of them with more than one distinct value, a deletion counted as one.
    pub conflicts: u64,
    /// Distinct values, deletions not counted.
    pub values: u64,
    /// Bytes of those.
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vIndexReply {
    pub entries: Vec<(String, K2vCounts)>,
    /// As in [`ReadK2vRangeReply::next`], a partition key.
    pub next: Option<ByteBuf>,
    /// Partitions that the node should hold, but has no complete copy of: the answer does not speak for them.
    pub refused: Vec<Partition>,
}

/// What a bucket's items come to, by partition, on the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vTotals {
    pub bucket: BucketId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vTotalsReply {
    /// Partitions in which there are any.
    pub totals: Vec<(Partition, K2vCounts)>,
    /// As in [`ReadK2vIndexReply::refused`].
    pub refused: Vec<Partition>,
}

/// Something to wait for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vWatch {
    /// The gateway's number for it.
    pub id: u64,
    pub bucket: BucketId,
    pub partition_key: String,
    pub what: K2vWatched,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum K2vWatched {
    /// An item that is newer than this.
    Item { sort_key: String, seen: Context },
    /// Any change in the range that the marker has not seen.
    Range { range: KeyRange, marker: Marker },
}

/// Adds watches to a session and takes others off. A watch fires once, at once if there is news already, and is gone then.
/// A session begins with its first message and ends a minute after the last [`PollK2v`], or when the node's layout epoch
/// changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchK2v {
    /// Drawn at random by the gateway.
    pub session: u64,
    /// False: refuse (`NotFound`) if the node does not know the session (any more), so that nothing that was watched
    /// before is forgotten in silence.
    pub begins: bool,
    /// At most [`MAX_K2V_WATCHES`].
    pub add: Vec<K2vWatch>,
    pub remove: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchK2vReply {
    /// Watches of partition keys that the node has no complete copy of: they are not kept.
    pub refused: Vec<u64>,
}

/// Most watches added or removed by one [`WatchK2v`].
pub const MAX_K2V_WATCHES: usize = 256;

/// Waits for watches of a session to fire; answers with none after half a minute. `NotFound`: no such session (any more).
/// Several may wait at once: each firing is told to one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollK2v {
    pub session: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollK2vReply {
    pub fired: Vec<u64>,
}

fn open_items(
    read: &ReadK2vItems,
    reply: &mut ReadK2vItemsReply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    let partition_key = K2vItemRow::partition_key_of(&read.bucket, &read.partition_key);
    reply.rows.truncate(read.sort_keys.len());
    for (sort_key, row) in read.sort_keys.iter().zip(&mut reply.rows) {
        if let Some(row) = row {
            opener.open(&Requested::row(TableId::K2vItem, &partition_key, sort_key.as_bytes()), row)?;
        }
    }
    Ok(())
}

fn open_item_range(
    read: &ReadK2vRange,
    reply: &mut ReadK2vRangeReply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    let partition_key = K2vItemRow::partition_key_of(&read.bucket, &read.partition_key);
    for entry in &mut reply.entries {
        if let K2vEntryRow::Row(row) = &mut entry.row {
            opener.open(&Requested::row(TableId::K2vItem, &partition_key, &entry.sort_key), row)?;
        }
    }
    Ok(())
}

message!(InsertK2v => InsertK2vReply, 100, Small, epoch: true, from: Gateways);
message!(ReadK2vItems => ReadK2vItemsReply, 101, Small, epoch: true, from: Gateways, open: open_items);
message!(ReadK2vRange => ReadK2vRangeReply, 102, Small, epoch: true, from: Gateways, open: open_item_range);
message!(ReadK2vIndex => ReadK2vIndexReply, 103, Small, epoch: true, from: Gateways);
message!(ReadK2vTotals => ReadK2vTotalsReply, 104, Small, epoch: true, from: Gateways);
message!(WatchK2v => WatchK2vReply, 105, Small, epoch: true, from: Gateways);
message!(PollK2v => PollK2vReply, 106, Small, epoch: true, from: Gateways);
