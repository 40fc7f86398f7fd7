//! The RPC messages of K2V, the key-value API: reads, listings of partition keys, and watches for long polls.
//!
//! Only [`crate::quorum::k2v`] (on gateways) and the storage nodes use these messages:
//! - Gateways write rows to all replicas (`WriteRows`, mode `Put`).
//! - Reads go to read quorums, whose answers are merged: [`ReadK2vItems`], [`ReadK2vRange`].
//! - [`ReadK2vIndex`] and [`ReadK2vTotals`] go to all nodes, because a bucket's partition keys are spread over all of them.
//! - [`WatchK2v`] registers watches at a node, and [`PollK2v`] waits for them. A watch is only a wake-up: the gateway then reads from a quorum.
//!
//! A *dot* identifies one write by its writer and time, as in dotted version vectors. A *marker* is a range poll's cursor: it records positions in
//! the nodes' change logs, and so which changes the client has seen.

use super::{Message, message};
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
    /// The causal context of the values that the client has seen. This write supersedes them.
    pub seen: Context,
    pub value: Option<bytes::Bytes>,
}

/// No node serves this message, which only gateways of release 0.1 sent. Its number stays reserved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsertK2v {
    pub bucket: BucketId,
    /// At most [`MAX_K2V_INSERTS`].
    pub items: Vec<K2vInsert>,
}

/// The maximum number of sort keys in one [`ReadK2vItems`].
pub const MAX_K2V_INSERTS: usize = 1000;

/// Why an item was not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum K2vRefusal {
    /// Its concurrent values would be too large or too many. The client must read and merge them, and write with the causality token.
    TooLarge,
    /// The causality token is invalid: its timestamps leave no room for a later write, or it lists more writers than a server would.
    Token,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InsertK2vReply {
    /// Items that were not written, by their index. All other items were written.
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
    /// Encoded rows (`K2vItemRow`) in request order, tombstones included. A large reply may end early; the caller then requests the rest.
    pub rows: Vec<Option<ByteBuf>>,
}

/// Items of a range of one partition key, in order, tombstones included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vRange {
    pub bucket: BucketId,
    pub partition_key: String,
    pub range: KeyRange,
    /// The maximum number of rows. The node may return fewer, with `next`.
    pub limit: u32,
    /// The filter. Excluded rows are returned as hashes: if the replicas' copies differ, the merged row may still match the filter.
    pub want: Want,
    /// If set, the reply distinguishes the rows that this marker has seen.
    pub marker: Option<Marker>,
}

/// A read whose reply ends before its first row if its rows would exceed `max_bytes`. A batch can then run many reads at once within a
/// memory limit. Nodes before 0.6 do not support these messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Within<M> {
    pub read: M,
    pub max_bytes: u32,
}

pub type ReadK2vItemsWithin = Within<ReadK2vItems>;
pub type ReadK2vRangeWithin = Within<ReadK2vRange>;

/// The filter of a range read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// All, tombstones included.
    All,
    /// Items that have a value.
    Live,
    /// Items that have several distinct values.
    Conflicts,
    /// Items that the marker has not seen. Seen rows are omitted entirely if the marker has a position in this node's log. Otherwise all rows count
    /// as unseen.
    Unseen,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vEntry {
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    pub row: K2vEntryRow,
    /// According to the marker, this state of the row has been delivered.
    pub seen: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum K2vEntryRow {
    /// The encoded row.
    Row(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A truncated hash of the encoded row, sent for a row that the filter excludes.
    Hash(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vRangeReply {
    /// In the order of the range.
    pub entries: Vec<K2vEntry>,
    /// The first sort key that the page does not cover. `None` at the end of the range.
    pub next: Option<ByteBuf>,
    /// The node's log, and the position up to which the reply includes all changes of the range.
    pub log: LogId,
    pub position: u64,
    /// The marker has a position in this node's log.
    pub known: bool,
    /// The indexes of the marker's items that are at least as new on this node as in the marker.
    pub caught_up: Vec<u32>,
    /// A deletion that the marker may not have seen has been garbage collected.
    pub expired: bool,
}

/// Partition keys of a bucket that the node holds rows of, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vIndex {
    pub bucket: BucketId,
    pub range: KeyRange,
    pub limit: u32,
}

/// A node's counters for one partition key, or for all of a bucket's partition keys in one partition. Deleted items do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vCounts {
    /// Items with at least one value.
    pub entries: u64,
    /// Live items with more than one distinct value. A concurrent deletion counts as a value.
    pub conflicts: u64,
    /// Distinct values, deletions not counted.
    pub values: u64,
    /// The total size of those values.
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vIndexReply {
    pub entries: Vec<(String, K2vCounts)>,
    /// As in [`ReadK2vRangeReply::next`], a partition key.
    pub next: Option<ByteBuf>,
    /// Partitions that are assigned to the node but incomplete there. The reply does not cover them.
    pub refused: Vec<Partition>,
}

/// Reads the node's totals of a bucket's items, by partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vTotals {
    pub bucket: BucketId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadK2vTotalsReply {
    /// Only partitions that have items.
    pub totals: Vec<(Partition, K2vCounts)>,
    /// As in [`ReadK2vIndexReply::refused`].
    pub refused: Vec<Partition>,
}

/// A watch on an item or a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vWatch {
    /// Assigned by the gateway.
    pub id: u64,
    pub bucket: BucketId,
    pub partition_key: String,
    pub what: K2vWatched,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum K2vWatched {
    /// Fires when the item is newer than `seen`.
    Item { sort_key: String, seen: Context },
    /// Any change in the range that the marker has not seen.
    Range { range: KeyRange, marker: Marker },
}

/// Adds and removes watches of a session. A watch fires once, immediately if the change has already happened, and is then removed. A session
/// begins with its first message. It ends a minute after the last [`PollK2v`], or when the node's layout epoch changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchK2v {
    /// Drawn at random by the gateway.
    pub session: u64,
    /// Whether this message starts the session. If not, an unknown session fails with `NotFound`, so that watches are never lost silently.
    pub begins: bool,
    /// At most [`MAX_K2V_WATCHES`].
    pub add: Vec<K2vWatch>,
    pub remove: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchK2vReply {
    /// Watches that were not registered, because the node has no complete copy of their partition.
    pub refused: Vec<u64>,
}

/// The maximum number of watches that one [`WatchK2v`] adds or removes.
pub const MAX_K2V_WATCHES: usize = 256;

/// Waits for watches of a session to fire, and returns none after 30 seconds. `NotFound` if the session is unknown or has ended. Several polls
/// may wait at once; each fired watch is reported to one of them.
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

fn open_within<M: Message>(
    within: &Within<M>,
    reply: &mut M::Reply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    within.read.open(reply, opener)
}

message!(InsertK2v => InsertK2vReply, 100, Small, epoch: true, from: Gateways);
message!(ReadK2vItems => ReadK2vItemsReply, 101, Small, epoch: true, from: Gateways, open: open_items, confirm: |_| true);
// What a marker has seen differs from node to node.
message!(ReadK2vRange => ReadK2vRangeReply, 102, Small, epoch: true, from: Gateways, open: open_item_range,
    confirm: |read| read.marker.is_none());
message!(ReadK2vItemsWithin => ReadK2vItemsReply, 245, Small, epoch: true, from: Gateways, open: open_within, confirm: |_| true);
message!(ReadK2vRangeWithin => ReadK2vRangeReply, 246, Small, epoch: true, from: Gateways, open: open_within,
    confirm: |within| within.read.is_confirmable());
message!(ReadK2vIndex => ReadK2vIndexReply, 103, Small, epoch: true, from: Gateways);
message!(ReadK2vTotals => ReadK2vTotalsReply, 104, Small, epoch: true, from: Gateways);
message!(WatchK2v => WatchK2vReply, 105, Small, epoch: true, from: Gateways);
message!(PollK2v => PollK2vReply, 106, Small, epoch: true, from: Gateways);
