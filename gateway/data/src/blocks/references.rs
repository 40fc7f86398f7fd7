//! Writes and renews block references (the rows that protect a version's blocks from garbage collection).
//!
//! A new reference to a stored block usually moves no data. If the responding nodes have too few shares (full copies or
//! erasure-coded fragments) for the reference's storage class, the gateway reads the block and stores it again. This can affect
//! every block of a large object that is copied while a zone is down, or from the coded class to the standard one.

use super::Blocks;
use super::budget::hold;
use super::renewals::Renewals;
use crate::error::{DomainError, DomainResult};
use crate::limits::{BLOCK_REWRITE_CONCURRENCY, REFER_BATCH};
use crate::rows::all;
use crate::rows::dual_instant::DualInstant;
use crate::store::{RefPurpose, StoreError, row_bytes};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::block;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::limits::{MANIFEST_CHUNK, MAX_ROW_BLOCKS};
use hayloft_common::map::HashSet;
use hayloft_common::schema::{
    BlockEntry, BlockOwner, BlockRefRow, ManifestRow, StorageClass, placement_hash_of,
    placement_hash_of_block,
};
use hayloft_proto::message::table::{RowBytes, WriteMode};
use std::collections::BTreeMap;

/// The version or part whose references are written.
#[derive(Clone, Copy)]
pub(crate) struct Referrer<'a> {
    pub(crate) version: VersionId,
    pub(crate) owner: &'a BlockOwner,
    pub(crate) class: StorageClass,
}

/// A version's ordered list of durably stored, referenced blocks. Lists longer than `MAX_ROW_BLOCKS` also have manifest rows.
#[derive(Clone)]
pub(crate) struct ReferencedBlocks {
    pub(crate) blocks: Vec<BlockEntry>,
    pub(crate) renewals: Renewals,
}

impl ReferencedBlocks {
    /// Whether the version may be committed unchanged: no node can have begun to delete its references.
    pub(crate) fn is_fresh(&self, env: &Env) -> bool {
        self.blocks.is_empty() || self.renewals.is_fresh(env)
    }
}

/// The error for references that were not renewed in time.
pub(crate) fn stale_references_error() -> DomainError {
    let detail = "the upload's block references could not be renewed in time; restart the upload";
    DomainError::unavailable(detail)
}

fn renewal_failed(error: &DomainError) -> DomainError {
    tracing::warn!(%error, "cannot renew the block references of an upload; aborting the upload");
    stale_references_error()
}

impl Blocks {
    /// Builds a live reference to a block, dated now.
    pub(crate) fn reference(&self, referrer: Referrer<'_>, block: Hash) -> RowBytes {
        row_bytes(&self.reference_row(referrer, block))
    }

    fn reference_row(&self, referrer: Referrer<'_>, block: Hash) -> BlockRefRow {
        let Referrer { version, owner, class } = referrer;
        let created_ms = self.rows.env.wall_millis();
        BlockRefRow { block, version, created_ms, owner: owner.clone(), deleted: false, class }
    }

    /// One row for each distinct block, in batches that each belong to one partition.
    fn batches(
        &self,
        blocks: &[BlockEntry],
        row_of: impl Fn(Hash) -> RowBytes,
    ) -> Vec<(Hash, Vec<RowBytes>)> {
        let mut partitions: BTreeMap<u16, (Hash, Vec<RowBytes>)> = BTreeMap::new();
        let mut seen = HashSet::default();
        for entry in blocks.iter().filter(|entry| seen.insert(entry.hash)) {
            let placement = placement_hash_of_block(&entry.hash);
            let partition = self.rows.store.partition_of(&placement);
            let (_, rows) = partitions.entry(partition).or_insert_with(|| (placement, Vec::new()));
            rows.push(row_of(entry.hash));
        }
        partitions
            .values()
            .flat_map(|(placement, rows)| rows.chunks(REFER_BATCH).map(|batch| (*placement, batch.to_vec())))
            .collect()
    }

    /// Deletes, in the background, the references of a version whose row was never sent. Nodes would keep them for `uncommitted_age`.
    pub(super) fn abandon(&self, referrer: Referrer<'_>, blocks: &[BlockEntry]) {
        let batches = self.batches(blocks, |block| {
            row_bytes(&BlockRefRow { deleted: true, ..self.reference_row(referrer, block) })
        });
        let store = self.rows.store.clone();
        self.rows.env.spawn("abandon an upload", async move {
            for (placement, rows) in batches {
                if let Err(error) = store.write_rows(placement, WriteMode::Merge, rows).await {
                    tracing::debug!(%error, "cannot delete the references of a refused upload; they will expire");
                }
            }
        });
    }

    /// As [`Blocks::abandon`], for a copy that has failed. Nodes would otherwise report its source's lost blocks even after the source is deleted.
    pub(crate) fn abandon_copy(&self, referrer: Referrer<'_>, blocks: &[BlockEntry]) {
        self.abandon(referrer, blocks);
        if blocks.len() <= MAX_ROW_BLOCKS {
            return;
        }
        let (store, version) = (self.rows.store.clone(), referrer.version);
        let deleted = |chunk| {
            row_bytes(&ManifestRow { version, chunk, blocks: Vec::new(), deleted: true, sealed: None })
        };
        let rows: Vec<_> = (0..blocks.len().div_ceil(MANIFEST_CHUNK) as u32).map(deleted).collect();
        self.rows.env.spawn("abandon a block list", async move {
            if let Err(error) = store.write_rows(placement_hash_of(&version.0), WriteMode::Merge, rows).await
            {
                tracing::debug!(%error, "cannot delete the block list of a failed copy");
            }
        });
    }

    /// Adds references to stored blocks, and returns the blocks that must go through [`Blocks::re_replicate`] before the version is committed. One
    /// round trip for any number of blocks.
    pub(crate) async fn add_references(
        &self,
        referrer: Referrer<'_>,
        blocks: &[BlockEntry],
    ) -> DomainResult<Vec<BlockEntry>> {
        Ok(self.write_references(referrer, blocks, RefPurpose::New(referrer.class)).await?)
    }

    /// Moves existing references to a storage class that needs less of each block per node, so no block has to be rewritten.
    pub(crate) async fn change_class(
        &self,
        referrer: Referrer<'_>,
        blocks: &[BlockEntry],
    ) -> DomainResult<()> {
        self.write_references(referrer, blocks, RefPurpose::Renewal).await?;
        Ok(())
    }

    /// Returns the distinct blocks that have too few stored shares. `Conflict` if the version's references were deleted.
    pub(super) async fn write_references(
        &self,
        referrer: Referrer<'_>,
        blocks: &[BlockEntry],
        purpose: RefPurpose,
    ) -> Result<Vec<BlockEntry>, StoreError> {
        let batches = self.batches(blocks, |block| self.reference(referrer, block));
        let calls = batches
            .into_iter()
            .map(|(placement, rows)| self.rows.store.refer_blocks(placement, rows, purpose))
            .collect();
        let mut under_replicated: HashSet<Hash> = all(calls).await?.into_iter().flatten().collect();
        Ok(blocks.iter().filter(|entry| under_replicated.remove(&entry.hash)).copied().collect())
    }

    /// Reads blocks that have too few shares (`under_replicated`) and stores full copies on a write quorum, renewing all references meanwhile.
    /// `Damaged` if a block is lost.
    pub(crate) async fn re_replicate(
        &self,
        referrer: Referrer<'_>,
        referenced: &mut ReferencedBlocks,
        under_replicated: Vec<BlockEntry>,
    ) -> DomainResult<()> {
        if under_replicated.is_empty() {
            return Ok(());
        }
        // Boxed, to keep the futures of all writes small.
        Box::pin(self.while_renewing(
            referrer,
            referenced,
            self.re_replicate_blocks(self, referrer, under_replicated),
        ))
        .await
    }

    pub(super) async fn re_replicate_blocks(
        &self,
        source: &Self,
        referrer: Referrer<'_>,
        blocks: Vec<BlockEntry>,
    ) -> DomainResult<()> {
        let mut transfers = stream::iter(blocks)
            .map(|entry| self.re_replicate_block(source, referrer, entry))
            .buffer_unordered(BLOCK_REWRITE_CONCURRENCY);
        while transfers.try_next().await?.is_some() {}
        Ok(())
    }

    async fn re_replicate_block(
        &self,
        source: &Self,
        referrer: Referrer<'_>,
        entry: BlockEntry,
    ) -> DomainResult<()> {
        // One claim covers the block and its envelope, so that no transfer waits for memory while it holds some.
        let claim = self.memory.downloads.claim(2 * entry.stored_len() + block::OVERHEAD).await?;
        let stored = source.rows.store.get_block(entry.hash, entry.stored_len()).await?;
        let level = self.config.compression.filter(|_| entry.key.is_none());
        let envelope = self.rows.env.run_blocking(move || block::encode(&stored, level)).await?;
        self.put_block(referrer, entry.hash, hold(envelope, claim)).await
    }

    /// Renews the references of an uncommitted version, and schedules the next renewal or a retry. `oldest_send` is when the first of its further
    /// blocks that are still in flight was sent.
    pub(super) async fn renew(
        &self,
        referrer: Referrer<'_>,
        blocks: &[BlockEntry],
        oldest_send: Option<DualInstant>,
        renewals: &mut Renewals,
    ) -> DomainResult<()> {
        let env = &self.rows.env;
        let began = DualInstant::now(env);
        let renewed = match self.write_references(referrer, blocks, RefPurpose::Renewal).await {
            Ok(under_replicated) => self.re_replicate_blocks(self, referrer, under_replicated).await,
            Err(error @ StoreError::Unavailable(_)) => Err(error.into()),
            Err(error) => return Err(renewal_failed(&error.into())),
        };
        match renewed {
            Ok(()) => renewals.succeeded(env, oldest_send.map_or(began, |sent| sent.min(began))),
            Err(error) if error.is_retryable() && renewals.retry(env) => {
                tracing::warn!(%error, "cannot renew the block references of an upload; will retry");
            }
            Err(error) => return Err(renewal_failed(&error)),
        }
        Ok(())
    }

    /// Awaits `work` while the references of an uncommitted version are renewed.
    pub(crate) async fn while_renewing<T>(
        &self,
        referrer: Referrer<'_>,
        referenced: &mut ReferencedBlocks,
        work: impl Future<Output = DomainResult<T>>,
    ) -> DomainResult<T> {
        let ReferencedBlocks { blocks, renewals } = referenced;
        let heartbeat = async {
            loop {
                tokio::time::sleep(renewals.time_until_due(&self.rows.env)).await;
                if let Err(error) = self.renew(referrer, blocks, None, renewals).await {
                    return error;
                }
            }
        };
        tokio::select! { biased;
            done = work => done,
            error = heartbeat => Err(error),
        }
    }

    /// Writes a version's references to stored blocks, and any manifest rows. One round trip, unless blocks need re-replication.
    pub(crate) async fn adopt(
        &self,
        referrer: Referrer<'_>,
        blocks: Vec<BlockEntry>,
    ) -> DomainResult<ReferencedBlocks> {
        let renewals = Renewals::begin(&self.rows.env);
        let manifest = self.write_manifest_if_long(referrer.version, &blocks);
        let (under_replicated, ()) = tokio::try_join!(self.add_references(referrer, &blocks), manifest)?;
        let mut referenced = ReferencedBlocks { blocks, renewals };
        self.re_replicate(referrer, &mut referenced, under_replicated).await?;
        Ok(referenced)
    }

    /// As [`Blocks::adopt`], for a version that takes the blocks over from live references of the same class. Redundancy is
    /// unchanged, so no block is read or moved, and a lost block does not cause an error.
    pub(crate) async fn inherit(&self, referrer: Referrer<'_>, blocks: &[BlockEntry]) -> DomainResult<()> {
        let references = async { Ok(self.write_references(referrer, blocks, RefPurpose::Renewal).await?) };
        tokio::try_join!(references, self.write_manifest_if_long(referrer.version, blocks)).map(drop)
    }
}
