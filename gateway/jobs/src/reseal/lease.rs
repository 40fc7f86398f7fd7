//! The lease of the encryption pass. One gateway works on a stage, while the others mirror its progress and take over if it stops.
//!
//! The lease is advisory (`jobs::lease`): two gateways that work at once only duplicate effort. The record of the block stage also serves
//! as the permanent marker that all blocks are encrypted. The row stage has a separate record, so that a key rotation does not overwrite
//! the marker.

use super::job::Job;
use super::progress::{Progress, Stage, Wait};
use super::worker::{Next, StageRunner};
use crate::lease::{Lease, LeaseRecord};
use hayloft_common::crypt::Generation;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::{CONVERSION_LEASE, RESEAL_LEASE};
use hayloft_gateway_data::DomainResult;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The reserved bucket id whose settings row holds the lease records. No real bucket has it.
const BUCKET: BucketId = BucketId([0; 16]);
/// How often the other gateways read the record.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum pause, even if an operator requests a check.
const MIN_PAUSE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The holder's id. It is random for each job, so a restarted gateway treats its old lease as another gateway's and waits for it.
    holder: u64,
    generation: Generation,
    seen_ms: u64,
    /// The holder resumes this long after `seen_ms`. It does not renew the lease meanwhile, so that disks can spin down.
    pause_ms: u64,
    progress: Progress,
}

impl Record {
    /// Unlike [`Lease::is_live`], this treats any future renewal time as live, because that time includes the holder's pause.
    fn has_expired(&self, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(self.renewed_ms())) >= Self::TTL
    }
}

impl LeaseRecord for Record {
    const TTL: Duration = Duration::from_secs(15);
    const RENEW_INTERVAL: Duration = Duration::from_secs(3);

    fn renewed_ms(&self) -> u64 {
        self.seen_ms.saturating_add(self.pause_ms)
    }

    fn set_renewed_ms(&mut self, now_ms: u64) {
        self.seen_ms = now_ms;
    }
}

/// Why a gateway stops waiting for the lease holder.
#[derive(PartialEq, Eq)]
enum FollowOutcome {
    Work,
    /// Another gateway has finished the conversion.
    Finished,
}

struct Holder<'a> {
    job: &'a Job<'a>,
    id: u64,
    number: u16,
}

/// Runs the stage, or follows the gateway that does, until it is complete. [`Stage::Rows`] is complete only once this gateway has checked
/// the rows itself.
pub(super) async fn run(job: &Job<'_>) {
    let number = if job.goal.stage == Stage::Rows { RESEAL_LEASE } else { CONVERSION_LEASE };
    let (holder, mut worker) = (Holder { job, id: job.env.random_u64(), number }, StageRunner::new(job));
    while holder.follow().await == FollowOutcome::Work {
        let next = tokio::select! { biased;
            () = holder.hold() => continue,
            next = worker.step() => next,
        };
        match next {
            Next::After(pause) => {
                holder.publish(pause).await;
                holder.sleep(pause).await;
            }
            Next::Done if job.goal.stage == Stage::Rows => return,
            Next::Done => {
                job.update(|progress| progress.stage = Stage::Idle);
                holder.publish(Duration::ZERO).await;
                return;
            }
        }
    }
}

impl Holder<'_> {
    /// The lease of another gateway for the same goal, live or expired.
    async fn peer_lease(&self) -> DomainResult<Option<Lease<Record>>> {
        let settings = self.job.gateway.control.read_settings(BUCKET).await?;
        let is_other_holder =
            |record: &Record| record.generation == self.job.goal.generation && record.holder != self.id;
        Ok(Lease::<Record>::read(&settings.row, self.number).filter(|lease| is_other_holder(&lease.record)))
    }

    /// Mirrors the lease holder's progress until the conversion is finished or this gateway should take over.
    async fn follow(&self) -> FollowOutcome {
        let (job, env) = (self.job, self.job.env);
        let (mut last, mut changed_at, mut is_requested) = (None, env.now(), false);
        loop {
            // A gateway that has just started may not know the layout yet.
            if job.cluster.layout().is_empty() {
                job.update(|progress| progress.waiting = vec![Wait::LayoutChange]);
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            let lease = match self.peer_lease().await {
                Ok(Some(lease)) => lease,
                Err(error) if error.is_retryable() => {
                    job.update(|progress| progress.last_error = Some(error.to_string()));
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                // Treat an unreadable record as absent, so that a forged one cannot stop the work.
                Ok(None) | Err(_) => return FollowOutcome::Work,
            };
            let record = &lease.record;
            if job.goal.stage == Stage::Blocks && record.progress.stage == Stage::Idle {
                job.update(|progress| {
                    let skipped = if last.is_some() { &record.progress.skipped } else { &progress.skipped };
                    *progress = Progress { skipped: skipped.clone(), ..Progress::default() };
                });
                return FollowOutcome::Finished;
            }
            if last.as_ref() != Some(record) {
                (last, changed_at, is_requested) = (Some(record.clone()), env.now(), false);
            }
            job.update(|progress| progress.clone_from(&record.progress));
            // Also take over if the record stops changing, measured on the monotonic clock. By wall time, the lease of a gateway whose
            // clock was years ahead would not expire.
            let pause = Duration::from_millis(record.pause_ms);
            let is_stale = env.now().saturating_sub(changed_at) > pause.saturating_add(Record::TTL);
            if is_requested || is_stale || record.has_expired(env.wall_millis()) {
                return FollowOutcome::Work;
            }
            let left = Duration::from_millis(record.renewed_ms().saturating_sub(env.wall_millis()));
            is_requested = self.sleep(left.min(pause).max(POLL_INTERVAL)).await;
        }
    }

    /// Renews the lease, and returns when another gateway has taken it.
    async fn hold(&self) {
        loop {
            self.publish(Duration::ZERO).await;
            tokio::time::sleep(Record::RENEW_INTERVAL).await;
            if matches!(self.peer_lease().await, Ok(Some(lease)) if !lease.record.has_expired(self.job.env.wall_millis()))
            {
                return;
            }
        }
    }

    /// Takes or renews the lease. A failure only risks duplicate work.
    async fn publish(&self, pause: Duration) {
        let progress = self.job.progress.lock().clone();
        let (generation, pause_ms) = (self.job.goal.generation, pause.as_millis() as u64);
        let record = Record { holder: self.id, generation, seen_ms: 0, pause_ms, progress };
        let mut lease = Lease::new(BUCKET, self.number, record);
        if let Err(error) = lease.renew(self.job.gateway).await {
            tracing::debug!(%error, "cannot publish the progress of the encryption");
        }
    }

    /// Sleeps for `pause`. Returns whether an operator's request cut it short, which is only possible in [`Stage::Blocks`].
    async fn sleep(&self, pause: Duration) -> bool {
        let fixed = if self.job.stage() == Stage::Blocks { pause.min(MIN_PAUSE) } else { pause };
        tokio::time::sleep(fixed).await;
        let interruptible = pause.saturating_sub(fixed);
        !interruptible.is_zero()
            && tokio::time::timeout(interruptible, self.job.check_requested.notified()).await.is_ok()
    }
}
