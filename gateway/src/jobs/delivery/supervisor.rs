//! Runs a subscription's worker while this gateway holds its lease, and stores the worker's cursors and status.

use super::subscription::{Status, Stop, Subscription};
use super::{notify, replicate};
use crate::data::DomainError;
use crate::data::control::subscribers::SubscriberKind;
use crate::data::feed::{LEASE_RENEWAL, LEASE_TTL};
use hayloft_common::env::BackOff;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time for the last save and the release of the lease.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a gateway that cannot reach the target leaves the lease to others. They ask for it every `LEASE_RENEWAL`.
const YIELD: BackOff = BackOff { first: Duration::from_secs(8), longest: Duration::from_secs(32) };
const RESTART: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// A worker that ran this long starts a new series of failures.
const STABLE: Duration = Duration::from_mins(5);

pub(super) async fn run(subscription: &Subscription, stop: &CancellationToken) {
    let (env, mut yields) = (&subscription.env, 0);
    while stop.run_until_cancelled(acquire(subscription)).await.is_some() {
        let began = env.now();
        let pause = tokio::select! { biased;
            () = stop.cancelled() => Duration::ZERO,
            () = renew(subscription) => Duration::ZERO,
            never = save_cursors(subscription) => match never {},
            () = work(subscription) => {
                yields = if env.now().saturating_sub(began) < STABLE { yields + 1 } else { 1 };
                YIELD.spread(yields, env.random_u64())
            }
        };
        if !matches!(timeout(HANDOVER_TIMEOUT, hand_over(subscription)).await, Ok(Ok(()))) {
            tracing::debug!(
                bucket = subscription.bucket.name,
                "cannot hand delivery over; the lease will expire"
            );
        }
        stop.run_until_cancelled(sleep(pause)).await;
    }
}

/// Waits until this gateway has the lease.
async fn acquire(subscription: &Subscription) {
    let (gateway, shard, name) =
        (&subscription.gateway, subscription.lease_shard(), subscription.subscriber.name());
    // An empty status keeps the previous holder's.
    while !matches!(gateway.feed.take_lease(shard, &name, Vec::new()).await, Ok(true)) {
        // At random, so that the same gateway is not always the first after a release.
        let retry = BackOff { first: LEASE_RENEWAL, longest: LEASE_RENEWAL };
        sleep(retry.spread(1, subscription.env.random_u64())).await;
    }
    subscription.inherit(Status::read(gateway, shard, &name).await.unwrap_or_default());
}

/// Extends the lease and publishes the status. Returns whether this gateway still has the lease.
async fn publish(subscription: &Subscription, status: &Status) -> Result<bool, DomainError> {
    let json = serde_json::to_vec(status).map_err(|e| DomainError::Internal(e.to_string()))?;
    subscription
        .gateway
        .feed
        .take_lease(subscription.lease_shard(), &subscription.subscriber.name(), json)
        .await
}

/// Renews the lease, sooner if the status has changed. Returns when the lease is lost.
async fn renew(subscription: &Subscription) {
    let env = &subscription.env;
    let (mut renewed, mut published) = (env.now(), subscription.status());
    loop {
        sleep(SAVE_INTERVAL).await;
        let (now, status) = (env.now(), subscription.status());
        let age = now.saturating_sub(renewed);
        if age < LEASE_RENEWAL && status == published {
            continue;
        }
        match timeout(LEASE_TTL.saturating_sub(age), publish(subscription, &status)).await {
            Ok(Ok(true)) => (renewed, published) = (now, status),
            Ok(Err(error)) if age < LEASE_TTL => {
                tracing::debug!(%error, "cannot renew a delivery lease; will retry");
            }
            _ => return,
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

/// Runs the worker, again after each failure. Returns when the target is unreachable from this gateway.
async fn work(subscription: &Subscription) {
    let (env, mut failures) = (&subscription.env, 0);
    loop {
        let began = env.now();
        let stop = match subscription.subscriber.kind {
            SubscriberKind::Notification => Box::pin(notify::run(subscription)).await,
            SubscriberKind::Replication => Box::pin(replicate::run(subscription)).await,
        };
        let Stop::Failed(reason) = stop else { return };
        subscription.set_error(Some(reason));
        failures = if env.now().saturating_sub(began) < STABLE { failures + 1 } else { 1 };
        sleep(RESTART.spread(failures, env.random_u64())).await;
    }
}

/// Leaves the latest cursors and status for the next holder.
async fn hand_over(subscription: &Subscription) -> Result<(), DomainError> {
    subscription.save().await?;
    if publish(subscription, &subscription.status()).await? {
        subscription
            .gateway
            .feed
            .release_lease(subscription.lease_shard(), &subscription.subscriber.name())
            .await;
    }
    Ok(())
}
