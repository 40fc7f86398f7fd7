//! Where the rows are in the messages that carry some: how a gateway seals a request and opens a reply.
//!
//! Every row of a reply must be authentic and be one that the request asked for. Otherwise the whole reply counts as failed, and
//! another node is asked.

use super::block::PutWhole;
use super::cas::{AcceptRow, PrepareRow, PrepareRowReply};
use super::k2v::{K2vEntryRow, ReadK2vItems, ReadK2vItemsReply, ReadK2vRange, ReadK2vRangeReply};
use super::table::{
    ListEntry, ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply, RowBytes, WriteRows,
};
use hayloft_common::cas::Wanted;
use hayloft_common::codec::CodecError;
use hayloft_common::crypt::{Keys, Rejection};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{K2vItemRow, TableId, control_partition_key, sort_key};
use hayloft_common::sealing::{End, RejectedRow, Requested, open_row, seal_row};

/// Opens the rows of one reply.
pub struct Opener<'a> {
    keys: &'a Keys,
    /// The rows that were taken out of a reply that is usable without them.
    pub skipped: Vec<RejectedRow>,
}

impl<'a> Opener<'a> {
    pub fn new(keys: &'a Keys) -> Self {
        Self { keys, skipped: Vec::new() }
    }

    pub fn open(&self, requested: &Requested<'_>, row: &mut Vec<u8>) -> Result<(), RejectedRow> {
        open_row(self.keys, requested, row)
    }

    /// Opens a row, or records it as skipped and returns false.
    pub fn open_or_skip(&mut self, requested: &Requested<'_>, row: &mut Vec<u8>) -> bool {
        self.open(requested, row).map_err(|rejected| self.skipped.push(rejected)).is_ok()
    }
}

type Opened = Result<(), RejectedRow>;
type SealedRequest<M> = Result<Option<M>, CodecError>;

fn seal_rows(keys: &Keys, rows: &[RowBytes]) -> Result<Vec<RowBytes>, CodecError> {
    let seal =
        |row: &RowBytes| Ok(RowBytes { table: row.table, bytes: seal_row(keys, row.table, &row.bytes)? });
    rows.iter().map(seal).collect()
}

pub(super) fn seal_write(write: &WriteRows, keys: &Keys) -> SealedRequest<WriteRows> {
    Ok(Some(WriteRows { mode: write.mode, rows: seal_rows(keys, &write.rows)? }))
}

pub(super) fn seal_whole(whole: &PutWhole, keys: &Keys) -> SealedRequest<PutWhole> {
    Ok(seal_write(&whole.write, keys)?.map(|write| PutWhole { put: whole.put.clone(), write }))
}

pub(super) fn seal_accept(accept: &AcceptRow, keys: &Keys) -> SealedRequest<AcceptRow> {
    let AcceptRow { ballot, base, lineage, rows } = accept;
    Ok(Some(AcceptRow {
        ballot: *ballot,
        base: *base,
        lineage: lineage.clone(),
        rows: seal_rows(keys, rows)?,
    }))
}

/// An `ETag` is a digest of the content, and storage nodes have none to compare it with.
#[expect(clippy::unnecessary_wraps, reason = "the signature of all sealing functions")]
pub(super) fn seal_prepare(prepare: &PrepareRow, keys: &Keys) -> SealedRequest<PrepareRow> {
    let hides = matches!(prepare.wanted, Wanted::Etag(_)) && !keys.has_bug(PlantedBug::EtagInCondition);
    Ok(hides.then(|| PrepareRow { wanted: Wanted::Something, ..prepare.clone() }))
}

fn one_row(read: &ReadRow) -> Requested<'_> {
    Requested::row(read.table, &read.partition_key, &read.sort_key)
}

pub(super) fn open_read(read: &ReadRow, reply: &mut ReadRowReply, opener: &mut Opener<'_>) -> Opened {
    reply.row.iter_mut().try_for_each(|row| opener.open(&one_row(read), row))
}

pub(super) fn open_prepare(
    prepare: &PrepareRow,
    reply: &mut PrepareRowReply,
    opener: &mut Opener<'_>,
) -> Opened {
    reply.row.iter_mut().try_for_each(|row| opener.open(&one_row(&prepare.row), row))?;
    // The gateway writes companion rows back, so it must not take any but versions in the same partition.
    let versions =
        Requested { partition_key: Some(&prepare.row.partition_key), ..Requested::table(TableId::Object) };
    for companion in &mut reply.companion_rows {
        companion.table = TableId::Object;
        opener.open(&versions, &mut companion.bytes)?;
    }
    Ok(())
}

/// A list of keys, buckets or tokens leaves out a rejected row, which grants nothing. Failing instead would let one forged row hide
/// all others for good. A list of data is never shortened, because clients delete what they do not find in it.
pub(super) fn open_range(read: &ReadRange, reply: &mut ReadRangeReply, opener: &mut Opener<'_>) -> Opened {
    let to = read.to.as_ref().map_or(End::Unbounded, |to| End::Before(to));
    let partition_key = Some(&read.partition_key[..]);
    let requested = Requested { table: read.table, partition_key, from: &read.from, to, with_detail: false };
    if read.partition_key == control_partition_key(read.table) {
        reply.rows.retain_mut(|row| opener.open_or_skip(&requested, row));
        return Ok(());
    }
    reply.rows.iter_mut().try_for_each(|row| opener.open(&requested, row))
}

pub(super) fn open_list(list: &ListKeys, reply: &mut ListKeysReply, opener: &mut Opener<'_>) -> Opened {
    let open_under = |prefix: &str, row: &mut Vec<u8>| {
        let from = sort_key::prefix(prefix.as_bytes());
        let end = sort_key::after_prefix(&from);
        let (partition_key, to) =
            (Some(&list.partition_key[..]), end.as_deref().map_or(End::Unbounded, End::Before));
        opener.open(&Requested { table: list.table, partition_key, from: &from, to, with_detail: false }, row)
    };
    reply.entries.iter_mut().try_for_each(|entry| match entry {
        ListEntry::Row(row) => open_under(&list.prefix, row),
        ListEntry::Prefix { prefix, witness } if prefix.starts_with(&list.prefix) => {
            open_under(prefix, witness)
        }
        ListEntry::Prefix { .. } => {
            Err(RejectedRow { table: list.table, name: list.prefix.clone(), reason: Rejection::Misplaced })
        }
    })
}

pub(super) fn open_items(
    read: &ReadK2vItems,
    reply: &mut ReadK2vItemsReply,
    opener: &mut Opener<'_>,
) -> Opened {
    let partition_key = K2vItemRow::partition_key_of(&read.bucket, &read.partition_key);
    reply.rows.truncate(read.sort_keys.len());
    for (sort_key, row) in read.sort_keys.iter().zip(&mut reply.rows) {
        if let Some(row) = row {
            opener.open(&Requested::row(TableId::K2vItem, &partition_key, sort_key.as_bytes()), row)?;
        }
    }
    Ok(())
}

pub(super) fn open_item_range(
    read: &ReadK2vRange,
    reply: &mut ReadK2vRangeReply,
    opener: &mut Opener<'_>,
) -> Opened {
    let partition_key = K2vItemRow::partition_key_of(&read.bucket, &read.partition_key);
    for entry in &mut reply.entries {
        if let K2vEntryRow::Row(row) = &mut entry.row {
            opener.open(&Requested::row(TableId::K2vItem, &partition_key, &entry.sort_key), row)?;
        }
    }
    Ok(())
}
