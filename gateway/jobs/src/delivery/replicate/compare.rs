//! The full comparison: lists the bucket and its replica, and queues the keys that may differ. It runs concurrently with replication from
//! the change feed, and resumes from a saved position.
//!
//! The worker starts reading the feed before a comparison begins, so any write that the listing misses is replicated through its event.

use super::evidence::Evidence;
use super::position::{PAGE, Position};
use super::queue::Job;
use super::state::{Comparison, Reason};
use super::worker::{Activity, DRAIN_INTERVAL, Replicator};
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::PROBE_NAME;
use hayloft_gateway_data::overlay::remote::Tokens;
use hayloft_gateway_data::rows::all;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::sleep;

/// How often the worker checks whether a comparison is due. The check does no I/O.
const DUE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the position is saved.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// After this many failures in a row, a continuation token is taken to have expired.
const MAX_TOKEN_FAILURES: u32 = 5;

/// The in-memory state of a running comparison.
struct ComparisonPass {
    /// The progress up to the last queued page.
    progress: Comparison,
    next: Option<Position>,
    /// The numbers of the pages that have unfinished jobs, and the progress before each.
    checkpoints: VecDeque<(u64, Comparison)>,
    tokens: Tokens<(usize, String)>,
    failures: u32,
}

impl Replicator<'_> {
    pub(super) async fn compare(&self) {
        let mut page_number = 0;
        loop {
            let current = {
                let (state, now_ms) = (&mut self.shared.lock().state, self.subscription.env.wall_millis());
                if let Some(reason) = state.due(now_ms) {
                    state.begin(reason, now_ms);
                }
                state.comparison.clone().map(|comparison| (state.run, comparison))
            };
            match current {
                Some((run, comparison)) => self.run_comparison(run, comparison, &mut page_number).await,
                None => sleep(DUE_INTERVAL).await,
            }
        }
    }

    /// Returns when the comparison is complete, or another has replaced it.
    async fn run_comparison(&self, run: u64, progress: Comparison, page_number: &mut u64) {
        let env = &self.subscription.env;
        let first = if self.replica.rules.has_deletions() { Position::REPLICA } else { Position::LOCAL };
        let next = Some(progress.position.clone().unwrap_or(first));
        let mut pass = ComparisonPass {
            progress,
            next,
            checkpoints: VecDeque::new(),
            tokens: Tokens::default(),
            failures: 0,
        };
        let mut saved_at = env.now();
        loop {
            let has_capacity = {
                let shared = &mut *self.shared.lock();
                if shared.state.run != run {
                    return;
                }
                let oldest = shared.queue.oldest_page();
                if oldest.is_none() && pass.next.is_none() {
                    shared.state.end(pass.progress.extra, env.wall_millis());
                    return;
                }
                pass.checkpoints.retain(|(number, _)| oldest.is_some_and(|oldest| oldest <= *number));
                if env.now() >= saved_at + CHECKPOINT_INTERVAL {
                    let done = pass.checkpoints.front().map_or(&pass.progress, |(_, before)| before);
                    (shared.state.comparison, saved_at) = (Some(done.clone()), env.now());
                }
                shared.queue.page_job_count() < PAGE
            };
            let Some(position) = pass.next.clone().filter(|_| has_capacity) else {
                sleep(DRAIN_INTERVAL).await;
                continue;
            };
            *page_number += 1;
            let queued = self.queue_page(&mut pass, &position, *page_number).await;
            let has_failed = self.or_back_off(Activity::Compare, queued).await.is_none();
            pass.failures = if has_failed { pass.failures + 1 } else { 0 };
            if let Some(Position::Replica { token, .. }) = &mut pass.next
                && pass.failures >= MAX_TOKEN_FAILURES
            {
                (*token, pass.tokens) = (None, Tokens::default());
            }
        }
    }

    async fn queue_page(
        &self,
        pass: &mut ComparisonPass,
        position: &Position,
        number: u64,
    ) -> Result<(), DomainError> {
        let (replica, prefixes) = (&self.replica, self.replica.rules.prefixes());
        let scan = position.scan(&self.replica.copier, &prefixes)?;
        let (before, mut jobs) = (pass.progress.clone(), Vec::new());
        let next = match position {
            Position::Replica { prefix, token } => {
                let (mut extra, token) = scan.only_remote(token.clone()).await?;
                extra.retain(|remote_object| {
                    replica.follows_deletions(&remote_object.key) && !remote_object.key.ends_with(PROBE_NAME)
                });
                let (no_events, mut lookups) = (Evidence::default(), Vec::new());
                for remote_object in &extra {
                    lookups.push(replica.is_superseded(
                        &remote_object.key,
                        None,
                        &remote_object.version,
                        &no_events,
                    ));
                }
                let deleted = extra.iter().zip(all(lookups).await?).filter(|(_, is_deleted)| *is_deleted);
                jobs.extend(deleted.map(|(remote_object, _)| (remote_object.key.clone(), Job::default())));
                if let Some(token) = &token {
                    pass.tokens.follow((*prefix, token.clone()))?;
                }
                pass.progress.extra += (extra.len() - jobs.len()) as u64;
                position.advance(token, &prefixes)
            }
            Position::Local { after, .. } => {
                let (objects, last) = scan.local(after.as_deref()).await?;
                let (listed, next_remote_page) = scan.counterparts(after.as_deref()).await?;
                pass.progress.objects += objects.len() as u64;
                let mut differing = Vec::new();
                for local_object in objects {
                    let remote_object = listed.get(&local_object.key);
                    let looks_equal = remote_object.is_some_and(|remote_object| {
                        (remote_object.size, &remote_object.etag)
                            == (local_object.version.size, &local_object.version.etag)
                    });
                    if !looks_equal {
                        differing.push((local_object.key.clone(), local_object.version.etag));
                    }
                    // Queue even keys that look equal, because listings show neither metadata nor tags. Only the weekly comparison skips
                    // them, since it can assume that no event was missed.
                    if !looks_equal || pass.progress.reason != Reason::Weekly {
                        // Only a first copy treats an unlisted key as absent from the replica, because MinIO omits some keys from listings.
                        let is_first =
                            matches!(pass.progress.reason, Reason::FirstCopy | Reason::ReplicaLost);
                        let is_new = is_first && remote_object.is_none() && next_remote_page.is_none();
                        jobs.push((local_object.key, Job { is_new, ..Job::default() }));
                    }
                }
                // Journal these uploads, so that a new worker can recognize a stale copy if an upload finishes after a client changes the key.
                replica.copier.journal.add_queued(&differing).await?;
                position.advance(last, &prefixes)
            }
        };
        let (queue, now) = (&mut self.shared.lock().queue, self.subscription.env.now());
        for (key, job) in jobs {
            queue.add(key, Job { page: Some(number), ..job }, now);
        }
        self.job_added.notify_one();
        pass.checkpoints.push_back((number, before));
        // The position does not advance past the last page: the next thing to save is the comparison's completion.
        pass.progress.position = Some(next.as_ref().unwrap_or(position).clone());
        pass.next = next;
        Ok(())
    }
}
