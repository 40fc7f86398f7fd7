//! Scans the tables, a page at a time, for rows that must be rewritten after encryption was enabled or the keys were rotated. The scan needs no
//! encryption key.

use super::stored::{self, Stored};
use super::{TablesError, key, with_row};
use crate::meta::{Direction, KeyRange, Space, Step, View};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::schema::{ObjectRow, Row, TableId};
use hayloft_common::sealing::Sealable;
use hayloft_proto_rpc::message::reseal::{Cursor, ScanRows, ScanRowsReply, Selection};
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes};
use std::collections::BTreeSet;

/// A page ends after this many rows or bytes in the reply. The gateway must write them back within `REPAIR_MAX_AGE`.
const PAGE_ROWS: usize = 256;
const PAGE_BYTES: usize = 512 << 10;
/// A page also ends after this many rows or bytes were examined.
const MAX_VISITED_ROWS: usize = 20_000;
const MAX_VISITED_BYTES: usize = 16 << 20;

/// One page, and the first corrupt row in it.
#[derive(Default)]
pub struct Page {
    pub reply: ScanRowsReply,
    pub corrupt: Option<ReadRow>,
}

struct Scan<'a> {
    view: &'a dyn View,
    request: &'a ScanRows,
    partitions: &'a BTreeSet<u16>,
    page: Page,
    bytes: usize,
    visited_rows: usize,
    visited_bytes: usize,
}

/// The page that starts at the request's cursor. Rows outside `partitions` are left out.
pub fn page(view: &dyn View, request: &ScanRows, partitions: &BTreeSet<u16>) -> Result<Page, TablesError> {
    let is_selected = |table: &TableId| match request.selection {
        Selection::OldRows => !matches!(table, TableId::BlockRef | TableId::Floor),
        Selection::PlainBlocks => matches!(table, TableId::Object | TableId::Part),
    };
    let page = Page::default();
    let mut scan = Scan { view, request, partitions, page, bytes: 0, visited_rows: 0, visited_bytes: 0 };
    for table in TableId::ALL.into_iter().filter(is_selected) {
        let from = match &request.from {
            Some(cursor) if cursor.table > table => continue,
            Some(cursor) if cursor.table == table => cursor.key.clone(),
            _ => Vec::new(),
        };
        if let Some(key) = with_row!(table, R => scan.table::<R>(from))? {
            scan.page.reply.next = Some(Cursor { table, key: key.to_vec() });
            break;
        }
    }
    Ok(scan.page)
}

impl Scan<'_> {
    /// Adds rows of one table. Returns the key at which the page ended, if it did.
    fn table<R: Sealable>(&mut self, from: Vec<u8>) -> Result<Option<Bytes>, TablesError> {
        let (view, mut found, mut next) = (self.view, Vec::new(), None);
        let range = KeyRange { from, to: None };
        view.scan(Space::Table(R::TABLE), &range, Direction::Forward, &mut |key, value| {
            if self.is_full(found.len()) {
                next = Some(key.clone());
                return Step::Stop;
            }
            self.visited_rows += 1;
            self.visited_bytes += value.len();
            if key.first_chunk().is_some_and(|first| self.partitions.contains(&u16::from_be_bytes(*first))) {
                match self.examine::<R>(key, value) {
                    Ok(true) if !self.request.count_only => found.push(key.clone()),
                    Ok(_) => {}
                    Err(error) => self.record_corrupt(R::TABLE, key, &error),
                }
            }
            Step::Next
        })?;
        for key in found {
            if self.bytes >= PAGE_BYTES {
                return Ok(Some(key));
            }
            self.add::<R>(&key)?;
        }
        Ok(next)
    }

    fn is_full(&self, pending: usize) -> bool {
        let reply = &self.page.reply;
        reply.rows.len() + reply.corrupt.len() + pending >= PAGE_ROWS
            || self.visited_rows >= MAX_VISITED_ROWS
            || self.visited_bytes >= MAX_VISITED_BYTES
    }

    /// Whether a row is selected. If so, it is counted.
    fn examine<R: Sealable>(&mut self, key: &[u8], value: &Bytes) -> Result<bool, TablesError> {
        let stored = Stored::parse(R::TABLE, key, value)?;
        let bytes = match self.request.selection {
            Selection::OldRows => {
                let generation = stored.decode_short::<R>(key)?.generation();
                if generation.is_none_or(|generation| generation >= self.request.generation) {
                    return Ok(false);
                }
                stored.short.len() as u64
            }
            Selection::PlainBlocks if R::TABLE == TableId::Part => return Ok(stored.live),
            Selection::PlainBlocks => {
                let row: ObjectRow = stored.decode_short(key)?;
                match row.live().filter(|version| version.extension.has_plain_blocks) {
                    None => return Ok(false),
                    // The version is counted in its own row.
                    Some(_) if row.has_version_row() => return Ok(true),
                    Some(version) => version.size,
                }
            }
        };
        if self.request.count_only {
            self.page.reply.count += 1;
            self.page.reply.bytes = self.page.reply.bytes.saturating_add(bytes);
        }
        Ok(true)
    }

    fn add<R: Row>(&mut self, key: &[u8]) -> Result<(), TablesError> {
        match stored::load::<R>(self.view, key) {
            Ok(Some((row, _))) => {
                let bytes = codec::encode(&row);
                self.bytes += bytes.len();
                self.page.reply.rows.push(RowBytes { table: R::TABLE, bytes });
            }
            Ok(None) => {}
            Err(error @ TablesError::Damaged { .. }) => self.record_corrupt(R::TABLE, key, &error),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn record_corrupt(&mut self, table: TableId, key: &[u8], error: &TablesError) {
        self.page.reply.corrupt.push(error.to_string());
        if let (None, Some((partition_key, sort_key))) = (&self.page.corrupt, key::split(key)) {
            let (partition_key, sort_key) = (partition_key.to_vec(), sort_key.to_vec());
            self.page.corrupt = Some(ReadRow { table, partition_key, sort_key });
        }
    }
}
