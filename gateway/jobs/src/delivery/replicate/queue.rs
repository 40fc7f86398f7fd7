//! The queue of keys to replicate: one job for each key, with retries. It does no I/O and reads no clock.
//!
//! A job pins the oldest feed position and the oldest comparison page that it covers. Checkpoints never advance past a pin, so
//! a worker that takes over finds every unfinished job again.

use super::evidence::Evidence;
use hayloft_common::schema::feed::Cursor;
use hayloft_common::stamp::Stamp;
use hayloft_gateway_data::VersionName;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Keys that are sent at once.
const CONCURRENCY: usize = 16;
const FIRST_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_mins(1);
/// A key is abandoned after it has failed this often while other keys were written: the store works, but not for this key.
const MAX_ISOLATED_FAILURES: u32 = 3;

/// The work for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Job {
    /// The versions referenced by the job's events, in write order.
    pub(super) versions: BTreeMap<Stamp, VersionName>,
    /// An event or a listing says that the replica lacks the current object.
    pub(super) is_new: bool,
    pub(super) evidence: Evidence,
    /// The shard, and the position in its feed before the oldest event.
    pub(super) event: Option<(u16, Cursor)>,
    /// The page of the full comparison that queued this job, if any.
    pub(super) page: Option<u64>,
}

impl Job {
    fn merge(&mut self, other: Self) {
        self.versions.extend(other.versions);
        self.evidence.merge(other.evidence);
        self.is_new |= other.is_new;
        self.event = self.event.into_iter().chain(other.event).min();
        self.page = self.page.into_iter().chain(other.page).min();
    }
}

#[derive(Default)]
struct Entry {
    running: Option<Job>,
    waiting: Option<Job>,
    /// The feed position pinned by the key's previous job. A new worker needs that job's events to recognize the copy it wrote.
    previous: Option<(u16, Cursor)>,
    failures: u32,
    isolated_failures: u32,
    /// [`Queue::writes`] when the key last failed.
    writes_at_failure: Option<u64>,
    error: Option<String>,
}

/// The outcome for a failed job.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Retry {
    Later,
    Abandoned,
}

#[derive(Default)]
pub(super) struct Queue {
    entries: BTreeMap<String, Entry>,
    /// The keys that have a waiting job and no running one, by the time from which it may run.
    due: BTreeSet<(Duration, String)>,
    running: usize,
    /// The number of jobs that have written to the replica.
    writes: u64,
    consecutive_failures: usize,
    paused_until: Duration,
}

pub(super) fn backoff(failures: u32) -> Duration {
    FIRST_RETRY.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(MAX_RETRY)
}

impl Queue {
    /// Adds a job, or merges it with the one that waits for the same key.
    pub(super) fn add(&mut self, key: String, job: Job, now: Duration) {
        if !self.entries.contains_key(&key) {
            self.due.insert((now, key.clone()));
        }
        self.entries.entry(key).or_default().waiting.get_or_insert_default().merge(job);
    }

    /// When the next job may start. `None` if no job is waiting, or the concurrency limit is reached.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let (due, _) = self.due.first().filter(|_| self.running < CONCURRENCY)?;
        Some(self.paused_until.max(*due))
    }

    /// Takes a job that is due. End it with [`Queue::finish`] or [`Queue::fail`].
    pub(super) fn start(&mut self, now: Duration) -> Option<(String, Job)> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, key) = self.due.pop_first()?;
        let entry = self.entries.get_mut(&key)?;
        let job = entry.waiting.take()?;
        entry.running = Some(job.clone());
        self.running += 1;
        Some((key, job))
    }

    /// Ends a running job, and unpins its feed position and page.
    pub(super) fn finish(&mut self, key: &str, has_written: bool, now: Duration) {
        self.running -= 1;
        if has_written {
            self.writes += 1;
            (self.consecutive_failures, self.paused_until) = (0, Duration::ZERO);
        }
        if let Some(Entry { running, waiting: waiting @ Some(_), .. }) = self.entries.remove(key) {
            let previous = running.and_then(|job| job.event).filter(|_| has_written);
            self.due.insert((now, key.to_owned()));
            self.entries.insert(key.to_owned(), Entry { waiting, previous, ..Entry::default() });
        }
    }

    /// Records the failure of a running job. `remaining` is its unfinished work.
    pub(super) fn fail(&mut self, key: &str, remaining: Job, error: String, now: Duration) -> Retry {
        let entry = self.entries.entry(key.to_owned()).or_default();
        let before = entry.writes_at_failure.replace(self.writes);
        entry.isolated_failures += u32::from(before.is_some_and(|before| before < self.writes));
        if entry.isolated_failures == MAX_ISOLATED_FAILURES {
            self.finish(key, false, now);
            return Retry::Abandoned;
        }
        entry.failures = entry.failures.saturating_add(1);
        (entry.running, entry.error) = (None, Some(error));
        entry.waiting.get_or_insert_default().merge(remaining);
        self.due.insert((now + backoff(entry.failures), key.to_owned()));
        self.running -= 1;
        // Pause the whole queue after many consecutive failures, so that the request rate to a store that is down does not grow with the
        // backlog.
        self.consecutive_failures += 1;
        if self.consecutive_failures >= CONCURRENCY {
            let rounds = u32::try_from(self.consecutive_failures / CONCURRENCY).unwrap_or(u32::MAX);
            self.paused_until = now + backoff(rounds);
        }
        Retry::Later
    }

    pub(super) fn has_job(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Whether another job for a key waits behind its running one.
    pub(super) fn has_successor(&self, key: &str) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.waiting.is_some())
    }

    /// The last error of a key that will be retried.
    pub(super) fn error(&self) -> Option<&str> {
        self.entries.values().find_map(|entry| entry.error.as_deref())
    }

    fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.entries.values().flat_map(|entry| entry.running.iter().chain(&entry.waiting))
    }

    /// The size of the backlog that came from feed events. A job that merges several writes counts once for each.
    pub(super) fn event_count(&self) -> usize {
        self.jobs()
            .filter(|job| job.event.is_some())
            .map(|job| job.versions.len().max(job.evidence.etag_count()).max(1))
            .sum()
    }

    /// The number of jobs that a comparison has queued.
    pub(super) fn page_job_count(&self) -> usize {
        self.jobs().filter(|job| job.page.is_some()).count()
    }

    /// The position up to which a shard's events are delivered, if they have been read up to `read`.
    pub(super) fn delivered(&self, shard: u16, read: Cursor) -> Cursor {
        let previous = self.entries.values().filter_map(|entry| entry.previous);
        let pinned =
            self.jobs().filter_map(|job| job.event).chain(previous).filter(|(index, _)| *index == shard);
        pinned.map(|(_, cursor)| cursor).fold(read, Cursor::min)
    }

    pub(super) fn oldest_page(&self) -> Option<u64> {
        self.jobs().filter_map(|job| job.page).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZERO: Duration = Duration::ZERO;

    fn cursor(date: u64) -> Cursor {
        Cursor { generation: 1, date }
    }

    fn event(date: u64) -> Job {
        Job { event: Some((0, cursor(date))), ..Job::default() }
    }

    #[test]
    fn events_of_a_key_are_merged_and_hold_the_cursor_until_they_are_delivered() {
        let mut queue = Queue::default();
        queue.add("a".into(), event(1), ZERO);
        assert_eq!(queue.start(ZERO), Some(("a".into(), event(1))));
        queue.add("a".into(), event(2), ZERO);
        queue.add("a".into(), event(3), ZERO);
        assert_eq!(queue.start(ZERO), None, "a key has one running job at most");
        assert_eq!((queue.delivered(0, cursor(9)), queue.delivered(1, cursor(9))), (cursor(1), cursor(9)));
        queue.finish("a", true, ZERO);
        assert_eq!(queue.start(ZERO), Some(("a".into(), event(2))));
        assert_eq!(queue.delivered(0, cursor(9)), cursor(1), "the previous job's events are still needed");
        queue.finish("a", true, ZERO);
        assert_eq!((queue.delivered(0, cursor(9)), queue.next_due()), (cursor(9), None));
    }

    #[test]
    fn outage_backs_off_without_abandoning_jobs() {
        let (mut queue, mut attempts) = (Queue::default(), 0);
        for date in 1..=1000 {
            queue.add(date.to_string(), event(date), ZERO);
        }
        for now in (0..3600).map(Duration::from_secs) {
            let started: Vec<_> = std::iter::from_fn(|| queue.start(now)).collect();
            attempts += started.len();
            for (key, job) in started {
                assert_eq!(queue.fail(&key, job, "down".into(), now), Retry::Later);
            }
        }
        assert!((60..70).contains(&(attempts / CONCURRENCY)), "{attempts}");
        assert_eq!(queue.error(), Some("down"));
        assert_eq!((queue.event_count(), queue.delivered(0, cursor(2000))), (1000, cursor(1)));
    }

    #[test]
    fn a_key_that_fails_while_others_succeed_is_given_up() {
        let mut queue = Queue::default();
        queue.add("bad".into(), event(1), ZERO);
        for round in 0..=MAX_ISOLATED_FAILURES {
            let now = MAX_RETRY * round;
            let (key, job) = queue.start(now).unwrap();
            let expected = if round == MAX_ISOLATED_FAILURES { Retry::Abandoned } else { Retry::Later };
            assert_eq!(queue.fail(&key, job, "no".into(), now), expected);
            queue.add("good".into(), event(2), now);
            assert_eq!(queue.start(now).unwrap().0, "good");
            queue.finish("good", true, now);
        }
        assert_eq!((queue.delivered(0, cursor(9)), queue.error()), (cursor(9), None));
    }
}
