//! The Paxos messages of conditional writes, which a proposer sends to the replicas of one row (`common::cas`).
//!
//! A node refuses both phases unless they carry its layout epoch. An attempt whose phases ran at different epochs would count its quorums
//! over different replica sets.
//!
//! A *stamp* is a row's hybrid logical timestamp, and also serves as the ballot. *Companion rows*, such as an object's versions, are committed in
//! one transaction with the target row.

use super::message;
use super::table::{ReadRow, RowBytes, requested_row, seal_rows};
use hayloft_common::cas::{AcceptReply, Lineage, Prepared, RowStamp, Wanted};
use hayloft_common::codec::CodecError;
use hayloft_common::crypt::Keys;
use hayloft_common::layout::Partition;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::TableId;
use hayloft_common::schema::feed::Watermarks;
use hayloft_common::sealing::{Opener, RejectedRow, Requested};
use hayloft_common::stamp::Stamp;
use serde::{Deserialize, Serialize, Serializer};

/// The maximum number of entries in one [`Promises`] page.
pub const MAX_PROMISES: usize = 1000;

/// Phase 1 (prepare): asks the replica to refuse all writes below `ballot` from now on, and to return its row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareRow {
    pub row: ReadRow,
    pub ballot: Stamp,
    /// The write's precondition. If the stored row does not match, the replica returns it without making a promise.
    pub wanted: Wanted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareRowReply {
    pub reply: Prepared,
    /// The complete encoded row, which may be a tombstone. `None` if there is no row or the ballot was refused.
    pub row: Option<serde_bytes::ByteBuf>,
    /// If there is no row: the stamp up to which tombstones may have been garbage collected.
    pub floor: Stamp,
    pub lineage: Lineage,
    /// The current state of the companion rows that this replica stored in one transaction with the row.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companion_rows: Vec<RowBytes>,
}

/// Phase 2 (accept): asks the replica to store the rows in one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct AcceptRow {
    pub ballot: Stamp,
    /// The state of the row on which the condition was evaluated.
    pub base: RowStamp,
    pub lineage: Lineage,
    /// The target row, stamped with the ballot, followed by companion rows of the same partition, which are merged. A companion with
    /// another stamp comes from an earlier attempt, or repeats existing state for replicas that may have missed it.
    pub rows: Vec<RowBytes>,
    /// Rows of the change feed, which are stored if the replica accepts.
    #[serde(default)]
    pub events: Vec<RowBytes>,
    /// A read is finishing the decision on a row that some replica has admitted already, so a full disk admits it too.
    #[serde(default)]
    pub is_for_read: bool,
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
impl Serialize for AcceptRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { ballot, base, lineage, rows, events, is_for_read } = self;
        match (&events[..], is_for_read) {
            ([], false) => (ballot, base, lineage, rows).serialize(serializer),
            (_, false) => (ballot, base, lineage, rows, events).serialize(serializer),
            (_, true) => (ballot, base, lineage, rows, events, is_for_read).serialize(serializer),
        }
    }
}

/// An [`AcceptReply`] with the watermarks of the shard's change feed. The first two variants are what nodes of release 0.2 send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcceptRowReply {
    Accepted,
    Refused { above: Stamp },
    AcceptedWithFeed(Watermarks),
}

impl AcceptRowReply {
    pub fn new(reply: AcceptReply, watermarks: Watermarks) -> Self {
        match reply {
            AcceptReply::Accepted if watermarks.is_zero() => Self::Accepted,
            AcceptReply::Accepted => Self::AcceptedWithFeed(watermarks),
            AcceptReply::Refused { above } => Self::Refused { above },
        }
    }

    /// The reply, and the change feed's watermarks if it is an acceptance.
    pub fn split(self) -> (AcceptReply, Option<Watermarks>) {
        match self {
            Self::Accepted => (AcceptReply::Accepted, Some(Watermarks::default())),
            Self::AcceptedWithFeed(watermarks) => (AcceptReply::Accepted, Some(watermarks)),
            Self::Refused { above } => (AcceptReply::Refused { above }, None),
        }
    }
}

/// Releases the promises for ballots that the proposer has not used and never will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasePromises {
    pub row: ReadRow,
    pub ballots: Vec<Stamp>,
}

/// Tells a replica that an object's row with this stamp is decided. Nodes up to 0.4 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkDecided {
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    pub stamp: Stamp,
}

impl MarkDecided {
    /// `None` unless `row` is in the object table, the only one whose readers use the mark.
    pub fn new(row: &ReadRow, stamp: Stamp) -> Option<Self> {
        let ReadRow { table, partition_key, sort_key } = row.clone();
        (table == TableId::Object).then_some(Self { partition_key, sort_key, stamp })
    }
}

/// Reads a page of a partition's promises, starting at the stored key `from`. Sent by a node that is copying the partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadPromises {
    pub partition: Partition,
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promises {
    /// Pairs of a row's storage key and its encoded Paxos acceptor state.
    pub entries: Vec<(serde_bytes::ByteBuf, serde_bytes::ByteBuf)>,
    /// The key at which the next page starts, or `None` on the last page.
    pub next: Option<serde_bytes::ByteBuf>,
}

fn seal_accept(accept: &AcceptRow, keys: &Keys) -> Result<Option<AcceptRow>, CodecError> {
    let AcceptRow { ballot, base, lineage, rows, events, is_for_read } = accept;
    Ok(Some(AcceptRow {
        ballot: *ballot,
        base: *base,
        lineage: lineage.clone(),
        rows: seal_rows(keys, rows)?,
        events: seal_rows(keys, events)?,
        is_for_read: *is_for_read,
    }))
}

/// Replaces an `ETag` condition by an existence check in an encrypted cluster. The `ETag` would reveal a digest of the content, and storage nodes
/// cannot compare it with their encrypted rows anyway.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all sealing functions")]
fn seal_prepare(prepare: &PrepareRow, keys: &Keys) -> Result<Option<PrepareRow>, CodecError> {
    let hides_etag = matches!(prepare.wanted, Wanted::Etag(_)) && !keys.has_bug(PlantedBug::EtagInCondition);
    Ok(hides_etag.then(|| PrepareRow { wanted: Wanted::Something, ..prepare.clone() }))
}

fn open_prepare(
    prepare: &PrepareRow,
    reply: &mut PrepareRowReply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    reply.row.iter_mut().try_for_each(|row| opener.open(&requested_row(&prepare.row), row))?;
    // The gateway writes companion rows back, so it must accept only versions in the same partition.
    let versions =
        Requested { partition_key: Some(&prepare.row.partition_key), ..Requested::table(TableId::Object) };
    for companion in &mut reply.companion_rows {
        companion.table = TableId::Object;
        opener.open(&versions, &mut companion.bytes)?;
    }
    Ok(())
}

message!(PrepareRow => PrepareRowReply, 10, Small, epoch: true, from: Layout, seal: seal_prepare, open: open_prepare);
message!(AcceptRow => AcceptRowReply, 11, Small, epoch: true, from: Layout, seal: seal_accept);
message!(ReleasePromises => (), 12, Small, epoch: false, from: Layout);
message!(MarkDecided => (), 14, Small, epoch: false, from: Layout);
message!(ReadPromises => Promises, 13, Small, epoch: true, from: Layout);
