//! Conditional writes: what a proposer asks of the replicas of one row (`common::cas`).
//!
//! Both phases check the layout's epoch, and are refused at another: a try whose phases were at different epochs would
//! count nodes of different sets.

use super::message;
use super::table::{ReadRow, RowBytes};
use hayloft_common::cas::{AcceptReply, Lineage, Prepared, RowStamp, Wanted};
use hayloft_common::layout::Partition;
use hayloft_common::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// Most entries of one [`Promises`].
pub const MAX_PROMISES: usize = 1000;

/// First phase: take nothing below `ballot` from now on, and tell what is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareRow {
    pub row: ReadRow,
    pub ballot: Stamp,
    /// Promise nothing if what is stored is not that.
    pub wanted: Wanted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareRowReply {
    pub reply: Prepared,
    /// The encoded row with its detail, tombstones included. None of this with a refusal.
    pub row: Option<serde_bytes::ByteBuf>,
    /// Without a row: how new the tombstones were that have been collected.
    pub floor: Stamp,
    pub lineage: Lineage,
    /// Rows that were written along with this one when it was accepted here, as they are now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companion_rows: Vec<RowBytes>,
}

/// Second phase: store rows, all or none, in one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptRow {
    pub ballot: Stamp,
    /// What the row was judged on.
    pub base: RowStamp,
    pub lineage: Lineage,
    /// First the row itself, stamped with the ballot; then rows of the same partition that go along, which are merged. Those that have
    /// another stamp belong to an earlier try, or tell nodes that may have missed it what is there.
    pub rows: Vec<RowBytes>,
}

/// These ballots were never used, and never will be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasePromises {
    pub row: ReadRow,
    pub ballots: Vec<Stamp>,
}

/// The promises of a partition, from a stored key on: for a node that completes its copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadPromises {
    pub partition: Partition,
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promises {
    /// Stored keys, and encoded acceptors.
    pub entries: Vec<(serde_bytes::ByteBuf, serde_bytes::ByteBuf)>,
    /// The key to go on from; `None`: that was all.
    pub next: Option<serde_bytes::ByteBuf>,
}

message!(PrepareRow => PrepareRowReply, 10, Small, epoch: true);
message!(AcceptRow => AcceptReply, 11, Small, epoch: true);
message!(ReleasePromises => (), 12, Small, epoch: false);
message!(ReadPromises => Promises, 13, Small, epoch: true);
