//! The replica's side of a change feed: storing the events of a write, reading and counting them, and deleting old ones
//! (`common/docs/change-feed.md`).
//!
//! A feed is a bucket's log of write events. Its *watermarks* are timestamps that only increase: the log is closed up to `fence`, and events up to
//! `dropped` may be deleted.

use super::apply::WriteKind;
use super::stored::{self, Source, Stored};
use super::{Overlay, Tables, TablesError, key, read::PAGE_BYTES};
use crate::meta::{Batch, Direction, Engine, KeyRange, MetaError, Space, Step, View};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::schema::feed::{FeedEntry, FeedRow, Watermarks};
use hayloft_common::schema::{ObjectRow, TableId};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::feed::{
    CountEvents, EventCount, EventPage, ReadEvents, Shard, StoredEvent, Watched,
};
use hayloft_proto_rpc::message::table::RowBytes;

const FEED: Space = Space::Table(TableId::Feed);
/// The most events that one request counts: about 50 ms.
const MAX_COUNT: u64 = 100_000;

fn timestamp_of(key: &[u8]) -> u64 {
    key::split(key).and_then(|(_, sort_key)| FeedRow::date_in(sort_key)).unwrap_or_default()
}

impl Tables {
    /// The watermarks of the feed with this partition key. They are zero if it has never been opened.
    pub fn feed_watermarks(
        &self,
        overlay: &Overlay<'_>,
        partition_key: &[u8],
    ) -> Result<Watermarks, TablesError> {
        self.load_watermarks(overlay, partition_key)
    }

    fn load_watermarks(
        self,
        source: &(impl Source + ?Sized),
        partition_key: &[u8],
    ) -> Result<Watermarks, TablesError> {
        let key = self.key(partition_key, FeedRow::WATERMARKS_KEY);
        let row = stored::load::<FeedRow>(source, key.as_bytes())?;
        Ok(row.and_then(|(row, _)| row.watermarks()).unwrap_or_default())
    }

    /// Stores the events of a client's write. An event below the fence is stored too; the gateway sees from the returned watermarks that it was
    /// late.
    pub fn store_events(
        &self,
        overlay: &mut Overlay<'_>,
        events: &[RowBytes],
        now_ms: u64,
    ) -> Result<(), TablesError> {
        for event in events {
            self.apply_row::<FeedRow>(overlay, WriteKind::Accept, &event.bytes, now_ms)?;
        }
        Ok(())
    }

    /// Whether a feed row with these keys is an event that has been dropped, and must not come back.
    pub(super) fn is_dropped(
        self,
        overlay: &Overlay<'_>,
        partition_key: &[u8],
        sort_key: &[u8],
    ) -> Result<bool, TablesError> {
        let Some(timestamp) = FeedRow::date_in(sort_key) else { return Ok(false) };
        Ok(timestamp <= self.load_watermarks(overlay, partition_key)?.dropped)
    }

    /// The key range of the events with timestamps in `(after, until]`.
    fn time_range(self, partition_key: &[u8], after: u64, until: u64) -> KeyRange {
        let [from, to] =
            [after, until.max(after)].map(|timestamp| FeedRow::date_key(timestamp.saturating_add(1)));
        self.rows_between(partition_key, &from, Some(&to))
    }

    fn first_timestamp(
        view: &dyn View,
        range: &KeyRange,
        direction: Direction,
    ) -> Result<Option<u64>, MetaError> {
        let mut timestamp = None;
        view.scan(FEED, range, direction, &mut |key, _| {
            timestamp = Some(timestamp_of(key));
            Step::Stop
        })?;
        Ok(timestamp)
    }

    fn newest_timestamp(
        self,
        view: &dyn View,
        partition_key: &[u8],
        marks: Watermarks,
    ) -> Result<u64, MetaError> {
        let range = self.time_range(partition_key, marks.dropped, u64::MAX);
        Ok(Self::first_timestamp(view, &range, Direction::Reverse)?.unwrap_or_default())
    }

    /// Reads a page of events. The caller must commit the watermarks in `read.raise` before it takes `view`.
    pub fn read_events(&self, view: &dyn View, read: &ReadEvents) -> Result<EventPage, TablesError> {
        let partition_key = read.shard.partition_key();
        let marks = self.load_watermarks(view, &partition_key)?;
        let (mut events, mut end) = (Vec::new(), read.raise.fence);
        let (mut bytes, mut last, mut failed) = (0, 0, None);
        let range = self.time_range(&partition_key, read.after, end);
        view.scan(FEED, &range, Direction::Forward, &mut |key, value| {
            let (timestamp, is_full) =
                (timestamp_of(key), events.len() >= read.limit.max(1) as usize || bytes >= PAGE_BYTES);
            if is_full && timestamp > last {
                end = last;
                return Step::Stop;
            }
            last = timestamp;
            match Stored::parse(TableId::Feed, key, value) {
                Ok(Stored { short, direct, .. }) => {
                    bytes += short.len();
                    events.push(StoredEvent { row: short.to_vec().into(), is_direct: direct });
                    Step::Next
                }
                Err(error) => {
                    failed = Some(error);
                    Step::Stop
                }
            }
        })?;
        let newest = self.newest_timestamp(view, &partition_key, marks)?;
        failed.map_or(Ok(EventPage { events, end, newest, marks }), Err)
    }

    pub fn count_events(&self, view: &dyn View, query: &CountEvents) -> Result<EventCount, TablesError> {
        let partition_key = query.shard.partition_key();
        let marks = self.load_watermarks(view, &partition_key)?;
        let range = self.time_range(&partition_key, query.after.max(marks.trimmed), query.until);
        let (mut count, mut next) = (0, None);
        view.scan(FEED, &range, Direction::Reverse, &mut |key, _| {
            if count >= query.limit.min(MAX_COUNT) {
                next = Some(timestamp_of(key));
                return Step::Stop;
            }
            count += 1;
            Step::Next
        })?;
        Ok(EventCount {
            count,
            next,
            oldest: Self::first_timestamp(view, &range, Direction::Forward)?,
            marks,
        })
    }

    /// The keyspace and key whose changes a watcher waits for. For events, the key is the one that all rows of the shard begin with.
    pub fn watched_key(&self, shard: Shard, watched: &Watched) -> (Space, Vec<u8>) {
        let (space, sort_key) = match watched {
            Watched::Events => (FEED, Vec::new()),
            Watched::Object { key } => (Space::Table(TableId::Object), ObjectRow::current_key(key)),
        };
        (space, self.key(&shard.partition_key(), &sort_key).as_bytes().to_vec())
    }

    pub fn watched_value(
        &self,
        view: &dyn View,
        shard: Shard,
        watched: &Watched,
    ) -> Result<Stamp, TablesError> {
        if *watched == Watched::Events {
            let partition_key = shard.partition_key();
            let micros =
                self.newest_timestamp(view, &partition_key, self.load_watermarks(view, &partition_key)?)?;
            return Ok(Stamp { micros, writer: 0 });
        }
        let (space, key) = self.watched_key(shard, watched);
        let Some(value) = view.get(space, &key)? else { return Ok(Stamp::ZERO) };
        Ok(Stored::parse(TableId::Object, &key, &value)?.decode_short::<ObjectRow>(&key)?.stamp)
    }

    /// The keys of up to `limit` events with timestamps up to `until`, starting at the stored key `from`.
    pub fn events_until(
        &self,
        view: &dyn View,
        partition_key: &[u8],
        until: u64,
        from: Option<&Bytes>,
        limit: usize,
    ) -> Result<Vec<Bytes>, TablesError> {
        let mut range = self.time_range(partition_key, 0, until);
        range.from = from.map_or(range.from, |from| from.to_vec());
        let mut keys = Vec::new();
        view.scan(FEED, &range, Direction::Forward, &mut |key, _| {
            keys.push(key.clone());
            if keys.len() < limit { Step::Next } else { Step::Stop }
        })?;
        Ok(keys)
    }

    /// Deletes the events at these stored keys, if their feed's `dropped` watermark covers them.
    pub fn drop_events(&self, overlay: &mut Overlay<'_>, keys: &[Bytes]) -> Result<(), TablesError> {
        for key in keys {
            let Some(((partition_key, sort_key), value)) = key::split(key).zip(overlay.get(FEED, key)?)
            else {
                continue;
            };
            if self.is_dropped(overlay, partition_key, sort_key)? {
                let hash = Stored::parse(TableId::Feed, key, &value)?.hash;
                self.leaf_index().row_removed(
                    overlay,
                    TableId::Feed,
                    self.partition(partition_key),
                    key,
                    hash,
                )?;
                overlay.delete(FEED, key.clone());
            }
        }
        Ok(())
    }
}

/// Resets the fences of all feeds, to inject the simulator's bug `FenceNotDurable`. The stored row hashes are unchanged, so anti-entropy does not
/// repair the fences.
pub fn forget_fences(engine: &dyn Engine) -> Result<(), MetaError> {
    let mut batch = Batch::new();
    engine.snapshot().for_each(FEED, &KeyRange::all(), &mut |key, value| {
        if let Ok(stored) = Stored::parse(TableId::Feed, key, value)
            && let Ok(mut row) = stored.decode_short::<FeedRow>(key)
            && let FeedEntry::Marks(marks) = &mut row.entry
        {
            marks.fence = 0;
            batch.put(
                FEED,
                key.clone(),
                [&value[..value.len() - stored.short.len()], &codec::encode(&row)].concat(),
            );
        }
    })?;
    engine.commit(batch, true)
}
