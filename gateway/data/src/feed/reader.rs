//! Reads the change feed events of one index shard in order of their timestamps, called dates (`common/docs/change-feed.md`,
//! "Reading").
//!
//! Before it delivers events up to a date, the reader *fences* that date: it raises a watermark, so that writers must date new
//! events above it. Fencing never depends on the wall clock. The reader records when it first observed each date, and fences that
//! date after a delay.

use super::client::{Feed, merged_watermarks, read_object};
use super::page::{self, Merged};
use crate::error::DomainError;
use crate::invalidation::Mark;
use crate::store::feed::{Wake, Watch};
use hayloft_common::boxed;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::feed::{Cursor, Event, Watermarks};
use hayloft_common::schema::{TableId, placement_hash_of};
use hayloft_common::stamp::Stamp;
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto::message::feed::{ReadEvents, Shard, Watched};
use hayloft_proto::message::table::{RowBytes, WriteMode};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

const PAGE_EVENTS: u32 = 1000;
/// The page size while an undecided event blocks the reader, which then asks for the same events again and again.
const BLOCKED_PAGE_EVENTS: u32 = 16;
/// The minimum time between two reads, unless there is a backlog. Each read that raises the fence costs a disk sync.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(250);
/// How long the writer of an undecided event has to withdraw it.
const RESOLVE_DELAY: Duration = Duration::from_secs(20);
/// The minimum and maximum that [`Backoff`] adds to the fence delay, and how long the increase lasts.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(8);
const BACKOFF_LIFETIME: Duration = Duration::from_mins(1);
const MAX_RECENT_CHANGES: usize = 256;
/// After this many watch timeouts without a change, the reader reads anyway, to detect a closed feed.
const MAX_IDLE_WAITS: usize = 2;

/// Events between these dates may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub from: u64,
    pub to: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// A range of possibly lost events that precedes `events`.
    pub gap: Option<Gap>,
    /// In order of their dates. Empty if only the cursor has moved.
    pub events: Vec<Event>,
    /// Where to resume once this batch is processed.
    pub cursor: Cursor,
}

/// Each increase of the newest event date, with the monotonic time at which it was observed. Oldest first.
#[derive(Debug, Default)]
struct ObservedDates(VecDeque<(Duration, u64)>);

impl ObservedDates {
    fn record(&mut self, now: Duration, date: u64) {
        if date > self.newest() {
            self.0.push_back((now, date));
        }
        while self.0.get(1).is_some_and(|(at, _)| *at + RESOLVE_DELAY <= now) {
            self.0.pop_front();
        }
    }

    fn newest(&self) -> u64 {
        self.0.back().map_or(0, |(_, date)| *date)
    }

    /// The newest date that was known `age` ago.
    fn as_of(&self, now: Duration, age: Duration) -> u64 {
        self.0.iter().rfind(|(at, _)| *at + age <= now).map_or(0, |(_, date)| *date)
    }
}

/// Lengthens the fence delay for a writer whose events reach one node much later than another. The reader would otherwise see each
/// of them on the first node, and fence it on the second before it arrives there. The reader detects such a writer because it
/// announces the same change repeatedly.
#[derive(Debug, Default)]
struct Backoff {
    recent: VecDeque<(Stamp, Hash)>,
    extra: Duration,
    until: Duration,
}

impl Backoff {
    fn record(&mut self, now: Duration, stamp: Stamp, key: &str) {
        let change = (stamp, Hash::of(key.as_bytes()));
        let repeats = self.recent.iter().filter(|seen| **seen == change).count();
        // One duplicate is normal, because a writer resends any event that arrived behind the fence.
        if repeats > 1 {
            let doubled = 2 * self.extra(now);
            (self.extra, self.until) = (doubled.clamp(MIN_BACKOFF, MAX_BACKOFF), now + BACKOFF_LIFETIME);
        }
        if self.recent.len() == MAX_RECENT_CHANGES {
            self.recent.pop_front();
        }
        self.recent.push_back(change);
    }

    /// Records that the reader fenced an event which had reached only a node outside its quorum. The event's change is unknown, so
    /// all such events count as repetitions of the same change.
    fn record_unseen(&mut self, now: Duration) {
        self.record(now, Stamp::ZERO, "");
    }

    fn extra(&self, now: Duration) -> Duration {
        if now < self.until { self.extra } else { Duration::ZERO }
    }
}

pub struct Reader {
    feed: Arc<Feed>,
    shard: Shard,
    cursor: Cursor,
    /// The highest watermarks that any node has reported.
    marks: Watermarks,
    observed: ObservedDates,
    backoff: Backoff,
    is_blocked: bool,
    /// When the last read began. `None` if the next one need not wait.
    read_at: Option<Duration>,
    /// Taken before the last read.
    mark: Option<Mark>,
    watch: Box<dyn Watch>,
}

impl Feed {
    /// Reads the events after a cursor.
    pub fn reader(self: &Arc<Self>, shard: Shard, after: Cursor) -> Reader {
        Reader::new(self.clone(), shard, after)
    }
}

impl Reader {
    fn new(feed: Arc<Feed>, shard: Shard, cursor: Cursor) -> Self {
        let (watch, observed) = (feed.store.feeds().watch(shard, Watched::Events), ObservedDates::default());
        Self {
            feed,
            shard,
            cursor,
            marks: Watermarks::default(),
            observed,
            backoff: Backoff::default(),
            is_blocked: false,
            read_at: None,
            mark: None,
            watch,
        }
    }

    /// Waits until the cursor can move. Cancel-safe. After an error, the caller backs off and calls it again.
    #[boxed]
    pub async fn next(&mut self) -> Result<Batch, DomainError> {
        loop {
            self.wait().await;
            if let Some(batch) = self.read().await? {
                self.cursor = batch.cursor;
                return Ok(batch);
            }
        }
    }

    async fn wait(&mut self) {
        let Some(read_at) = self.read_at else { return };
        for _ in 0..MAX_IDLE_WAITS {
            if self.observed.newest() > self.cursor.date {
                break;
            }
            match self.watch.wait(Stamp { micros: self.cursor.date, writer: u64::MAX }).await {
                Wake::Changed(newest) => self.observed.record(self.feed.env.now(), newest.micros),
                Wake::Quiet => {
                    if let Some(mark) = self.mark.as_ref().filter(|mark| mark.is_unchanged()) {
                        return mark.changed().await;
                    }
                }
                Wake::Unknown => break,
            }
        }
        tokio::time::sleep((read_at + MIN_READ_INTERVAL).saturating_sub(self.feed.env.now())).await;
    }

    fn request(&self, now: Duration) -> ReadEvents {
        let delay = *self.feed.fence_delay.lock() + self.backoff.extra(now);
        let fence = self.marks.fence.max(self.observed.as_of(now, delay));
        // Events up to the `resolved` watermark can no longer be withdrawn, which hurts slow writers, so advance it only when blocked.
        let overdue = if self.is_blocked { self.observed.as_of(now, RESOLVE_DELAY) } else { 0 };
        let raise = Watermarks { fence, resolved: self.marks.resolved.max(overdue), ..Watermarks::default() };
        let limit = if self.is_blocked { BLOCKED_PAGE_EVENTS } else { PAGE_EVENTS };
        ReadEvents { shard: self.shard, raise, after: self.cursor.date, limit }
    }

    /// Fences and reads one page. `None` if the cursor cannot move yet.
    async fn read(&mut self) -> Result<Option<Batch>, DomainError> {
        let began = self.feed.env.now();
        let request = self.request(began);
        let mark = self.feed.changes.mark_feeds([self.shard]);
        let pages = self.feed.store.feeds().read_events(request.clone()).await?;
        let (marks, newest) = merged_watermarks(&pages);
        self.marks = self.marks.merged(marks);
        self.observed.record(self.feed.env.now(), newest);
        if let Some(batch) = self.gap().await? {
            self.read_at = None;
            return Ok(Some(batch));
        }
        let Merged { events, end, is_blocked, minority } = page::merge(&request, &pages)?;
        for (key, node) in minority {
            self.repair_row(&key, node).await?;
        }
        for event in &events {
            self.backoff.record(began, event.stamp, &event.change.key);
        }
        if end > self.cursor.date && end > newest && end <= self.observed.newest() {
            self.backoff.record_unseen(began);
        }
        (self.is_blocked, self.mark) = (is_blocked, Some(mark));
        let has_backlog =
            !is_blocked && end < self.marks.fence && (end > request.after || end == request.raise.fence);
        self.read_at = (!has_backlog).then_some(began);
        Ok((end > self.cursor.date).then_some(Batch {
            gap: None,
            events,
            cursor: Cursor { date: end, ..self.cursor },
        }))
    }

    /// Returns a batch that reports a gap if the watermarks show that events may have been lost.
    async fn gap(&self) -> Result<Option<Batch>, DomainError> {
        let (from, marks) = (self.cursor.date, self.marks);
        // A cursor above the fence belongs to another feed, or the nodes were restored from an older snapshot.
        let (cursor, to) =
            if marks.generation != self.cursor.generation || !marks.is_open() || from > marks.fence {
                let cursor = self.feed.open_above(self.shard, marks).await?;
                (cursor, cursor.date.max(from).max(self.feed.env.clock.wall_micros()))
            } else if marks.trimmed > from {
                (Cursor { date: marks.trimmed, ..self.cursor }, marks.trimmed)
            } else {
                return Ok(None);
            };
        Ok(Some(Batch { gap: Some(Gap { from, to }), events: Vec::new(), cursor }))
    }

    /// Copies an object's row from `node` to a write quorum, so that a subscriber that reads the key sees the write behind the event.
    async fn repair_row(&self, key: &str, node: NodeId) -> Result<(), DomainError> {
        let (store, read) = (&self.feed.store, read_object(self.shard, key));
        let (placement, began) = (placement_hash_of(&read.partition_key), self.feed.env.now());
        let row = store.feeds().read_row_at(node, &read).await;
        if let Some(bytes) = row.filter(|_| self.feed.env.now().saturating_sub(began) < REPAIR_MAX_AGE) {
            store
                .write_rows(placement, WriteMode::Merge, vec![RowBytes { table: TableId::Object, bytes }])
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observed_dates_keep_a_bounded_history() {
        let (mut observed, seconds) = (ObservedDates::default(), Duration::from_secs);
        for second in 1..=100 {
            observed.record(seconds(second), 10 * second);
            observed.record(seconds(second), 5);
        }
        let known = [0, 1, RESOLVE_DELAY.as_secs()].map(|age| observed.as_of(seconds(100), seconds(age)));
        assert_eq!((known, observed.0.len()), ([1000, 990, 800], 21));
    }
}
