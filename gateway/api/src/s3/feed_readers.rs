//! Shares one change feed reader per index shard among all ListenBucketNotification clients (listeners) of a gateway.
//!
//! A task reads the feed independently of the listeners and buffers the latest batches. A resumed or slow listener whose cursor
//! precedes the buffer uses a private reader until it has caught up.

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use hayloft_common::env::{BackOff, Env, TaskHandle};
use hayloft_common::schema::feed::Cursor;
use hayloft_common::schema::setting::EventFilter;
use hayloft_common::watch;
use hayloft_gateway_data::{Batch, Feed, Reader, Shard};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits on a shared reader's history. It always keeps its last batch.
const RECENT_BATCHES: usize = 64;
const RECENT_EVENTS: usize = 2000;
/// Events per chunk sent to a listener; bounds a slow client's buffer. Events with the same timestamp (`date`) are never split.
const CHUNK_EVENTS: usize = 64;
/// How many lagging listeners may buffer a whole batch while they send it. Any others re-read the rest of their batch.
const MAX_HELD_BATCHES: usize = 64;
const RETRY: BackOff = BackOff { first: Duration::from_millis(250), longest: Duration::from_secs(5) };

/// The shared readers of a gateway.
pub(super) struct FeedReaders {
    env: Env,
    shared: Mutex<BTreeMap<Shard, Weak<SharedReader>>>,
    held_batch_permits: Arc<Semaphore>,
}

impl FeedReaders {
    pub(super) fn new(env: Env) -> Self {
        Self { env, shared: Mutex::default(), held_batch_permits: Arc::new(Semaphore::new(MAX_HELD_BATCHES)) }
    }

    /// Streams a shard's events that match `filter`, resuming from the cursor `after`, in small batches. `opened` is the cursor that
    /// opening the feed returned. Failed reads are retried.
    pub(super) fn follow(
        &self,
        feed: &Arc<Feed>,
        shard: Shard,
        (opened, after): (Cursor, Cursor),
        filter: Arc<EventFilter>,
    ) -> BoxStream<'static, Batch> {
        let shared = self.join(feed, shard, opened);
        let rewind = shared.recent.borrow().rewind.clone();
        let follower = Follower {
            feed: feed.clone(),
            shard,
            cursor: after,
            filter,
            shared,
            rewind,
            is_ahead: after > opened,
            held_batch: None,
            held_batch_permits: self.held_batch_permits.clone(),
        };
        stream::unfold(follower, |mut follower| async move { Some((follower.next().await, follower)) })
            .boxed()
    }

    fn join(&self, feed: &Arc<Feed>, shard: Shard, opened: Cursor) -> Arc<SharedReader> {
        let mut all = self.shared.lock();
        if let Some(shared) = all.get(&shard).and_then(Weak::upgrade) {
            return shared;
        }
        all.retain(|_, shared| shared.strong_count() > 0);
        let recent = watch::Sender::new(RecentBatches::new(opened));
        let (mut reader, publisher) = (feed.reader(shard, opened), recent.clone());
        let task = self.env.spawn("feed reader", async move {
            loop {
                let batch = read(&mut reader).await;
                publisher.send_modify(|recent| recent.push(batch));
            }
        });
        let shared = Arc::new(SharedReader { recent, task });
        all.insert(shard, Arc::downgrade(&shared));
        shared
    }
}

async fn read(reader: &mut Reader) -> Batch {
    let mut failures = 0u32;
    loop {
        match reader.next().await {
            Ok(batch) => return batch,
            Err(error) => tracing::debug!(%error, "cannot read the change feed for listeners; will retry"),
        }
        failures = failures.saturating_add(1);
        tokio::time::sleep(RETRY.wait(failures)).await;
    }
}

/// The reader shared by a shard's listeners. Its task is aborted when the last listener leaves.
struct SharedReader {
    recent: watch::Sender<RecentBatches>,
    task: TaskHandle,
}

impl Drop for SharedReader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The consecutive batches that follow the cursor `start`.
struct RecentBatches {
    start: Cursor,
    batches: VecDeque<Arc<Batch>>,
    /// The last gap that moved the cursor back, as happens when the nodes are restored from a snapshot. It affects all listeners.
    rewind: Option<Arc<Batch>>,
}

enum Lookup {
    Found(Arc<Batch>),
    /// The shared reader has not passed the cursor yet.
    NotYet,
    /// The cursor is too old for the shared reader, or from another generation of the feed.
    NotBuffered,
}

impl RecentBatches {
    fn new(start: Cursor) -> Self {
        Self { start, batches: VecDeque::new(), rewind: None }
    }

    fn end(&self) -> Cursor {
        self.batches.back().map_or(self.start, |batch| batch.cursor)
    }

    fn push(&mut self, batch: Batch) {
        if batch.cursor <= self.end() {
            *self = Self { start: batch.cursor, batches: VecDeque::new(), rewind: Some(Arc::new(batch)) };
            return;
        }
        let mut events =
            batch.events.len() + self.batches.iter().map(|buffered| buffered.events.len()).sum::<usize>();
        while (events > RECENT_EVENTS || self.batches.len() >= RECENT_BATCHES)
            && let Some(oldest) = self.batches.pop_front()
        {
            events -= oldest.events.len();
            self.start = oldest.cursor;
        }
        self.batches.push_back(Arc::new(batch));
    }

    fn after(&self, cursor: Cursor) -> Lookup {
        if cursor < self.start || cursor.generation != self.end().generation {
            return Lookup::NotBuffered;
        }
        let batch = self.batches.iter().find(|batch| batch.cursor > cursor);
        batch.cloned().map_or(Lookup::NotYet, Lookup::Found)
    }
}

/// One listener's position in one shard.
struct Follower {
    feed: Arc<Feed>,
    shard: Shard,
    cursor: Cursor,
    filter: Arc<EventFilter>,
    shared: Arc<SharedReader>,
    /// The last [`RecentBatches::rewind`] that the listener knows of.
    rewind: Option<Arc<Batch>>,
    /// The client's cursor lies beyond the end of the feed. The listener then uses a private reader, which reports this as a gap.
    is_ahead: bool,
    /// A partly delivered batch from the listener's own reader.
    held_batch: Option<(Batch, OwnedSemaphorePermit)>,
    held_batch_permits: Arc<Semaphore>,
}

impl Follower {
    async fn next(&mut self) -> Batch {
        let (batch, permit) = if let Some((batch, permit)) = self.held_batch.take() {
            (batch, Some(permit))
        } else if let Some(batch) = self.next_shared().await {
            return self.advance(&batch);
        } else {
            let batch = read(&mut self.feed.reader(self.shard, self.cursor)).await;
            (batch, self.held_batch_permits.clone().try_acquire_owned().ok())
        };
        let chunk = self.advance(&batch);
        self.held_batch = permit.filter(|_| self.cursor != batch.cursor).map(|permit| (batch, permit));
        chunk
    }

    async fn next_shared(&mut self) -> Option<Arc<Batch>> {
        if std::mem::take(&mut self.is_ahead) {
            return None;
        }
        let mut recent = self.shared.recent.subscribe();
        loop {
            let (lookup, rewind) = {
                let recent = recent.borrow_and_update();
                (recent.after(self.cursor), recent.rewind.clone())
            };
            if rewind != self.rewind {
                self.rewind.clone_from(&rewind);
                return rewind;
            }
            match lookup {
                Lookup::Found(batch) => return Some(batch),
                Lookup::NotYet => recent.changed().await.ok()?,
                Lookup::NotBuffered => return None,
            }
        }
    }

    fn advance(&mut self, batch: &Batch) -> Batch {
        let chunk = chunk_of(batch, self.cursor, &self.filter);
        self.cursor = chunk.cursor;
        chunk
    }
}

/// Returns the next chunk of matching events past the cursor. Includes the batch's gap unless the cursor has already passed it.
fn chunk_of(batch: &Batch, after: Cursor, filter: &EventFilter) -> Batch {
    let is_new = |date: u64| after.generation != batch.cursor.generation || date > after.date;
    let mut chunk = Batch {
        gap: batch.gap.filter(|gap| batch.events.is_empty() || is_new(gap.to)),
        events: Vec::new(),
        cursor: batch.cursor,
    };
    for event in batch.events.iter().filter(|event| is_new(event.date) && filter.select(event).is_some()) {
        if chunk.events.len() >= CHUNK_EVENTS
            && chunk.events.last().is_some_and(|last| last.date < event.date)
        {
            chunk.cursor.date = event.date - 1;
            break;
        }
        chunk.events.push(event.clone());
    }
    chunk
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::feed::{Cause, Change, ChangeKind, Event};
    use hayloft_common::schema::setting::EventSet;
    use hayloft_common::stamp::Stamp;
    use hayloft_gateway_data::Gap;

    fn at(date: u64) -> Cursor {
        Cursor { generation: 1, date }
    }

    fn batch(dates: impl IntoIterator<Item = u64>, end: u64) -> Batch {
        let event = |date: u64| Event {
            date,
            stamp: Stamp::default(),
            time_ms: 0,
            change: Change {
                kind: ChangeKind::Put,
                key: date.to_string(),
                version: None,
                size: 0,
                etag: String::new(),
            },
            cause: Cause::default(),
        };
        Batch { gap: None, events: dates.into_iter().map(event).collect(), cursor: at(end) }
    }

    fn dates(batch: &Batch) -> Vec<u64> {
        batch.events.iter().map(|event| event.date).collect()
    }

    #[test]
    fn chunks_cover_a_batch_once_and_never_split_a_timestamp() {
        let all = EventFilter { events: EventSet::ALL, ..EventFilter::default() };
        let full_batch =
            Batch { gap: Some(Gap { from: 1, to: 9 }), ..batch((0..300).map(|n| 10 + n / 3), 500) };
        let (mut cursor, mut seen, mut gaps) = (at(1), Vec::new(), 0);
        while cursor != full_batch.cursor {
            let chunk = chunk_of(&full_batch, cursor, &all);
            assert!(chunk.events.len() < CHUNK_EVENTS + 3);
            gaps += usize::from(chunk.gap.is_some());
            seen.extend(dates(&chunk));
            cursor = chunk.cursor;
        }
        assert_eq!((seen, gaps), (dates(&full_batch), 1));
    }

    #[test]
    fn the_cursor_passes_events_that_are_not_selected() {
        let filter = EventFilter { events: EventSet::ALL, suffix: "7".into(), ..EventFilter::default() };
        let chunk = chunk_of(&batch(1..30, 40), at(7), &filter);
        assert_eq!((dates(&chunk), chunk.cursor), (vec![17, 27], at(40)));
    }

    #[test]
    fn a_gap_that_moves_the_cursor_back_is_reported_to_a_listener_that_is_ahead() {
        let mut recent = RecentBatches::new(at(0));
        recent.push(batch([90], 100));
        let rewind = Batch { gap: Some(Gap { from: 100, to: 100 }), ..batch([], 50) };
        recent.push(rewind.clone());
        assert_eq!((recent.rewind.as_deref(), recent.end()), (Some(&rewind), at(50)));
        assert_eq!(chunk_of(&rewind, at(100), &EventFilter::default()), rewind);
    }

    #[test]
    fn a_cursor_before_the_buffered_batches_needs_its_own_reader() {
        let mut recent = RecentBatches::new(at(0));
        assert!(matches!(recent.after(at(0)), Lookup::NotYet));
        for end in [1000, 2000, 3000] {
            recent.push(batch(end - 999..=end, end));
        }
        assert!(matches!(recent.after(at(999)), Lookup::NotBuffered));
        assert!(matches!(recent.after(at(1000)), Lookup::Found(batch) if batch.cursor == at(2000)));
        assert!(matches!(recent.after(at(2000)), Lookup::Found(batch) if batch.cursor == at(3000)));
        assert!(matches!(recent.after(at(3000)), Lookup::NotYet));
        assert!(matches!(recent.after(Cursor { generation: 2, date: 0 }), Lookup::NotBuffered));
    }
}
