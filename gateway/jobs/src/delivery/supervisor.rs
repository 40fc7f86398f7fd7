//! Runs a subscription's worker while this gateway holds its lease, and stores the worker's cursors and status.

use super::subscription::{Status, Stop, Subscription};
use super::{notify, replicate};
use crate::lease::NodeLease;
use hayloft_common::env::BackOff;
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::control::subscribers::SubscriberKind;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for saving the final cursors and releasing the lease.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff before retaking the lease if the target is unreachable. Other gateways try to take it every [`NodeLease::RENEW_INTERVAL`].
const YIELD_BACKOFF: BackOff = BackOff { first: Duration::from_secs(8), longest: Duration::from_secs(32) };
const RESTART: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// The failure count resets after a worker has run this long.
const STABLE_PERIOD: Duration = Duration::from_mins(5);

pub(super) async fn run(subscription: &Subscription, stop: &CancellationToken) {
    let (env, mut yields) = (&subscription.env, 0);
    let name = subscription.subscriber.name();
    let lease = NodeLease { gateway: &subscription.gateway, shard: subscription.lease_shard(), name: &name };
    // A new replication worker checks the replica, also without events.
    let mut is_needed = subscription.subscriber.kind == SubscriberKind::Replication;
    while let Some(status) = stop.run_until_cancelled(Box::pin(acquire(subscription, lease, is_needed))).await
    {
        subscription.inherit(status);
        let (began, is_failing) = (env.now(), || subscription.status().error.is_some());
        let pause = tokio::select! { biased;
            () = stop.cancelled() => Duration::ZERO,
            () = lease.hold(|| subscription.status()) => Duration::ZERO,
            never = save_cursors(subscription) => match never {},
            () = Box::pin(subscription.until_idle(is_failing)) => Duration::ZERO,
            () = Box::pin(work(subscription)) => {
                yields = if env.now().saturating_sub(began) < STABLE_PERIOD { yields + 1 } else { 1 };
                YIELD_BACKOFF.jittered(yields, env.random_u64())
            }
        };
        if !matches!(timeout(HANDOVER_TIMEOUT, hand_over(subscription, lease)).await, Ok(Ok(()))) {
            tracing::debug!(
                bucket = subscription.bucket.name,
                "cannot hand delivery over; the lease will expire"
            );
        }
        is_needed = is_failing();
        stop.run_until_cancelled(sleep(pause)).await;
    }
}

/// Waits until there is work, unless `is_needed` says so already, and this gateway has the lease. Returns the previous holder's status.
async fn acquire(subscription: &Subscription, lease: NodeLease<'_>, mut is_needed: bool) -> Status {
    loop {
        if !std::mem::take(&mut is_needed) {
            subscription.until_needed().await;
        }
        tokio::select! { biased;
            status = lease.acquire() => return status,
            // Another gateway has done the work.
            () = subscription.until_idle(|| false) => {}
        }
    }
}

async fn save_cursors(subscription: &Subscription) -> Infallible {
    loop {
        sleep(SAVE_INTERVAL).await;
        if let Err(error) = subscription.save().await {
            tracing::debug!(%error, "cannot store a subscriber's cursor; will retry");
        }
    }
}

/// Runs the worker, and restarts it after each failure. Returns when the target is unreachable from this gateway.
async fn work(subscription: &Subscription) {
    let (env, mut failures) = (&subscription.env, 0);
    loop {
        let began = env.now();
        // Removing a gateway starts a review (`hayloft review`), which pauses targets. That branch is polled first, so that the worker
        // stops immediately.
        let stop = tokio::select! { biased;
            () = subscription.gateway.control.next_review() => continue,
            stop = run_unless_paused(subscription) => stop,
        };
        let Stop::Failed(reason) = stop else { return };
        subscription.set_error(Some(reason));
        failures = if env.now().saturating_sub(began) < STABLE_PERIOD { failures + 1 } else { 1 };
        sleep(RESTART.jittered(failures, env.random_u64())).await;
    }
}

async fn run_unless_paused(subscription: &Subscription) -> Stop {
    if let Ok(Some(error)) | Err(error) =
        subscription.gateway.control.target_pause(&subscription.subscriber.target).await
    {
        return error.into();
    }
    match subscription.subscriber.kind {
        SubscriberKind::Notification => Box::pin(notify::run(subscription)).await,
        SubscriberKind::Replication => Box::pin(replicate::run(subscription)).await,
    }
}

/// Leaves the latest cursors and status for the next holder.
async fn hand_over(subscription: &Subscription, lease: NodeLease<'_>) -> Result<(), DomainError> {
    subscription.save().await?;
    if lease.publish(&subscription.status()).await? {
        lease.release().await;
    }
    Ok(())
}
