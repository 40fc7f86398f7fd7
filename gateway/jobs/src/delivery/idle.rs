//! Decides when a subscription needs a lease and a worker. Without them it sends no requests, however many buckets have subscribers.

use super::replicate;
use super::subscription::Subscription;
use hayloft_common::env::BackOff;
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::control::subscribers::SubscriberKind;
use hayloft_gateway_data::invalidation::Mark;
use hayloft_gateway_data::rows::all;
use std::time::Duration;
use tokio::time::sleep;

/// A subscription is idle once its feed has not changed for this long.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// How often an idle replication checks its cached state for a comparison that is due.
const DUE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: BackOff = BackOff { first: Duration::from_millis(200), longest: Duration::from_secs(5) };

impl Subscription {
    fn mark(&self) -> Mark {
        self.gateway.changes.mark_feeds(self.shards.iter().copied())
    }

    async fn has_work(&self) -> Result<bool, DomainError> {
        let _permit = self.checks.acquire().await;
        let (feed, name) = (&self.gateway.feed, &self.subscriber.name());
        let has_backlog = |shard| async move {
            let Some(cursor) = feed.cursor(shard, name).await? else { return Ok::<_, DomainError>(true) };
            let backlog = feed.backlog(shard, cursor, 1).await?;
            Ok(backlog.events > 0 || backlog.is_lost)
        };
        Ok(all(self.shards.iter().copied().map(has_backlog).collect()).await?.contains(&true)
            || self.subscriber.kind == SubscriberKind::Replication && replicate::has_work(self).await?)
    }

    /// Returns when there is work, or at once if the nodes do not report changes. An error that is not retryable counts as work, so that the
    /// worker reports it.
    pub(super) async fn until_needed(&self) {
        let mut failures = 0_u32;
        while self.gateway.changes.is_available() {
            let mark = self.mark();
            match self.has_work().await {
                Ok(false) => failures = 0,
                Err(error) if error.is_retryable() => {
                    failures = failures.saturating_add(1);
                    sleep(RETRY.jittered(failures, self.env.random_u64())).await;
                    continue;
                }
                Ok(true) | Err(_) => return,
            }
            tokio::select! { biased;
                () = mark.changed() => {}
                () = self.until_comparison_is_due() => return,
            }
        }
    }

    async fn until_comparison_is_due(&self) {
        if self.subscriber.kind != SubscriberKind::Replication {
            return std::future::pending().await;
        }
        loop {
            sleep(DUE_INTERVAL).await;
            let settings = self.gateway.control.reported_settings(self.bucket.id()).await;
            if settings.is_ok_and(|settings| !replicate::is_at_rest(&settings, self.env.wall_millis())) {
                return;
            }
        }
    }

    /// Returns once there has been no work for [`IDLE_TIME`], and `is_failing` is false.
    pub(super) async fn until_idle(&self, is_failing: impl Fn() -> bool) {
        loop {
            let mark = self.mark();
            sleep(IDLE_TIME).await;
            if mark.is_unchanged()
                && !is_failing()
                && matches!(self.has_work().await, Ok(false))
                && !is_failing()
            {
                return;
            }
        }
    }
}
