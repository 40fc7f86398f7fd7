//! The events that were read for a webhook and are not delivered yet: which to send next, and how far the cursor may move.
//!
//! Events of one object key are sent one at a time, in the order of their sequencers. A failing event is retried without end and
//! holds back its key and the cursor, while other keys continue. This file does no I/O and reads no clock.

use hayloft_common::env::BackOff;
use hayloft_common::schema::feed::Cursor;
use hayloft_common::stamp::Stamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Requests in flight at once.
pub(super) const CONCURRENCY: usize = 16;
/// Reading stops this many events after the oldest undelivered one. It bounds memory, and the duplicates after a restart.
const WINDOW: u64 = 10_000;
const RETRY: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(5) };
/// All sending pauses after each [`CONCURRENCY`] failures in a row, so that a whole backlog is not sent to a target that is down.
const PAUSE: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_secs(8) };

/// Numbers the entries in the order of the feed.
pub(super) type Id = u64;

/// An event's place in the feed and among the writes of its key.
pub(super) struct Position {
    pub(super) key: String,
    pub(super) stamp: Stamp,
    /// Reading from this cursor gives the event again.
    pub(super) before: Cursor,
    /// Reading from this cursor does not.
    pub(super) after: Cursor,
}

struct Entry<T> {
    position: Position,
    item: T,
    failures: u32,
    retry_at: Duration,
}

/// The entries of one key. `current` is ready, in flight or waiting for a retry.
struct Lane {
    current: Id,
    waiting: BTreeSet<(Stamp, Id)>,
}

pub(super) struct Queue<T> {
    entries: BTreeMap<Id, Entry<T>>,
    lanes: BTreeMap<String, Lane>,
    /// Entries that can be sent for the first time.
    ready: BTreeSet<Id>,
    retries: BTreeSet<(Duration, Id)>,
    next_id: Id,
    /// Entries that have failed at least once.
    failing: usize,
    failures_in_a_row: usize,
    paused_until: Duration,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            lanes: BTreeMap::new(),
            ready: BTreeSet::new(),
            retries: BTreeSet::new(),
            next_id: 0,
            failing: 0,
            failures_in_a_row: 0,
            paused_until: Duration::ZERO,
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.entries.first_key_value().is_none_or(|(oldest, _)| self.next_id - oldest < WINDOW)
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failing > 0
    }

    /// The highest cursor that passes no undelivered entry. `None` if the queue is empty.
    pub(super) fn cursor(&self) -> Option<Cursor> {
        self.entries.values().next().map(|oldest| oldest.position.before)
    }

    /// The cursor that passes the oldest entry, if that is failing or waits for a failing entry of its key.
    pub(super) fn skip_to(&self) -> Option<Cursor> {
        let oldest = &self.entries.values().next()?.position;
        let current = self.entries.get(&self.lanes.get(&oldest.key)?.current)?;
        (current.failures > 0).then_some(oldest.after)
    }

    /// Adds the next entry of the feed.
    pub(super) fn push(&mut self, position: Position, item: T) {
        let (id, stamp) = (self.next_id, position.stamp);
        self.next_id += 1;
        if let Some(lane) = self.lanes.get_mut(&position.key) {
            let current = self.entries.get(&lane.current).map_or(stamp, |entry| entry.position.stamp);
            // An earlier write can come later in the feed. It goes first unless the other one was already sent.
            if stamp < current && self.ready.remove(&lane.current) {
                lane.waiting.insert((current, lane.current));
                lane.current = id;
                self.ready.insert(id);
            } else {
                lane.waiting.insert((stamp, id));
            }
        } else {
            self.lanes.insert(position.key.clone(), Lane { current: id, waiting: BTreeSet::new() });
            self.ready.insert(id);
        }
        self.entries.insert(id, Entry { position, item, failures: 0, retry_at: Duration::ZERO });
    }

    /// The entry to send now. The caller reports its result with [`Queue::succeeded`] or [`Queue::failed`].
    pub(super) fn take(&mut self, now: Duration) -> Option<(Id, &T)> {
        if now < self.paused_until {
            return None;
        }
        let is_due = self.retries.first().is_some_and(|(at, _)| *at <= now);
        let id = if self.failures_in_a_row >= CONCURRENCY && !self.ready.is_empty() {
            // The target is down, or it rejects a run of events. The newest event is the least likely to be part of that run.
            self.ready.pop_last()
        } else if is_due {
            self.retries.pop_first().map(|(_, id)| id)
        } else {
            self.ready.pop_first()
        }?;
        self.entries.get(&id).map(|entry| (id, &entry.item))
    }

    /// When [`Queue::take`] has an entry, if nothing else happens.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let due = if self.ready.is_empty() { self.retries.first()?.0 } else { Duration::ZERO };
        Some(due.max(self.paused_until))
    }

    pub(super) fn succeeded(&mut self, id: Id) {
        self.remove(id);
        self.paused_until = Duration::ZERO;
        if std::mem::take(&mut self.failures_in_a_row) >= 2 * CONCURRENCY {
            // An outage has ended, so its events need not wait for their long backoffs.
            for (_, id) in std::mem::take(&mut self.retries) {
                self.schedule(id, Duration::ZERO);
            }
        }
    }

    pub(super) fn failed(&mut self, id: Id, now: Duration, random: u64) {
        // It may have been skipped while it was in flight.
        let Some(entry) = self.entries.get_mut(&id) else { return };
        self.failing += usize::from(entry.failures == 0);
        entry.failures = entry.failures.saturating_add(1);
        let retry_at = now + RETRY.spread(entry.failures, random);
        self.schedule(id, retry_at);
        self.failures_in_a_row += 1;
        if self.failures_in_a_row.is_multiple_of(CONCURRENCY) {
            let rounds = u32::try_from(self.failures_in_a_row / CONCURRENCY).unwrap_or(u32::MAX);
            self.paused_until = now + PAUSE.wait(rounds);
        }
    }

    /// Drops the entries that `cursor` has passed.
    pub(super) fn skip(&mut self, cursor: Cursor) {
        while let Some((&id, oldest)) = self.entries.first_key_value()
            && oldest.position.after <= cursor
        {
            self.remove(id);
        }
    }

    fn schedule(&mut self, id: Id, at: Duration) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.retry_at = at;
            self.retries.insert((at, id));
        }
    }

    fn remove(&mut self, id: Id) {
        let Some(Entry { position, failures, retry_at, .. }) = self.entries.remove(&id) else { return };
        self.failing -= usize::from(failures > 0);
        self.ready.remove(&id);
        self.retries.remove(&(retry_at, id));
        let Some(lane) = self.lanes.get_mut(&position.key) else { return };
        if lane.current != id {
            lane.waiting.remove(&(position.stamp, id));
        } else if let Some((_, next)) = lane.waiting.pop_first() {
            lane.current = next;
            self.ready.insert(next);
        } else {
            self.lanes.remove(&position.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    fn cursor(date: u64) -> Cursor {
        Cursor { generation: 1, date }
    }

    /// Adds an entry whose date is its id plus one.
    fn push(queue: &mut Queue<()>, key: &str, micros: u64) {
        let (stamp, date) = (Stamp { micros, ..Stamp::default() }, queue.next_id + 1);
        queue.push(Position { key: key.into(), stamp, before: cursor(date - 1), after: cursor(date) }, ());
    }

    fn queue_of(keys: &[&str]) -> Queue<()> {
        let mut queue = Queue::new();
        for key in keys {
            push(&mut queue, key, 1);
        }
        queue
    }

    fn take(queue: &mut Queue<()>, now: Duration) -> Option<Id> {
        queue.take(now).map(|(id, ())| id)
    }

    #[test]
    fn a_key_has_one_event_in_flight_in_the_order_of_sequencers() {
        let mut queue = Queue::new();
        for micros in [20, 30, 10] {
            push(&mut queue, "a", micros);
        }
        for (id, date) in [(2, Some(0)), (0, Some(1)), (1, None)] {
            assert_eq!((take(&mut queue, START), take(&mut queue, START)), (Some(id), None));
            queue.succeeded(id);
            assert_eq!(queue.cursor(), date.map(cursor));
        }
        assert!(queue.lanes.is_empty());
    }

    #[test]
    fn other_keys_pass_a_failing_event_up_to_the_window_and_the_cursor_does_not() {
        let mut queue = queue_of(&["failing"]);
        assert_eq!(take(&mut queue, START), Some(0));
        queue.failed(0, START, 0);
        while queue.has_capacity() {
            push(&mut queue, "other", 1);
            let id = take(&mut queue, START).unwrap();
            queue.succeeded(id);
        }
        assert_eq!((queue.next_id, queue.cursor()), (WINDOW, Some(cursor(0))));
        assert_eq!(take(&mut queue, RETRY.first), Some(0));
        queue.succeeded(0);
        assert!(queue.has_capacity() && !queue.is_failing() && queue.cursor().is_none());
    }

    #[test]
    fn retries_back_off_from_a_second_to_five_minutes() {
        let (mut queue, mut now, mut waits) = (queue_of(&["a"]), START, Vec::new());
        for _ in 0..11 {
            assert_eq!(take(&mut queue, now), Some(0));
            queue.failed(0, now, 0);
            assert_eq!(take(&mut queue, now), None);
            let due = queue.next_due().unwrap();
            waits.push(due.saturating_sub(now).as_secs());
            now = due;
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
    }

    #[test]
    fn a_target_that_is_down_gets_few_requests_and_its_backlog_at_once_when_it_is_back() {
        let (mut queue, mut now, mut requests) = (Queue::new(), START, 0);
        for key in 0..500 {
            push(&mut queue, &key.to_string(), 1);
        }
        while now < Duration::from_hours(1) {
            while let Some(id) = take(&mut queue, now) {
                queue.failed(id, now, 0);
                requests += 1;
            }
            now = queue.next_due().unwrap();
        }
        assert!(requests < 3 * 3600, "{requests}");
        while let Some(id) = take(&mut queue, now) {
            queue.succeeded(id);
        }
        assert_eq!(queue.cursor(), None);
    }

    #[test]
    fn skipping_a_failing_event_releases_its_key() {
        let mut queue = queue_of(&["a", "a"]);
        assert_eq!((take(&mut queue, START), queue.skip_to()), (Some(0), None));
        queue.failed(0, START, 0);
        queue.skip(queue.cursor().unwrap());
        assert_eq!(queue.skip_to(), Some(cursor(1)));
        queue.skip(cursor(1));
        assert!(!queue.is_failing());
        assert_eq!((take(&mut queue, RETRY.longest), take(&mut queue, RETRY.longest)), (Some(1), None));
        queue.skip(cursor(2));
        queue.failed(1, START, 0);
        assert_eq!((queue.is_failing(), queue.next_due()), (false, None));
    }
}
