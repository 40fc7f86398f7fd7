//! Server-side copies. Inline data is copied into the new row; blocks only get references for the new version.
//!
//! A copy takes two round trips, for the references and the row, or one if the data is inline. No blocks are
//! transferred, unless the request asks for a checksum that cannot be derived from the source's. The gateway then reads
//! the data once to compute it. The copy keeps the source's ETag and part sizes.
//!
//! A copy always gets its own block references, even if it overwrites its source. Copying is the only way to move from the erasure-coded class
//! to the standard class, because a reference's class is never lowered. Blocks that are under-replicated for the copy's class are rewritten.
//!
//! A copy that adds, changes or removes a customer key stores all blocks again, and conceals the ETag anew. Plain blocks are also stored
//! again if the cluster is encrypted.

use super::commit::NewVersion;
use super::encryption::VerifiedKey;
use super::row::{check_key, owner};
use super::types::{CopyObject, ObjectHead, PutDone, detail_of};
use super::{Objects, checksums};
use crate::blocks::cached::Caching;
use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::blocks::digest::{Digester, Digests};
use crate::blocks::download;
use crate::blocks::encrypt::inline_bytes;
use crate::blocks::piece::Piece;
use crate::blocks::read::pieces;
use crate::blocks::receive::Content;
use crate::blocks::references::{ReferencedBlocks, Referrer};
use crate::blocks::rewrite::Destination;
use crate::error::DomainResult;
use crate::feed::ChangeKind;
use crate::rows::all;
use crate::rows::precondition::Condition;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _};
use hayloft_common::boxed;
use hayloft_common::schema::{
    BlockEntry, ChecksumKind, ObjectData, ObjectMetadata, ObjectVersion, StorageClass,
};
use std::ops::Range;

/// The full-object checksum of a source, if it is stored or follows from the CRCs of the parts.
fn derived_checksum(source: &ObjectHead, algorithm: ChecksumAlgorithm) -> Option<Checksum> {
    let stored = source.checksum().filter(|stored| stored.algorithm == algorithm)?;
    if stored.kind == ChecksumKind::FullObject {
        return Some(stored);
    }
    let value = checksums::combine_parts(algorithm, &source.version.detail.as_ref()?.parts)?;
    Some(Checksum { algorithm, kind: ChecksumKind::FullObject, value })
}

fn metadata_of(source: &ObjectHead, copy: &CopyObject) -> ObjectMetadata {
    let mut metadata = copy.metadata.as_ref().unwrap_or(source.metadata()).clone();
    metadata.clear_provenance();
    metadata.set_encryption(copy.encryption.mode.as_ref());
    metadata.set_part_md5s(&source.metadata().part_md5s());
    metadata
}

impl Objects {
    /// Copies a source opened with `head` or `open(..).head`, and unlocked if it has a customer key.
    #[boxed]
    pub async fn copy(&self, source: &ObjectHead, copy: CopyObject) -> DomainResult<PutDone> {
        self.copy_if(source, copy, None::<Condition>).await
    }

    /// As [`Objects::copy`], if `condition` holds for the current object at the destination.
    pub async fn copy_if(
        &self,
        source: &ObjectHead,
        copy: CopyObject,
        condition: Option<impl Into<Condition> + Send>,
    ) -> DomainResult<PutDone> {
        source.verified_key()?;
        let metadata = metadata_of(source, &copy);
        let customer_key = VerifiedKey::of(&metadata, copy.encryption.customer_key.as_ref())?;
        let class = self.control.class_of_new(copy.bucket.id(), copy.class).await?;
        self.copy_as((source, None), copy, (metadata, class), customer_key, condition.map(Into::into)).await
    }

    /// Copies a source without its customer key (SSE-C), keeping its encryption mode and class. The source's key also decrypts the copy.
    /// `past` is set if the source was read from recovery points.
    pub(super) async fn copy_as_stored(
        &self,
        source: &ObjectHead,
        past: Option<&Self>,
        mut copy: CopyObject,
        condition: Option<Condition>,
    ) -> DomainResult<PutDone> {
        copy.encryption.mode = source.metadata().encryption();
        let metadata = metadata_of(source, &copy);
        self.copy_as((source, past), copy, (metadata, source.version.class()), None, condition).await
    }

    /// Decrypts the source with its customer key, if `unlock` supplied one, and encrypts the copy with `customer_key`, if any.
    #[boxed]
    async fn copy_as(
        &self,
        (source, past): (&ObjectHead, Option<&Self>),
        copy: CopyObject,
        (metadata, class): (ObjectMetadata, StorageClass),
        customer_key: Option<VerifiedKey>,
        condition: Option<Condition>,
    ) -> DomainResult<PutDone> {
        check_key(&copy.key)?;
        let etag =
            if source.customer_key.is_some() { source.plain_etag()? } else { source.version.etag.clone() };
        let _reservation = self.admit_object(&copy.bucket, &copy.key, source.version.size).await?;
        let versioning = self.control.versioning_mode(copy.bucket.id()).await?;
        // Generated before the write begins, because the time in a version id must not be later than the write's
        // ballot.
        let version = self.new_version_in(versioning);
        let condition = self.begin_if(&copy.bucket, &copy.key, condition, versioning);
        let owner = owner(&copy.bucket, &copy.key);
        let to = Destination {
            referrer: Referrer { version, owner: &owner, class },
            customer_key: customer_key.as_ref().map(|verified| &verified.key),
        };
        let (write, (content, checksum)) =
            tokio::try_join!(condition, self.copy_content(source, past, &copy, to))?;
        let from = source.detail()?;
        let algorithm = |sum: &Option<Checksum>| sum.as_ref().map(|sum| sum.algorithm);
        let mut parts = from.parts.clone();
        if algorithm(&checksum) != algorithm(&source.checksum()) {
            // The checksums of the parts use the source's algorithm, so they no longer apply.
            for part in &mut parts {
                part.checksum = None;
            }
        }
        let new = NewVersion {
            bucket: copy.bucket,
            key: copy.key,
            version,
            metadata,
            class,
            size: source.version.size,
            etag,
            checksum,
            parts,
            content,
            customer_key,
            versioning,
            import: None,
            kind: ChangeKind::Copy,
        };
        self.commit(new, write.into(), || self.new_version_in(versioning), |_| Vec::new()).await
    }

    /// Returns the content and checksum of the copy, and gives the destination references to the source's blocks.
    async fn copy_content(
        &self,
        source: &ObjectHead,
        past: Option<&Self>,
        copy: &CopyObject,
        to: Destination<'_>,
    ) -> DomainResult<(Content, Option<Checksum>)> {
        let from = source.detail()?;
        let checksum = match copy.checksum {
            None => source.checksum(),
            Some(algorithm) => match derived_checksum(source, algorithm) {
                Some(checksum) => Some(checksum),
                None => self.digest(source, 0..source.version.size, Some(algorithm)).await?.checksum,
            },
        };
        let source_key = source.customer_key.as_ref();
        if source_key.is_none() && matches!(from.data, ObjectData::InlineBlock { .. }) {
            return Ok((Content::Inline(from.data.clone()), checksum));
        }
        if let Some(bytes) = inline_bytes(&from.data, source_key)? {
            return Ok((Content::Inline(self.blocks.inline(bytes.into_owned(), to.customer_key)), checksum));
        }
        let blocks = past.unwrap_or(self).all_blocks(&source.version).await?;
        let referenced = if let Some(past) = past {
            Box::pin(self.blocks.adopt_retained(&past.blocks, to.referrer, &blocks)).await?
        } else if source_key == to.customer_key {
            let adopted = self.blocks.adopt_encrypted(to.referrer, blocks.clone()).await;
            adopted.inspect_err(|_| self.blocks.abandon_copy(to.referrer, &blocks))?
        } else {
            let pieces: Vec<Piece> = blocks.into_iter().map(Piece::whole).collect();
            Box::pin(self.blocks.adopt_pieces(to, &pieces, source_key)).await?
        };
        Ok((Content::Blocks(referenced), checksum))
    }

    /// Gives `target` the blocks of `source`, with references and manifest rows. In an encrypted cluster, plain blocks are stored again,
    /// encrypted. `target` must be an id that has no references yet. No customer key is needed, since SSE-C blocks are already encrypted.
    pub(crate) async fn encrypt_version(
        &self,
        source: &ObjectVersion,
        target: Referrer<'_>,
    ) -> DomainResult<ReferencedBlocks> {
        let blocks = self.all_blocks(source).await?;
        self.blocks.adopt_encrypted(target, blocks).await
    }

    pub(super) async fn all_blocks(&self, version: &ObjectVersion) -> DomainResult<Vec<BlockEntry>> {
        let all_pieces = match &detail_of(version)?.data {
            ObjectData::Manifest { chunk_offsets, digests, .. } => {
                let read = |chunk| self.blocks.read_object_manifest(version.blocks_id(), chunk, digests);
                return Ok(all((0..chunk_offsets.len() as u32).map(read).collect()).await?.concat());
            }
            data => pieces(&self.blocks, version.blocks_id(), data, 0..version.size).await?,
        };
        Ok(all_pieces.into_iter().map(|piece| piece.entry).collect())
    }

    pub(crate) fn read_source(
        &self,
        source: &ObjectHead,
        range: Range<u64>,
    ) -> DomainResult<BoxStream<'static, DomainResult<Bytes>>> {
        let (version, customer_key) = (source.version.blocks_id(), source.customer_key.clone());
        Ok(download::read(
            self.blocks.clone(),
            version,
            &source.detail()?.data,
            range,
            customer_key,
            None,
            Caching::Use,
        ))
    }

    /// Reads a range of the source to compute its digests.
    #[boxed]
    pub(crate) async fn digest(
        &self,
        source: &ObjectHead,
        range: Range<u64>,
        algorithm: Option<ChecksumAlgorithm>,
    ) -> DomainResult<Digests> {
        let mut bytes = self.read_source(source, range)?;
        let mut digester = Digester::new(&self.blocks, algorithm);
        while let Some(piece) = bytes.next().await.transpose()? {
            digester.update_checksum(&piece);
            digester.push_block(piece, false).await?;
        }
        digester.finish().await
    }
}
