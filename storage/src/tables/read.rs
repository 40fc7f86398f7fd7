//! Reads a single row with its detail, a range of rows without details, or counters. Reads work on any view and include tombstones.
//!
//! A row's *detail* is its bulky part (inline data or a block list), which is stored in a separate keyspace.

use super::key::OBJECT;
use super::omit::Omitter;
use super::stored::{self, Stored};
use super::{Tables, TablesError, counters, decided, k2v, try_scan, with_row};
use crate::meta::{Direction, KeyRange, MetaError, Space, Step, View, range};
use bytes::Bytes;
use hayloft_common::cas::Evidence;
use hayloft_common::codec;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{ObjectRow, Row, TableId, sort_key};
use hayloft_proto_rpc::message::table::{
    IndexCounters, ReadCounters, ReadFoldersReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply,
};
use serde_bytes::ByteBuf;

/// Bytes of rows after which a page ends, however many were asked for: it must fit in one reply.
pub const PAGE_BYTES: usize = 1 << 20;

/// Whether there is any object, block or K2V item, apart from the event log.
pub(crate) fn has_client_data(view: &dyn View) -> Result<bool, MetaError> {
    let (event_log, mut has_items) = (k2v::index_key(&BucketId::EVENT_LOG.0), false);
    view.scan(Space::K2v, &KeyRange::prefix(&k2v::index_key(&[])), Direction::Forward, &mut |key, _| {
        has_items = !key.starts_with(&event_log);
        range::after_prefix(&event_log).filter(|_| !has_items).map_or(Step::Stop, Step::Seek)
    })?;
    Ok(has_items || !view.is_empty(Space::Table(TableId::Object))? || !view.is_empty(Space::BlockIndex)?)
}

impl Tables {
    /// The encoded row with its detail; `None` if there never was one.
    pub fn read_row(&self, view: &dyn View, request: &ReadRow) -> Result<Option<Vec<u8>>, TablesError> {
        Ok(self.read_with_evidence(view, request)?.row.map(ByteBuf::into_vec))
    }

    /// As [`Tables::read_row`], with what this replica knows about the row's decision.
    pub fn read_with_evidence(
        &self,
        view: &dyn View,
        request: &ReadRow,
    ) -> Result<ReadRowReply, TablesError> {
        let key = self.key(&request.partition_key, &request.sort_key);
        let found = with_row!(request.table, R => {
            stored::load::<R>(view, key.as_bytes())?.map(|(row, stored)| (codec::encode(&row), stored))
        });
        let Some((row, stored)) = found else { return Ok(ReadRowReply { row: None, evidence: None }) };
        let evidence = decided::evidence(view, request.table, key.as_bytes(), &stored)?;
        Ok(ReadRowReply { row: Some(row.into()), evidence })
    }

    /// As [`Tables::read_row`], without checking that the detail belongs to the row. Used only for a bug that the simulator injects.
    pub fn read_row_unchecked(
        &self,
        view: &dyn View,
        request: &ReadRow,
    ) -> Result<Option<Vec<u8>>, TablesError> {
        let key = self.key(&request.partition_key, &request.sort_key);
        let found = self.read_short(view, request)?.zip(view.get(Space::Detail, &key.detail(request.table))?);
        let joined = found.and_then(|(short, detail)| {
            let mut row = codec::decode::<ObjectRow>(&short).ok()?;
            row.attach(&detail).ok().map(|()| codec::encode(&row))
        });
        joined.map_or_else(|| self.read_row(view, request), |row| Ok(Some(row)))
    }

    /// As [`Tables::read_row`], decoded.
    pub fn row<R: Row>(
        &self,
        view: &dyn View,
        partition_key: &[u8],
        sort_key: &[u8],
    ) -> Result<Option<R>, TablesError> {
        let key = self.key(partition_key, sort_key);
        Ok(stored::load::<R>(view, key.as_bytes())?.map(|(row, _)| row))
    }

    /// The encoded row without its detail; `None` if there never was one.
    pub fn read_short(&self, view: &dyn View, request: &ReadRow) -> Result<Option<Vec<u8>>, TablesError> {
        let key = self.key(&request.partition_key, &request.sort_key);
        let Some(value) = view.get(Space::Table(request.table), key.as_bytes())? else { return Ok(None) };
        Ok(Some(Stored::parse(request.table, key.as_bytes(), &value)?.short.to_vec()))
    }

    /// Rows of a partition key in order, without details.
    pub fn read_range(&self, view: &dyn View, request: &ReadRange) -> Result<ReadRangeReply, TablesError> {
        self.range(view, request, Direction::Forward)
    }

    /// As [`Tables::read_range`], in either direction. In reverse, `next` is the `to` of the next request.
    pub fn range(
        &self,
        view: &dyn View,
        request: &ReadRange,
        direction: Direction,
    ) -> Result<ReadRangeReply, TablesError> {
        self.scan_range(view, request, direction, None).map(ReadFoldersReply::into_range)
    }

    /// As [`Tables::read_range`]. With `folders`, it skips the rest of a folder after the first version in it.
    pub fn read_folders(
        &self,
        view: &dyn View,
        request: &ReadRange,
        folders: Option<&Folders>,
    ) -> Result<ReadFoldersReply, TablesError> {
        self.scan_range(view, request, Direction::Forward, folders)
    }

    fn scan_range(
        self,
        view: &dyn View,
        request: &ReadRange,
        direction: Direction,
        folders: Option<&Folders>,
    ) -> Result<ReadFoldersReply, TablesError> {
        let base = self.key(&request.partition_key, &[]).base().to_vec();
        let range = self.rows_between(
            &request.partition_key,
            &request.from,
            request.to.as_deref().map(Vec::as_slice),
        );
        let omitter = Omitter::new(request.omit).filter(|_| direction == Direction::Forward);
        let mut page = Page::new(request.table, request.limit, omitter);
        let (mut last, mut skips) = (None, Vec::new());
        try_scan(view, Space::Table(request.table), &range, direction, |key, value| {
            let sort_key = &key[base.len()..];
            if page.is_full() {
                // A reverse scan continues with the last returned row as its exclusive end.
                page.next = match direction {
                    Direction::Forward => Some(sort_key.to_vec()),
                    Direction::Reverse => last.take(),
                };
                return Ok(Step::Stop);
            }
            if direction == Direction::Reverse {
                last = Some(sort_key.to_vec());
            }
            let stored = Stored::parse(request.table, key, value)?;
            let evidence = decided::evidence(view, request.table, key, &stored)?;
            let folder = folders.and_then(|folders| folders.shown_by(&stored));
            page.add_row(key, base.len(), stored, evidence);
            let Some(folder) = folder else { return Ok(Step::Next) };
            skips.push(page.rows.len() as u32 - 1);
            Ok(range::after_prefix(&[&base[..], &folder].concat()).map_or(Step::Stop, Step::Seek))
        })?;
        let omitted = page.omitter.map_or_default(Omitter::finish);
        Ok(ReadFoldersReply {
            rows: page.rows,
            next: page.next.map(ByteBuf::from),
            omitted,
            evidence: page.evidence,
            skips,
        })
    }

    /// The counters of an index shard.
    pub fn read_counters(
        &self,
        view: &dyn View,
        request: &ReadCounters,
    ) -> Result<IndexCounters, TablesError> {
        counters::read(view, self.key(&request.partition_key, &[]).base())
    }

    /// The stored keys of a partition key with sort keys from `from` up to `to`.
    pub(crate) fn rows_between(self, partition_key: &[u8], from: &[u8], to: Option<&[u8]>) -> KeyRange {
        let first = self.key(partition_key, from);
        let to = match to {
            Some(to) => Some(self.key(partition_key, to).as_bytes().to_vec()),
            None => range::after_prefix(first.base()),
        };
        KeyRange { from: first.as_bytes().to_vec(), to }
    }
}

/// The common prefixes of a listing of versions.
pub struct Folders {
    pub prefix: String,
    pub delimiter: String,
}

impl Folders {
    /// The escaped folder of an object row that a listing of versions would show.
    fn shown_by(&self, stored: &Stored) -> Option<Vec<u8>> {
        let row: ObjectRow = stored.live.then(|| codec::decode(&stored.short).ok())??;
        let end = self.prefix.len() + row.key.strip_prefix(&self.prefix)?.find(&self.delimiter)?;
        (!row.has_version_row()).then(|| sort_key::prefix(&row.key.as_bytes()[..end + self.delimiter.len()]))
    }
}

/// Rows being collected for a reply.
struct Page {
    table: TableId,
    limit: usize,
    bytes: usize,
    rows: Vec<ByteBuf>,
    evidence: Vec<Evidence>,
    next: Option<Vec<u8>>,
    omitter: Option<Omitter>,
    /// The last object whose tombstone was omitted: the sort key prefix of its versions, the tombstone, and its evidence.
    omitted_tombstone: Option<(Bytes, Bytes, Option<Evidence>)>,
}

impl Page {
    fn new(table: TableId, limit: u32, omitter: Option<Omitter>) -> Self {
        let limit = limit.max(1) as usize;
        Self {
            table,
            limit,
            bytes: 0,
            rows: Vec::new(),
            evidence: Vec::new(),
            next: None,
            omitter,
            omitted_tombstone: None,
        }
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.limit
            || self.bytes >= PAGE_BYTES
            || self.omitter.as_ref().is_some_and(Omitter::is_exhausted)
    }

    /// Adds a row to the page, or omits it if it is a tombstone. Its sort key follows the first `base_len` bytes of `key`.
    fn add_row(&mut self, key: &Bytes, base_len: usize, stored: Stored, evidence: Option<Evidence>) {
        // Never omit the first row: it may be the tombstone of an object whose live versions come on a later page.
        let may_omit = decided::may_omit(&stored, evidence) && !self.rows.is_empty();
        if let Some(omitter) = self.omitter.as_mut().filter(|_| may_omit) {
            let row_sort_key = key.slice(base_len..);
            if self.table == TableId::Object
                && sort_key::split(&row_sort_key).is_some_and(|(_, slot)| slot == OBJECT)
            {
                self.omitted_tombstone =
                    Some((row_sort_key.slice(..row_sort_key.len() - OBJECT.len()), stored.short, evidence));
            }
            omitter.omit(row_sort_key, stored.hash);
            return;
        }
        // Include the object's omitted tombstone, because its stamp decides which versions have taken effect.
        if let Some((_, tombstone, evidence)) =
            self.omitted_tombstone.take().filter(|(object, ..)| key[base_len..].starts_with(object))
        {
            self.push(&tombstone, evidence);
        }
        self.push(&stored.short, evidence);
    }

    fn push(&mut self, row: &[u8], evidence: Option<Evidence>) {
        self.evidence.extend(evidence);
        self.bytes += row.len();
        self.rows.push(ByteBuf::from(row.to_vec()));
    }
}
