//! Server-side copies. Inline data is copied into the new row; blocks only get references for the new version.
//!
//! A copy takes two round trips, for the references and the row, or one if the data is inline. No blocks are
//! transferred, unless the request asks for a checksum that cannot be derived from the source's. The gateway then reads
//! the data once to compute it. The copy keeps the source's ETag and part sizes.

use super::Objects;
use super::commit::NewVersion;
use super::row::{check_key, owner};
use super::types::{CopyObject, ObjectHead, PutDone};
use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::blocks::digest::{DigestTask, Digesting, Digests, combine};
use crate::blocks::read::{self, pieces};
use crate::blocks::receive::Content;
use crate::blocks::references::Referred;
use crate::error::DomainError;
use crate::rows::precondition::Condition;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _};
use hayloft_common::id::VersionId;
use hayloft_common::schema::{BlockEntry, ChecksumKind, ObjectData};
use std::ops::Range;

/// The full-object checksum of a source, if it is stored or follows from the CRCs of the parts.
fn derived_checksum(source: &ObjectHead, algorithm: ChecksumAlgorithm) -> Option<Checksum> {
    let stored = source.checksum().filter(|stored| stored.algorithm == algorithm)?;
    if stored.kind == ChecksumKind::FullObject {
        return Some(stored);
    }
    let parts = source.version.detail.as_ref()?.parts.iter();
    let sums: Vec<_> =
        parts.map(|part| Some((part.checksum.as_ref()?.to_vec(), part.size))).collect::<Option<_>>()?;
    Some(Checksum { algorithm, kind: ChecksumKind::FullObject, value: combine(algorithm, &sums)? })
}

impl Objects {
    /// Copies a source opened with `head` or `open(..).head`.
    pub async fn copy(&self, source: &ObjectHead, copy: CopyObject) -> Result<PutDone, DomainError> {
        self.copy_if(source, copy, None::<Condition>).await
    }

    /// As [`Objects::copy`], if `condition` holds for the current object at the destination.
    pub async fn copy_if(
        &self,
        source: &ObjectHead,
        copy: CopyObject,
        condition: Option<impl Into<Condition> + Send>,
    ) -> Result<PutDone, DomainError> {
        check_key(&copy.key)?;
        let _reservation = self.admit_object(&copy.bucket, &copy.key, source.version.size).await?;
        let versioning = self.control.versioning_mode(copy.bucket.id()).await?;
        // Generated before the write begins, because the time in a version id must not be later than the write's
        // ballot.
        let version = self.new_version_in(versioning);
        let condition = self.begin_if(&copy.bucket, &copy.key, condition.map(Into::into), versioning);
        let (write, (content, checksum)) =
            tokio::try_join!(condition, self.copy_content(source, &copy, version))?;
        let from = source.detail()?;
        let algorithm = |sum: &Option<Checksum>| sum.as_ref().map(|sum| sum.algorithm);
        let mut parts = from.parts.clone();
        if algorithm(&checksum) != algorithm(&source.checksum()) {
            // The checksums of the parts use the source's algorithm, so they no longer apply.
            for part in &mut parts {
                part.checksum = None;
            }
        }
        let mut metadata = copy.metadata.unwrap_or_else(|| from.metadata.clone());
        metadata.clear_provenance();
        let new = NewVersion {
            bucket: copy.bucket,
            key: copy.key,
            version,
            metadata,
            size: source.version.size,
            etag: source.version.etag.clone(),
            checksum,
            parts,
            content,
            versioning,
            import: None,
        };
        self.commit(new, write.into(), || self.new_version_in(versioning), |_| Vec::new()).await
    }

    /// Returns the content and checksum of the copy, and adds references for `version` to the source's blocks.
    async fn copy_content(
        &self,
        source: &ObjectHead,
        copy: &CopyObject,
        version: VersionId,
    ) -> Result<(Content, Option<Checksum>), DomainError> {
        let from = source.detail()?;
        let checksum = match copy.checksum {
            None => source.checksum(),
            Some(algorithm) => match derived_checksum(source, algorithm) {
                Some(checksum) => Some(checksum),
                None => self.digest(source, 0..source.version.size, Some(algorithm)).await?.checksum,
            },
        };
        let content = match &from.data {
            ObjectData::Inline(bytes) => Content::Inline(bytes.clone()),
            data => {
                let blocks = self.all_blocks(source, data).await?;
                let since = self.blocks.adopt(version, &owner(&copy.bucket, &copy.key), &blocks).await?;
                Content::Blocks(Referred { blocks, since })
            }
        };
        Ok((content, checksum))
    }

    pub(super) async fn all_blocks(
        &self,
        source: &ObjectHead,
        data: &ObjectData,
    ) -> Result<Vec<BlockEntry>, DomainError> {
        let all = match data {
            ObjectData::Manifest { chunk_offsets, .. } => {
                return self.blocks.read_manifests(source.version.id, chunk_offsets.len() as u32).await;
            }
            data => pieces(&self.blocks, source.version.id, data, 0..source.version.size).await?,
        };
        Ok(all.into_iter().map(|piece| piece.entry).collect())
    }

    pub(crate) fn read_source(
        &self,
        source: &ObjectHead,
        range: Range<u64>,
    ) -> Result<BoxStream<'static, Result<Bytes, DomainError>>, DomainError> {
        Ok(read::read(self.blocks.clone(), source.version.id, &source.detail()?.data, range, None))
    }

    /// Reads a range of the source to compute its digests.
    pub(crate) async fn digest(
        &self,
        source: &ObjectHead,
        range: Range<u64>,
        algorithm: Option<ChecksumAlgorithm>,
    ) -> Result<Digests, DomainError> {
        let mut bytes = self.read_source(source, range)?;
        let mut task = DigestTask::start(&self.blocks, Digesting::new(algorithm));
        while let Some(piece) = bytes.next().await {
            task.push(piece?, false).await?;
        }
        task.finish().await
    }
}
