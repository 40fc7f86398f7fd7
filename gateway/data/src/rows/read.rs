//! Quorum reads: merging the replies, and handling replies that differ.
//!
//! A plain read ([`Consistency::Plain`]) sees every write that was acknowledged before it began. It may also see a write
//! that is in progress or failed halfway, which a later read from a different quorum may miss. Nodes that lag are
//! repaired in the background.
//!
//! A monotonic read ([`Consistency::Monotonic`]) returns only data that every later read also sees. If the replies agree
//! and come from enough nodes to prove that ([`Replies::from_write_quorum`]), it answers at once. Otherwise it first writes the
//! merged row back to a write quorum, and fails if it cannot. The merged row comes from a quorum read, so it includes
//! whatever an earlier monotonic read returned. Reads therefore never go back in time, whichever gateways serve them
//! (`common/docs/design.md`, "Monotonic reads"). Tombstones are treated like any other row, so an object that was seen
//! deleted stays deleted. The absence of any row needs no write-back, because no state is older.
//!
//! A merged row may be written back only within [`REPAIR_MAX_AGE`] of the read. A gateway that was paused for longer
//! could resurrect a row whose tombstone has been written and garbage collected in the meantime. Late read repairs are
//! dropped. A monotonic read that is late, after a clock jump or a suspend, is retried once (`Rows::is_too_old_for_write_back`).

use super::dual_instant::DualInstant;
use super::{Rows, all, decode};
use crate::error::{DomainError, DomainResult};
use crate::limits::FAN_OUT;
use crate::store::{Replies, StoredRow, row_bytes};
use hayloft_common::schema::{BucketRow, Row, placement_hash_of};
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto::message::table::ReadRow;
use std::collections::BTreeMap;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// A later read may return older data, if this one saw a write that was not acknowledged.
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

/// One row of a range read, merged over the replies that contain it.
pub(crate) struct MergedRow<R> {
    pub(crate) row: R,
    first: Vec<u8>,
    /// The number of replies whose encoding of the row equals `first`.
    identical: usize,
    /// The number of replies that contain the row.
    replies: usize,
}

impl<R: Row> MergedRow<R> {
    /// Adds one reply's `row`, which was decoded from `bytes`, to the rows of a page.
    pub(crate) fn merge_into(rows: &mut BTreeMap<Vec<u8>, Self>, sort_key: Vec<u8>, row: R, bytes: &[u8]) {
        if let Some(merged) = rows.get_mut(&sort_key) {
            merged.identical += usize::from(merged.first == bytes);
            merged.replies += 1;
            merged.row.merge(&row);
        } else {
            rows.insert(sort_key, Self { row, first: bytes.to_vec(), identical: 1, replies: 1 });
        }
    }

    pub(crate) fn is_in_all(&self, replies: usize) -> bool {
        self.replies >= replies
    }

    /// Whether all `replies` contain the row, byte for byte the same.
    pub(crate) fn is_identical_in_all(&self, replies: usize) -> bool {
        self.identical == replies
    }
}

/// Merges the replies of a quorum. The flag is true if they differ, which means that some node needs repair.
fn merge<R: Row>(replies: &[StoredRow]) -> DomainResult<(Option<R>, bool)> {
    let differ = replies.windows(2).any(|pair| pair[0] != pair[1]);
    let mut merged: Option<R> = None;
    for bytes in replies.iter().flatten() {
        if !differ && merged.is_some() {
            break;
        }
        let row: R = decode(bytes)?;
        match &mut merged {
            Some(current) => current.merge(&row),
            None => merged = Some(row),
        }
    }
    Ok((merged, differ))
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

    /// Reads one row, which may be a tombstone. One round trip, or two if a monotonic read has to write it back.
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
        self.merge_and_repair(consistency, read_at, &replies).await
    }

    /// Whether a monotonic read that began at `read_at` is too old to be written back, and so has to be repeated.
    pub(crate) fn is_too_old_for_write_back(&self, consistency: Consistency, read_at: DualInstant) -> bool {
        consistency == Consistency::Monotonic && read_at.age(&self.env) >= REPAIR_MAX_AGE
    }

    /// Merges the replies to a read that began at `read_at`. A monotonic read waits for any write-back that it needs; a
    /// plain read starts a repair in the background.
    pub(crate) async fn merge_and_repair<R: Row>(
        &self,
        consistency: Consistency,
        read_at: DualInstant,
        replies: &Replies<StoredRow>,
    ) -> DomainResult<Option<R>> {
        let (row, differ) = merge::<R>(&replies.all)?;
        match &row {
            Some(row) if consistency == Consistency::Monotonic && (differ || !replies.from_write_quorum) => {
                self.write_back(read_at, placement_hash_of(&row.partition_key()), vec![row_bytes(row)])
                    .await?;
            }
            Some(row) if differ => self.repair(read_at, row),
            _ => {}
        }
        Ok(row)
    }

    /// Reads rows of one partition in full, and writes back those that are not known to be on a write quorum. Returns
    /// them in the order of `keys`, without those that no node of the quorum has.
    pub(crate) async fn read_monotonic<R: Row>(
        &self,
        partition_key: &[u8],
        keys: &[Vec<u8>],
    ) -> DomainResult<Vec<R>> {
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
                let (row, differ) = merge::<R>(&replies.all)?;
                Ok::<_, DomainError>(row.map(|row| (row, differ || !replies.from_write_quorum)))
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
