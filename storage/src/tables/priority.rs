//! Decides from the stored rows whether a write adds data or frees space, which sets its priority on a full disk.

use super::{Tables, TablesError, with_row};
use crate::budget::Priority;
use crate::meta::View;
use hayloft_common::codec;
use hayloft_common::schema::{K2vItemRow, ObjectRow, Row, TableId};
use hayloft_common::stamp::RestoreMark;
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    AddsVersion,
    /// An upload, a part or a K2V value.
    AddsValue,
    AddsMarker,
    /// A version or a K2V value that a restore brings back. Its blocks are on the disks already.
    Restores,
    /// An entry of the event log, or another record that a gateway keeps for itself.
    AddsSystemRecord,
    /// The key never existed, or this replica has missed its write. A replica cannot tell which.
    AddsTombstone,
    /// Changes a stored version's tags, lock or encryption, or makes it current.
    RewritesVersion,
    /// Deletes or hides something that this replica has.
    Deletes,
    Neutral,
}

impl Tables {
    /// The priority of rows that are written atomically. A write of an object begins with that object's row.
    pub(crate) fn priority(self, view: &dyn View, rows: &[RowBytes]) -> Result<Priority, TablesError> {
        let effects = rows.iter().map(|row| self.effect(view, row)).collect::<Result<Vec<_>, _>>()?;
        let (first, has) = (effects.first().copied(), |effect| effects.contains(&effect));
        Ok(if first == Some(Effect::AddsVersion) || has(Effect::AddsValue) {
            Priority::NewData
        } else if first == Some(Effect::Restores) {
            Priority::Maintenance
        } else if first == Some(Effect::RewritesVersion) || has(Effect::Deletes) {
            // In a versioned bucket, these also write live rows, such as a copy of the `null` version.
            Priority::Deletion
        } else if has(Effect::AddsVersion) || has(Effect::AddsMarker) {
            Priority::NewData
        } else if [Effect::AddsTombstone, Effect::AddsSystemRecord, Effect::Restores].into_iter().any(has) {
            Priority::Maintenance
        } else {
            Priority::Deletion
        })
    }

    /// A malformed row is neutral, because its commit will fail.
    fn effect(self, view: &dyn View, row: &RowBytes) -> Result<Effect, TablesError> {
        Ok(match row.table {
            TableId::Object => match codec::decode(&row.bytes) {
                Ok(object) => self.object_effect(view, &object)?,
                Err(_) => Effect::Neutral,
            },
            TableId::K2vItem => match codec::decode::<K2vItemRow>(&row.bytes) {
                Ok(item) if item.is_live() && item.bucket.is_system() => Effect::AddsSystemRecord,
                Ok(item)
                    if item.is_live()
                        && item.item.dots().all(|(writer, ..)| RestoreMark::of(writer.0).is_some()) =>
                {
                    Effect::Restores
                }
                Ok(item) if item.is_live() => Effect::AddsValue,
                Ok(item) if self.read_short(view, &key_of(&item))?.is_some() => Effect::Deletes,
                Ok(_) => Effect::AddsTombstone,
                Err(_) => Effect::Neutral,
            },
            TableId::Upload | TableId::Part => {
                let is_live =
                    with_row!(row.table, R => codec::decode::<R>(&row.bytes).is_ok_and(|row| row.is_live()));
                if is_live { Effect::AddsValue } else { Effect::Neutral }
            }
            TableId::Manifest
            | TableId::BlockRef
            | TableId::Key
            | TableId::Bucket
            | TableId::Alias
            | TableId::AdminToken
            | TableId::Floor
            | TableId::Settings
            | TableId::Feed => Effect::Neutral,
        })
    }

    fn object_effect(self, view: &dyn View, row: &ObjectRow) -> Result<Effect, TablesError> {
        let stored_at = |row: &ObjectRow| {
            let bytes = self.read_short(view, &key_of(row))?;
            Ok::<_, TablesError>(bytes.and_then(|bytes| codec::decode::<ObjectRow>(&bytes).ok()))
        };
        let stored = stored_at(row)?;
        let replaced = stored.as_ref().and_then(ObjectRow::live);
        let Some(version) = row.live() else {
            return Ok(match (&stored, replaced) {
                (None, _) => Effect::AddsTombstone,
                // An equal stamp means that anti-entropy has delivered this row ahead of its write.
                (Some(stored), None) if stored.stamp != row.stamp => Effect::Neutral,
                _ => Effect::Deletes,
            });
        };
        let own_row = row.to_version_row().as_ref().map(stored_at).transpose()?;
        Ok(
            if own_row
                .as_ref()
                .unwrap_or(&stored)
                .as_ref()
                .and_then(ObjectRow::live)
                .is_some_and(|own| own.id == version.id)
            {
                Effect::RewritesVersion
            } else if !row.is_current() && stored.as_ref().is_some_and(|stored| stored.stamp > row.stamp) {
                // The stored row wins. A deletion carries the version's earlier row, and anti-entropy may deliver its tombstone first.
                Effect::Neutral
            } else if !version.is_marker() {
                if RestoreMark::of(row.stamp.writer).is_some() {
                    Effect::Restores
                } else {
                    Effect::AddsVersion
                }
            } else if replaced.is_some_and(|replaced| !replaced.is_marker()) {
                Effect::Deletes
            } else {
                Effect::AddsMarker
            },
        )
    }
}

fn key_of<R: Row>(row: &R) -> ReadRow {
    ReadRow { table: R::TABLE, partition_key: row.partition_key(), sort_key: row.sort_key() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Engine as _;
    use crate::meta::memory::MemoryDisk;
    use crate::samples::live_version;
    use crate::tables::Overlay;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::{ObjectMetadata, ObjectState, Slot};
    use hayloft_common::stamp::Stamp;
    use hayloft_proto_rpc::message::table::WriteMode;

    /// A row of one version. An empty `etag` makes it a delete marker, and none makes it a tombstone.
    fn version_row(micros: u64, etag: Option<&str>) -> RowBytes {
        let id = VersionId::versioned(Stamp { micros: 1, writer: 1 });
        let state =
            etag.map_or(ObjectState::Tombstone, |etag| live_version(id, etag, ObjectMetadata::default()));
        let (slot, stamp) = (id.slot().unwrap(), Stamp { micros, writer: 1 });
        let row = ObjectRow { bucket: BucketId([1; 16]), shard: 0, key: "k".into(), slot, stamp, state };
        RowBytes { table: TableId::Object, bytes: codec::encode(&row) }
    }

    fn current_tombstone(micros: u64) -> RowBytes {
        let row: ObjectRow = codec::decode(&version_row(micros, None).bytes).unwrap();
        RowBytes { table: TableId::Object, bytes: codec::encode(&ObjectRow { slot: Slot::Null, ..row }) }
    }

    fn priority_after(stored: RowBytes, write: &[RowBytes]) -> Priority {
        let (tables, engine) = (Tables::new(1), MemoryDisk::new().open().unwrap());
        let view = engine.snapshot();
        let mut overlay = Overlay::new(&*view);
        tables.apply(&mut overlay, WriteMode::Merge, &[stored], 1).unwrap();
        overlay.keep();
        engine.commit(overlay.into_batch(), true).unwrap();
        tables.priority(&*engine.snapshot(), write).unwrap()
    }

    #[test]
    fn a_version_that_loses_to_its_stored_tombstone_is_no_new_data() {
        for etag in ["e", ""] {
            let priority = |micros| priority_after(version_row(9, None), &[version_row(micros, Some(etag))]);
            assert_eq!((priority(8), priority(10)), (Priority::Deletion, Priority::NewData));
        }
    }

    #[test]
    fn a_deletion_keeps_its_priority_if_repair_has_delivered_a_part_of_it() {
        let deletion = [current_tombstone(9), version_row(9, Some(""))];
        assert_eq!(priority_after(current_tombstone(9), &deletion), Priority::Deletion);
        assert_eq!(priority_after(current_tombstone(8), &deletion), Priority::NewData, "it hides nothing");
    }
}
