//! The storage nodes' background work, done as early as allowed: a version's references are deleted once the row that replaced it is on a write
//! quorum, and likewise the parts of a closed upload.

use super::State;
use super::replica::Replica;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{
    BlockOwner, BlockRefRow, ManifestRow, ObjectRow, ObjectVersion, PartRow, PartState, Row, StorageClass,
    UploadRow, index_partition_key,
};
use hayloft_common::stamp::Stamp;
use hayloft_storage::tables::queue::{Kind, Work};
use std::collections::BTreeMap;

impl State {
    pub(super) fn work(&mut self) {
        // Parts come first, because dropping them queues versions to drop.
        for kind in [Kind::DropParts, Kind::DropVersion] {
            let queued: BTreeMap<_, _> = self.replicas.iter().flat_map(|r| r.queued(kind)).collect();
            for (key, work) in queued {
                if self.is_done(work) {
                    self.replicas.iter().for_each(|replica| replica.done(&key));
                }
            }
        }
    }

    /// Does the work. Returns false if it cannot be done yet.
    fn is_done(&self, work: Work) -> bool {
        match work {
            Work::DropVersion { version, owner, blocks, manifest_chunks } => {
                let wanted = self.has(&owner, version);
                if wanted == Some(false) {
                    let listed = self.drop_manifests(version, manifest_chunks);
                    self.drop_references(version, &owner, &[blocks, listed].concat());
                }
                wanted.is_some()
            }
            Work::DropParts { bucket, shard, key, upload } => {
                let base = index_partition_key(&bucket, shard);
                let sort_key = UploadRow::sort_key_of(&key, &upload);
                let Some(row) = self.settled::<UploadRow>(&base, &sort_key) else { return false };
                let object: Option<ObjectRow> = self.settled(&base, &ObjectRow::current_key(&key));
                if row.completed > object.map(|object| object.stamp) {
                    return false;
                }
                let parts = self.replicas.iter().flat_map(Replica::rows::<PartRow>);
                let parts: Vec<PartRow> =
                    parts.filter(|part| part.upload == upload && part.is_live()).collect();
                for part in parts.into_iter().filter(|_| !row.is_live()) {
                    let stamp = Stamp { micros: part.stamp.micros + 1, ..part.stamp };
                    self.copy(&PartRow { stamp, state: PartState::Tombstone, ..part });
                }
                true
            }
            _ => false,
        }
    }

    /// Gives a row to all replicas, dead ones too.
    fn copy<R: Row>(&self, row: &R) {
        self.replicas.iter().for_each(|replica| replica.copy(row));
    }

    /// The newest row, if a write quorum has it.
    fn settled<R: Row>(&self, partition_key: &[u8], sort_key: &[u8]) -> Option<R> {
        let copies: Vec<R> = self.replicas.iter().filter_map(|r| r.row(partition_key, sort_key)).collect();
        let newest = copies.iter().cloned().reduce(|mut all, copy| {
            all.merge(&copy);
            all
        })?;
        (copies.iter().filter(|copy| **copy == newest).count() >= self.write_quorum()).then_some(newest)
    }

    /// Whether the owner's row has the version. `None` until that row is on a write quorum.
    fn has(&self, owner: &BlockOwner, version: VersionId) -> Option<bool> {
        let (base, (_, sort_key)) = (owner.partition_key(), owner.row(version));
        let live = match owner {
            BlockOwner::Object { .. } | BlockOwner::Converted { .. } => {
                self.settled::<ObjectRow>(&base, &sort_key)?.live().map(ObjectVersion::blocks_id)
            }
            BlockOwner::Part { .. } => self.settled::<PartRow>(&base, &sort_key)?.live().map(|v| v.id),
        };
        Some(live == Some(version))
    }

    /// Whether any replica's row of the owner has the version.
    fn is_committed(&self, owner: &BlockOwner, version: VersionId) -> bool {
        let (base, (_, sort_key)) = (owner.partition_key(), owner.row(version));
        self.replicas.iter().any(|replica| match owner {
            BlockOwner::Object { .. } | BlockOwner::Converted { .. } => {
                let row: Option<ObjectRow> = replica.row(&base, &sort_key);
                row.is_some_and(|row| row.live().is_some_and(|live| live.blocks_id() == version))
            }
            BlockOwner::Part { .. } => {
                let row: Option<PartRow> = replica.row(&base, &sort_key);
                row.is_some_and(|row| row.live().is_some_and(|live| live.id == version))
            }
        })
    }

    /// Deletes a version's manifest rows, and returns the blocks that they listed.
    fn drop_manifests(&self, version: VersionId, chunks: u32) -> Vec<Hash> {
        let mut blocks = Vec::new();
        for chunk in 0..chunks {
            let rows =
                self.replicas.iter().filter_map(|replica| replica.row(&version.0, &chunk.to_be_bytes()));
            blocks.extend(rows.flat_map(|row: ManifestRow| row.blocks).map(|block| block.hash));
            self.copy(&ManifestRow { version, chunk, blocks: Vec::new(), deleted: true, sealed: None });
        }
        blocks.sort_unstable();
        blocks.dedup();
        blocks
    }

    fn drop_references(&self, version: VersionId, owner: &BlockOwner, blocks: &[Hash]) {
        for &block in blocks {
            let (owner, class) = (owner.clone(), StorageClass::Standard);
            self.copy(&BlockRefRow { block, version, created_ms: 0, owner, deleted: true, class });
        }
    }

    /// Deletes the references of all versions that are not committed.
    pub(super) fn give_up_uncommitted(&self) {
        for replica in &self.replicas {
            for lost in replica.references() {
                if !self.is_committed(&lost.owner, lost.version) {
                    self.copy(&BlockRefRow { deleted: true, ..lost });
                }
            }
        }
    }
}
