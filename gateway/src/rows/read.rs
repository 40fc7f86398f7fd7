//! Quorum reads: merging the replies, and handling replies that differ.
//!
//! A plain read ([`Reading::Plain`]) sees every write that was acknowledged before it began. It may also see a write
//! that is in progress or failed halfway, which a later read from a different quorum may miss. Nodes that lag are
//! repaired in the background.
//!
//! A monotonic read ([`Reading::Monotonic`]) returns only data that every later read also sees. If the replies agree
//! and come from enough nodes to prove that ([`Replies::lasting`]), it answers at once. Otherwise it first writes the
//! merged row back to a write quorum, and fails if it cannot. The merged row comes from a quorum read, so it includes
//! whatever an earlier monotonic read returned. Reads therefore never go back in time, whichever gateways serve them
//! (`common/docs/design.md`, "Monotonic reads"). Tombstones are treated like any other row, so an object that was seen
//! deleted stays deleted. The absence of any row needs no write-back, because no state is older.
//!
//! A merged row may be written back only within [`REPAIR_MAX_AGE`] of the read. A gateway that was paused for longer
//! could resurrect a row whose tombstone has been written and garbage collected in the meantime. Late read repairs are
//! dropped. A monotonic read that is late, after a clock jump or a suspend, is retried once ([`Rows::is_late`]).

use super::moment::Moment;
use super::{Rows, all, decode};
use crate::error::DomainError;
use crate::limits::FAN_OUT;
use crate::store::{Replies, StoredRow, row_bytes};
use hayloft_common::schema::{BucketRow, Row, TableId, place_of};
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto::message::table::{ReadRange, ReadRow};
use std::collections::BTreeMap;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// A later read may return older data, if this one saw a write that was not acknowledged.
    Plain,
    /// Every later read returns the same data or newer.
    Monotonic,
}

impl Reading {
    /// The level that the bucket is configured to give its clients.
    pub(crate) fn of(bucket: &BucketRow) -> Self {
        if bucket.monotonic_reads.value { Self::Monotonic } else { Self::Plain }
    }
}

/// One row of a range read, merged over the replies that contain it.
pub(crate) struct Seen<R> {
    pub(crate) row: R,
    first: Vec<u8>,
    /// The number of replies whose encoding of the row equals `first`.
    same: usize,
}

impl<R: Row> Seen<R> {
    pub(crate) fn new(row: R, bytes: &[u8]) -> Self {
        Self { row, first: bytes.to_vec(), same: 1 }
    }

    pub(crate) fn merge(&mut self, row: &R, bytes: &[u8]) {
        self.same += usize::from(self.first == bytes);
        self.row.merge(row);
    }

    /// Whether all `replies` contain the row, byte for byte the same.
    pub(crate) fn is_agreed(&self, replies: usize) -> bool {
        self.same == replies
    }
}

/// Merges the replies of a quorum. The flag is true if they differ, which means that some node needs repair.
fn merge<R: Row>(replies: &[StoredRow]) -> Result<(Option<R>, bool), DomainError> {
    let differ = replies.windows(2).any(|pair| pair[0] != pair[1]);
    let mut merged: Option<R> = None;
    for bytes in replies.iter().flatten() {
        if !differ && merged.is_some() {
            break;
        }
        let row: R = decode(bytes)?;
        match &mut merged {
            Some(have) => have.merge(&row),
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
    ) -> Result<Option<R>, DomainError> {
        // Boxed because most callers hit a cache first. Inline, this future would enlarge theirs, which every request
        // moves.
        Box::pin(self.read_as(Reading::Plain, partition_key, sort_key)).await
    }

    /// Reads one row, which may be a tombstone. One round trip, or two if a monotonic read has to write it back.
    pub(crate) async fn read_as<R: Row>(
        &self,
        what: Reading,
        partition_key: Vec<u8>,
        sort_key: Vec<u8>,
    ) -> Result<Option<R>, DomainError> {
        let ask = ReadRow { table: R::TABLE, partition_key, sort_key };
        let mut asked = Moment::now(&self.env);
        let mut replies = self.store.read_row(ask.clone()).await?;
        if self.is_late(what, asked) {
            asked = Moment::now(&self.env);
            replies = self.store.read_row(ask).await?;
        }
        self.repaired(what, asked, &replies).await
    }

    /// Whether a monotonic read that began at `asked` is too old to be written back, and so has to be repeated.
    pub(crate) fn is_late(&self, what: Reading, asked: Moment) -> bool {
        what == Reading::Monotonic && asked.age(&self.env) >= REPAIR_MAX_AGE
    }

    /// Merges the replies to a read that began at `asked`. A monotonic read waits for any write-back that it needs; a
    /// plain read starts a repair in the background.
    pub(crate) async fn repaired<R: Row>(
        &self,
        what: Reading,
        asked: Moment,
        replies: &Replies<StoredRow>,
    ) -> Result<Option<R>, DomainError> {
        let (row, differ) = merge::<R>(&replies.all)?;
        match &row {
            Some(row) if what == Reading::Monotonic && (differ || !replies.lasting) => {
                self.write_back(asked, place_of(&row.partition_key()), vec![row_bytes(row)]).await?;
            }
            Some(row) if differ => self.repair(asked, row),
            _ => {}
        }
        Ok(row)
    }

    /// Reads about `limit` rows of a range, tombstones included. Also returns the sort key to continue from, if there
    /// are more. Rows of objects come without their details.
    pub(crate) async fn read_range<R: Row>(
        &self,
        what: Reading,
        partition_key: &[u8],
        from: Vec<u8>,
        to: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<(Vec<R>, Option<Vec<u8>>), DomainError> {
        let mut rows: Vec<R> = Vec::new();
        let (mut from, mut again) = (from, true);
        loop {
            let asked = Moment::now(&self.env);
            let replies = self
                .store
                .read_range(ReadRange {
                    table: R::TABLE,
                    partition_key: partition_key.to_vec(),
                    from: from.clone(),
                    to: to.clone().map(serde_bytes::ByteBuf::from),
                    limit: (limit - rows.len()).clamp(1, 1000) as u32,
                })
                .await?;
            if again && self.is_late(what, asked) {
                again = false;
                continue;
            }
            // The merge is complete only below the lowest key at which a reply stopped.
            let next = replies.all.iter().filter_map(|r| r.next.as_ref()).min().map(|n| n.to_vec());
            let mut page: BTreeMap<Vec<u8>, Seen<R>> = BTreeMap::new();
            for bytes in replies.all.iter().flat_map(|r| &r.rows) {
                let row: R = decode(bytes)?;
                let key = row.sort_key();
                if next.as_ref().is_some_and(|n| key >= *n) {
                    continue;
                }
                match page.get_mut(&key) {
                    Some(have) => have.merge(&row, bytes),
                    None => {
                        page.insert(key, Seen::new(row, bytes));
                    }
                }
            }
            if what == Reading::Monotonic {
                let sure = |seen: &&Seen<R>| !(replies.lasting && seen.is_agreed(replies.all.len()));
                if R::TABLE == TableId::Object {
                    // These rows lack their details and so cannot be written back. They are read again in full.
                    let doubtful = page.iter().filter(|(_, seen)| sure(seen)).map(|(key, _)| key.clone());
                    let doubtful: Vec<Vec<u8>> = doubtful.collect();
                    for mut row in self.read_lasting::<R>(partition_key, &doubtful).await? {
                        row.detach();
                        page.entry(row.sort_key()).and_modify(|seen| seen.row = row);
                    }
                } else {
                    let doubtful = page.values().filter(sure).map(|seen| row_bytes(&seen.row)).collect();
                    self.write_back(asked, place_of(partition_key), doubtful).await?;
                }
            }
            rows.extend(page.into_values().map(|seen| seen.row));
            match next {
                Some(next) if rows.len() < limit && next > from => from = next,
                next => return Ok((rows, next)),
            }
        }
    }

    /// Reads rows of one partition in full, and writes back those that are not known to be on a write quorum. Returns
    /// them in the order of `keys`, without those that no node of the quorum has.
    pub(crate) async fn read_lasting<R: Row>(
        &self,
        partition_key: &[u8],
        keys: &[Vec<u8>],
    ) -> Result<Vec<R>, DomainError> {
        let mut out = Vec::with_capacity(keys.len());
        // In groups, so that no read exceeds `REPAIR_MAX_AGE` before it is written back.
        for keys in keys.chunks(8 * FAN_OUT) {
            out.extend(self.read_lasting_group(partition_key, keys).await?);
        }
        Ok(out)
    }

    async fn read_lasting_group<R: Row>(
        &self,
        partition_key: &[u8],
        keys: &[Vec<u8>],
    ) -> Result<Vec<R>, DomainError> {
        let read = |sort_key: &Vec<u8>| {
            let ask = ReadRow {
                table: R::TABLE,
                partition_key: partition_key.to_vec(),
                sort_key: sort_key.clone(),
            };
            async move {
                let replies = self.store.read_row(ask).await?;
                let (row, differ) = merge::<R>(&replies.all)?;
                Ok::<_, DomainError>(row.map(|row| (row, differ || !replies.lasting)))
            }
        };
        let mut asked = Moment::now(&self.env);
        let mut found = all(keys.iter().map(read).collect()).await?;
        if self.is_late(Reading::Monotonic, asked) {
            asked = Moment::now(&self.env);
            found = all(keys.iter().map(read).collect()).await?;
        }
        let doubtful = found.iter().flatten().filter(|(_, doubt)| *doubt).map(|(row, _)| row_bytes(row));
        self.write_back(asked, place_of(partition_key), doubtful.collect()).await?;
        Ok(found.into_iter().flatten().map(|(row, _)| row).collect())
    }
}
