//! The messages that read a change feed, wait for a change, and divide the delivery among gateways (`common/docs/change-feed.md`).
//!
//! Events are written by the messages that write objects, in their field `events`.

use super::message;
use hayloft_common::id::BucketId;
use hayloft_common::schema::feed::Watermarks;
use hayloft_common::schema::{TableId, index_partition_key};
use hayloft_common::sealing::{Opener, RejectedRow, Requested};
use hayloft_common::stamp::Stamp;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::time::Duration;

/// A node answers [`AwaitChange`] after this long, even if nothing has changed.
pub const AWAIT_TIME: Duration = Duration::from_secs(30);
/// A lease expires this long after its last renewal.
pub const LEASE_TTL: Duration = Duration::from_secs(10);
/// The maximum size in bytes of the status that a holder attaches to its lease.
pub const MAX_LEASE_STATUS: usize = 2 << 10;

/// One index shard of a bucket. Each has its own feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Shard {
    pub bucket: BucketId,
    pub index: u16,
}

impl Shard {
    pub fn all(bucket: &hayloft_common::schema::BucketRow) -> impl Iterator<Item = Self> + use<> {
        let id = bucket.id;
        (0..bucket.index_shards.max(1)).map(move |index| Self { bucket: id, index })
    }

    pub fn partition_key(&self) -> Vec<u8> {
        index_partition_key(&self.bucket, self.index)
    }
}

/// Durably advances the feed's watermarks to `raise`, then reads the events dated after `after`, up to the fence (`raise.fence`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadEvents {
    pub shard: Shard,
    pub raise: Watermarks,
    pub after: u64,
    /// The approximate maximum number of events. Events with the same timestamp are never split across pages.
    pub limit: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEvent {
    /// An encoded feed row.
    pub row: ByteBuf,
    /// The node received the event directly from the gateway that wrote it, and not as a copy from another node.
    pub is_direct: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    pub events: Vec<StoredEvent>,
    /// The page includes all of this node's events up to this timestamp.
    pub end: u64,
    /// The timestamp of the node's newest event, even if it is beyond the fence. Zero if it has none.
    pub newest: u64,
    pub marks: Watermarks,
}

/// Counts the events that are dated after `after`, up to `until`, starting with the newest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountEvents {
    pub shard: Shard,
    pub after: u64,
    pub until: u64,
    /// The maximum number of events to count. The node may stop earlier.
    pub limit: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventCount {
    pub count: u64,
    /// The timestamp of the newest event that was not counted. `None` if all were.
    pub next: Option<u64>,
    /// The timestamp of the oldest event in the range, counted or not.
    pub oldest: Option<u64>,
    pub marks: Watermarks,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Watched {
    /// The timestamp of the newest event, carried in the time field of a `Stamp`.
    Events,
    /// The stamp of an object's row.
    Object { key: String },
}

/// Waits until the watched value exceeds `seen`, for at most [`AWAIT_TIME`]. The reply is its present value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitChange {
    pub shard: Shard,
    pub watched: Watched,
    pub seen: Stamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseAction {
    /// Takes or renews the lease, unless another holder has it. An empty status keeps the stored status.
    Take {
        status: ByteBuf,
    },
    Release,
    Inspect,
}

/// Acts on a lease that exists only in the node's memory. Two gateways may hold it at different nodes, so it only avoids duplicate work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseLease {
    pub shard: Shard,
    pub name: String,
    pub holder: u64,
    pub action: LeaseAction,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseState {
    pub is_acquired: bool,
    /// For [`LeaseAction::Inspect`]: the last status of any holder.
    pub status: Option<ByteBuf>,
}

/// Decrypts a page of events, and skips any that fail authentication. Returning an error would let one forged row stop the feed permanently.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all opening functions")]
fn open_events(read: &ReadEvents, page: &mut EventPage, opener: &mut Opener<'_>) -> Result<(), RejectedRow> {
    let partition_key = read.shard.partition_key();
    let requested = Requested { partition_key: Some(&partition_key), ..Requested::table(TableId::Feed) };
    page.events.retain_mut(|event| opener.open_or_skip(&requested, &mut event.row));
    Ok(())
}

message!(ReadEvents => EventPage, 110, Small, epoch: true, from: Gateways, open: open_events);
message!(CountEvents => EventCount, 111, Small, epoch: true, from: Gateways);
message!(AwaitChange => Stamp, 112, Small, epoch: false, from: Gateways);
message!(UseLease => LeaseState, 113, Small, epoch: false, from: Gateways);
