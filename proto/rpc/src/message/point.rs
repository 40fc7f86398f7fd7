//! Messages with which a gateway restores from a node's recovery points (`common/docs/restore.md`). Nodes up to 0.4 know none of them.
//!
//! They carry no epoch, because a point has the partitions of its own time. None of them removes or ages a point.

use super::k2v::{ReadK2vIndex, ReadK2vIndexReply};
use super::message;
use super::recovery::RecoveryPoint;
use super::table::{ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply};
use hayloft_common::hash::Hash;
use hayloft_common::layout::Partition;
use hayloft_common::schema::TableId;
use hayloft_common::stamp::RestoreId;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// A read of one point. The rows arrive sealed: their keys may have been retired since, which is no fault of the node.
///
/// `NotFound` if the node no longer has the point, and `Corrupt` if it cannot read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AtPoint<M> {
    pub point: u64,
    pub read: M,
}

pub type ReadPointRow = AtPoint<ReadRow>;
pub type ReadPointRange = AtPoint<ReadRange>;
pub type ListPointKeys = AtPoint<ListKeys>;
pub type ReadPointK2vIndex = AtPoint<ReadK2vIndex>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadPointCoverage {
    pub point: u64,
}

/// The partitions of which a point has rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointCoverage {
    pub complete: Vec<Partition>,
    /// The node was filling these, or had been rolled back.
    pub partial: Vec<Partition>,
}

/// As `GetBlock`, and also finds a copy that only recovery points keep.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRetainedBlock {
    pub block: Hash,
}

/// Asks for a point before a command destroys something. The node returns its newest point instead if that serves the purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EnsurePoint {
    BeforeRestore,
    /// The bucket is empty, and its names and settings were last changed this long ago.
    BeforeBucketDeletion {
        unchanged_ms: u64,
    },
    /// As `BeforeRestore`, but the point's ID begins with [`point_before`], so that the restore's undo finds it. Nodes before 0.6 cannot decode this.
    Before(RestoreId),
}

/// The bits of a point's ID in which the nodes' points before one restore differ. An extraction takes states with the same ID for copies.
pub const NODE_BITS: u64 = 0xffff;

/// The ID of the points before a restore, without [`NODE_BITS`].
pub fn point_before(restore: RestoreId) -> u64 {
    Trigger::Restore.point_id(restore.number() << Trigger::RANDOM_BITS)
}

/// Finds the rows that some point or version has, and that the node's database no longer has. Nodes before 0.6 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindDeleted {
    pub table: TableId,
    /// In ascending order.
    pub partitions: Vec<Partition>,
    /// The beginnings of the rows' partition keys and sort keys.
    pub partition_prefix: ByteBuf,
    pub sort_prefix: ByteBuf,
    /// The first [`DeletedRow::position`].
    pub from: ByteBuf,
    /// Leaves out earlier deletions.
    pub since_ms: u64,
    /// Also finds the objects that were overwritten.
    pub with_replaced: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindDeletedReply {
    pub rows: Vec<DeletedRow>,
    /// The position at which the next page starts. `None` on the last page.
    pub next: Option<ByteBuf>,
    /// Parts of the points could not be read, and were skipped.
    pub is_damaged: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRow {
    /// The row's key in the database, which is the same on all nodes.
    pub position: ByteBuf,
    /// The row's last live state, without its detail. It is sealed, as in [`AtPoint`].
    pub row: ByteBuf,
    /// The newest point that has that state. `None` if the bucket still has it as a version.
    pub point: Option<u64>,
    /// The time of the deletion. If its tombstone was collected before the next point, it is the time of that point.
    pub deleted_ms: u64,
    pub is_replaced: bool,
}

message!(ReadPointCoverage => PointCoverage, 93, Small, epoch: false, from: Gateways);
message!(ReadPointRow => ReadRowReply, 94, Small, epoch: false, from: Gateways);
message!(ReadPointRange => ReadRangeReply, 95, Small, epoch: false, from: Gateways);
message!(ListPointKeys => ListKeysReply, 96, Small, epoch: false, from: Gateways);
message!(ReadPointK2vIndex => ReadK2vIndexReply, 97, Small, epoch: false, from: Gateways);
message!(GetRetainedBlock => (), 98, Bulk, epoch: false, from: Gateways);
message!(FindDeleted => FindDeletedReply, 241, Small, epoch: false, from: Gateways);
message!(EnsurePoint => RecoveryPoint, 99, Small, epoch: false, from: Gateways);

/// Why a node took a point by itself before a command. It is stored in the top bits of the point's ID, so that it survives the loss of the
/// node's database, and release 0.4 can still read the point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    Restore = 0xa0_7001,
    BucketDeletion = 0xa0_7002,
}

impl Trigger {
    const RANDOM_BITS: u32 = 40;

    pub fn of(id: u64) -> Option<Self> {
        [Self::Restore, Self::BucketDeletion]
            .into_iter()
            .find(|trigger| id >> Self::RANDOM_BITS == *trigger as u64)
    }

    pub fn point_id(self, random: u64) -> u64 {
        (self as u64) << Self::RANDOM_BITS | random >> (64 - Self::RANDOM_BITS)
    }
}
