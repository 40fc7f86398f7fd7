//! The events that were read for a webhook and are not delivered yet: which to send next, and how far the cursor may move.
//!
//! Events of one object key are sent one at a time, in the order of their sequencers. A failing event is retried, and holds back
//! its key and the cursor while other keys continue. This file does no I/O and reads no clock.
//!
//! An HTTP status cannot distinguish a bad event from a misconfigured receiver. An event is therefore a *poison event* only if the receiver
//! accepted another event between two of its rejections. Only such an event stops blocking its key, and is eventually dropped.

use hayloft_common::env::BackOff;
use hayloft_common::schema::feed::Cursor;
use hayloft_common::stamp::Stamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Requests in flight at once.
pub(super) const CONCURRENCY: usize = 16;
/// Reading stops this many events after the oldest undelivered one. It bounds memory, and the duplicates after a restart.
/// If the oldest one was rejected, only undelivered events count towards the limit.
const WINDOW: u64 = 10_000;
const RETRY: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(5) };
/// All sending pauses after each [`CONCURRENCY`] failures in a row, so that a whole backlog is not sent to a target that is down.
const PAUSE: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_secs(8) };

/// After this many rejections, a poison event no longer holds back its key.
const DETACH_REJECTIONS: u32 = 5;
/// Rejections required before a drop. High enough that a receiver which fails at random does not cause one.
const DROP_REJECTIONS: u32 = 20;
/// How long an operator has to fix the receiver before a poison event is dropped.
const DROP_AFTER: Duration = Duration::from_hours(24);
/// Replaces [`DROP_AFTER`] once a [`WINDOW`] of events has followed the rejected one, because a restart would resend them all.
const DROP_AFTER_IF_BUSY: Duration = Duration::from_hours(1);

/// Why an entry was not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The throttle decides when to retry.
    RateLimited,
    /// The event itself may be the cause.
    Rejected,
    Unavailable,
}

/// Numbers the entries in the order of the feed.
pub(super) type Id = u64;

/// An event's place in the feed and among the writes of its key.
pub(super) struct Position {
    pub(super) key: String,
    pub(super) stamp: Stamp,
    /// Reading from this cursor gives the event again.
    pub(super) before: Cursor,
    /// Reading from this cursor skips the event.
    pub(super) after: Cursor,
}

struct Entry<T> {
    position: Position,
    item: T,
    failures: u32,
    retry_at: Duration,
    /// The sequence number of the entry's in-flight request, if any.
    request: Option<u64>,
    /// How many times the entry has failed as a [`Queue::probe`].
    probes: u32,
    rejections: Option<Rejections>,
    /// The entry was removed from its key's queue, so it no longer blocks later events of that key.
    is_detached: bool,
}

struct Rejections {
    count: u32,
    since: Duration,
    /// The value of [`Queue::requests`] at the last rejection.
    requests: u64,
    /// The receiver accepted another event just before the entry's latest attempt.
    is_poison: bool,
}

/// The entries of one key. `current` is ready, in flight or waiting for a retry.
struct KeyQueue {
    current: Id,
    waiting: BTreeSet<(Stamp, Id)>,
}

pub(super) struct Queue<T> {
    entries: BTreeMap<Id, Entry<T>>,
    key_queues: BTreeMap<String, KeyQueue>,
    /// Entries that can be sent for the first time.
    ready: BTreeSet<Id>,
    retries: BTreeSet<(Duration, Id)>,
    next_id: Id,
    /// Entries that have failed at least once.
    failing: usize,
    consecutive_failures: usize,
    paused_until: Duration,
    /// The number of requests made so far. `last_accepted` is the highest sequence number that the receiver accepted.
    requests: u64,
    last_accepted: u64,
    /// An entry to send out of order, ahead of a rejected entry of the same key. It tests whether the receiver accepts other events, even
    /// if no other key has any. It is sent immediately after the rejection or not at all, so that events are not reordered when the
    /// receiver recovers.
    probe: Option<Id>,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            key_queues: BTreeMap::new(),
            ready: BTreeSet::new(),
            retries: BTreeSet::new(),
            next_id: 0,
            failing: 0,
            consecutive_failures: 0,
            paused_until: Duration::ZERO,
            requests: 0,
            last_accepted: 0,
            probe: None,
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.entries.first_key_value().is_none_or(|(id, oldest)| {
            let is_rejected = self.blocker_of(oldest).is_some_and(|entry| entry.rejections.is_some());
            WINDOW > if is_rejected { self.entries.len() as u64 } else { self.next_id - id }
        })
    }

    /// The entry that must be delivered first: `entry` itself, or another one of its key.
    fn blocker_of<'a>(&'a self, entry: &'a Entry<T>) -> Option<&'a Entry<T>> {
        if entry.is_detached {
            Some(entry)
        } else {
            self.entries.get(&self.key_queues.get(&entry.position.key)?.current)
        }
    }

    pub(super) fn get(&self, id: Id) -> Option<&T> {
        self.entries.get(&id).map(|entry| &entry.item)
    }

    /// The entries that one message can summarize, in feed order: `taken`, and all that are not detached.
    pub(super) fn backlog(&self, taken: Id) -> Vec<Id> {
        self.entries
            .iter()
            .filter(|(id, entry)| **id == taken || !entry.is_detached)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failing > 0
    }

    /// The cursor just before the oldest undelivered entry. `None` if the queue is empty.
    pub(super) fn cursor(&self) -> Option<Cursor> {
        self.entries.values().next().map(|oldest| oldest.position.before)
    }

    /// The cursor that skips the oldest entry, if that entry is failing or is blocked by a failing entry of its key.
    pub(super) fn skip_to(&self) -> Option<Cursor> {
        let oldest = self.entries.values().next()?;
        (self.blocker_of(oldest)?.failures > 0).then_some(oldest.position.after)
    }

    /// Adds the next entry of the feed.
    pub(super) fn push(&mut self, position: Position, item: T) {
        let (id, stamp) = (self.next_id, position.stamp);
        self.next_id += 1;
        if let Some(key_queue) = self.key_queues.get_mut(&position.key) {
            let current = self.entries.get(&key_queue.current).map_or(stamp, |entry| entry.position.stamp);
            // The feed can list writes out of order. Send the earlier write first, unless the later one was already sent.
            if stamp < current && self.ready.remove(&key_queue.current) {
                key_queue.waiting.insert((current, key_queue.current));
                key_queue.current = id;
                self.ready.insert(id);
            } else {
                key_queue.waiting.insert((stamp, id));
            }
        } else {
            self.key_queues.insert(position.key.clone(), KeyQueue { current: id, waiting: BTreeSet::new() });
            self.ready.insert(id);
        }
        let entry = Entry {
            position,
            item,
            failures: 0,
            retry_at: Duration::ZERO,
            request: None,
            probes: 0,
            rejections: None,
            is_detached: false,
        };
        self.entries.insert(id, entry);
    }

    /// The entry to send now. The caller reports its result with [`Queue::succeeded`] or [`Queue::failed`].
    pub(super) fn take(&mut self, now: Duration) -> Option<Id> {
        if now < self.paused_until {
            return None;
        }
        let is_due = self.retries.first().is_some_and(|(at, _)| *at <= now);
        let id = if self.probe.is_some() {
            self.probe.take()
        } else if self.consecutive_failures >= CONCURRENCY && !self.ready.is_empty() {
            // The target is down, or it rejects a run of events. The newest event is the least likely to be part of that run.
            self.ready.pop_last()
        } else if is_due {
            self.retries.pop_first().map(|(_, id)| id)
        } else {
            self.ready.pop_first()
        }?;
        let entry = self.entries.get_mut(&id)?;
        self.requests += 1;
        entry.request = Some(self.requests);
        if let Some(rejections) = &mut entry.rejections {
            rejections.is_poison = self.last_accepted > rejections.requests;
        }
        Some(id)
    }

    /// The earliest time at which [`Queue::take`] returns an entry, if the queue does not change.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let due = if self.ready.is_empty() && self.probe.is_none() {
            self.retries.first()?.0
        } else {
            Duration::ZERO
        };
        Some(due.max(self.paused_until))
    }

    pub(super) fn succeeded(&mut self, id: Id) {
        self.last_accepted =
            self.last_accepted.max(self.entries.get(&id).and_then(|entry| entry.request).unwrap_or(0));
        // After a successful probe, retry the rejected event at once to decide whether it still blocks its key.
        if let Some(current) = self.blocked_by(id)
            && let Some(entry) = self.entries.get(&current)
            && self.retries.remove(&(entry.retry_at, current))
        {
            self.schedule(current, Duration::ZERO);
        }
        self.remove(id);
        self.paused_until = Duration::ZERO;
        if std::mem::take(&mut self.consecutive_failures) >= 2 * CONCURRENCY {
            // An outage has ended, so its events need not wait for their long backoffs.
            for (_, id) in std::mem::take(&mut self.retries) {
                self.schedule(id, Duration::ZERO);
            }
        }
    }

    pub(super) fn failed(&mut self, id: Id, failure: Failure, now: Duration, random: u64) {
        let is_probe = self.blocked_by(id).is_some();
        // The entry is gone if an operator skipped it while its request was in flight.
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.request = None;
        if is_probe {
            entry.probes = entry.probes.saturating_add(1);
            return;
        }
        self.failing += usize::from(entry.failures == 0);
        if failure == Failure::RateLimited {
            entry.failures = entry.failures.max(1);
            self.probe = None;
            return self.schedule(id, now);
        }
        entry.failures = entry.failures.saturating_add(1);
        let retry_at = now + RETRY.jittered(entry.failures, random);
        self.schedule(id, retry_at);
        if failure == Failure::Rejected {
            self.rejected(id, now);
        }
        self.consecutive_failures += 1;
        if self.consecutive_failures.is_multiple_of(CONCURRENCY) {
            let rounds = u32::try_from(self.consecutive_failures / CONCURRENCY).unwrap_or(u32::MAX);
            self.paused_until = now + PAUSE.wait(rounds);
        }
        if now < self.paused_until {
            self.probe = None;
        }
    }

    fn rejected(&mut self, id: Id, now: Duration) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let rejections = entry.rejections.get_or_insert(Rejections {
            count: 0,
            since: now,
            requests: 0,
            is_poison: false,
        });
        rejections.count = rejections.count.saturating_add(1);
        rejections.requests = self.requests;
        if entry.is_detached || rejections.count < DETACH_REJECTIONS {
            return;
        }
        let key = entry.position.key.clone();
        if rejections.is_poison {
            entry.is_detached = true;
            self.advance_key_queue(&key);
        } else if let Some(key_queue) = self.key_queues.get(&key) {
            let waiting = key_queue.waiting.iter().filter_map(|(_, id)| self.entries.get_key_value(id));
            let least_probed =
                waiting.filter(|(_, entry)| entry.request.is_none()).min_by_key(|(_, entry)| entry.probes);
            self.probe = least_probed.map(|(id, _)| *id).or(self.probe);
        }
    }

    /// Whether the caller should drop an entry that has just been rejected, by calling [`Queue::remove`].
    pub(super) fn should_drop(&self, id: Id, now: Duration) -> bool {
        let limit = if self.next_id - id < WINDOW { DROP_AFTER } else { DROP_AFTER_IF_BUSY };
        let rejections = self.entries.get(&id).and_then(|entry| entry.rejections.as_ref());
        rejections
            .is_some_and(|all| all.is_poison && all.count >= DROP_REJECTIONS && all.since + limit <= now)
    }

    /// The entry of the same key that blocks entry `id`, if any.
    fn blocked_by(&self, id: Id) -> Option<Id> {
        let entry = self.entries.get(&id).filter(|entry| !entry.is_detached)?;
        self.key_queues
            .get(&entry.position.key)
            .map(|key_queue| key_queue.current)
            .filter(|current| *current != id)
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

    pub(super) fn remove(&mut self, id: Id) {
        let Some(Entry { position, failures, retry_at, .. }) = self.entries.remove(&id) else { return };
        self.failing -= usize::from(failures > 0);
        self.ready.remove(&id);
        self.probe.take_if(|probe| *probe == id);
        self.retries.remove(&(retry_at, id));
        let Some(key_queue) = self.key_queues.get_mut(&position.key) else { return };
        if key_queue.current == id {
            self.advance_key_queue(&position.key);
        } else {
            key_queue.waiting.remove(&(position.stamp, id));
        }
    }

    /// Replaces a key's current entry with its next one.
    fn advance_key_queue(&mut self, key: &str) {
        let Some(key_queue) = self.key_queues.get_mut(key) else { return };
        let Some((_, next)) = key_queue.waiting.pop_first() else {
            self.key_queues.remove(key);
            return;
        };
        key_queue.current = next;
        self.probe.take_if(|probe| self.entries.get(probe).is_none_or(|entry| entry.position.key == key));
        // The next entry may already be in flight as a probe, and must not be sent twice.
        if self.entries.get(&next).is_some_and(|entry| entry.request.is_none()) {
            self.ready.insert(next);
        }
    }
}

#[cfg(test)]
mod tests;
