//! Reading an object: its head, and then its bytes.
//!
//! Round trips: head 1; open 1, with the first block on its way after the first reply, so first byte in 1 R for any size.

use super::Objects;
use super::row::{check_key, read_object};
use super::types::{ObjectHead, PartView};
use crate::blocks::Blocks;
use crate::blocks::read::{self, Fetch};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::rows::decode;
use crate::rows::moment::Moment;
use crate::rows::read::Reading;
use bytes::Bytes;
use futures::stream::BoxStream;
use hayloft_common::schema::{ObjectRow, ObjectState, ObjectVersion};
use std::ops::Range;
use std::sync::Arc;

/// Reads a range of an object that is not stored here.
type ExternalReader = Box<dyn FnOnce(Range<u64>) -> BoxStream<'static, Result<Bytes, DomainError>> + Send>;

enum Source {
    Stored { blocks: Arc<Blocks>, prefetched: Option<Fetch> },
    External(ExternalReader),
}

/// An object opened for reading: its head, and then any range of its bytes.
pub struct OpenObject {
    pub head: ObjectHead,
    source: Source,
}

impl OpenObject {
    pub(super) fn of(head: ObjectHead, blocks: Arc<Blocks>) -> Self {
        Self { head, source: Source::Stored { blocks, prefetched: None } }
    }

    pub(crate) fn external(head: ObjectHead, reader: ExternalReader) -> Self {
        Self { head, source: Source::External(reader) }
    }

    /// The bytes of `range` (of the whole object; cut at its size), verified. Fails only when every copy of a block
    /// is missing, damaged or out of reach; then the stream ends with the error.
    pub fn read(self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, DomainError>> {
        let range = range.start..range.end.min(self.head.version.size);
        match (self.source, &self.head.version.detail) {
            (Source::External(reader), _) => reader(range),
            (Source::Stored { blocks, prefetched }, Some(detail)) => {
                read::read(blocks, self.head.version.id, &detail.data, range, prefetched)
            }
            (Source::Stored { .. }, None) => Box::pin(futures::stream::empty()),
        }
    }
}

/// Part `number` of an object: its place in it.
fn part_view(version: &ObjectVersion, number: u16) -> Result<PartView, DomainError> {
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

pub(super) fn head_of(
    row: Option<ObjectRow>,
    key: &str,
    part: Option<u16>,
) -> Result<ObjectHead, DomainError> {
    let missing = || DomainError::NoSuchKey { key: key.to_owned() };
    let row = row.ok_or_else(missing)?;
    let ObjectState::Live(version) = row.state else { return Err(missing()) };
    let part = part.map(|number| part_view(&version, number)).transpose()?;
    Ok(ObjectHead { version: *version, stamp: row.stamp, part })
}

impl Objects {
    /// As [`Objects::open_at`] for a reader of everything.
    pub async fn open(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
    ) -> Result<OpenObject, DomainError> {
        self.open_at(bucket, key, part, Some(0..u64::MAX)).await
    }

    /// For GET: reads the row by quorum and, on the strength of the first reply, begins to fetch the first block of `wanted`
    /// (counted from the part's start if a part is asked for; it may end beyond the last byte). `None`: not known;
    /// nothing is fetched early.
    pub async fn open_at(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        wanted: Option<Range<u64>>,
    ) -> Result<OpenObject, DomainError> {
        check_key(key)?;
        let asked = Moment::now(&self.rows.env);
        let mut early = self.rows.store.read_row_early(read_object(bucket, key));
        let first = early.first().await?;
        let guess: Option<ObjectRow> = first.as_deref().and_then(|row| decode(row).ok());
        let prefetched = wanted.clone().and_then(|wanted| self.prefetch(guess.as_ref()?, part, wanted));
        let replies = early.quorum().await?;
        let reading = Reading::of(&bucket.row);
        let row = if self.rows.is_late(reading, asked) {
            Box::pin(self.row(reading, bucket, key)).await?
        } else if guess.is_some() && replies.lasting && replies.all.iter().all(|row| *row == first) {
            guess
        } else {
            Box::pin(self.rows.repaired(reading, asked, &replies)).await?
        };
        let head = head_of(row, key, part)?;
        // A block is named by its hash: if the guess was stale, reading takes the prefetched one only if it is right.
        Ok(OpenObject { head, source: Source::Stored { blocks: self.blocks.clone(), prefetched } })
    }

    fn prefetch(&self, row: &ObjectRow, part: Option<u16>, wanted: Range<u64>) -> Option<Fetch> {
        let version = row.live()?;
        let whole = match part {
            Some(number) => {
                part_view(version, number).map(|part| part.offset..part.offset + part.size).ok()?
            }
            None => 0..version.size,
        };
        let range =
            whole.start.checked_add(wanted.start)?..whole.start.saturating_add(wanted.end).min(whole.end);
        let piece = read::first_piece(&version.detail.as_ref()?.data, range)?;
        let claim = self.blocks.memory.downloads.try_claim(piece.memory())?;
        Some(Fetch::start(&self.blocks, piece, claim))
    }

    /// For HEAD: fetches no data.
    pub async fn head(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
    ) -> Result<ObjectHead, DomainError> {
        check_key(key)?;
        head_of(self.row(Reading::of(&bucket.row), bucket, key).await?, key, part)
    }
}
