//! Reads by quorum: what the replies come to, and what is done where they differ.
//!
//! A plain read ([`Reading::Plain`]) sees every write that was acknowledged before it began. What it sees beyond that (a
//! write that failed half way, or is under way) a later one may miss, since its quorum may be another. Nodes that
//! lag are repaired beside the request.
//!
//! A monotonic read ([`Reading::Monotonic`]) answers only what every later read sees too: unless the replies agree
//! and that is proof ([`Replies::lasting`]; why: `common/docs/design.md`, "Monotonic reads"), their merge is on a write quorum before the answer is given, and
//! without one the read fails. The merge written back is one that a quorum read gave, so it holds whatever an earlier
//! monotonic read answered; hence reads never go back, through whatever gateways. A tombstone is an answer
//! like any other: what was seen gone stays gone. What is answered of no row at all needs no proof, since nothing
//! can be older.
//!
//! A merge is only as good as its read is recent ([`REPAIR_MAX_AGE`]): a gateway that was stopped in between could
//! bring back rows whose tombstones were written and collected meanwhile. Late ones are dropped; a monotonic read that a
//! clock's jump or a machine's sleep made late is begun again, once ([`Rows::is_late`]).

use super::moment::Moment;
use super::{Rows, all, decode};
use crate::error::DomainError;
use crate::limits::FAN_OUT;
use crate::store::{Replies, StoredRow, row_bytes};
use hayloft_common::schema::{BucketRow, Row, TableId, place_of};
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto::message::table::{ReadRange, ReadRow};
use std::collections::BTreeMap;

/// What a read promises about later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// Nothing.
    Plain,
    /// They see what it saw.
    Monotonic,
}

impl Reading {
    /// What the reads of a bucket's clients promise.
    pub(crate) fn of(bucket: &BucketRow) -> Self {
        if bucket.monotonic_reads.value { Self::Monotonic } else { Self::Plain }
    }
}

/// One row of a range as the replies have it.
pub(crate) struct Seen<R> {
    pub(crate) row: R,
    first: Vec<u8>,
    /// Replies that have it as the first one has.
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

    /// Whether each of the `replies` has it just so.
    pub(crate) fn is_agreed(&self, replies: usize) -> bool {
        self.same == replies
    }
}

/// Merges the replies of a quorum. The flag says whether a node that answered lacks something.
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
    /// A row as a read quorum knows it, tombstones included. 1 R.
    pub(crate) async fn read<R: Row>(
        &self,
        partition_key: Vec<u8>,
        sort_key: Vec<u8>,
    ) -> Result<Option<R>, DomainError> {
        // In a box: most callers have a cache, and would move the room for this about with every request.
        Box::pin(self.read_as(Reading::Plain, partition_key, sort_key)).await
    }

    /// A row as a read quorum knows it, tombstones included. 1 R; 2 if it has to be made to last.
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

    /// Whether a read that was answered just now can't be written back any more, which a monotonic one may have to be.
    pub(crate) fn is_late(&self, what: Reading, asked: Moment) -> bool {
        what == Reading::Monotonic && asked.age(&self.env) >= REPAIR_MAX_AGE
    }

    /// The merge of replies to a read that began at `asked`.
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

    /// All rows of a range as a read quorum knows them, tombstones included, up to `limit` (about). Returns where to
    /// go on, if there is more. Rows of objects come without their details.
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
            // What every reply covers: below the lowest point at which one of them stopped.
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
                    // A range gives these without their details: nothing to write back.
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

    /// Reads rows of one partition key again, whole, and makes them last. In the order of `keys`; rows that a quorum
    /// knows nothing of are left out.
    pub(crate) async fn read_lasting<R: Row>(
        &self,
        partition_key: &[u8],
        keys: &[Vec<u8>],
    ) -> Result<Vec<R>, DomainError> {
        let mut out = Vec::with_capacity(keys.len());
        // In groups, so that none gets old before it is written back.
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
