//! Quorum reads: merging the replies, and handling replies that differ.
//!
//! Every read sees the writes that were acknowledged before it began. Nodes that lag are repaired in the background.
//!
//! An object's row that was written conditionally is returned only once it is decided, because its write could otherwise still be
//! refused. The replies usually prove that ([`Proof`]). A plain read ([`Consistency::Plain`]) returns any other row as it finds it,
//! even if its write is in progress or failed halfway, so that a later read from a different quorum may miss it.
//!
//! A monotonic read ([`Consistency::Monotonic`]) returns only data that every later read also sees. An object's row must then be
//! decided however it was written. Any other row is first written back to a write quorum, unless the replies agree and come from one
//! ([`Replies::from_write_quorum`]). Tombstones are treated like any other row. The absence of a row needs no confirmation, because no
//! state is older.
//!
//! A merged row may be written back only within [`REPAIR_MAX_AGE`] of the read. A gateway that was paused for longer
//! could resurrect a row whose tombstone has been written and garbage collected in the meantime. Late read repairs are
//! dropped. A monotonic read that is late, after a clock jump or a suspend, is retried once (`Rows::is_too_old_for_write_back`).

use super::dual_instant::DualInstant;
use super::{Rows, all, decode};
use crate::error::{DomainError, DomainResult};
use crate::limits::FAN_OUT;
use crate::store::{Replies, StoredRow, row_bytes};
use hayloft_common::cas::{Evidence, Proof};
use hayloft_common::id::NodeId;
use hayloft_common::schema::{BucketRow, ObjectRow, Row, placement_hash_of};
use hayloft_common::stamp::Stamp;
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto::message::table::ReadRow;
use std::any::Any;
use std::collections::BTreeMap;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// A later read may return older data, if this one saw an unconditional write that was not acknowledged.
    Plain,
    /// Every later read returns the same data or newer.
    Monotonic,
}

impl Consistency {
    /// The level that the bucket is configured to give its clients.
    pub(crate) fn of(bucket: &BucketRow) -> Self {
        if bucket.monotonic_reads.value { Self::Monotonic } else { Self::Plain }
    }
}

/// What a read must do before it returns a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    None,
    WriteBack,
    Decision,
}

/// One row, merged over the replies that contain it.
pub(crate) struct MergedRow<R> {
    pub(crate) row: R,
    pub(super) proof: Proof,
    first: Vec<u8>,
    /// The number of replies whose encoding of the row equals `first`.
    identical: usize,
    /// The number of replies that contain the row.
    replies: usize,
    /// The number of pages that could have omitted the row, if it is the tombstone of a plain write.
    omissible: usize,
}

impl<R: Row> MergedRow<R> {
    /// A row that was decoded from `bytes`, before any reply is counted.
    pub(super) fn new(row: R, bytes: &[u8]) -> Self {
        Self { row, proof: Proof::default(), first: bytes.to_vec(), identical: 0, replies: 0, omissible: 0 }
    }

    fn count(&mut self, stamp: Option<Stamp>, is_identical: bool, evidence: Option<&Evidence>) {
        self.identical += usize::from(is_identical);
        self.replies += 1;
        self.proof.add(stamp.unwrap_or_default(), evidence.copied().unwrap_or_default());
    }

    /// Adds one reply's `row`, which was decoded from `bytes`, to the rows of a page.
    pub(crate) fn merge_into(
        rows: &mut BTreeMap<Vec<u8>, Self>,
        sort_key: Vec<u8>,
        row: R,
        bytes: &[u8],
        evidence: Option<&Evidence>,
    ) {
        let stamp = row.stamp();
        let entry = rows.entry(sort_key).and_modify(|merged| merged.row.merge(&row));
        let merged = entry.or_insert_with(|| Self::new(row, bytes));
        merged.count(stamp, merged.first == bytes, evidence);
        merged.omissible +=
            usize::from(evidence.is_none_or(|it| it.has(Evidence::DIRECT) || it.has(Evidence::IDLE)));
    }

    pub(crate) fn is_in_all(&self, replies: usize) -> bool {
        self.replies >= replies
    }

    pub(super) fn is_decided<T>(&self, replies: &Replies<T>) -> bool {
        self.proof.is_decided(replies.all.len(), replies.from_write_quorum)
    }

    fn is_on_write_quorum<T>(&self, replies: &Replies<T>) -> bool {
        replies.from_write_quorum && self.identical == replies.all.len()
    }

    /// Whether this tombstone would count as confirmed if the nodes had omitted it. Deciding each one could take a listing minutes.
    fn is_agreed_tombstone<T>(&self, replies: &Replies<T>) -> bool {
        !self.row.is_live()
            && !self.proof.is_conditional()
            && self.omissible == replies.all.len()
            && self.is_on_write_quorum(replies)
    }

    /// Whether this is an object's own row, as opposed to a version's or one of another table.
    fn is_object(&self) -> bool {
        (&self.row as &dyn Any).downcast_ref().is_some_and(ObjectRow::is_current)
    }
}

/// Merges the replies of a quorum.
pub(crate) fn merge<R: Row>(replies: &Replies<StoredRow>) -> DomainResult<Option<MergedRow<R>>> {
    let Some(first) = replies.all.iter().flatten().next() else { return Ok(None) };
    merge_with(decode(first)?, first, replies).map(Some)
}

/// As [`merge`], for a caller that has decoded `row` from `first`, one of the replies.
pub(crate) fn merge_with<R: Row>(
    row: R,
    first: &[u8],
    replies: &Replies<StoredRow>,
) -> DomainResult<MergedRow<R>> {
    // The bytes are compared here, so that a row with inline data is not copied.
    let (first_stamp, mut merged) = (row.stamp(), MergedRow::new(row, &[]));
    for (n, bytes) in replies.all.iter().enumerate().filter_map(|(n, bytes)| Some((n, bytes.as_ref()?))) {
        let other: Option<R> = (bytes != first).then(|| decode(bytes)).transpose()?;
        merged.count(other.as_ref().map_or(first_stamp, R::stamp), other.is_none(), replies.evidence.get(n));
        if let Some(other) = other {
            merged.row.merge(&other);
        }
    }
    Ok(merged)
}

impl Rows {
    /// A plain read of one row, which may be a tombstone. One round trip.
    pub(crate) async fn read<R: Row>(
        &self,
        partition_key: Vec<u8>,
        sort_key: Vec<u8>,
    ) -> DomainResult<Option<R>> {
        // Boxed to keep the callers' futures small: every request moves them, and most callers hit a cache and never get here.
        Box::pin(self.read_as(Consistency::Plain, partition_key, sort_key)).await
    }

    /// As [`Rows::read`]. Also returns the nodes that answered.
    pub(crate) async fn read_with_nodes<R: Row>(
        &self,
        partition_key: Vec<u8>,
        sort_key: Vec<u8>,
    ) -> DomainResult<(Option<R>, Vec<NodeId>)> {
        let read_at = DualInstant::now(&self.env);
        let replies = self.store.read_row(ReadRow { table: R::TABLE, partition_key, sort_key }).await?;
        let Some(merged) = merge(&replies)? else { return Ok((None, replies.nodes)) };
        Ok((self.confirm_row(Consistency::Plain, read_at, merged, &replies).await?, replies.nodes))
    }

    /// Reads one row, which may be a tombstone. One round trip, unless it needs a [`Confirmation`].
    pub(crate) async fn read_as<R: Row>(
        &self,
        consistency: Consistency,
        partition_key: Vec<u8>,
        sort_key: Vec<u8>,
    ) -> DomainResult<Option<R>> {
        let request = ReadRow { table: R::TABLE, partition_key, sort_key };
        let mut read_at = DualInstant::now(&self.env);
        let mut replies = self.store.read_row(request.clone()).await?;
        if self.is_too_old_for_write_back(consistency, read_at) {
            read_at = DualInstant::now(&self.env);
            replies = self.store.read_row(request).await?;
        }
        let Some(merged) = merge(&replies)? else { return Ok(None) };
        self.confirm_row(consistency, read_at, merged, &replies).await
    }

    /// Whether a monotonic read that began at `read_at` is too old to be written back, and so has to be repeated.
    pub(crate) fn is_too_old_for_write_back(&self, consistency: Consistency, read_at: DualInstant) -> bool {
        consistency == Consistency::Monotonic && read_at.age(&self.env) >= REPAIR_MAX_AGE
    }

    /// What a read of this consistency must do before it returns `merged`.
    pub(crate) fn confirmation<R: Row, T>(
        &self,
        consistency: Consistency,
        merged: &MergedRow<R>,
        replies: &Replies<T>,
    ) -> Confirmation {
        let is_monotonic = consistency == Consistency::Monotonic;
        if merged.is_decided(replies) || merged.is_agreed_tombstone(replies) {
            Confirmation::None
        } else if (is_monotonic || merged.proof.is_conditional())
            && merged.is_object()
            && self.decides_reads()
        {
            Confirmation::Decision
        } else if is_monotonic && !merged.is_on_write_quorum(replies) {
            Confirmation::WriteBack
        } else {
            Confirmation::None
        }
    }

    /// Confirms the row of a read that began at `read_at`, and returns the row that the caller may use.
    pub(crate) async fn confirm_row<R: Row>(
        &self,
        consistency: Consistency,
        read_at: DualInstant,
        merged: MergedRow<R>,
        replies: &Replies<StoredRow>,
    ) -> DomainResult<Option<R>> {
        let row = &merged.row;
        // The rare paths are boxed, to keep the future of every GET small.
        match self.confirmation(consistency, &merged, replies) {
            Confirmation::Decision => {
                return Box::pin(self.read_decided(&row.partition_key(), &row.sort_key())).await;
            }
            Confirmation::WriteBack => {
                let placement = placement_hash_of(&row.partition_key());
                Box::pin(self.write_back(read_at, placement, vec![row_bytes(row)])).await?;
            }
            Confirmation::None if merged.identical < replies.all.len() => self.repair(read_at, row),
            Confirmation::None => {}
        }
        Ok(Some(merged.row))
    }

    /// Confirms the rows of a page. They lack their details, so those that need a confirmation are read again in full.
    pub(crate) async fn confirm<R: Row, T: Sync>(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        rows: &mut BTreeMap<Vec<u8>, MergedRow<R>>,
        replies: &Replies<T>,
    ) -> DomainResult<()> {
        let (mut to_write_back, mut to_decide) = (Vec::new(), Vec::new());
        rows.retain(|sort_key, merged| {
            match self.confirmation(consistency, merged, replies) {
                Confirmation::None => return true,
                Confirmation::WriteBack => to_write_back.push(sort_key.clone()),
                Confirmation::Decision => to_decide.push(sort_key.clone()),
            }
            false
        });
        let decided =
            all(to_decide.iter().map(|key| self.read_decided::<R>(partition_key, key)).collect()).await?;
        let written_back = self.read_monotonic::<R>(partition_key, &to_write_back).await?;
        for mut row in decided.into_iter().flatten().chain(written_back) {
            row.detach();
            rows.insert(row.sort_key(), MergedRow::new(row, &[]));
        }
        Ok(())
    }

    /// Reads rows of one partition in full, and writes back those that are not known to be on a write quorum. Returns
    /// them in the order of `keys`, without those that no node of the quorum has.
    async fn read_monotonic<R: Row>(&self, partition_key: &[u8], keys: &[Vec<u8>]) -> DomainResult<Vec<R>> {
        let mut out = Vec::with_capacity(keys.len());
        // In groups, so that no read exceeds `REPAIR_MAX_AGE` before it is written back.
        for keys in keys.chunks(8 * FAN_OUT) {
            out.extend(self.read_monotonic_group(partition_key, keys).await?);
        }
        Ok(out)
    }

    async fn read_monotonic_group<R: Row>(
        &self,
        partition_key: &[u8],
        keys: &[Vec<u8>],
    ) -> DomainResult<Vec<R>> {
        let read = |sort_key: &Vec<u8>| {
            let request = ReadRow {
                table: R::TABLE,
                partition_key: partition_key.to_vec(),
                sort_key: sort_key.clone(),
            };
            async move {
                let replies = self.store.read_row(request).await?;
                let with_need = |merged: MergedRow<R>| {
                    let needs_write_back = !merged.is_on_write_quorum(&replies);
                    (merged.row, needs_write_back)
                };
                Ok::<_, DomainError>(merge(&replies)?.map(with_need))
            }
        };
        let mut read_at = DualInstant::now(&self.env);
        let mut found = all(keys.iter().map(read).collect()).await?;
        if self.is_too_old_for_write_back(Consistency::Monotonic, read_at) {
            read_at = DualInstant::now(&self.env);
            found = all(keys.iter().map(read).collect()).await?;
        }
        let unconfirmed =
            found.iter().flatten().filter(|(_, needs_repair)| *needs_repair).map(|(row, _)| row_bytes(row));
        self.write_back(read_at, placement_hash_of(partition_key), unconfirmed.collect()).await?;
        Ok(found.into_iter().flatten().map(|(row, _)| row).collect())
    }
}
