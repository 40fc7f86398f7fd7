//! Reports the status of change feed subscribers, and lets an operator skip events. Both work on any gateway, not only the lease holder.

use super::manager::leases;
use super::rejected;
use super::subscription::Status;
use crate::lease::NodeLease;
use hayloft_common::boxed;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::feed::{Cursor, Event};
use hayloft_common::schema::setting::{EventName, Targets};
use hayloft_gateway_data::control::subscribers::{Subscriber, SubscriberKind};
use hayloft_gateway_data::feed::Shard;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{Control, DomainError, Gateway};
use hayloft_proto::admin::{self as api, FeedSubscriber};
use std::time::Duration;
use tokio::time::timeout;

/// A backlog is counted up to this many events in each shard, because counting reads them.
const BACKLOG_LIMIT: u64 = 100_000;
/// Limits an event lookup, because the reader blocks on new events if the requested one has just been trimmed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Which events [`skip`] drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// The oldest undelivered event, if it is failing, and any others at the same position in the feed.
    Oldest,
    /// The whole backlog.
    All,
}

/// What [`skip`] has dropped.
#[derive(Clone, Debug, Default)]
pub struct Skipped {
    /// The number of skipped events. For [`Skip::Oldest`] it is 1, or 0 if no event is failing.
    pub count: u64,
    /// The result of [`failing_event`] before the skip.
    pub event: Option<Event>,
}

async fn stored_cursor(gateway: &Gateway, shard: Shard, name: &str) -> Result<Cursor, DomainError> {
    Ok(gateway.feed.cursor(shard, name).await?.unwrap_or_default())
}

/// A subscriber's backlog and error status at `now_ms`. The fields `failing_event` and `replication` are left unset.
#[boxed]
pub async fn subscriber_state(
    gateway: &Gateway,
    bucket: &BucketRow,
    subscriber: Subscriber,
    targets: &Targets,
    now_ms: u64,
) -> Result<FeedSubscriber, DomainError> {
    let name = subscriber.name();
    let (mut backlogs, mut statuses) = (Vec::new(), Vec::new());
    for shards in leases(bucket, subscriber.kind) {
        let name = name.as_str();
        statuses.push(NodeLease { gateway, shard: shards[0], name }.status::<Status>());
        for shard in shards {
            backlogs.push(async move {
                gateway.feed.backlog(shard, stored_cursor(gateway, shard, name).await?, BACKLOG_LIMIT).await
            });
        }
    }
    let notified = Shard::all(bucket).filter(|_| subscriber.kind == SubscriberKind::Notification);
    let dropped = notified.map(|shard| rejected::read(gateway, shard, &subscriber.target)).collect();
    let (backlogs, statuses, dropped) = futures::try_join!(all(backlogs), all(statuses), all(dropped))?;
    let failing = statuses.iter().filter(|status| status.error.is_some()).min_by_key(|s| s.failing_since_ms);
    // Hide the error if the backlog is empty: after a skip, the lease status keeps the old error until a worker runs again.
    let has_nothing_to_send = subscriber.kind == SubscriberKind::Notification
        && backlogs.iter().all(|backlog| backlog.events == 0 && !backlog.is_lost);
    let failing = failing.filter(|_| !has_nothing_to_send);
    let target_error = subscriber
        .resolve(targets, bucket.id)
        .err()
        .or(gateway.control.target_pause(&subscriber.target).await?);
    let age = |ms: u64| now_ms.saturating_sub(ms) / 1000;
    let oldest_secs = backlogs.iter().filter_map(|backlog| backlog.oldest_ms).min().map(age);
    Ok(FeedSubscriber {
        kind: match subscriber.kind {
            SubscriberKind::Notification => api::SubscriberKind::Notification,
            SubscriberKind::Replication => api::SubscriberKind::Replication,
        },
        target: subscriber.target,
        backlog: backlogs.iter().map(|backlog| backlog.events).sum(),
        backlog_capped: backlogs.iter().any(|backlog| backlog.events >= BACKLOG_LIMIT),
        oldest_secs,
        failing_secs: match target_error {
            // No worker runs while the target is unusable, so estimate the failure's duration from the age of the oldest event.
            Some(_) => oldest_secs.or(Some(0)),
            None => failing.and_then(|status| status.failing_since_ms).map(age),
        },
        last_error: target_error.map(|error| error.to_string()).or_else(|| failing?.error.clone()),
        failing_event: None,
        lost_events: backlogs.iter().any(|backlog| backlog.is_lost),
        rejected_events: dropped.iter().flatten().map(|dropped| dropped.count).sum(),
        rejected_secs: dropped.iter().flatten().map(|dropped| dropped.last_ms).max().map(age),
        replication: None,
    })
}

/// The shard of the oldest failing notification, and the cursor that skips it.
async fn oldest_failure(
    gateway: &Gateway,
    bucket: &BucketRow,
    name: &str,
) -> Result<Option<(Shard, Cursor)>, DomainError> {
    let mut failing = Vec::new();
    for shard in Shard::all(bucket) {
        let status: Status = NodeLease { gateway, shard, name }.status().await?;
        // The status lags: it can still name an event that was delivered or skipped since.
        if let Some(cursor) = status.skip_to
            && cursor > stored_cursor(gateway, shard, name).await?
        {
            failing.push((shard, cursor));
        }
    }
    Ok(failing.into_iter().min_by_key(|(_, cursor)| cursor.date))
}

/// The event of an [`oldest_failure`]. It is read from the feed, because a lease's status is neither encrypted nor authenticated.
///
/// Returns `None` for a gap in the feed. An unreadable event also gives `None` instead of an error, so that it can still be skipped.
async fn event_at(gateway: &Gateway, failure: Option<(Shard, Cursor)>) -> Option<Event> {
    let (shard, position) = failure?;
    let mut reader = gateway.feed.reader(shard, Cursor { date: position.date.saturating_sub(1), ..position });
    let batch = timeout(LOOKUP_TIMEOUT, Box::pin(reader.next())).await.ok()?;
    let batch = batch.inspect_err(|error| tracing::warn!(%error, "cannot read a failing event")).ok()?;
    batch.events.into_iter().find(|event| event.date == position.date && EventName::of(event).is_some())
}

/// The event that [`Skip::Oldest`] would drop.
#[boxed]
pub async fn failing_event(
    gateway: &Gateway,
    bucket: &BucketRow,
    target: &str,
) -> Result<Option<Event>, DomainError> {
    let name = Subscriber { kind: SubscriberKind::Notification, target: target.to_owned() }.name();
    Ok(event_at(gateway, oldest_failure(gateway, bucket, &name).await?).await)
}

/// Drops events that wait for a webhook, by raising the stored cursor. The worker notices that within seconds.
#[boxed]
pub async fn skip(
    gateway: &Gateway,
    bucket: &BucketRow,
    target: &str,
    scope: Skip,
) -> Result<Skipped, DomainError> {
    let subscriber = Subscriber { kind: SubscriberKind::Notification, target: target.to_owned() };
    let settings = gateway.control.read_settings(bucket.id).await?;
    if !Control::subscribers_of(&settings.row)?.contains(&subscriber) {
        let reason = format!(
            "the bucket sends no notifications to `{target}`. Only a webhook's events can be skipped: a replica would be \
             left incomplete"
        );
        return Err(DomainError::InvalidArgument { reason });
    }
    let name = subscriber.name();
    let failure = oldest_failure(gateway, bucket, &name).await?;
    let event = event_at(gateway, failure).await;
    if scope == Skip::All {
        let count = subscriber_state(gateway, bucket, subscriber, &Targets::default(), 0).await?.backlog;
        gateway.control.start_at_end(bucket.id, &[name]).await?;
        return Ok(Skipped { count, event });
    }
    let Some((shard, cursor)) = failure else { return Ok(Skipped::default()) };
    gateway.feed.advance(shard, &name, cursor).await?;
    Ok(Skipped { count: 1, event })
}
