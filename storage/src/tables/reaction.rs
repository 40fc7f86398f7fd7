//! The local side effects of a row change, computed as a pure function of the old and the new row.
//!
//! There are two kinds of side effects. Usage counters change by `new.counts() - old.counts()`, so they do not depend on the order in which rows
//! arrive. Queued work does depend on that order, because each replica queues the versions that it saw replaced. A worker must therefore ask a
//! quorum whether a version is still needed before deleting it.

use super::TablesError;
use super::locks::{self, RowReader};
use super::queue::Work;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{
    AdminTokenRow, AliasRow, BlockOwner, BlockRefRow, BucketRow, FeedRow, FloorRow, K2vItemRow, KeyRow,
    ManifestRow, ObjectData, ObjectRow, PartRow, Row, SettingsRow, TableId, UploadRow,
};
use serde::{Deserialize, Serialize};

/// The counters of an index shard, or a delta to them. They are stored in this field order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub objects: i64,
    pub bytes: i64,
    pub uploads: i64,
    pub parts: i64,
    pub part_bytes: i64,
    /// The four K2V counters: items that have a value, items in conflict, distinct values, and the bytes of those values. Older records lack them.
    #[serde(default)]
    pub items: i64,
    #[serde(default)]
    pub conflicts: i64,
    #[serde(default)]
    pub values: i64,
    #[serde(default)]
    pub value_bytes: i64,
}

impl Counts {
    fn zip_with(self, other: Self, op: fn(i64, i64) -> i64) -> Self {
        Self {
            objects: op(self.objects, other.objects),
            bytes: op(self.bytes, other.bytes),
            uploads: op(self.uploads, other.uploads),
            parts: op(self.parts, other.parts),
            part_bytes: op(self.part_bytes, other.part_bytes),
            items: op(self.items, other.items),
            conflicts: op(self.conflicts, other.conflicts),
            values: op(self.values, other.values),
            value_bytes: op(self.value_bytes, other.value_bytes),
        }
    }
}

impl std::ops::Add for Counts {
    type Output = Self;

    /// Wraps on overflow. Row sizes are validated individually; see `counters`.
    fn add(self, other: Self) -> Self {
        self.zip_with(other, i64::wrapping_add)
    }
}

impl std::ops::Sub for Counts {
    type Output = Self;

    /// Wraps on overflow, like `add`.
    fn sub(self, other: Self) -> Self {
        self.zip_with(other, i64::wrapping_sub)
    }
}

/// The side effects of writing a row of this type.
pub trait React: Row {
    /// What this row adds to the counters of its partition key.
    fn counts(&self) -> Counts {
        Counts::default()
    }

    /// The work to queue when the row changes from `old` (`None` if it did not exist) to `new`.
    fn work(_old: Option<&Self>, _new: &Self) -> Vec<Work> {
        Vec::new()
    }

    /// Work to queue whenever this row arrives, even unchanged, so that resending the row as a heartbeat updates the queue entry's timestamp.
    fn work_on_arrival(&self) -> Option<Work> {
        None
    }

    /// The table and sort key of this row's parent under the same partition key, and the work to queue if this row is live but the parent is not.
    fn parent(&self) -> Option<(TableId, Vec<u8>, Work)> {
        None
    }

    /// Another row of the same table and partition key that is derived from this one.
    fn companion(&self) -> Option<Self> {
        None
    }

    /// The inverse of [`React::companion`]: the sort key of the row from which this row may be derived.
    fn companion_source(&self) -> Option<Vec<u8>> {
        None
    }

    /// Whether a plain write of this row would destroy a version that must be kept. `head` is the object's stored current row.
    fn displaces(&self, _head: &Self) -> bool {
        false
    }

    /// Checks whether a client may make this change at the given cluster time. `read` returns other rows of the same partition key, including pending
    /// writes.
    fn check_change(
        &self,
        _new: &Self,
        _now_ms: u64,
        _read: &RowReader<'_, Self>,
    ) -> Result<(), TablesError> {
        Ok(())
    }
}

impl React for ObjectRow {
    /// A version that has its own row is counted there, and not again in the object's row.
    fn counts(&self) -> Counts {
        let counted = self.live().filter(|version| !version.is_marker() && !self.has_version_row());
        let Some(version) = counted else { return Counts::default() };
        Counts { objects: 1, bytes: version.size as i64, ..Counts::default() }
    }

    fn companion(&self) -> Option<Self> {
        self.to_version_row()
    }

    fn companion_source(&self) -> Option<Vec<u8>> {
        (!self.is_current()).then(|| Self::current_key(&self.key))
    }

    fn displaces(&self, head: &Self) -> bool {
        self.live().is_some_and(|version| version.id.is_versioned())
            && head.is_live()
            && !head.has_version_row()
    }

    fn check_change(&self, new: &Self, now_ms: u64, read: &RowReader<'_, Self>) -> Result<(), TablesError> {
        locks::check(self, new, now_ms, read)
    }

    fn work(old: Option<&Self>, new: &Self) -> Vec<Work> {
        let old = old.filter(|old| !old.has_version_row());
        let superseded =
            old.and_then(Self::live).filter(|v| new.live().is_none_or(|n| n.blocks_id() != v.blocks_id()));
        let Some(superseded) = superseded else { return Vec::new() };
        let Some(detail) = &superseded.detail else { return Vec::new() };
        let (blocks, manifest_chunks) = match &detail.data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => return Vec::new(),
            ObjectData::Blocks(blocks) => (distinct(blocks.iter().map(|b| b.hash)), 0),
            ObjectData::Manifest { chunk_offsets, .. } => (Vec::new(), chunk_offsets.len() as u32),
        };
        let owner = BlockOwner::of_version(new, superseded);
        vec![Work::DropVersion { version: superseded.blocks_id(), owner, blocks, manifest_chunks }]
    }
}

impl React for PartRow {
    fn counts(&self) -> Counts {
        let Some(version) = self.live() else { return Counts::default() };
        Counts { parts: 1, part_bytes: version.size as i64, ..Counts::default() }
    }

    fn work(old: Option<&Self>, new: &Self) -> Vec<Work> {
        let superseded = old.and_then(Self::live).filter(|v| new.live().is_none_or(|n| n.id != v.id));
        let Some(superseded) = superseded else { return Vec::new() };
        if superseded.blocks.is_empty() && superseded.manifest_chunks == 0 {
            return Vec::new();
        }
        let Self { bucket, shard, upload, number, .. } = *new;
        let owner = BlockOwner::Part { bucket, shard, key: new.key.clone(), upload, number };
        let blocks = distinct(superseded.blocks.iter().map(|b| b.hash));
        vec![Work::DropVersion {
            version: superseded.id,
            owner,
            blocks,
            manifest_chunks: superseded.manifest_chunks,
        }]
    }

    /// Queues a cleanup for a part that arrives after its upload was closed, or before the upload's row reaches this node.
    fn parent(&self) -> Option<(TableId, Vec<u8>, Work)> {
        let (bucket, shard, key, upload) = (self.bucket, self.shard, self.key.clone(), self.upload);
        let sort_key = UploadRow::sort_key_of(&key, &upload);
        Some((TableId::Upload, sort_key, Work::DropParts { bucket, shard, key, upload }))
    }
}

impl React for UploadRow {
    fn counts(&self) -> Counts {
        Counts { uploads: i64::from(self.is_live()), ..Counts::default() }
    }

    fn work(old: Option<&Self>, new: &Self) -> Vec<Work> {
        if new.is_live() || old.is_some_and(|old| !old.is_live()) {
            return Vec::new();
        }
        let (bucket, shard, key) = (new.bucket, new.shard, new.key.clone());
        vec![Work::DropParts { bucket, shard, key, upload: new.upload }]
    }
}

impl React for KeyRow {}
impl React for BucketRow {}
impl React for AliasRow {}
impl React for AdminTokenRow {}
impl React for ManifestRow {}
impl React for FloorRow {}
impl React for SettingsRow {}

impl React for FeedRow {
    fn work(old: Option<&Self>, new: &Self) -> Vec<Work> {
        let dropped = |row: &Self| row.watermarks().map_or(0, |marks| marks.dropped);
        let until = dropped(new);
        if until <= old.map_or(0, dropped) {
            return Vec::new();
        }
        vec![Work::DropEvents { partition_key: new.partition_key(), until }]
    }
}

impl React for K2vItemRow {
    fn counts(&self) -> Counts {
        let (values, bytes) = self.item.size();
        if values == 0 {
            return Counts::default();
        }
        Counts {
            items: 1,
            conflicts: i64::from(self.item.is_conflict()),
            values: values as i64,
            value_bytes: bytes as i64,
            ..Counts::default()
        }
    }
}

impl React for BlockRefRow {
    fn work(old: Option<&Self>, new: &Self) -> Vec<Work> {
        if old.is_some_and(Self::is_live) && !new.is_live() {
            vec![Work::CheckBlock { block: new.block }]
        } else if new.is_live() && new.class > old.map_or_default(|old| old.class) {
            vec![Work::TrimBlock { block: new.block }]
        } else {
            Vec::new()
        }
    }

    fn work_on_arrival(&self) -> Option<Work> {
        self.is_live().then_some(Work::CheckRef { block: self.block, version: self.version })
    }
}

/// Sorts and deduplicates the hashes.
fn distinct(blocks: impl Iterator<Item = Hash>) -> Vec<Hash> {
    let mut out: Vec<Hash> = blocks.collect();
    out.sort_unstable();
    out.dedup();
    out
}
