//! The replica's side of conditional writes: prepare, accept, and the release, adoption and deletion of promises. `promise.rs` defines how
//! promises are stored.
//!
//! The protocol is Paxos on a single row. A *promise* is a Paxos acceptor's commitment to refuse writes of a row below a given ballot. The *floor*
//! of a partition key is a minimum stamp (write timestamp) for new rows, which stands in for garbage-collected tombstones and promises. *Companion
//! rows* are other rows written atomically with the row, such as those of an object's versions.
//!
//! A promise may be deleted only if the stored row or floor refuses every write that the promise refuses. `workers::gc::promises` finds
//! candidates, and the commit queue checks each again before deleting it.

use super::apply::WriteKind;
use super::promise::{load, promise_key, read, row_of, save};
use super::reaction::React;
use super::stored::{self, Stored};
use super::{Overlay, RowKey, Tables, TablesError, with_row};
use crate::meta::{Space, View};
use bytes::Bytes;
use hayloft_common::cas::{AcceptReply, CasRow, Forget, Lineage, Prepared, RowStamp, Stamped as _};
use hayloft_common::codec;
use hayloft_common::schema::{AliasRow, FloorRow, ObjectRow, Row as _, RowError, TableId};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::cas::{AcceptRow, PrepareRow, PrepareRowReply, ReleasePromises};
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes};
use serde_bytes::ByteBuf;

/// The state of a row on this replica.
struct LocalRow {
    row: Option<CasRow>,
    row_stamp: RowStamp,
    /// The row came from its writer rather than from another replica, or is known to be decided.
    is_settled: bool,
}

impl Tables {
    fn local_row(self, overlay: &Overlay<'_>, request: &ReadRow) -> Result<(RowKey, LocalRow), TablesError> {
        fn row<R: React>(
            overlay: &Overlay<'_>,
            key: &RowKey,
            wrap: impl Fn(R) -> CasRow,
        ) -> Result<Option<(CasRow, Stored)>, TablesError> {
            Ok(stored::load::<R>(overlay, key.as_bytes())?.map(|(row, stored)| (wrap(row), stored)))
        }
        let key = self.key(&request.partition_key, &request.sort_key);
        let found = match request.table {
            TableId::Object => row::<ObjectRow>(overlay, &key, CasRow::Object)?,
            TableId::Alias => row::<AliasRow>(overlay, &key, CasRow::Alias)?,
            other => return Err(TablesError::NotCasTable(other)),
        };
        let local_row = if let Some((row, stored)) = found {
            LocalRow {
                row_stamp: RowStamp::Row(row.stamp()),
                is_settled: stored.direct || stored.is_decided(),
                row: Some(row),
            }
        } else {
            let floor = self.floor(overlay, request.table, &request.partition_key)?.unwrap_or(Stamp::ZERO);
            LocalRow { row: None, row_stamp: RowStamp::Absent { floor }, is_settled: false }
        };
        Ok((key, local_row))
    }

    /// Handles prepare (phase 1): returns the stored row and records the promise, unless the replica declines or refuses.
    pub fn prepare(
        &self,
        overlay: &mut Overlay<'_>,
        request: &PrepareRow,
    ) -> Result<PrepareRowReply, TablesError> {
        let (key, local_row) = self.local_row(overlay, &request.row)?;
        let key = promise_key(request.row.table, key.as_bytes());
        let mut acceptor = load(overlay, &key)?;
        let precondition_fails = !request.wanted.is_met(local_row.row.as_ref());
        let reply =
            acceptor.prepare(request.ballot, local_row.row_stamp, local_row.is_settled, precondition_fails);
        let floor = match local_row.row_stamp {
            RowStamp::Absent { floor } => floor,
            RowStamp::Row(_) => Stamp::ZERO,
        };
        if matches!(reply, Prepared::Refused { .. }) {
            let lineage = Lineage::default();
            return Ok(PrepareRowReply { reply, row: None, floor, lineage, companion_rows: Vec::new() });
        }
        if matches!(reply, Prepared::Promised { .. }) {
            save(overlay, key, &acceptor);
        }
        let mut companion_rows = Vec::new();
        for sort_key in acceptor.companion_keys(local_row.row_stamp.stamp()) {
            let key = self.key(&request.row.partition_key, sort_key);
            let row = stored::load::<ObjectRow>(&*overlay, key.as_bytes())?;
            companion_rows
                .extend(row.map(|(row, _)| RowBytes { table: TableId::Object, bytes: codec::encode(&row) }));
        }
        let row = local_row.row.map(|row| ByteBuf::from(row.encode()));
        Ok(PrepareRowReply { reply, row, floor, lineage: acceptor.lineage().clone(), companion_rows })
    }

    /// Handles accept (phase 2). After an error or a refusal, the caller must discard the request's changes to the overlay.
    pub fn accept(
        &self,
        overlay: &mut Overlay<'_>,
        accept: &AcceptRow,
        now_ms: u64,
    ) -> Result<AcceptReply, TablesError> {
        let AcceptRow { ballot, base, lineage, rows, events, .. } = accept;
        let (first, others) = rows.split_first().ok_or(TablesError::MissingBallotRow)?;
        let row = CasRow::decode(first.table, &first.bytes).map_err(RowError::from)?;
        let row = row.ok_or(TablesError::NotCasTable(first.table))?;
        if row.stamp() != *ballot {
            return Err(TablesError::MissingBallotRow);
        }
        let (partition_key, sort_key) = row.keys();
        let request = ReadRow { table: first.table, partition_key, sort_key };
        let (key, local_row) = self.local_row(overlay, &request)?;
        let key = promise_key(first.table, key.as_bytes());
        let mut acceptor = load(overlay, &key)?;
        let reply = acceptor.accept(*ballot, *base, lineage, local_row.row_stamp);
        if reply != AcceptReply::Accepted {
            return Ok(reply);
        }
        let mut companion_rows = Vec::new();
        for other in others {
            companion_rows.extend(self.apply_companion(overlay, other, *ballot, now_ms)?);
        }
        acceptor.record_companions(*ballot, companion_rows);
        if local_row.row_stamp != RowStamp::Row(*ballot) {
            with_row!(first.table, R => self.apply_row::<R>(overlay, WriteKind::Accept, &first.bytes, now_ms))?;
        }
        save(overlay, key, &acceptor);
        self.store_events(overlay, events, now_ms)?;
        Ok(reply)
    }

    /// Applies a companion row of an accept. An object row with a stamp other than the ballot is merged like a replicated row. Returns the sort key
    /// if it is an object row.
    fn apply_companion(
        self,
        overlay: &mut Overlay<'_>,
        row: &RowBytes,
        ballot: Stamp,
        now_ms: u64,
    ) -> Result<Option<Vec<u8>>, TablesError> {
        let object = (row.table == TableId::Object).then(|| codec::decode::<ObjectRow>(&row.bytes));
        let object = object.transpose().map_err(RowError::from)?;
        let is_from_other_write = object.as_ref().is_some_and(|object| object.stamp != ballot);
        let kind = if is_from_other_write { WriteKind::Merge } else { WriteKind::Accept };
        with_row!(row.table, R => self.apply_row::<R>(overlay, kind, &row.bytes, now_ms))?;
        Ok(object.map(|object| object.sort_key()))
    }

    /// Handles a plain write that consists of an object's tombstone and its delete marker: records the marker as a companion row, as an
    /// accept would. If the write would replace a `null` version, returns that version's stamp instead, because the writer must preserve
    /// the version first.
    pub(super) fn admit_marker(
        self,
        overlay: &mut Overlay<'_>,
        rows: &[RowBytes],
    ) -> Result<Option<Stamp>, TablesError> {
        let [_, RowBytes { table: TableId::Object, bytes }] = rows else { return Ok(None) };
        let marker = codec::decode::<ObjectRow>(bytes).map_err(RowError::from)?;
        let Some(object) = marker.companion_source() else { return Ok(None) };
        let key = self.key(&marker.partition_key(), &object);
        if let Some(head) = stored::load_old::<ObjectRow>(overlay, key.as_bytes())?
            && marker.displaces(&head.row)
        {
            return Ok(Some(head.row.stamp));
        }
        let key = promise_key(TableId::Object, key.as_bytes());
        let mut acceptor = load(overlay, &key)?;
        acceptor.record_companions(marker.stamp, vec![marker.sort_key()]);
        save(overlay, key, &acceptor);
        Ok(None)
    }

    /// Releases the promises for ballots that their proposer will never use.
    pub fn release(&self, overlay: &mut Overlay<'_>, request: &ReleasePromises) -> Result<(), TablesError> {
        let row_key = self.key(&request.row.partition_key, &request.row.sort_key);
        let key = promise_key(request.row.table, row_key.as_bytes());
        let mut acceptor = load(overlay, &key)?;
        if acceptor.release(&request.ballots) {
            save(overlay, key, &acceptor);
        }
        Ok(())
    }

    /// Merges in another replica's promises, together with their lineages (the records of each row's most recent conditional writes).
    pub fn adopt(&self, overlay: &mut Overlay<'_>, entries: &[(Bytes, Bytes)]) -> Result<(), TablesError> {
        for (key, remote) in entries {
            let mut acceptor = load(overlay, key)?;
            if acceptor.adopt(&read(remote)?) {
                save(overlay, key.to_vec(), &acceptor);
                self.unsettle_below(overlay, key, acceptor.promised())?;
            }
        }
        Ok(())
    }

    /// Makes a row below an adopted promise count as a copy. This replica may have stored it only because it did not know the promise yet.
    fn unsettle_below(
        self,
        overlay: &mut Overlay<'_>,
        key: &[u8],
        promised: Stamp,
    ) -> Result<(), TablesError> {
        let Some(ReadRow { table, partition_key, sort_key }) = row_of(key) else { return Ok(()) };
        let key = self.key(&partition_key, &sort_key).as_bytes().to_vec();
        let Some(value) = overlay.get(Space::Table(table), &key)? else { return Ok(()) };
        let stored = Stored::parse(table, &key, &value)?;
        let row = CasRow::decode(table, &stored.short).map_err(RowError::from)?;
        if stored.direct && row.is_some_and(|row| row.stamp() < promised) {
            overlay.put(Space::Table(table), key, stored::marked_copy(&stored));
        }
        Ok(())
    }

    /// Deletes a promise entry if it still equals `value` and the stored row makes it redundant. If there is no row, the floor is raised to
    /// the promise where necessary. Returns false if the entry must be kept.
    pub fn forget_promise(
        &self,
        overlay: &mut Overlay<'_>,
        key: &[u8],
        value: &[u8],
        now_ms: u64,
    ) -> Result<bool, TablesError> {
        let Some(stored) = overlay.get(Space::Promise, key)? else { return Ok(true) };
        let Some(request) = row_of(key).filter(|_| stored == value) else { return Ok(false) };
        let (_, local_row) = self.local_row(overlay, &request)?;
        match read(&stored)?.forget(local_row.row_stamp) {
            Forget::Keep => return Ok(false),
            // A floor in the future would force the plain writes of all rows to use stamps above it.
            Forget::WithFloor(stamp) if stamp.micros / 1000 > now_ms => return Ok(false),
            Forget::WithFloor(stamp) => {
                let floor = FloorRow { of: request.table, partition_key: request.partition_key, stamp };
                self.raise_floor(overlay, &floor, now_ms)?;
            }
            // Readers take a row without an entry to be decided.
            Forget::Now if self.lacks_mark(&*overlay, &request)? => return Ok(false),
            Forget::Now => {}
        }
        overlay.delete(Space::Promise, key.to_vec());
        Ok(true)
    }
}

/// Returns the row key of a promise entry whose ballot is above the stored row's stamp. Such a promise can be deleted only after the row has been
/// rewritten with a higher stamp.
pub fn unsettled(
    tables: Tables,
    view: &dyn View,
    key: &[u8],
    value: &[u8],
) -> Result<Option<ReadRow>, TablesError> {
    let Some(request) = row_of(key) else { return Ok(None) };
    let overlay = Overlay::new(view);
    let (_, local_row) = tables.local_row(&overlay, &request)?;
    Ok((read(value)?.forget(local_row.row_stamp) == Forget::Keep).then_some(request))
}
