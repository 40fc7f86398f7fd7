//! Writes, reads and caches the manifest rows that hold long block lists. A committed version's lists never change.

use super::Blocks;
use crate::error::{DomainError, DomainResult};
use crate::rows::all;
use crate::store::row_bytes;
use hayloft_common::cache::ReadCache;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::limits::{MANIFEST_CHUNK, MAX_ROW_BLOCKS};
use hayloft_common::schema::{BlockEntry, ManifestRow, TableId, placement_hash_of};
use hayloft_proto::message::table::{ReadRow, RowBytes, WriteMode};
use std::sync::Arc;

impl Blocks {
    pub(crate) async fn write_manifest_if_long(
        &self,
        version: VersionId,
        blocks: &[BlockEntry],
    ) -> DomainResult<()> {
        if blocks.len() > MAX_ROW_BLOCKS { self.write_manifest(version, blocks).await } else { Ok(()) }
    }

    /// Writes the manifest rows of a block list too long for its row. One round trip.
    pub(crate) async fn write_manifest(&self, version: VersionId, blocks: &[BlockEntry]) -> DomainResult<()> {
        let rows: Vec<_> = (0u32..)
            .zip(blocks.chunks(MANIFEST_CHUNK))
            .map(|(chunk, blocks)| {
                let blocks = blocks.to_vec();
                row_bytes(&ManifestRow { version, chunk, blocks, deleted: false, sealed: None })
            })
            .collect();
        // Eight chunks fit easily in a frame: each has 36 KiB, or up to 150 KiB with keys.
        let batches: Vec<Vec<RowBytes>> = rows.chunks(8).map(<[_]>::to_vec).collect();
        let placement = placement_hash_of(&version.0);
        let write = |batch| self.rows.store.write_rows(placement, WriteMode::Put, batch);
        all(batches.into_iter().map(write).collect()).await?;
        Ok(())
    }

    /// One manifest row's blocks. One round trip.
    async fn read_manifest(&self, version: VersionId, chunk: u32) -> DomainResult<Vec<BlockEntry>> {
        let row: Option<ManifestRow> =
            self.rows.read(version.0.to_vec(), chunk.to_be_bytes().to_vec()).await?;
        match row {
            Some(row) if !row.deleted => Ok(row.blocks),
            _ => Err(DomainError::Damaged {
                detail: format!("block list {chunk} of version {version} is missing"),
            }),
        }
    }

    /// One manifest row of an object, verified against the `digests` in the object's row. One round trip.
    pub(crate) async fn read_object_manifest(
        &self,
        version: VersionId,
        chunk: u32,
        digests: &[Hash],
    ) -> DomainResult<Vec<BlockEntry>> {
        let blocks = self.read_manifest(version, chunk).await?;
        if ManifestRow::digest(&blocks).as_ref() != digests.get(chunk as usize) {
            let detail = format!("block list {chunk} of version {version} belongs to another object");
            return Err(DomainError::Damaged { detail });
        }
        Ok(blocks)
    }

    /// All blocks in the `chunks` manifest rows of a part. Needs no digest check: a part's random id identifies one block list.
    pub(crate) async fn read_part_manifests(
        &self,
        version: VersionId,
        chunks: u32,
    ) -> DomainResult<Vec<BlockEntry>> {
        let lists = all((0..chunks).map(|chunk| self.read_manifest(version, chunk)).collect()).await?;
        Ok(lists.concat())
    }

    /// As [`Blocks::read_object_manifest`], from the cache or the nearest replica if possible. Success does not show that the version still exists.
    pub(super) async fn read_cached_manifest(
        &self,
        version: VersionId,
        chunk: u32,
        digests: &[Hash],
    ) -> DomainResult<Arc<Vec<BlockEntry>>> {
        let digest = digests.get(chunk as usize);
        let key =
            ReadCache::key("block list", &[&version.0, &chunk.to_be_bytes(), digest.map_or(&[], |it| &it.0)]);
        if let Some(blocks) = self.cache.get(&key) {
            return Ok(blocks);
        }
        let blocks = Arc::new(match self.read_nearest_manifest(version, chunk, digest.copied()).await {
            Some(blocks) => blocks,
            None => self.read_object_manifest(version, chunk, digests).await?,
        });
        self.cache.insert(key, blocks.clone(), blocks.capacity() * size_of::<BlockEntry>());
        Ok(blocks)
    }

    /// `None` unless the nearest replica's list matches the digest. Unencrypted lists have none.
    async fn read_nearest_manifest(
        &self,
        version: VersionId,
        chunk: u32,
        digest: Option<Hash>,
    ) -> Option<Vec<BlockEntry>> {
        let (digest, sort_key) = (digest?, chunk.to_be_bytes().to_vec());
        let request = ReadRow { table: TableId::Manifest, partition_key: version.0.to_vec(), sort_key };
        let row: ManifestRow = codec::decode(&self.rows.store.read_nearest_row(request).await.ok()??).ok()?;
        (ManifestRow::digest(&row.blocks) == Some(digest)).then_some(row.blocks)
    }
}
