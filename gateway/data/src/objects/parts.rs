//! Uploading, copying and listing the parts of a multipart upload.
//!
//! Each part refers to its blocks under its own id. Uploading a part again therefore replaces it just as a put replaces
//! an object, and the old blocks can be released at once. Completing the upload adds separate references for the object
//! ([`super::complete`]).
//!
//! Round trips:
//!
//! - An upload takes two after the last byte, for the blocks and then the row. The upload's row is read concurrently.
//!   It is read first, in an extra round trip, if the client names no checksum algorithm and this gateway has not
//!   cached the upload's algorithm.
//! - A copy takes two if it covers the whole source or one of its parts, and that MD5 is known. Otherwise the gateway reads the data
//!   once to compute the part's MD5. Only blocks that straddle the ends of the range are stored again, and plain
//!   blocks that the upload needs encrypted. If the customer keys of the source and the upload differ, all blocks are stored again.
//! - A listing takes one per 1,000 parts.

use super::encryption::VerifiedKey;
use super::list::upload_entry;
use super::part_cache::CachedPart;
use super::types::{EncryptionStatus, ObjectHead, PartDone, PartInfo, PartListing, UploadRef};
use super::uploads::OpenUpload;
use super::{Objects, checksums};
use crate::blocks::body::{Body, BodyChecks, ChecksumRequest, Expected};
use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::blocks::digest::multipart_etag;
use crate::blocks::encrypt::inline_bytes;
use crate::blocks::read::pieces;
use crate::blocks::receive::{Content, Target, receive};
use crate::blocks::references::{ReferencedBlocks, Referrer};
use crate::blocks::renewals::Renewals;
use crate::blocks::rewrite::Destination;
use crate::error::{DomainError, DomainResult};
use crate::rows::read::Consistency;
use crate::store::{WriteOutcome, row_bytes};
use bytes::Bytes;
use futures::future::{Either, select};
use hayloft_common::boxed;
use hayloft_common::crypt::CustomerKey;
use hayloft_common::id::VersionId;
use hayloft_common::limits::{MANIFEST_CHUNK, MAX_LIST_PAGE, MAX_PARTS, MAX_PUT_SIZE, MAX_ROW_BLOCKS};
use hayloft_common::schema::{
    BlockEntry, BlockOwner, ChecksumKind, PartRow, PartState, PartVersion, StorageClass, UploadRow,
    placement_hash_of, sort_key,
};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::WriteMode;
use std::ops::Range;
use std::pin::pin;

/// The algorithm that S3 uses when a request names none.
pub const DEFAULT_CHECKSUM: ChecksumAlgorithm = ChecksumAlgorithm::Crc64Nvme;

/// A part whose blocks are stored.
struct NewPart {
    id: VersionId,
    size: u64,
    md5: [u8; 16],
    checksum: Option<Checksum>,
    referenced: ReferencedBlocks,
    encryption: EncryptionStatus,
}

/// The MD5 to store in a part's row: concealed if there is a customer key.
fn stored_md5(md5: [u8; 16], customer_key: Option<&VerifiedKey>) -> [u8; 16] {
    customer_key.map_or(md5, |key| key.conceal_md5(&md5))
}

pub(super) fn part_number(number: u32) -> DomainResult<u16> {
    u16::try_from(number)
        .ok()
        .filter(|n| (1..=MAX_PARTS).contains(n))
        .ok_or(DomainError::PartNumber { number })
}

fn part_owner(upload: &UploadRef, number: u16) -> BlockOwner {
    BlockOwner::Part {
        bucket: upload.bucket.id(),
        shard: upload.shard(),
        key: upload.key.clone(),
        upload: upload.upload,
        number,
    }
}

/// Parts always use the standard class, so that nodes keep full copies of their blocks until the upload is completed.
fn part_referrer(id: VersionId, owner: &BlockOwner) -> Referrer<'_> {
    Referrer { version: id, owner, class: StorageClass::Standard }
}

pub(crate) fn part_info(row: &PartRow) -> Option<PartInfo> {
    row.live().map(|part| PartInfo {
        number: row.number,
        etag: hex::encode(part.md5),
        size: part.size,
        modified_ms: part.modified_ms,
        checksum: checksums::of_part(part),
    })
}

/// The checksum algorithm for a part: the upload's, else the one that the request names, else the default. Fails if the
/// first two differ.
fn part_algorithm(
    upload: Option<(ChecksumAlgorithm, ChecksumKind)>,
    requested: Option<ChecksumAlgorithm>,
) -> DomainResult<ChecksumAlgorithm> {
    match (upload, requested) {
        (Some((wanted, _)), Some(requested)) if wanted != requested => {
            Err(DomainError::ChecksumMismatch { wanted: Some(wanted) })
        }
        (Some((wanted, _)), _) => Ok(wanted),
        (None, requested) => Ok(requested.unwrap_or(DEFAULT_CHECKSUM)),
    }
}

impl Objects {
    /// Stores a part, replacing any earlier part with the same number.
    #[boxed]
    pub async fn put_part(
        &self,
        upload: UploadRef,
        number: u32,
        mut checks: BodyChecks,
        body: Body,
    ) -> DomainResult<PartDone> {
        let number = part_number(number)?;
        let mut _reservation = match checks.length {
            Some(size) => self.admit_part(&upload, number, size).await?,
            None => None,
        };
        let requested = checks.checksum.as_ref().map(|c| c.algorithm);
        // If the client names no algorithm, the upload's must be known before the first byte is hashed.
        let cached = match requested {
            Some(_) => None,
            None => match self.checksum_cache.get(self.rows.env.now(), &upload.upload) {
                Some(sum) => Some(sum),
                None => Some(self.open_upload(&upload).await?.checksum),
            },
        };
        let algorithm = part_algorithm(cached.flatten(), requested)?;
        checks.checksum.get_or_insert(ChecksumRequest { algorithm, expected: Expected::Unknown });
        let target = Target {
            version: self.new_version(),
            is_new_id: true,
            owner: part_owner(&upload, number),
            class: StorageClass::Standard,
            inline_max: 0,
            defers_single_block: false,
            algorithm: Some(algorithm),
        };
        let check_upload = async {
            let open = self.open_upload(&upload).await?;
            part_algorithm(open.checksum, requested)?;
            let verified = VerifiedKey::of(&open.metadata, checks.customer_key.as_ref())?;
            Ok::<_, DomainError>((open, verified))
        };
        let (received, (open, verified)) =
            tokio::try_join!(receive(&self.blocks, &target, &checks, body), check_upload)?;
        if checks.length.is_none() {
            _reservation = self.admit_part(&upload, number, received.size).await?;
        }
        let part = NewPart {
            id: target.version,
            size: received.size,
            md5: stored_md5(received.digests.md5, verified.as_ref()),
            checksum: received.digests.checksum,
            referenced: self.referenced(&target, received.content).await?,
            encryption: self.encryption_of_new(&open.metadata),
        };
        self.commit_part(&upload, open.class, number, part).await
    }

    /// The received content as stored blocks. Parts are never stored inline, so only an empty part has inline content.
    async fn referenced(&self, target: &Target, content: Content) -> DomainResult<ReferencedBlocks> {
        match content {
            Content::Blocks(referenced) => Ok(referenced),
            Content::SingleBlock(block) => self.blocks.store_encoded(target.referrer(), block).await,
            Content::Inline(_) => {
                Ok(ReferencedBlocks { blocks: Vec::new(), renewals: Renewals::begin(&self.rows.env) })
            }
        }
    }

    async fn commit_part(
        &self,
        upload: &UploadRef,
        class: StorageClass,
        number: u16,
        mut part: NewPart,
    ) -> DomainResult<PartDone> {
        let placement = placement_hash_of(&upload.partition_key());
        let modified_ms = self.rows.env.wall_millis();
        let owner = part_owner(upload, number);
        let mut attempts = self.rows.plain_attempts(Stamp::ZERO);
        loop {
            // As for objects, a node may have released the references of a superseded attempt.
            if attempts.is_retry() || !self.blocks.is_committable(&part.referenced) {
                let (old, new_id) = (part_referrer(part.id, &owner), || self.new_version());
                let next = self.blocks.make_committable(old, &part.referenced, attempts.is_retry(), &new_id);
                (part.id, part.referenced) = Box::pin(next).await?;
            }
            let blocks = &part.referenced.blocks;
            let in_row = blocks.len() <= MAX_ROW_BLOCKS;
            let chunks = blocks.chunks(MANIFEST_CHUNK).len() as u32;
            let version = PartVersion {
                id: part.id,
                modified_ms,
                size: part.size,
                md5: part.md5,
                checksum: part.checksum.as_ref().map(checksums::store_in_part),
                blocks: if in_row { blocks.clone() } else { Vec::new() },
                manifest_chunks: if in_row { 0 } else { chunks },
                sealed: None,
            };
            let row = PartRow {
                bucket: upload.bucket.id(),
                shard: upload.shard(),
                key: upload.key.clone(),
                upload: upload.upload,
                number,
                stamp: attempts.stamp(),
                state: PartState::Live(version),
            };
            match self.rows.store.write_rows(placement, WriteMode::Put, vec![row_bytes(&row)]).await? {
                WriteOutcome::Done => {
                    let cached = CachedPart { id: part.id, blocks: part.referenced.blocks.into(), class };
                    self.parts.put(upload.upload, number, cached);
                    let (etag, checksum, encryption) =
                        (hex::encode(part.md5), part.checksum, part.encryption);
                    return Ok(PartDone { etag, checksum, modified_ms, size: part.size, encryption });
                }
                WriteOutcome::Outdated(newest) => attempts.retry_above(newest).await?,
            }
        }
    }

    /// Creates a part from a range of an existing object, or from all of it if `range` is `None`. The source must be unlocked
    /// if it has a customer key. `customer_key` is the upload's.
    #[boxed]
    pub async fn copy_part(
        &self,
        upload: UploadRef,
        number: u32,
        source: &ObjectHead,
        range: Option<Range<u64>>,
        customer_key: Option<&CustomerKey>,
    ) -> DomainResult<PartDone> {
        let source_etag = source.plain_etag()?;
        let number = part_number(number)?;
        let total = source.version.size;
        let range = range.unwrap_or(0..total);
        if range.end > total || range.start > range.end {
            let (first, last) = (range.start, range.end.saturating_sub(1));
            return Err(DomainError::InvalidSourceRange { first, last, size: total });
        }
        let size = range.end - range.start;
        if size > MAX_PUT_SIZE {
            return Err(DomainError::EntityTooLarge { size, max: MAX_PUT_SIZE });
        }
        let _reservation = self.admit_part(&upload, number, size).await?;
        let open: OpenUpload = self.open_upload(&upload).await?;
        let verified = VerifiedKey::of(&open.metadata, customer_key)?;
        let algorithm = open.checksum.map(|(algorithm, _)| algorithm);
        let (id, owner) = (self.new_version(), part_owner(&upload, number));
        let referrer = part_referrer(id, &owner);
        let store = self.copy_blocks(Destination { referrer, customer_key }, source, range.clone());
        let digest = async {
            match known_digests(source, &source_etag, &range, algorithm) {
                Some(digests) => Ok(digests),
                None => self.digest(source, range.clone(), algorithm).await.map(|d| (d.md5, d.checksum)),
            }
        };
        // Both run concurrently. Hashing a large source takes long, so the new references are renewed until it ends.
        let (referenced, digests) = match select(pin!(store), pin!(digest)).await {
            Either::Left((referenced, digest)) => {
                let mut referenced = referenced?;
                let digests = self.blocks.while_renewing(referrer, &mut referenced, digest).await;
                (referenced, digests)
            }
            Either::Right((digests, store)) => (store.await?, digests),
        };
        let (md5, checksum) =
            digests.inspect_err(|_| self.blocks.abandon_copy(referrer, &referenced.blocks))?;
        let (md5, encryption) = (stored_md5(md5, verified.as_ref()), self.encryption_of_new(&open.metadata));
        let part = NewPart { id, size, md5, checksum, referenced, encryption };
        self.commit_part(&upload, open.class, number, part).await
    }

    /// Copies a source range into a part. Whole blocks get references where possible; partial blocks and inline data are stored as new blocks.
    async fn copy_blocks(
        &self,
        to: Destination<'_>,
        source: &ObjectHead,
        range: Range<u64>,
    ) -> DomainResult<ReferencedBlocks> {
        let (data, source_key) = (&source.detail()?.data, source.customer_key.as_ref());
        if let Some(bytes) = inline_bytes(data, source_key)? {
            let bytes = bytes.get(range.start as usize..range.end as usize).unwrap_or_default();
            return self.blocks.adopt_bytes(to, Bytes::copy_from_slice(bytes)).await;
        }
        let all = pieces(&self.blocks, source.version.blocks_id(), data, range).await?;
        self.blocks.adopt_pieces(to, &all, source_key).await.inspect_err(|_| {
            self.blocks.abandon_copy(to.referrer, &all.iter().map(|piece| piece.entry).collect::<Vec<_>>());
        })
    }

    /// Lists up to `max` parts (at most 1,000) whose numbers are greater than `after`.
    #[boxed]
    pub async fn list_parts(&self, upload: &UploadRef, after: u16, max: usize) -> DomainResult<PartListing> {
        let max = max.min(MAX_LIST_PAGE);
        let consistency = Consistency::of(&upload.bucket.row);
        let read = self.read_parts(consistency, upload, after.saturating_add(1)..u16::MAX, max + 1);
        let (open, rows) = tokio::try_join!(self.open_upload_as(consistency, upload), read)?;
        let mut parts: Vec<PartInfo> = rows.iter().filter_map(part_info).collect();
        let is_truncated = parts.len() > max;
        parts.truncate(max);
        let next = parts.last().filter(|_| is_truncated).map(|p| p.number);
        let upload = upload_entry(&open.row).ok_or_else(|| upload.missing())?;
        Ok(PartListing { parts, next, upload, metadata: open.metadata })
    }

    /// Reads the live parts with numbers in `numbers`, in order, until it has at least `min_count`.
    pub(crate) async fn read_parts(
        &self,
        consistency: Consistency,
        upload: &UploadRef,
        numbers: Range<u16>,
        min_count: usize,
    ) -> DomainResult<Vec<PartRow>> {
        let key = |number: u16| PartRow::sort_key_of(&upload.key, &upload.upload, number);
        let end = match numbers.end {
            u16::MAX => sort_key::after_prefix(&UploadRow::sort_key_of(&upload.key, &upload.upload)),
            end => Some(key(end)),
        };
        let (mut from, mut out) = (key(numbers.start), Vec::new());
        loop {
            let needed = min_count.saturating_sub(out.len()).max(1);
            let (rows, next) = self
                .rows
                .read_range::<PartRow>(consistency, &upload.partition_key(), from, end.clone(), needed)
                .await?;
            out.extend(rows.into_iter().filter(hayloft_common::schema::Row::is_live));
            match next {
                Some(next) if out.len() < min_count => from = next,
                _ => return Ok(out),
            }
        }
    }

    /// A part's block list, from its row or from its manifest rows.
    pub(crate) async fn part_blocks(&self, part: &PartVersion) -> DomainResult<Vec<BlockEntry>> {
        if part.manifest_chunks == 0 {
            return Ok(part.blocks.clone());
        }
        self.blocks.read_part_manifests(part.id, part.manifest_chunks).await
    }
}

/// The digests of a range, if they are available without reading the data. That requires the whole of an object from a
/// single PUT, whose ETag is the MD5 of its bytes, or exactly one part. `plain_etag` is the ETag without the concealment of a customer key.
fn known_digests(
    source: &ObjectHead,
    plain_etag: &str,
    range: &Range<u64>,
    algorithm: Option<ChecksumAlgorithm>,
) -> Option<([u8; 16], Option<Checksum>)> {
    if plain_etag.contains('-') {
        return digests_of_part(source, plain_etag, range, algorithm);
    }
    if *range != (0..source.version.size) {
        return None;
    }
    let mut md5 = [0; 16];
    hex::decode_to_slice(plain_etag, &mut md5).ok()?;
    let checksum = match algorithm {
        None => None,
        Some(algorithm) => Some(
            source.checksum().filter(|c| c.algorithm == algorithm && c.kind == ChecksumKind::FullObject)?,
        ),
    };
    Some((md5, checksum))
}

fn digests_of_part(
    source: &ObjectHead,
    plain_etag: &str,
    range: &Range<u64>,
    algorithm: Option<ChecksumAlgorithm>,
) -> Option<([u8; 16], Option<Checksum>)> {
    let md5s =
        Some(source.metadata().part_md5s()).filter(|md5s| multipart_etag(md5s.iter()) == plain_etag)?;
    let mut end = 0;
    let (part, md5) = source.detail().ok()?.parts.iter().zip(md5s).find(|(part, _)| {
        end += part.size;
        *range == (end - part.size..end)
    })?;
    let Some(algorithm) = algorithm else { return Some((md5, None)) };
    // The parts' checksums have the object's algorithm.
    source.checksum().filter(|checksum| checksum.algorithm == algorithm)?;
    let value = part.checksum.as_ref()?.to_vec();
    Some((md5, Some(Checksum { algorithm, kind: ChecksumKind::FullObject, value })))
}
