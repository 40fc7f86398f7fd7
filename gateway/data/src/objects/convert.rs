//! Replaces the blocks of an existing version: either to encrypt plaintext blocks (`common/docs/encryption.md`, "Converting blocks"),
//! or to restore lost blocks from a copy of the content.
//!
//! The version keeps its id and everything else that a client can see. The new blocks are referenced under a random `blocks_id`, so
//! garbage collection treats the swap like an overwrite: it releases the blocks of whichever id the version's row does not have.

use super::Objects;
use super::version::commit_rewritten;
use crate::blocks::body::{Body, BodyChecks};
use crate::blocks::read::data_of;
use crate::blocks::receive::{Content, Target, receive};
use crate::blocks::references::{ReferencedBlocks, Referrer};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::feed::Shard;
use crate::rows::all;
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::rows::dual_instant::DualInstant;
use crate::store::row_bytes;
use hayloft_common::boxed;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::{
    BlockEntry, BlockOwner, Lock, ObjectRow, ObjectState, ObjectVersion, PartRow, PartVersion, Row as _,
    Slot, StorageClass, UploadRow, index_partition_key, placement_hash_of,
};
use hayloft_common::sealing::placement_hash_of_row;
use hayloft_proto::message::table::RowBytes;
use std::collections::BTreeMap;

/// The result of [`Objects::encrypt_blocks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    Encrypted,
    /// The version has no plain blocks, or no longer exists.
    NotNeeded,
}

fn has_plain_blocks(version: &ObjectVersion) -> bool {
    version.detail.as_ref().is_some_and(|detail| detail.data.has_plain_blocks())
}

fn lock_of(version: &ObjectVersion) -> Lock {
    version.detail.as_ref().map_or_default(|detail| detail.metadata.lock())
}

/// Replaces a version's blocks, provided that they have not changed since `source` was read.
struct SwapBlocks<'a> {
    objects: &'a Objects,
    shard: Shard,
    key: &'a str,
    source: &'a ObjectVersion,
    owner: BlockOwner,
    blocks_id: VersionId,
    /// The class of the new references.
    class: StorageClass,
    referenced: ReferencedBlocks,
    /// Whether an attempt with this `blocks_id` was sent.
    is_id_used: bool,
    /// If set, the swap also requires that the version still has this lock.
    lock: Option<Lock>,
}

impl SwapBlocks<'_> {
    /// Only the blocks change, so a concurrent change of tags or of a lock is kept.
    fn swapped(&self, mut row: ObjectRow) -> Option<ObjectRow> {
        let ObjectState::Live(version) = &mut row.state else { return None };
        if (version.id, version.blocks_id()) != (self.source.id, self.source.blocks_id()) {
            return None;
        }
        if self.lock.is_some_and(|lock| lock != lock_of(version)) {
            return None;
        }
        version.extension.blocks_id = Some(self.blocks_id);
        version.extension.class = version.class().max(self.class);
        version.detail.as_mut()?.data = data_of(self.referenced.blocks.clone());
        Some(row)
    }
}

impl Plan for SwapBlocks<'_> {
    type Abort = ();

    /// Gives each attempt its own block references, because a node that stored an attempt and then saw it replaced deletes that
    /// attempt's references.
    async fn before_attempt(&mut self, _: &ConditionalWrite) -> DomainResult<()> {
        if self.is_id_used || !self.referenced.is_fresh(&self.objects.rows.env) {
            let old = Referrer { version: self.blocks_id, owner: &self.owner, class: self.class };
            let new_id = || self.objects.new_version();
            (self.blocks_id, self.referenced) =
                self.objects.blocks.make_committable(old, &self.referenced, self.is_id_used, &new_id).await?;
            self.is_id_used = false;
        }
        Ok(())
    }

    /// An abort needs no rollback: an attempt that lingers on some node equals the row that it was built on, except for its blocks.
    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<()>> {
        let stored = self.objects.row_of_version(self.shard, self.key, self.source.id, write.row()).await?;
        let Some(row) = stored.and_then(|row| self.swapped(row)) else { return Ok(Step::Abort(())) };
        // The version may have moved to another storage class since it was read. That transition updated only the old blocks'
        // references, so update the new ones too.
        if let Some(class) = row.live().map(ObjectVersion::class).filter(|class| *class > self.class) {
            let referrer = Referrer { version: self.blocks_id, owner: &self.owner, class };
            self.objects.blocks.change_class(referrer, &self.referenced.blocks).await?;
            self.class = class;
        }
        self.is_id_used = true;
        Ok(commit_rewritten(write, row))
    }
}

impl Objects {
    /// Encrypts the blocks of the version in a key's `slot`, if they are plain. It can be interrupted and repeated at any point.
    #[boxed]
    pub async fn encrypt_blocks(
        &self,
        bucket: BucketId,
        shard: u16,
        key: &str,
        slot: Slot,
    ) -> DomainResult<Conversion> {
        let (read_at, partition_key) =
            (DualInstant::now(&self.rows.env), index_partition_key(&bucket, shard));
        let row =
            self.rows.read::<ObjectRow>(partition_key.clone(), ObjectRow::sort_key_of(key, slot)).await?;
        let Some(row) = row else { return Ok(Conversion::NotNeeded) };
        let Some(source) = row.live().filter(|version| has_plain_blocks(version)) else {
            // Write the row back: the node that reported plaintext blocks is stale, and may not have been in the read quorum.
            self.rows.write_back(read_at, placement_hash_of(&partition_key), vec![row_bytes(&row)]).await?;
            return Ok(Conversion::NotNeeded);
        };
        let owner = BlockOwner::Converted { bucket, shard, key: key.to_owned(), version: source.id };
        let (blocks_id, class) = (self.new_version(), source.class());
        let referenced =
            self.encrypt_version(source, Referrer { version: blocks_id, owner: &owner, class }).await?;
        let shard = Shard { bucket, index: shard };
        let mut plan = SwapBlocks {
            objects: self,
            shard,
            key,
            source,
            owner,
            blocks_id,
            class,
            referenced,
            is_id_used: false,
            lock: None,
        };
        Ok(match self.rows.run_write(shard, key, &mut plan).await? {
            Outcome::Committed(_) => Conversion::Encrypted,
            Outcome::Aborted(()) => Conversion::NotNeeded,
        })
    }

    /// Replaces a version's lost blocks with the content in `body`. The caller must guarantee that they are lost, and that wrong content is
    /// rejected, either by an error from `body` or by `checks`. What it accepts depends on the lock, so a change of the lock is a conflict.
    #[boxed]
    pub async fn replace_blocks(
        &self,
        bucket: &Bucket,
        key: &str,
        source: &ObjectVersion,
        checks: &BodyChecks,
        body: Body,
    ) -> Result<(), DomainError> {
        let shard = Shard { bucket: bucket.id(), index: bucket.shard_of(key) };
        let target = Target {
            version: self.new_version(),
            is_new_id: false,
            owner: BlockOwner::Converted {
                bucket: shard.bucket,
                shard: shard.index,
                key: key.to_owned(),
                version: source.id,
            },
            class: source.class(),
            inline_max: 0,
            defers_single_block: false,
            algorithm: None,
        };
        // An empty object has no blocks to lose.
        let Content::Blocks(referenced) = receive(&self.blocks, &target, checks, body).await?.content else {
            return Ok(());
        };
        // Refuse plaintext blocks if the cluster became encrypted while the body was being received.
        if self.blocks.must_encrypt(&referenced.blocks) {
            return Err(DomainError::Conflict);
        }
        let Target { version: blocks_id, owner, class, .. } = target;
        let mut plan = SwapBlocks {
            objects: self,
            shard,
            key,
            source,
            owner,
            blocks_id,
            class,
            referenced,
            is_id_used: false,
            lock: Some(lock_of(source)),
        };
        match self.rows.run_write(shard, key, &mut plan).await? {
            Outcome::Committed(_) => Ok(()),
            Outcome::Aborted(()) => Err(DomainError::Conflict),
        }
    }

    /// Whether a part was uploaded before the cluster was encrypted.
    #[boxed]
    pub async fn is_plain_part(&self, part: &PartVersion) -> DomainResult<bool> {
        let listed: Vec<BlockEntry> = self.blocks.read_part_manifests(part.id, part.manifest_chunks).await?;
        Ok(part.blocks.iter().chain(&listed).any(|block| block.key.is_none()))
    }

    /// Whether a part's upload has been neither completed nor aborted.
    #[boxed]
    pub async fn is_upload_open(&self, part: &PartRow) -> DomainResult<bool> {
        let sort_key = UploadRow::sort_key_of(&part.key, &part.upload);
        let upload: Option<UploadRow> = self.rows.read(part.partition_key(), sort_key).await?;
        Ok(upload.is_some_and(|upload| upload.is_live()))
    }

    /// Merges rows of any tables that were read at `read_at` into their replicas, which re-encrypts them under the newest key.
    #[boxed]
    pub async fn reseal(&self, read_at: DualInstant, rows: Vec<RowBytes>) -> DomainResult<()> {
        let mut partitions: BTreeMap<u16, (Hash, Vec<RowBytes>)> = BTreeMap::new();
        for row in rows {
            let hash = placement_hash_of_row(row.table, &row.bytes);
            let hash = hash.map_err(|error| DomainError::Damaged { detail: error.to_string() })?;
            let partition = self.rows.store.partition_of(&hash);
            partitions.entry(partition).or_insert_with(|| (hash, Vec::new())).1.push(row);
        }
        let writes = partitions.into_values().map(|(hash, rows)| self.rows.write_back(read_at, hash, rows));
        let writes: Vec<_> = writes.collect();
        all(writes).await.map(drop)
    }
}
