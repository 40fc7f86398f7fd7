//! Completing a multipart upload.
//!
//! The object's version id is the first 12 bytes of the upload id (the time and 6 random bytes), followed by new random
//! bytes ([`version_of`]). The shared prefix lets a request that is retried after a lost response recognize the object
//! that it created, without a table of completed uploads. The random suffix gives each attempt its own block
//! references. That is necessary because the references of a failed attempt may be deleted as abandoned, and a deleted
//! reference cannot be recreated. With versioning enabled, the id must encode the order of the key's versions instead, so a stored
//! header records the upload id.
//!
//! 1. The upload, its parts and the current object are read. Concurrently, the blocks of parts that this gateway
//!    received get references for the new version. These are abandoned if the stored parts turn out to be different.
//! 2. The remaining blocks get their references, and manifest rows are written.
//! 3. One transaction writes the object's row and closes the upload.
//!
//! Steps 1 and 3 take one round trip each. Step 2 takes none if all parts came through this gateway and no manifest is
//! needed. Otherwise it takes one, or two if a part has a manifest of its own. Memory use is 80 bytes per block. Step 2 also stores
//! under-replicated blocks again, for example because a zone has gone down since a part was uploaded.
//!
//! Parts that were stored before the cluster was encrypted are read and stored again before step 3 ([`super::commit`]).

use super::commit::{NewVersion, Write};
use super::import::Import;
use super::part_cache::CachedPart;
use super::parts::{DEFAULT_CHECKSUM, part_number};
use super::row::{check_key, owner, shard_of};
use super::types::{CompleteUpload, ExpectedChecksum, NamedPart, PutDone, UploadRef, VersionName};
use super::uploads::{OpenUpload, closed};
use super::{Objects, checksums};
use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::blocks::digest::{combine, composite, multipart_etag};
use crate::blocks::receive::Content;
use crate::blocks::references::{ReferencedBlocks, Referrer};
use crate::blocks::renewals::Renewals;
use crate::control::types::VersioningMode;
use crate::error::{DomainError, DomainResult};
use crate::feed::ChangeKind;
use crate::rows::all;
use crate::rows::precondition::Condition;
use crate::rows::read::Consistency;
use hayloft_common::boxed;
use hayloft_common::id::{UploadId, VersionId};
use hayloft_common::limits::{MAX_OBJECT_SIZE, MIN_PART_SIZE};
use hayloft_common::map::HashSet;
use hayloft_common::schema::{
    BlockEntry, ChecksumKind, ObjectRow, ObjectVersion, PartEntry, PartRow, PartVersion, Row as _,
    StorageClass, UploadRow,
};
use hayloft_common::stamp::Stamp;
use std::collections::BTreeMap;
use std::ops::Range;

/// The length of the prefix common to an object's version id and its upload id.
const SHARED_PREFIX_LEN: usize = 12;

/// A version id for one attempt at completing `upload`.
fn version_of(upload: UploadId, nonce: u64) -> VersionId {
    let mut id = VersionId::from(upload);
    id.0[SHARED_PREFIX_LEN..].copy_from_slice(&nonce.to_le_bytes()[..VersionId::LEN - SHARED_PREFIX_LEN]);
    id
}

/// Whether `version` was generated for an attempt to complete `upload`.
fn completes(upload: UploadId, version: VersionId) -> bool {
    upload.0[..SHARED_PREFIX_LEN] == version.0[..SHARED_PREFIX_LEN]
}

/// The result for a retried completion, if `row` holds the object created from this upload. The request's checksum is still verified.
fn completed_result(
    objects: &Objects,
    complete: &CompleteUpload,
    row: Option<&ObjectRow>,
) -> DomainResult<Option<PutDone>> {
    let upload = complete.target.upload;
    let is_from_upload = |version: &ObjectVersion| {
        version.detail.as_ref().is_some_and(|detail| detail.metadata.completed_upload() == Some(upload))
    };
    let version = row.and_then(ObjectRow::live);
    let Some(version) = version.filter(|version| completes(upload, version.id) || is_from_upload(version))
    else {
        return Ok(None);
    };
    let checksum = version.detail.as_deref().and_then(checksums::of_object);
    if let (Some(expected), Some(detail)) = (&complete.checksum, &version.detail) {
        verify(expected, checksum.as_ref(), &detail.parts)?;
    }
    Ok(Some(PutDone {
        version: VersionName::of(version.id),
        etag: version.etag.clone(),
        checksum,
        modified_ms: version.modified_ms,
        size: version.size,
        encryption: objects.encryption_of_stored(version),
    }))
}

/// Parts whose blocks were given references for `version` speculatively.
struct SpeculativeRefs {
    version: VersionId,
    parts: BTreeMap<u16, CachedPart>,
    /// The blocks of these parts that are under-replicated and must be stored again.
    under_replicated: Vec<BlockEntry>,
    renewals: Renewals,
}

impl SpeculativeRefs {
    /// Whether all these parts belong to the object. If not, `version` must not be committed: it has references to
    /// blocks that the object does not contain, and nothing would ever delete them.
    fn is_subset_of(&self, chosen: &[(u16, &PartVersion)]) -> bool {
        let same =
            |(number, part): &&(u16, &PartVersion)| self.parts.get(number).is_some_and(|k| k.id == part.id);
        chosen.iter().filter(same).count() == self.parts.len()
    }
}

/// The object's attributes, computed from its parts.
struct Assembly {
    size: u64,
    etag: String,
    checksum: Option<Checksum>,
    entries: Vec<PartEntry>,
}

fn check_order(parts: &[NamedPart]) -> DomainResult<Vec<u16>> {
    if parts.is_empty() {
        return Err(DomainError::NoParts);
    }
    if !parts.is_sorted_by(|a, b| a.number < b.number) {
        return Err(DomainError::InvalidPartOrder);
    }
    parts.iter().map(|part| part_number(part.number)).collect()
}

/// Matches the parts that the request names with the stored ones, and checks their `ETag`s, checksums and minimum size.
fn match_parts<'a>(
    named: &[NamedPart],
    numbers: &[u16],
    stored: &'a BTreeMap<u16, PartRow>,
) -> DomainResult<Vec<(u16, &'a PartVersion)>> {
    let mut chosen = Vec::with_capacity(named.len());
    for (named, &number) in named.iter().zip(numbers) {
        let part = stored
            .get(&number)
            .and_then(PartRow::live)
            .filter(|part| named.etag.eq_ignore_ascii_case(&hex::encode(part.md5)))
            .filter(|part| {
                named.checksum.is_none() || named.checksum == checksums::of_part(part).map(|c| c.value)
            })
            .ok_or(DomainError::InvalidPart { number })?;
        chosen.push((number, part));
    }
    let non_final = &chosen[..chosen.len().saturating_sub(1)];
    match non_final.iter().find(|(_, part)| part.size < MIN_PART_SIZE) {
        Some((number, part)) => {
            Err(DomainError::EntityTooSmall { number: *number, size: part.size, min: MIN_PART_SIZE })
        }
        None => Ok(chosen),
    }
}

fn checksum_of(
    (algorithm, kind): (ChecksumAlgorithm, ChecksumKind),
    parts: &[(u16, &PartVersion)],
) -> DomainResult<Checksum> {
    let sums: Vec<(Vec<u8>, u64)> = parts
        .iter()
        .map(|(number, part)| {
            let sum = checksums::of_part(part).filter(|c| c.algorithm == algorithm);
            sum.map(|c| (c.value, part.size)).ok_or(DomainError::InvalidPart { number: *number })
        })
        .collect::<Result<_, _>>()?;
    let value = match kind {
        ChecksumKind::Composite => composite(algorithm, sums.iter().map(|(raw, _)| raw.as_slice())),
        ChecksumKind::FullObject => combine(algorithm, &sums).ok_or_else(|| {
            DomainError::Internal(format!("{algorithm:?} checksums of parts cannot be combined"))
        })?,
    };
    Ok(Checksum { algorithm, kind, value })
}

/// Compares the checksum that the client states with the object's. Fails if the object has no checksum of that algorithm.
fn verify(expected: &ExpectedChecksum, found: Option<&Checksum>, parts: &[PartEntry]) -> DomainResult<()> {
    let Some(found) = found.filter(|found| found.algorithm == expected.algorithm) else {
        return Err(DomainError::UnverifiableChecksum { algorithm: expected.algorithm });
    };
    let full_object_crc = || checksums::combine_parts(found.algorithm, parts);
    let matches = match (expected.parts, found.kind) {
        (Some(count), _) => count == parts.len() && expected.value == found.value,
        (None, ChecksumKind::FullObject) => expected.value == found.value,
        // Without the `-N` part count suffix, clients mean either the composite checksum or the CRC of all bytes.
        (None, ChecksumKind::Composite) => {
            expected.value == found.value || full_object_crc().as_ref() == Some(&expected.value)
        }
    };
    if matches {
        return Ok(());
    }
    let suffix = |count| expected.parts.map_or_default(|_| format!("-{count}"));
    Err(DomainError::BadChecksum {
        algorithm: found.algorithm,
        expected: hex::encode(&expected.value) + &suffix(expected.parts.unwrap_or_default()),
        found: hex::encode(&found.value) + &suffix(parts.len()),
    })
}

fn assemble(
    complete: &CompleteUpload,
    open: &OpenUpload,
    parts: &[(u16, &PartVersion)],
) -> DomainResult<Assembly> {
    let size: u64 = parts.iter().map(|(_, part)| part.size).sum();
    if size > MAX_OBJECT_SIZE {
        return Err(DomainError::EntityTooLarge { size, max: MAX_OBJECT_SIZE });
    }
    if let Some(expected) = complete.size.filter(|expected| *expected != size) {
        return Err(DomainError::WrongObjectSize { expected, found: size });
    }
    let checksum = match open.checksum {
        Some(method) => Some(checksum_of(method, parts)?),
        // The upload requested no checksum, but all parts may have the default one.
        None => checksum_of((DEFAULT_CHECKSUM, ChecksumKind::FullObject), parts).ok(),
    };
    let entry = |(number, part): &(u16, &PartVersion)| PartEntry {
        number: *number,
        size: part.size,
        checksum: checksums::of_part(part).map(|c| serde_bytes::ByteBuf::from(c.value)),
    };
    let entries: Vec<PartEntry> = parts.iter().map(entry).collect();
    if let Some(expected) = &complete.checksum {
        verify(expected, checksum.as_ref(), &entries)?;
    }
    Ok(Assembly { size, etag: multipart_etag(parts.iter().map(|(_, part)| &part.md5)), checksum, entries })
}

impl Objects {
    /// Creates the object from the named parts and discards the others. Retrying a request that succeeded succeeds
    /// again, as long as its object is still current.
    #[boxed]
    pub async fn complete_upload(&self, complete: CompleteUpload) -> DomainResult<PutDone> {
        self.complete_upload_if(complete, None::<Condition>).await
    }

    /// As [`Objects::complete_upload`], if `condition` holds for the current object. Otherwise the upload stays open.
    pub async fn complete_upload_if(
        &self,
        complete: CompleteUpload,
        condition: Option<impl Into<Condition> + Send>,
    ) -> DomainResult<PutDone> {
        let refused = match self.try_complete(&complete, condition.map(Into::into), None).await {
            Err(
                error @ (DomainError::PreconditionFailed { .. }
                | DomainError::NoSuchKey { .. }
                | DomainError::Conflict),
            ) => error,
            other => return other,
        };
        // The object that failed the condition may be the result of an earlier request to complete this same upload.
        self.find_completed(&complete).await?.ok_or(refused)
    }

    #[boxed]
    pub(super) async fn try_complete(
        &self,
        complete: &CompleteUpload,
        condition: Option<Condition>,
        import: Option<Import>,
    ) -> DomainResult<PutDone> {
        let target = &complete.target;
        check_key(&target.key)?;
        let numbers = check_order(&complete.parts)?;
        let versioning = self.control.versioning_mode(target.bucket.id()).await?;
        let is_plain = condition.is_none() && versioning == VersioningMode::Unversioned;
        let new_id = || match versioning {
            VersioningMode::Enabled => self.new_version_in(versioning),
            VersioningMode::Unversioned | VersioningMode::Suspended => {
                version_of(target.upload, self.rows.env.random_u64())
            }
        };
        // Generated before the write begins, because the time in a version id must not be later than the write's ballot.
        let first_id = new_id();
        let floor = async {
            // A plain write reads the stamp that it must exceed. A conditional write learns it from its prepare.
            let current = if is_plain {
                self.row(Consistency::Plain, &target.bucket, &target.key).await?
            } else {
                None
            };
            Ok(current.map_or(Stamp::ZERO, |row| row.stamp))
        };
        let (stored, upload, floor, conditional, speculative) = tokio::try_join!(
            self.stored_parts(target, &numbers),
            self.upload_row(Consistency::Plain, target),
            floor,
            self.begin_if(&target.bucket, &target.key, condition, versioning),
            self.reference_cached(target, first_id, &numbers)
        )?;
        let open = match upload {
            Some(row) if row.is_live() => self.opened(target, row)?,
            closed => return self.complete_closed_upload(complete, closed).await,
        };
        let chosen = match_parts(&complete.parts, &numbers, &stored)?;
        let assembly = assemble(complete, &open, &chosen)?;
        let _reservation = self.admit_object(&target.bucket, &target.key, assembly.size).await?;
        let speculative =
            if speculative.is_subset_of(&chosen) { speculative } else { self.no_speculative_refs(new_id()) };
        let version = speculative.version;
        let referenced = self.reference_blocks(target, open.class, &chosen, speculative).await?;
        let mut metadata = open.metadata;
        metadata.set_initiator(None);
        metadata.set_part_md5s(&chosen.iter().map(|(_, part)| part.md5).collect::<Vec<_>>());
        if versioning == VersioningMode::Enabled {
            metadata.set_completed_upload(target.upload);
        }
        let new = NewVersion {
            bucket: target.bucket.clone(),
            key: target.key.clone(),
            version,
            metadata,
            class: open.class,
            size: assembly.size,
            etag: assembly.etag,
            checksum: assembly.checksum,
            parts: assembly.entries,
            content: Content::Blocks(referenced),
            // No key is needed to conceal the ETag: with SSE-C, it is computed from part digests that are already concealed.
            customer_key: None,
            versioning,
            import,
            kind: ChangeKind::CompleteUpload,
        };
        let write = conditional.map_or(Write::Plain(floor), |write| Write::Conditional(Box::new(write)));
        self.commit(new, write, new_id, |stamp| vec![closed(&open.row, Some(stamp))]).await
    }

    /// The current object, if completing this upload created it. The monotonic read makes sure that it is on a write
    /// quorum.
    #[boxed]
    async fn find_completed(&self, complete: &CompleteUpload) -> DomainResult<Option<PutDone>> {
        let target = &complete.target;
        let object = self.row(Consistency::Monotonic, &target.bucket, &target.key).await?;
        self.replay_completion(complete, object.as_ref()).await
    }

    /// As [`completed_result`], and sends the object's event, because the earlier request may have failed before it did.
    async fn replay_completion(
        &self,
        complete: &CompleteUpload,
        row: Option<&ObjectRow>,
    ) -> DomainResult<Option<PutDone>> {
        let UploadRef { bucket, key, .. } = &complete.target;
        let done = completed_result(self, complete, row)?;
        if let Some((row, version)) = row.zip(row.and_then(ObjectRow::live)).filter(|_| done.is_some()) {
            let versioning = self.control.versioning_mode(bucket.id()).await?;
            let change = super::change::written(ChangeKind::CompleteUpload, key, version, versioning);
            self.rows.feed.announce(shard_of(bucket, key), row.stamp, change).await?;
        }
        Ok(done)
    }

    /// Answers a request to complete an upload that is already closed. It succeeds if an earlier request created the
    /// current object.
    ///
    /// The earlier request may have failed because its write reached too few nodes. This read's quorum may then have
    /// the closed upload row, directly or through repair, but not the object's row, which will still win once it
    /// spreads. The closed row records the stamp of that object's row. While the current row is older, the outcome is
    /// unknown.
    async fn complete_closed_upload(
        &self,
        complete: &CompleteUpload,
        closed: Option<UploadRow>,
    ) -> DomainResult<PutDone> {
        let target = &complete.target;
        // Read again, because the first read may have preceded the commit that closed the upload. The read is monotonic
        // because success may only be reported for an object that is on a write quorum.
        let object = self.row(Consistency::Monotonic, &target.bucket, &target.key).await?;
        let stamp = object.as_ref().map(|row| row.stamp);
        if let Some(done) = self.replay_completion(complete, object.as_ref()).await? {
            return Ok(done);
        }
        match closed.and_then(|row| row.completed) {
            Some(completed) if stamp < Some(completed) => Err(DomainError::outcome_unknown(
                "an earlier attempt to complete this upload reached too few nodes, and may still take effect",
            )),
            _ => Err(target.missing()),
        }
    }

    /// Reads the stored parts in the ranges that `numbers` (ascending) span. One round trip: the ranges are read
    /// concurrently.
    async fn stored_parts(
        &self,
        target: &UploadRef,
        numbers: &[u16],
    ) -> DomainResult<BTreeMap<u16, PartRow>> {
        let ranges: Vec<_> = numbers.chunks(500).map(|c| c[0]..c[c.len() - 1] + 1).collect();
        let read = |range: Range<u16>| {
            let limit = range.len();
            self.read_parts(Consistency::Plain, target, range, limit)
        };
        let rows = all(ranges.into_iter().map(read).collect()).await?;
        Ok(rows.into_iter().flatten().map(|row| (row.number, row)).collect())
    }

    /// Speculatively adds references to the blocks of the parts in this gateway's cache, before the stored parts are
    /// known.
    async fn reference_cached(
        &self,
        target: &UploadRef,
        version: VersionId,
        numbers: &[u16],
    ) -> DomainResult<SpeculativeRefs> {
        let speculative = self.no_speculative_refs(version);
        let parts: BTreeMap<_, _> =
            numbers.iter().filter_map(|n| Some((*n, self.parts.take(target.upload, *n)?))).collect();
        let blocks: Vec<BlockEntry> =
            parts.values().flat_map(|part: &CachedPart| part.blocks.iter().copied()).collect();
        let Some(class) = parts.values().next().map(|part| part.class) else { return Ok(speculative) };
        let referrer =
            Referrer { version: speculative.version, owner: &owner(&target.bucket, &target.key), class };
        let under_replicated = self.blocks.add_references(referrer, &blocks).await?;
        Ok(SpeculativeRefs { parts, under_replicated, ..speculative })
    }

    fn no_speculative_refs(&self, version: VersionId) -> SpeculativeRefs {
        let renewals = Renewals::begin(&self.rows.env);
        SpeculativeRefs { version, parts: BTreeMap::new(), under_replicated: Vec::new(), renewals }
    }

    /// Lists the object's blocks in order, adds the references that `speculative` lacks, and writes manifest rows if the list
    /// does not fit in the object's row.
    async fn reference_blocks(
        &self,
        target: &UploadRef,
        class: StorageClass,
        parts: &[(u16, &PartVersion)],
        speculative: SpeculativeRefs,
    ) -> DomainResult<ReferencedBlocks> {
        let version = speculative.version;
        let cached =
            |number: &u16, part: &PartVersion| speculative.parts.get(number).filter(|k| k.id == part.id);
        let mut calls = Vec::with_capacity(parts.len());
        for (number, part) in parts {
            calls.push(async move {
                match cached(number, part) {
                    Some(cached) => Ok::<_, DomainError>(cached.blocks.to_vec()),
                    None => self.part_blocks(part).await,
                }
            });
        }
        let lists = all(calls).await?;
        let already_referenced: HashSet<_> = parts
            .iter()
            .filter_map(|(number, part)| cached(number, part))
            .flat_map(|part| part.blocks.iter().map(|b| b.hash))
            .collect();
        let blocks = lists.concat();
        let unreferenced: Vec<BlockEntry> =
            blocks.iter().filter(|b| !already_referenced.contains(&b.hash)).copied().collect();
        let referrer = Referrer { version, owner: &owner(&target.bucket, &target.key), class };
        let manifest = self.blocks.write_manifest_if_long(version, &blocks);
        let (under_replicated, ()) =
            tokio::try_join!(self.blocks.add_references(referrer, &unreferenced), manifest)?;
        let mut referenced = ReferencedBlocks { blocks, renewals: speculative.renewals };
        self.blocks
            .re_replicate(
                referrer,
                &mut referenced,
                [speculative.under_replicated, under_replicated].concat(),
            )
            .await?;
        Ok(referenced)
    }
}
