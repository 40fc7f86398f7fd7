//! Records which rows are decided, and tells readers what this replica knows about a row (`common::cas::Evidence`).

use super::key::OBJECT;
use super::promise::{self, promise_key};
use super::stored::{self, Source, Stored};
use super::{Overlay, Tables, TablesError, key};
use crate::meta::{Space, View};
use hayloft_common::cas::{Evidence, is_ballot};
use hayloft_common::schema::{ObjectRow, Row as _, TableId, sort_key};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::cas::MarkDecided;
use hayloft_proto_rpc::message::table::ReadRow;

impl Tables {
    /// Whether this is an object's row that was written with a ballot, and is not marked as decided. A read of the row marks it.
    pub(crate) fn lacks_mark(
        self,
        source: &(impl Source + ?Sized),
        row: &ReadRow,
    ) -> Result<bool, TablesError> {
        if row.table != TableId::Object {
            return Ok(false);
        }
        let key = self.key(&row.partition_key, &row.sort_key);
        let Some(value) = source.value(Space::Table(row.table), key.as_bytes())? else { return Ok(false) };
        let stored = Stored::parse(row.table, key.as_bytes(), &value)?;
        Ok(!stored.is_decided() && is_ballot(stored.decode_short::<ObjectRow>(key.as_bytes())?.stamp))
    }

    /// Marks an object's row and its companion rows as decided, unless the row has another stamp.
    pub fn mark_decided(&self, overlay: &mut Overlay<'_>, request: &MarkDecided) -> Result<(), TablesError> {
        let MarkDecided { partition_key, sort_key, stamp } = request;
        let key = self.key(partition_key, sort_key);
        let Some(row) = mark(overlay, key.as_bytes(), &[*stamp])? else { return Ok(()) };
        let acceptor = promise::load(overlay, &promise_key(TableId::Object, key.as_bytes()))?;
        let version = row.to_version_row().map(|version| version.sort_key());
        for sort_key in acceptor.companion_keys(*stamp).chain(version.as_deref()) {
            // Companions that were inherited from the row's base are stamped just below it.
            mark(overlay, self.key(partition_key, sort_key).as_bytes(), &[*stamp, stamp.before()])?;
        }
        Ok(())
    }
}

/// Marks the row at `key` if it has one of `stamps` and is not marked yet. Returns it in that case.
fn mark(overlay: &mut Overlay<'_>, key: &[u8], stamps: &[Stamp]) -> Result<Option<ObjectRow>, TablesError> {
    let space = Space::Table(TableId::Object);
    let Some(value) = overlay.get(space, key)? else { return Ok(None) };
    let stored = Stored::parse(TableId::Object, key, &value)?;
    let row: ObjectRow = stored.decode_short(key)?;
    if stored.is_decided() || !stamps.contains(&row.stamp) {
        return Ok(None);
    }
    overlay.put(space, key.to_vec(), stored::marked_decided(&stored));
    Ok(Some(row))
}

/// The evidence for the row stored at `key`. `None` outside the object table.
pub(super) fn evidence(
    view: &dyn View,
    table: TableId,
    key: &[u8],
    stored: &Stored,
) -> Result<Option<Evidence>, TablesError> {
    if table != TableId::Object {
        return Ok(None);
    }
    // Most rows need no lookup, because their flags say all that a reader can use.
    let is_idle =
        !is_final(stored) && view.get(Space::Promise, &promise_key(table, &object_key(key)))?.is_none();
    let evidence = Evidence::default()
        .with_if(Evidence::DECIDED, stored.is_decided())
        .with_if(Evidence::DIRECT, stored.direct)
        .with_if(Evidence::IDLE, is_idle);
    Ok(Some(evidence))
}

/// Whether a page may leave out this row. A reader must see the tombstone of a deletion that may yet be refused.
pub(super) fn may_omit(stored: &Stored, evidence: Option<Evidence>) -> bool {
    !stored.live && (is_final(stored) || evidence.is_none_or(|evidence| evidence.has(Evidence::IDLE)))
}

/// Whether the row's flags show that no condition can refuse its write.
fn is_final(stored: &Stored) -> bool {
    stored.is_decided() || stored.is_plain_write()
}

/// The stored key of the object's row, given that of any row of the object.
fn object_key(key: &[u8]) -> Vec<u8> {
    let slot =
        key::split(key).and_then(|(_, sort_key)| sort_key::split(sort_key)).map_or(0, |(_, slot)| slot.len());
    [&key[..key.len() - slot], OBJECT].concat()
}
