//! The loops of a replication worker: read the feed, run jobs, retry failed objects, and save the state and the cursors.
//!
//! A feed cursor never advances past the oldest unfinished event. The state is saved before the cursors, so that no gap or failure behind a
//! cursor is forgotten.

use super::evidence::Evidence;
use super::probe::{describe, is_bucket_missing, probe};
use super::queue::{Job, Queue, Retry, backoff};
use super::replica::Replica;
use super::send::{Progress, WorkerHandle, is_object_error};
use super::state::{Reason, State, deferred_expirations, rules_id};
use crate::delivery::subscription::{Stop, Subscription};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hayloft_common::schema::feed::{ChangeKind, Cursor, Event};
use hayloft_common::schema::setting::number::REPLICATION_STATE;
use hayloft_common::schema::setting::{Replicated, Replication};
use hayloft_gateway_data::objects::purge::PURGE;
use hayloft_gateway_data::{DomainError, Shard, VersionName};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

/// No more events are read while this many wait in memory.
const MAX_EVENTS: usize = 10_000;
/// The poll interval while waiting for the queue to drain.
pub(super) const DRAIN_INTERVAL: Duration = Duration::from_millis(200);
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the rules are read again and, while jobs fail, the store is probed.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// The initial and maximum delay of the exponential backoff for failed objects.
const FIRST_RETRY: Duration = Duration::from_mins(1);
const MAX_RETRY: Duration = Duration::from_hours(1);

/// A worker loop whose failures are tracked separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Read { shard: u16 },
    Compare,
    Save,
}

/// The state shared by the loops. A single lock ensures that the state and the cursors are saved as a consistent snapshot.
pub(super) struct Shared {
    pub(super) queue: Queue,
    pub(super) state: State,
    /// For each shard, the position up to which events have been queued.
    read: Vec<Cursor>,
    /// The number of failures in a row, and the last error.
    errors: BTreeMap<Activity, (u32, String)>,
    /// The keys whose last job left an outdated object in the replica. Dropping a key's sender makes that job's task repair the object.
    outdated: BTreeMap<String, oneshot::Sender<()>>,
    /// The evidence of each failed key's last events. Without it, a retry could take an outdated copy for a newer one.
    failed: BTreeMap<String, Evidence>,
}

pub(super) struct Replicator<'a> {
    pub(super) subscription: &'a Subscription,
    pub(super) replica: Arc<Replica>,
    pub(super) shared: Arc<Mutex<Shared>>,
    pub(super) job_added: Notify,
    /// For each shard, where its feed ended when the worker started.
    feed_ends: Vec<Cursor>,
}

impl WorkerHandle for Weak<Mutex<Shared>> {
    fn has_ended(&self) -> bool {
        self.strong_count() == 0
    }

    fn has_successor(&self, key: &str) -> bool {
        self.upgrade().is_some_and(|shared| shared.lock().queue.has_successor(key))
    }
}

/// The state and cursors that are known to be saved.
struct Saved {
    state: State,
    /// A state whose write failed, and may still have taken effect.
    attempted: Option<State>,
    cursors: Vec<Cursor>,
}

/// Whether the worker's rules and state still match the stored ones.
#[derive(PartialEq, Eq)]
enum Freshness {
    Current,
    Outdated,
}

struct Finished {
    remaining: Job,
    progress: Progress,
    result: Result<(), DomainError>,
    /// Set if the job left an outdated object in the replica. Sending on it ends the job's task; dropping it makes the task repair the
    /// object.
    release: Option<oneshot::Sender<()>>,
}

/// Builds the job for an event. `None` if the replication rules do not apply to it.
fn job_for(rules: &Replication, event: &Event) -> Option<Job> {
    let replicated = rules.for_key(&event.change.key).filter(|_| !event.cause.is_replica)?;
    let version = event.change.version.as_deref().and_then(|name| name.parse().ok());
    match (event.change.kind, version) {
        (
            ChangeKind::Put | ChangeKind::Copy | ChangeKind::CompleteUpload,
            Some(name @ VersionName::Id(_)),
        ) => Some(Job { versions: [(event.stamp, name)].into(), ..Job::default() }),
        (ChangeKind::Put | ChangeKind::Copy | ChangeKind::CompleteUpload, _) => {
            Some(Job { is_new: true, ..Job::default() })
        }
        // Only synchronize the key's current state. Deleting a version may make an older one current, and an imported version may be older
        // than the versions already sent.
        (ChangeKind::Delete, Some(_)) | (ChangeKind::Import | ChangeKind::Metadata, _) => {
            Some(Job::default())
        }
        (ChangeKind::Delete | ChangeKind::DeleteMarker, _) => {
            (replicated == Replicated::WritesAndDeletions).then(Job::default)
        }
    }
}

impl<'a> Replicator<'a> {
    pub(super) fn new(
        subscription: &'a Subscription,
        replica: Replica,
        state: State,
        read: Vec<Cursor>,
        feed_ends: Vec<Cursor>,
    ) -> Self {
        let shared = Shared {
            queue: Queue::default(),
            state,
            read,
            errors: BTreeMap::new(),
            outdated: BTreeMap::new(),
            failed: BTreeMap::new(),
        };
        Self {
            subscription,
            replica: Arc::new(replica),
            shared: Arc::new(Mutex::new(shared)),
            job_added: Notify::new(),
            feed_ends,
        }
    }

    /// Returns `Ok` if the rules have changed or another gateway has written the state. The caller then starts a new worker.
    pub(super) async fn run(&self) -> Result<(), Stop> {
        let saved = {
            let shared = self.shared.lock();
            Saved { state: shared.state.clone(), attempted: None, cursors: shared.read.clone() }
        };
        let mut readers = Vec::new();
        for (shard, cursor) in self.subscription.shards.iter().zip(&saved.cursors) {
            readers.push(self.read_feed(*shard, *cursor));
        }
        let work = async {
            futures::join!(
                join_all(readers),
                self.run_jobs(),
                self.compare(),
                self.retry_failed(),
                self.clean_up()
            )
        };
        tokio::select! { biased;
            () = self.save_loop(saved) => Ok(()),
            ended = self.check_loop() => ended,
            _ = Box::pin(work) => Ok(()),
        }
    }

    /// Returns the value on success. On failure, publishes the error, backs off according to the activity's failure count, and returns `None`.
    pub(super) async fn or_back_off<T>(
        &self,
        activity: Activity,
        result: Result<T, DomainError>,
    ) -> Option<T> {
        let failures = {
            let Shared { errors, state, .. } = &mut *self.shared.lock();
            let before = errors.remove(&activity).map_or(0, |(failures, _)| failures);
            let error = match result {
                Ok(value) => return Some(value),
                Err(error) => error,
            };
            self.restart_if_bucket_missing(state, &error);
            errors.insert(activity, (before.saturating_add(1), describe(self.subscription, &error)));
            before.saturating_add(1)
        };
        sleep(backoff(failures)).await;
        None
    }

    /// Restarts the full copy if the destination bucket is missing, because it will be empty once recreated. The comparison retries until then.
    fn restart_if_bucket_missing(&self, state: &mut State, error: &DomainError) {
        if is_bucket_missing(error) {
            state.start_over(self.subscription.env.wall_millis());
        }
    }

    async fn read_feed(&self, shard: Shard, cursor: Cursor) {
        let Subscription { gateway, env, .. } = self.subscription;
        let mut reader = gateway.feed.reader(shard, cursor);
        loop {
            while self.shared.lock().queue.event_count() >= MAX_EVENTS {
                sleep(DRAIN_INTERVAL).await;
            }
            let batch = reader.next().await;
            let Some(batch) = self.or_back_off(Activity::Read { shard: shard.index }, batch).await else {
                continue;
            };
            let shared = &mut *self.shared.lock();
            if batch.gap.is_some() {
                shared.state.begin(Reason::Gap, env.wall_millis());
            }
            for event in batch.events {
                // Any event retries a failed key, so that deleting the object clears its failure even if deletions are not replicated.
                let retry = || shared.state.has_failure(&event.change.key).then(Job::default);
                let Some(mut job) = job_for(&self.replica.rules, &event).or_else(retry) else { continue };
                if event.cause.operation != PURGE {
                    job.evidence =
                        Evidence::of(&event, event.date <= self.feed_ends[usize::from(shard.index)].date);
                }
                let before = Cursor { date: event.date.saturating_sub(1), ..batch.cursor };
                shared.queue.add(
                    event.change.key,
                    Job { event: Some((shard.index, before)), ..job },
                    env.now(),
                );
                shared.state.is_written = true;
            }
            shared.read[usize::from(shard.index)] = batch.cursor;
            self.job_added.notify_one();
        }
    }

    async fn run_jobs(&self) {
        let (env, mut running) = (&self.subscription.env, FuturesUnordered::new());
        loop {
            let next_due = {
                let (queue, now) = (&mut self.shared.lock().queue, env.now());
                while let Some((key, job)) = queue.start(now) {
                    let finished = self.spawn_job(key.clone(), job.clone());
                    running.push(async move { (key, job, finished.await) });
                }
                queue.next_due().map(|due| due.saturating_sub(now))
            };
            tokio::select! { biased;
                Some((key, job, finished)) = running.next() => {
                    let finished = finished.unwrap_or_else(|_| Finished {
                        remaining: job,
                        progress: Progress::default(),
                        result: Err(DomainError::Internal("a replication task ended without a result".into())),
                        release: None,
                    });
                    self.finish_job(&key, finished);
                }
                () = self.job_added.notified() => {}
                () = sleep(next_due.unwrap_or_default()), if next_due.is_some() => {}
            }
        }
    }

    /// Runs a job in a task that can outlive the worker, because every upload must be followed by a check that the object is still current.
    fn spawn_job(&self, key: String, mut job: Job) -> oneshot::Receiver<Finished> {
        let (replica, worker) = (self.replica.clone(), Arc::downgrade(&self.shared));
        let (sender, receiver) = oneshot::channel();
        self.subscription.env.spawn("replicate object", async move {
            let mut progress = Progress::default();
            let result = replica.run(&key, &mut job, &mut progress, &worker).await;
            let (release, released) = oneshot::channel();
            let (is_outdated, sent) = (progress.is_outdated, progress.sent.clone());
            let release = is_outdated.then_some(release);
            // If the worker is gone, its successor repeats the job.
            drop(sender.send(Finished { remaining: job, progress, result, release }));
            // Repair a stale write here: the next worker may already have finished this key, and would not notice the write.
            if is_outdated
                && released.await.is_err()
                && let Err(error) = replica.repair(&key, &sent, &worker).await
            {
                let bucket = &replica.copier.bucket.name;
                tracing::warn!(bucket, key, %error, "cannot replace an outdated object in the replica; `hayloft bucket verify` shows it");
            }
        });
        receiver
    }

    fn finish_job(&self, key: &str, Finished { mut remaining, progress, result, release }: Finished) {
        let (now, bucket) = (self.subscription.env.now(), &self.subscription.bucket.name);
        let Shared { queue, state, outdated, failed, .. } = &mut *self.shared.lock();
        state.skipped_versions += progress.skipped.len() as u64;
        // A failed object counts as vanished when its retry finds nothing to send.
        state.vanished +=
            progress.vanished.max(u64::from(progress.is_gone && result.is_ok() && state.has_failure(key)));
        state.extra += u64::from(progress.is_extra);
        if queue.has_successor(key) {
            queue.add(key.to_owned(), Job { evidence: progress.sent.clone(), ..Job::default() }, now);
        }
        remaining.evidence.merge(progress.sent);
        let replaced = match release {
            Some(release) => outdated.insert(key.to_owned(), release),
            None if result.is_ok() => outdated.remove(key),
            None => None,
        };
        if let Some(release) = replaced {
            // Sending fails only if the job's task was cancelled because the gateway is stopping.
            let _ = release.send(());
        }
        let Err(error) = result else {
            queue.finish(key, progress.has_written, now);
            state.clear_failure(key);
            failed.remove(key);
            state.is_used = true;
            return;
        };
        if matches!(error, DomainError::CustomerKeyMissing) {
            queue.finish(key, false, now);
            state.clear_failure(key);
            failed.remove(key);
            state.skipped_encrypted += 1;
            return;
        }
        self.restart_if_bucket_missing(state, &error);
        let evidence = remaining.event.map(|_| remaining.evidence.clone());
        if is_object_error(&error) {
            queue.finish(key, false, now);
        } else {
            let versions = remaining.versions.len() as u64;
            if queue.fail(key, remaining, describe(self.subscription, &error), now) == Retry::Later {
                tracing::debug!(bucket, key, %error, "cannot replicate an object; will retry");
                return;
            }
            // Count all versions but one as skipped: a retry sends only the current object, which is usually the last version.
            state.skipped_versions += versions.saturating_sub(1);
        }
        tracing::warn!(bucket, key, %error, "cannot replicate an object; the others continue");
        state.add_failure(key, &error.to_string());
        failed.extend(evidence.filter(|_| state.has_failure(key)).map(|evidence| (key.to_owned(), evidence)));
    }

    async fn retry_failed(&self) {
        let mut pause = FIRST_RETRY;
        loop {
            sleep(pause).await;
            let shared = &mut *self.shared.lock();
            let keys = shared.state.keys_to_retry();
            pause = if keys.is_empty() { FIRST_RETRY } else { (pause * 2).min(MAX_RETRY) };
            for key in keys {
                let evidence = shared.failed.get(&key).cloned().unwrap_or_default();
                shared.queue.add(key, Job { evidence, ..Job::default() }, self.subscription.env.now());
            }
            self.job_added.notify_one();
        }
    }

    /// Aborts the multipart uploads that no job will resume.
    async fn clean_up(&self) {
        loop {
            sleep(CLEANUP_INTERVAL).await;
            let has_job = |key: &str| self.shared.lock().queue.has_job(key);
            if let Err(error) = self.replica.copier.abort_stale_uploads(&has_job).await {
                tracing::debug!(%error, "cannot abort an unfinished upload in the replica; will retry");
            }
        }
    }

    /// Ends when the rules have changed. Fails when the store cannot be reached, so that another gateway can try.
    async fn check_loop(&self) -> Result<(), Stop> {
        let Subscription { gateway, bucket, .. } = self.subscription;
        loop {
            sleep(CHECK_INTERVAL).await;
            // Ignore a failed read, because `read_feed` already reports an unavailable cluster.
            if let Ok(settings) = gateway.control.read_settings(bucket.id()).await {
                let state = &mut self.shared.lock().state;
                if rules_id(&settings) != state.rules {
                    return Ok(());
                }
                // Deferred expirations may be waiting for objects that the replica has lost. Enable the weekly comparison, as nothing else resends
                // them.
                state.is_written |= deferred_expirations(&settings) > 0;
            }
            if self.error().is_some() {
                probe(self.subscription, &*self.replica.copier.remote, &self.replica.rules).await?;
            }
        }
    }

    fn error(&self) -> Option<String> {
        let shared = self.shared.lock();
        shared
            .errors
            .values()
            .map(|(_, error)| error.as_str())
            .next()
            .or(shared.queue.error())
            .map(str::to_owned)
    }

    /// Saves the state and the cursors periodically. Returns when the rules have changed, or another gateway has written the state.
    async fn save_loop(&self, mut saved: Saved) {
        loop {
            sleep(SAVE_INTERVAL).await;
            self.subscription.set_error(self.error());
            let freshness = self.save(&mut saved).await;
            if self.or_back_off(Activity::Save, freshness).await == Some(Freshness::Outdated) {
                return;
            }
        }
    }

    /// Saves the state and then the cursors, each only if it has changed.
    async fn save(&self, saved: &mut Saved) -> Result<Freshness, DomainError> {
        let Subscription { gateway, bucket, shards, .. } = self.subscription;
        let (state, cursors) = {
            let shared = self.shared.lock();
            let delivered =
                (0..=u16::MAX).zip(&shared.read).map(|(shard, read)| shared.queue.delivered(shard, *read));
            (shared.state.clone(), delivered.collect::<Vec<_>>())
        };
        if state != saved.state || saved.attempted.is_some() {
            let settings = gateway.control.read_settings(bucket.id()).await?;
            // Leases are advisory. Overwriting another gateway's state could lose a gap or a failure that its cursor has passed.
            let is_ours = State::stored(&settings)
                .is_some_and(|stored| stored == saved.state || saved.attempted.as_ref() == Some(&stored));
            if !is_ours || rules_id(&settings) != state.rules {
                return Ok(Freshness::Outdated);
            }
            saved.attempted = Some(state.clone());
            gateway.control.set_record(bucket.id(), REPLICATION_STATE, &state).await?;
            (saved.state, saved.attempted) = (state, None);
        }
        for ((shard, cursor), stored) in shards.iter().zip(cursors).zip(&mut saved.cursors) {
            if cursor > *stored {
                self.subscription.delivered(*shard, cursor);
                *stored = cursor;
            }
        }
        Ok(Freshness::Current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::feed::{Cause, Change};
    use hayloft_common::stamp::Stamp;

    fn event(kind: ChangeKind, key: &str, version: Option<&str>) -> Event {
        let change = Change {
            kind,
            key: key.into(),
            version: version.map(str::to_owned),
            size: 0,
            etag: String::new(),
        };
        Event { date: 1, stamp: Stamp::ZERO, time_ms: 0, change, cause: Cause::default() }
    }

    #[test]
    fn only_events_that_match_the_rules_become_jobs() {
        let [writes, all] = [false, true].map(|deletes| Replication::new("offsite", "copy", "a/", deletes));
        let mut put = event(ChangeKind::Put, "a/1", None);
        assert!(job_for(&writes, &put).unwrap().is_new);
        put.cause.is_replica = true;
        assert_eq!(job_for(&all, &put), None);
        assert_eq!(job_for(&all, &event(ChangeKind::Put, "b/1", None)), None);
        for deletion in
            [event(ChangeKind::Delete, "a/1", None), event(ChangeKind::DeleteMarker, "a/1", Some("null"))]
        {
            assert_eq!((job_for(&writes, &deletion), job_for(&all, &deletion)), (None, Some(Job::default())));
        }
        assert_eq!(job_for(&writes, &event(ChangeKind::Delete, "a/1", Some("null"))), Some(Job::default()));
    }
}
