//! Finds the rows that recovery points or a bucket's versions have, and that the database no longer has (`common/docs/restore.md`).
//!
//! It merges a scan of the database with the [`Timeline`] of the same range, so only what is gone crosses the network.

use super::timeline::{Cursor, Timeline};
use crate::meta::{Direction, KeyRange, Space, Step, View, range};
use crate::tables::key::{self, HEADER_LEN, OBJECT};
use crate::tables::read::PAGE_BYTES;
use crate::tables::stored::Stored;
use crate::tables::{TablesError, try_scan};
use bytes::Bytes;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::{BucketRow, K2vItemRow, ObjectRow, TableId, sort_key};
use hayloft_proto_rpc::message::point::{DeletedRow, FindDeleted, FindDeletedReply};

/// The most keys that one page examines.
const MAX_VISITED: usize = 250_000;
/// Starting a new range costs about as much as this many keys.
const SEEK_COST: usize = 50;

/// The database's rows at one position: for an object, its own row and those of its versions.
#[derive(Default)]
struct Present {
    position: Bytes,
    /// The stored value of the object's own row.
    value: Option<Bytes>,
    is_live: bool,
    /// Unless the object is live: its newest version, and the time of the oldest delete marker above that.
    version: Option<(ObjectRow, Bytes)>,
    marker_ms: Option<u64>,
}

struct Search<'a> {
    request: &'a FindDeleted,
    now_ms: u64,
    reply: FindDeletedReply,
    visited: usize,
    bytes: usize,
}

pub(super) fn find(
    timeline: &Timeline,
    database: &dyn View,
    request: &FindDeleted,
    now_ms: u64,
) -> Result<FindDeletedReply, TablesError> {
    let space = Space::Table(request.table);
    let mut search = Search { request, now_ms, reply: FindDeletedReply::default(), visited: 0, bytes: 0 };
    let mut next = Some(request.from.to_vec());
    while let Some(from) = next.take().filter(|from| !search.ends_at(from)) {
        search.visited += SEEK_COST;
        let rest = KeyRange { from, to: None };
        let mut first = timeline.cursor(space, &rest).key().cloned();
        database.scan(space, &rest, Direction::Forward, &mut |key, _| {
            first = Some(first.take().filter(|first| first < key).unwrap_or_else(|| key.clone()));
            Step::Stop
        })?;
        let Some(first) = first else { break };
        let (wanted, after) = wanted_near(request, &first);
        if let Some(mut wanted) = wanted {
            wanted.from = wanted.from.max(rest.from);
            if !wanted.is_empty() {
                search.compare(&mut timeline.cursor(space, &wanted), database, &wanted)?;
            }
        }
        next = after;
    }
    Ok(FindDeletedReply { is_damaged: timeline.is_damaged(), ..search.reply })
}

/// The range of wanted keys that `key` lies in or just before, if any, and where to look next. That is always above `key`.
fn wanted_near(request: &FindDeleted, key: &[u8]) -> (Option<KeyRange>, Option<Vec<u8>>) {
    let Some((partition_key, _)) = key::split(key) else { return (None, Some([key, &[0]].concat())) };
    let number = u16::from_be_bytes([key[0], key[1]]);
    match request.partitions.get(request.partitions.partition_point(|partition| partition.0 < number)) {
        Some(partition) if partition.0 == number => {}
        next => {
            return (
                None,
                next.map(|partition| partition.0.max(number).to_be_bytes().to_vec())
                    .filter(|next| **next > *key),
            );
        }
    }
    // Partition keys are ordered by their length first.
    let (header, prefix) = (&key[..HEADER_LEN], &request.partition_prefix[..]);
    let first = [header, prefix].concat();
    if !partition_key.starts_with(prefix) {
        let is_before = partition_key.len() >= prefix.len() && partition_key < prefix;
        (None, if is_before { Some(first) } else { range::after_prefix(header) })
    } else if request.sort_prefix.is_empty() {
        (Some(KeyRange::prefix(&first)), range::after_prefix(header))
    } else {
        let base = [header, partition_key].concat();
        (Some(KeyRange::prefix(&[&base[..], &request.sort_prefix].concat())), range::after_prefix(&base))
    }
}

/// The key of an object's own row, for any of its rows. Other tables have one row at each position.
fn position_of(table: TableId, key: &Bytes) -> Bytes {
    let sort_key = key::split(key).filter(|_| table == TableId::Object).map(|(_, sort_key)| sort_key);
    match sort_key.and_then(sort_key::split) {
        Some((_, slot)) if slot != OBJECT => [&key[..key.len() - slot.len()], OBJECT].concat().into(),
        _ => key.clone(),
    }
}

/// When a row was last changed, by the clock of its writer.
fn changed_ms(table: TableId, key: &[u8], stored: &Stored) -> Result<Option<u64>, TablesError> {
    Ok(match table {
        TableId::Object => Some(stored.decode_short::<ObjectRow>(key)?.stamp.micros / 1000),
        TableId::K2vItem => {
            stored.decode_short::<K2vItemRow>(key)?.item.dots().map(|(_, time, _)| time).max()
        }
        TableId::Bucket => {
            let aliases = stored.decode_short::<BucketRow>(key)?.aliases;
            aliases.values().filter(|alias| !alias.value).map(|alias| alias.stamp.micros / 1000).max()
        }
        _ => None,
    })
}

impl Present {
    fn add(&mut self, table: TableId, key: &Bytes, value: &Bytes) -> Result<(), TablesError> {
        if self.is_live || self.version.is_some() {
            return Ok(());
        }
        let stored = Stored::parse(table, key, value)?;
        if *key == self.position {
            (self.value, self.is_live) = (Some(value.clone()), stored.live);
        } else if stored.live {
            let row: ObjectRow = stored.decode_short(key)?;
            match row.live().filter(|version| version.is_marker()) {
                Some(marker) => self.marker_ms = Some(marker.modified_ms),
                None => self.version = Some((row, stored.short)),
            }
        }
        Ok(())
    }
}

impl Search<'_> {
    /// Ends the page before `position` if it is full.
    fn ends_at(&mut self, position: &[u8]) -> bool {
        if self.visited >= MAX_VISITED || self.reply.rows.len() >= MAX_LIST_PAGE || self.bytes >= PAGE_BYTES {
            self.reply.next.get_or_insert_with(|| position.to_vec().into());
        }
        self.reply.next.is_some()
    }

    fn compare(
        &mut self,
        past: &mut Cursor<'_>,
        database: &dyn View,
        range: &KeyRange,
    ) -> Result<(), TablesError> {
        let (table, mut pending) = (self.request.table, None::<Present>);
        try_scan(database, Space::Table(table), range, Direction::Forward, |key, value| {
            self.visited += 1;
            let position = position_of(table, key);
            if let Some(complete) = pending.take_if(|pending| pending.position != position) {
                self.visit(past, Some(&complete))?;
            }
            if self.reply.next.is_some() {
                return Ok(Step::Stop);
            }
            pending
                .get_or_insert_with(|| Present { position, ..Present::default() })
                .add(table, key, value)?;
            Ok(Step::Next)
        })?;
        if let Some(last) = pending {
            self.visit(past, Some(&last))?;
        }
        self.visit(past, None)
    }

    /// Examines the keys that only points have, up to `present` or to the end, and then `present` itself.
    fn visit(&mut self, past: &mut Cursor<'_>, present: Option<&Present>) -> Result<(), TablesError> {
        while let Some(key) =
            past.key().filter(|key| present.is_none_or(|present| **key < present.position)).cloned()
        {
            self.visited += 1;
            if position_of(self.request.table, &key) == key {
                if self.ends_at(&key) {
                    return Ok(());
                }
                self.examine(&Present { position: key, ..Present::default() }, Some(past))?;
            }
            past.advance();
        }
        let Some(present) = present.filter(|present| !self.ends_at(&present.position)) else { return Ok(()) };
        let is_in_points = past.key() == Some(&present.position);
        self.examine(present, is_in_points.then_some(&*past))?;
        if is_in_points {
            past.advance();
        }
        Ok(())
    }

    fn examine(&mut self, present: &Present, past: Option<&Cursor<'_>>) -> Result<(), TablesError> {
        let found = if present.is_live {
            self.replaced(present, past.filter(|_| self.request.with_replaced))?
        } else {
            self.deleted(present, past)?
        };
        if let Some(row) = found.filter(|row| row.deleted_ms >= self.request.since_ms) {
            self.bytes += row.position.len() + row.row.len();
            self.reply.rows.push(DeletedRow { deleted_ms: row.deleted_ms.min(self.now_ms), ..row });
        }
        Ok(())
    }

    fn deleted(
        &self,
        present: &Present,
        past: Option<&Cursor<'_>>,
    ) -> Result<Option<DeletedRow>, TablesError> {
        let (table, key) = (self.request.table, &present.position);
        let parse = |value: Option<&Bytes>| value.map(|value| Stored::parse(table, key, value)).transpose();
        // The first state without the row, and its time.
        let (mut after, mut last) = ((parse(present.value.as_ref())?, self.now_ms), None);
        for (point, value) in past.into_iter().flat_map(Cursor::history) {
            match parse(value)? {
                Some(stored) if stored.live => {
                    last = Some((point.id, stored));
                    break;
                }
                stored => after = (stored, point.taken_ms),
            }
        }
        // Versions decide, so that one which was deleted by its ID stays so. But they do not keep a `null` version that was replaced.
        if let Some((version, row)) = &present.version {
            let in_point =
                last.as_ref().map(|(_, stored)| stored.decode_short::<ObjectRow>(key)).transpose()?;
            let is_later_null = |other: ObjectRow| {
                other.stamp > version.stamp && other.live().is_some_and(|live| !live.id.is_versioned())
            };
            if !in_point.is_some_and(is_later_null) {
                return Ok(Some(found(key, row, None, present.marker_ms.unwrap_or(self.now_ms))));
            }
        }
        let Some((point, stored)) = last else { return Ok(None) };
        let deleted_ms = after.0.map(|tombstone| changed_ms(table, key, &tombstone)).transpose()?.flatten();
        Ok(Some(found(key, &stored.short, Some(point), deleted_ms.unwrap_or(after.1))))
    }

    fn replaced(
        &self,
        present: &Present,
        past: Option<&Cursor<'_>>,
    ) -> Result<Option<DeletedRow>, TablesError> {
        let (key, value) = (&present.position, present.value.as_ref());
        let past = past.filter(|past| {
            self.request.table == TableId::Object && past.values().any(|other| Some(other) != value)
        });
        let Some((past, value)) = past.zip(value) else { return Ok(None) };
        let now: ObjectRow = Stored::parse(TableId::Object, key, value)?.decode_short(key)?;
        for (point, value) in past.history() {
            let Some(value) = value else { continue };
            let stored = Stored::parse(TableId::Object, key, value)?;
            let row: ObjectRow = stored.decode_short(key)?;
            if let Some((old, new)) = row.live().zip(now.live()).filter(|(old, new)| old.id != new.id) {
                // A version that is replaced stays in its bucket, and what a restore has replaced is no loss.
                let row = found(key, &stored.short, Some(point.id), new.modified_ms);
                return Ok((!old.id.is_versioned() && new.id.restore_mark().is_none())
                    .then_some(DeletedRow { is_replaced: true, ..row }));
            }
        }
        Ok(None)
    }
}

fn found(position: &[u8], row: &[u8], point: Option<u64>, deleted_ms: u64) -> DeletedRow {
    DeletedRow {
        position: position.to_vec().into(),
        row: row.to_vec().into(),
        point,
        deleted_ms,
        is_replaced: false,
    }
}
