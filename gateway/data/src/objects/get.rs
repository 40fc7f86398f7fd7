//! GetObject and HeadObject.
//!
//! Both take one round trip. A GET starts to fetch the first block as soon as the first replica has returned the row,
//! while it waits for the quorum, so the first byte arrives after one round trip for an object of any size. It fetches nothing if that reply
//! shows that the client will get no body.

use super::Objects;
use super::encryption::VerifiedKey;
use super::row::{check_key, read_object};
use super::types::{ObjectHead, PartView};
use crate::blocks::cached::Caching;
use crate::blocks::piece::Piece;
use crate::blocks::read::{self, Fetch};
use crate::blocks::{Blocks, download};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::decode;
use crate::rows::dual_instant::DualInstant;
use crate::rows::read::{Consistency, merge, merge_with};
use bytes::Bytes;
use futures::stream::BoxStream;
use hayloft_common::boxed;
use hayloft_common::crypt::CustomerKey;
use hayloft_common::schema::{ObjectMetadata, ObjectRow, ObjectState, ObjectVersion};
use std::ops::Range;
use std::sync::Arc;

/// Reads a range of an object from outside this cluster.
type ExternalReader = Box<dyn FnOnce(Range<u64>) -> BoxStream<'static, DomainResult<Bytes>> + Send>;

enum Source {
    Stored { blocks: Arc<Blocks>, prefetched: Option<Fetch>, caching: Caching },
    External(ExternalReader),
}

/// A client's read, which uses the cache. Jobs that check or repair data read without one.
#[derive(Clone, Copy)]
pub struct ClientRead<'a> {
    pub customer_key: Option<&'a CustomerKey>,
    /// Whether the client would get the body of this version, given its rights and conditions. The version may be stale, so this decides
    /// only whether to prefetch.
    pub gets_body: &'a (dyn Fn(&ObjectVersion, &ObjectMetadata) -> bool + Sync),
}

impl ClientRead<'_> {
    fn needs(&self, version: &ObjectVersion, metadata: &ObjectMetadata) -> bool {
        (self.gets_body)(version, metadata) && VerifiedKey::of(metadata, self.customer_key).is_ok()
    }
}

/// An object opened for reading: its metadata, and access to any range of its bytes.
pub struct OpenObject {
    pub head: ObjectHead,
    source: Source,
}

impl OpenObject {
    pub(super) fn of(head: ObjectHead, blocks: Arc<Blocks>) -> Self {
        Self { head, source: Source::Stored { blocks, prefetched: None, caching: Caching::Bypass } }
    }

    /// Reads distant blocks through the cache, as a [`ClientRead`] does.
    #[must_use]
    pub fn cached(mut self) -> Self {
        if let Source::Stored { caching, .. } = &mut self.source {
            *caching = Caching::Use;
        }
        self
    }

    pub(crate) fn external(head: ObjectHead, reader: ExternalReader) -> Self {
        Self { head, source: Source::External(reader) }
    }

    /// Streams the verified bytes of `range`, which is relative to the whole object and clamped to its size. The stream
    /// ends with an error only if every replica of a block is missing, corrupt or unreachable, or if the object has a customer key and
    /// [`ObjectHead::unlock`] was not called.
    pub fn read(self, range: Range<u64>) -> BoxStream<'static, DomainResult<Bytes>> {
        let range = range.start..range.end.min(self.head.version.size);
        match (self.source, &self.head.version.detail) {
            (Source::External(reader), _) => reader(range),
            (Source::Stored { blocks, prefetched, caching }, Some(detail)) => {
                if caching == Caching::Use {
                    blocks.read_ahead(&self.head.version, &range);
                }
                let version = self.head.version.blocks_id();
                download::read(
                    blocks,
                    version,
                    &detail.data,
                    range,
                    self.head.customer_key,
                    prefetched,
                    caching,
                )
            }
            (Source::Stored { .. }, None) => Box::pin(futures::stream::empty()),
        }
    }
}

/// The position of part `number` within an object.
fn part_view(version: &ObjectVersion, number: u16) -> DomainResult<PartView> {
    let parts = version.detail.as_ref().map_or(&[][..], |d| &d.parts);
    if parts.is_empty() && number == 1 {
        return Ok(PartView { number, count: 0, offset: 0, size: version.size });
    }
    let mut offset = 0;
    for part in parts {
        if part.number == number {
            return Ok(PartView { number, count: parts.len() as u16, offset, size: part.size });
        }
        offset += part.size;
    }
    Err(DomainError::NoSuchPart { number })
}

/// The first piece of `requested`, which is relative to the part if there is one.
fn first_piece(version: &ObjectVersion, part: Option<u16>, requested: Range<u64>) -> Option<Piece> {
    let bounds = match part {
        Some(number) => part_view(version, number).map(|part| part.offset..part.offset + part.size).ok()?,
        None => 0..version.size,
    };
    let range = bounds.start.checked_add(requested.start)?
        ..bounds.start.saturating_add(requested.end).min(bounds.end);
    read::first_piece(&version.detail.as_ref()?.data, range)
}

impl Objects {
    pub(super) fn head_of(
        &self,
        row: Option<ObjectRow>,
        key: &str,
        part: Option<u16>,
    ) -> DomainResult<ObjectHead> {
        let missing = || DomainError::NoSuchKey { key: key.to_owned() };
        let row = row.ok_or_else(missing)?;
        let ObjectState::Live(version) = row.state else { return Err(missing()) };
        let part = part.map(|number| part_view(&version, number)).transpose()?;
        let is_encrypted = self.encryption_of_stored(&version).is_encrypted;
        Ok(ObjectHead { version: *version, stamp: row.stamp, part, is_encrypted, customer_key: None })
    }

    /// As [`Objects::open_at`], for a caller that will read from the beginning to the end.
    #[boxed]
    pub async fn open(&self, bucket: &Bucket, key: &str, part: Option<u16>) -> DomainResult<OpenObject> {
        self.open_at(bucket, key, part, Some(0..u64::MAX)).await
    }

    /// Opens an object for GET. It reads the row from a quorum, and uses the first reply to prefetch the first block of
    /// `requested`. That range is relative to the part if one is requested, and may extend past the end. If it is `None`,
    /// nothing is prefetched.
    #[boxed]
    pub async fn open_at(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        requested: Option<Range<u64>>,
    ) -> DomainResult<OpenObject> {
        self.open_for(None, bucket, key, part, requested).await
    }

    /// As [`Objects::open_at`], on behalf of `client` if there is one.
    #[boxed]
    pub async fn open_for(
        &self,
        client: Option<ClientRead<'async_recursion>>,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        requested: Option<Range<u64>>,
    ) -> DomainResult<OpenObject> {
        check_key(key)?;
        let caching = if client.is_some() { Caching::Use } else { Caching::Bypass };
        let read_at = DualInstant::now(&self.rows.env);
        let mut pending = self.rows.store.read_row_early(read_object(bucket, key));
        let first = pending.first().await?;
        let first_row: Option<ObjectRow> = first.as_deref().and_then(|row| decode(row).ok());
        let prefetched =
            requested.zip(first_row.as_ref().and_then(ObjectRow::live)).and_then(|(requested, version)| {
                let (piece, detail) = (first_piece(version, part, requested)?, version.detail.as_ref()?);
                if client.is_some_and(|client| !client.needs(version, &detail.metadata)) {
                    return None;
                }
                let claim = self.blocks.memory.downloads.try_claim(piece.memory())?;
                Some(Fetch::start(&self.blocks, piece, claim, caching))
            });
        let replies = pending.quorum().await?;
        let consistency = Consistency::of(&bucket.row);
        let row = if self.rows.is_too_old_for_write_back(consistency, read_at) {
            // Too much time has passed to write these replies back, so read again.
            Box::pin(self.row(consistency, bucket, key)).await?
        } else {
            // After a layout change, the first reply may not be among those of the quorum.
            let merged = match (first_row, &first) {
                (Some(row), Some(bytes)) if replies.all.first() == Some(&first) => {
                    Some(merge_with(row, bytes, &replies)?)
                }
                _ => merge(&replies)?,
            };
            match merged {
                Some(merged) => self.rows.confirm_row(consistency, read_at, merged, &replies).await?,
                None => None,
            }
        };
        let head = self.head_of(row, key, part)?;
        // The first reply may have been stale. That is safe: the prefetched block is used only if its hash is the
        // expected one.
        Ok(OpenObject { head, source: Source::Stored { blocks: self.blocks.clone(), prefetched, caching } })
    }

    /// Reads an object's metadata without fetching any blocks.
    #[boxed]
    pub async fn head(&self, bucket: &Bucket, key: &str, part: Option<u16>) -> DomainResult<ObjectHead> {
        check_key(key)?;
        self.head_of(self.row(Consistency::of(&bucket.row), bucket, key).await?, key, part)
    }
}
