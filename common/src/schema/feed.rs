//! The rows of a change feed: its events, its watermarks and the cursors of its subscribers (`common/docs/change-feed.md`). Each index
//! shard (a part of a bucket's object metadata) has its own feed. A position in a feed is called a *date*.
//!
//! All of these rows have the shard's partition key, so they live on the nodes that hold its objects.

use super::{Row, RowError, TableId, ensure, index_partition_key};
use crate::codec::Format;
use crate::crypt::Sealed;
use crate::id::BucketId;
use crate::stamp::{MAX_MICROS, Stamp};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The longest name of a subscriber, in bytes.
pub const MAX_SUBSCRIBER: usize = 128;

/// What a write did to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ChangeKind {
    Put,
    Copy,
    CompleteUpload,
    /// A migration copied the object from its origin. The object was already visible to clients.
    Import,
    /// The object was deleted or, if the change names a version, that version was deleted permanently.
    Delete,
    DeleteMarker,
    /// The object's tags, ACL or Object Lock settings changed.
    Metadata,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Change {
    pub kind: ChangeKind,
    pub key: String,
    /// The S3 version ID. `None` in a bucket without versioning.
    pub version: Option<String>,
    pub size: u64,
    /// The `ETag` without quotes. It is empty for deletions, except when the version `null` was deleted while it was the current object.
    pub etag: String,
}

/// The request that caused a write. Unknown fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause {
    /// The name of the S3 operation, or [`Cause::LIFECYCLE`].
    pub operation: String,
    pub access_key: String,
    pub request_id: String,
    pub address: String,
    /// Another cluster's replication made the write.
    pub is_replica: bool,
}

impl Cause {
    pub const LIFECYCLE: &str = "Lifecycle";
}

/// One write, as readers of the feed get it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The event's position in the feed. It is close to the cluster time in microseconds, but nothing relies on that.
    pub date: u64,
    /// Orders the writes of one key.
    pub stamp: Stamp,
    pub time_ms: u64,
    pub change: Change,
    pub cause: Cause,
}

impl Event {
    /// The stamp as text that sorts in the same order.
    pub fn sequencer(&self) -> String {
        format!("{:016X}{:016X}", self.stamp.micros, self.stamp.writer)
    }
}

/// A position in a feed: every event up to `date` has been seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// See [`Watermarks::generation`].
    pub generation: u64,
    pub date: u64,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.generation, self.date)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a cursor of a change feed")]
pub struct InvalidCursor;

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let (generation, date) = text.split_once('-').ok_or(InvalidCursor)?;
        let number = |text: &str| text.parse().ok().filter(|n| *n <= MAX_MICROS).ok_or(InvalidCursor);
        Ok(Self { generation: number(generation)?, date: number(date)? })
    }
}

/// The watermarks of a feed. Every field only increases, and all but `generation` are feed positions ([`Event::date`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermarks {
    /// Rises by one when the feed is opened or closed, so it is odd while the feed is open.
    pub generation: u64,
    /// Readers may already have read up to this position. An event that arrives at or below it is late, and must be sent again.
    pub fence: u64,
    /// Readers may have delivered tentative events up to this position, so those events can no longer be withdrawn.
    pub resolved: u64,
    /// Events up to this position are no longer retained. A reader whose cursor is below it reports a gap.
    pub trimmed: u64,
    /// Nodes delete the events up to this date. It rises only after `trimmed` has risen on a write quorum.
    pub dropped: u64,
}

impl Watermarks {
    pub fn is_open(&self) -> bool {
        self.generation % 2 == 1
    }

    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    #[must_use]
    pub fn merged(self, other: Self) -> Self {
        Self {
            generation: self.generation.max(other.generation),
            fence: self.fence.max(other.fence),
            resolved: self.resolved.max(other.resolved),
            trimmed: self.trimmed.max(other.trimmed),
            dropped: self.dropped.max(other.dropped),
        }
    }
}

/// The part of an event that storage nodes do not need.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventBody {
    Plain { time_ms: u64, change: Change, cause: Cause },
    Sealed(Sealed),
}

/// The commit state of an event. A merge keeps the later variant; between equal variants, the body under the newer encryption key wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventState {
    /// The event was sent together with a write attempt, which may not have taken effect.
    Tentative(EventBody),
    /// The event was sent separately, after the write took effect.
    Committed(EventBody),
    /// The attempt did not take effect, or a committed event replaces this one.
    Withdrawn,
}

impl EventState {
    pub fn body(&self) -> Option<&EventBody> {
        match self {
            Self::Tentative(body) | Self::Committed(body) => Some(body),
            Self::Withdrawn => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedEntry {
    Marks(Watermarks),
    Cursor { subscriber: String, cursor: Cursor },
    Event { date: u64, stamp: Stamp, state: EventState },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRow {
    pub bucket: BucketId,
    pub shard: u16,
    pub entry: FeedEntry,
}

impl FeedRow {
    /// The sort key of the watermarks row.
    pub const WATERMARKS_KEY: &[u8] = &[0];
    const CURSOR_PREFIX: u8 = 1;
    const EVENT_PREFIX: u8 = 2;

    pub fn cursor_key(subscriber: &str) -> Vec<u8> {
        [&[Self::CURSOR_PREFIX], subscriber.as_bytes()].concat()
    }

    /// The start of the sort keys of the events of one date.
    pub fn date_key(date: u64) -> Vec<u8> {
        [&[Self::EVENT_PREFIX][..], &date.to_be_bytes()].concat()
    }

    /// The date in an event's sort key. `None` for other rows.
    pub fn date_in(sort_key: &[u8]) -> Option<u64> {
        let date = sort_key.strip_prefix(&[Self::EVENT_PREFIX])?.first_chunk()?;
        Some(u64::from_be_bytes(*date))
    }

    pub fn watermarks(&self) -> Option<Watermarks> {
        match self.entry {
            FeedEntry::Marks(marks) => Some(marks),
            _ => None,
        }
    }
}

impl Format for FeedRow {
    const NAME: &'static str = "feed row";
}

impl Row for FeedRow {
    const TABLE: TableId = TableId::Feed;
    const MAX_SIZE: usize = 8 << 10;

    fn partition_key(&self) -> Vec<u8> {
        index_partition_key(&self.bucket, self.shard)
    }

    fn sort_key(&self) -> Vec<u8> {
        match &self.entry {
            FeedEntry::Marks(_) => Self::WATERMARKS_KEY.to_vec(),
            FeedEntry::Cursor { subscriber, .. } => Self::cursor_key(subscriber),
            FeedEntry::Event { date, stamp, .. } => {
                [&Self::date_key(*date)[..], &stamp.micros.to_be_bytes(), &stamp.writer.to_be_bytes()]
                    .concat()
            }
        }
    }

    fn merge(&mut self, other: &Self) {
        match (&mut self.entry, &other.entry) {
            (FeedEntry::Marks(ours), FeedEntry::Marks(theirs)) => *ours = ours.merged(*theirs),
            (FeedEntry::Cursor { cursor: ours, .. }, FeedEntry::Cursor { cursor: theirs, .. }) => {
                *ours = (*ours).max(*theirs);
            }
            (FeedEntry::Event { state: ours, .. }, FeedEntry::Event { state: theirs, .. })
                if theirs > ours =>
            {
                ours.clone_from(theirs);
            }
            // Rows with the same keys are of the same kind.
            _ => {}
        }
    }

    fn stamp(&self) -> Option<Stamp> {
        None
    }

    /// Events are deleted by date ([`Watermarks::dropped`]) and leave no tombstones.
    fn is_live(&self) -> bool {
        true
    }

    fn validate(&self) -> Result<(), RowError> {
        let highest = match &self.entry {
            FeedEntry::Marks(Watermarks { generation, fence, resolved, trimmed, dropped }) => {
                *generation.max(fence).max(resolved).max(trimmed).max(dropped)
            }
            FeedEntry::Cursor { subscriber, cursor } => {
                ensure(Self::TABLE, subscriber.len() <= MAX_SUBSCRIBER, "length of a subscriber's name")?;
                cursor.generation.max(cursor.date)
            }
            FeedEntry::Event { date, stamp, .. } => stamp.micros.max(*date),
        };
        ensure(Self::TABLE, highest <= MAX_MICROS, "date too far in the future")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(entry: FeedEntry) -> FeedRow {
        FeedRow { bucket: BucketId([1; 16]), shard: 0, entry }
    }

    fn event(date: u64, state: EventState) -> FeedRow {
        row(FeedEntry::Event { date, stamp: Stamp { micros: u64::MAX / 4 - date, writer: 0 }, state })
    }

    fn merged(a: &FeedRow, b: &FeedRow) -> FeedRow {
        let mut row = a.clone();
        row.merge(b);
        row
    }

    #[test]
    fn merge_prefers_withdrawal_then_newer_key_generation() {
        let change =
            Change { kind: ChangeKind::Put, key: "k".into(), version: None, size: 1, etag: "e".into() };
        let sealed = |bytes: [u8; 3]| EventState::Tentative(EventBody::Sealed(Sealed(bytes.to_vec().into())));
        let ascending = [
            EventState::Tentative(EventBody::Plain { time_ms: 1, change, cause: Cause::default() }),
            sealed([0, 1, 255]),
            sealed([0, 2, 0]),
            EventState::Withdrawn,
        ]
        .map(|state| event(5, state));
        for (i, lower) in ascending.iter().enumerate() {
            for higher in &ascending[i..] {
                assert_eq!((&merged(lower, higher), &merged(higher, lower)), (higher, higher));
            }
        }
    }

    #[test]
    fn watermarks_and_cursors_only_advance() {
        let a = Watermarks { generation: 1, fence: 9, resolved: 2, trimmed: 4, dropped: 0 };
        let b = Watermarks { generation: 2, fence: 5, resolved: 3, trimmed: 1, dropped: 1 };
        let both = Watermarks { generation: 2, fence: 9, resolved: 3, trimmed: 4, dropped: 1 };
        assert_eq!(merged(&row(FeedEntry::Marks(a)), &row(FeedEntry::Marks(b))).watermarks(), Some(both));
        let cursor = |generation, date| {
            row(FeedEntry::Cursor { subscriber: "s".into(), cursor: Cursor { generation, date } })
        };
        assert_eq!(merged(&cursor(3, 1), &cursor(1, 9)), cursor(3, 1));
    }

    #[test]
    fn events_sort_by_date_after_all_other_rows() {
        let cursor = FeedRow::cursor_key("\u{10ffff}");
        let [early, late] = [255, 256].map(|date| event(date, EventState::Withdrawn).sort_key());
        assert!(FeedRow::WATERMARKS_KEY < &cursor[..] && cursor < early && early < late);
        assert_eq!([&cursor, &late].map(|key| FeedRow::date_in(key)), [None, Some(256)]);
    }

    #[test]
    fn cursor_round_trips_and_invalid_text_is_rejected() {
        let cursor = Cursor { generation: 3, date: 1_800_000_000_000_000 };
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
        for text in ["", "3", "3-", "-3", "a-b", "1-2-3", "1-18446744073709551615"] {
            assert_eq!(text.parse::<Cursor>(), Err(InvalidCursor), "{text}");
        }
    }
}
