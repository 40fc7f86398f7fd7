//! Storage of the promises that this replica has made to proposers of conditional writes (`common::cas`). A *promise* is a Paxos acceptor's
//! commitment to refuse writes of a row below a given ballot.
//!
//! Each entry is keyed by partition, table and row key, and exists independently of its row. Entries are excluded from fingerprints, so
//! anti-entropy does not compare them. An entry is written in the same batch as the row change that it belongs to.

use super::{Overlay, TablesError};
use crate::meta::{Batch, Engine, KeyRange, MetaError, Space, View};
use bytes::Bytes;
use hayloft_common::cas::{Acceptor, supports_cas};
use hayloft_common::codec;
use hayloft_common::schema::TableId;
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::cas::{MAX_PROMISES, Promises};
use hayloft_proto_rpc::message::table::ReadRow;
use serde_bytes::ByteBuf;

/// The key of the promises of the row of `table` stored at `row_key`: the partition, the table, the rest of the row's key.
pub fn promise_key(table: TableId, row_key: &[u8]) -> Vec<u8> {
    let (partition, rest) = row_key.split_at(row_key.len().min(2));
    [partition, &[u8::from(table)], rest].concat()
}

/// Decodes a promise key into the key of its row.
pub(crate) fn row_of(key: &[u8]) -> Option<ReadRow> {
    let table = TableId::try_from(*key.get(2)?).ok().filter(|table| supports_cas(*table))?;
    let length = usize::from(u16::from_be_bytes([*key.get(3)?, *key.get(4)?]));
    let (partition_key, sort_key) = key.get(5..)?.split_at_checked(length)?;
    Some(ReadRow { table, partition_key: partition_key.to_vec(), sort_key: sort_key.to_vec() })
}

pub(super) fn read(bytes: &[u8]) -> Result<Acceptor, TablesError> {
    let damaged =
        |e: codec::CodecError| TablesError::DamagedEntry { what: "a promise", reason: e.to_string() };
    codec::decode(bytes).map_err(damaged)
}

pub(super) fn load(overlay: &Overlay<'_>, key: &[u8]) -> Result<Acceptor, TablesError> {
    overlay.get(Space::Promise, key)?.map_or(Ok(Acceptor::default()), |bytes| read(&bytes))
}

pub(super) fn save(overlay: &mut Overlay<'_>, key: Vec<u8>, acceptor: &Acceptor) {
    if *acceptor == Acceptor::default() {
        overlay.delete(Space::Promise, key);
    } else {
        overlay.put(Space::Promise, key, codec::encode(acceptor));
    }
}

/// Checks a plain write of the row at `row_key` against its promise. The inner error is the stamp that a retry must exceed.
pub(super) fn admits(
    overlay: &Overlay<'_>,
    table: TableId,
    row_key: &[u8],
    stamp: Stamp,
) -> Result<Result<(), Stamp>, TablesError> {
    if !supports_cas(table) {
        return Ok(Ok(()));
    }
    Ok(load(overlay, &promise_key(table, row_key))?.admits(stamp))
}

/// A stored key and an encoded acceptor.
pub type Entry = (Bytes, Bytes);

/// Returns up to `limit` entries of `range`, and the key at which the next page starts.
pub fn entries(
    view: &dyn View,
    range: &KeyRange,
    limit: usize,
) -> Result<(Vec<Entry>, Option<Bytes>), TablesError> {
    let mut found = Vec::new();
    let next = view.scan_page(Space::Promise, range, limit, &mut |key, value| {
        found.push((key.clone(), value.clone()));
    })?;
    Ok((found, next.map(Bytes::from)))
}

/// Deletes all promises. The simulator uses this to inject a bug in which promises are not durable.
pub fn clear(engine: &dyn Engine) -> Result<(), MetaError> {
    let mut batch = Batch::new();
    engine.for_each(Space::Promise, &KeyRange::all(), &mut |key, _| {
        batch.delete(Space::Promise, key.clone());
    })?;
    engine.commit(batch, true)
}

/// Returns a page of a partition's entries, for another replica to adopt.
pub fn page(view: &dyn View, partition: u16, from: &[u8]) -> Result<Promises, TablesError> {
    let mut range = KeyRange::prefix(&partition.to_be_bytes());
    if range.contains(from) {
        range.from = from.to_vec();
    }
    let (found, next) = entries(view, &range, MAX_PROMISES)?;
    let buf = |bytes: Bytes| ByteBuf::from(bytes.to_vec());
    let entries = found.into_iter().map(|(key, value)| (buf(key), buf(value))).collect();
    Ok(Promises { entries, next: next.map(buf) })
}
