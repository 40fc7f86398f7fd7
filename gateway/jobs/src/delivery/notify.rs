//! The worker of a webhook: reads one shard's feed, and posts each event that the bucket's notification setting selects.

use super::queue::{CONCURRENCY, Failure, Id, Position, Queue};
use super::subscription::{Stop, Subscription};
use super::throttle::{SendPermit, Throttle};
use super::webhook::{WebhookClient, WebhookError};
use super::{digest, rejected, waiting_alerts};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::env::BackOff;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::feed::{Cursor, Event};
use hayloft_common::schema::setting::{
    Destination, Dialect, EventName, Notification, NotificationRule, Setting as _,
};
use hayloft_common::stamp::Stamp;
use hayloft_gateway_api::s3::event_record::{self, Message, Source};
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::feed::{Batch, Gap, Shard};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

const READ_RETRY: BackOff = BackOff { first: Duration::from_millis(200), longest: Duration::from_secs(5) };
/// How often the stored cursor is read while events are waiting, to notice that an operator has skipped some.
const CURSOR_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After connections have failed for this long, the lease is released so that another gateway can try.
const UNREACHABLE_LIMIT: Duration = Duration::from_secs(15);
/// An event that has waited this long is part of a backlog.
const BACKLOG_AGE_MS: u64 = 30_000;

#[derive(Clone)]
enum Item<'a> {
    Event(Box<Event>, EventName, &'a NotificationRule),
    Gap(Gap, &'a NotificationRule),
}

impl Item<'_> {
    fn name(&self) -> &'static str {
        match self {
            Self::Event(_, name, _) => name.without_prefix(),
            Self::Gap(..) => event_record::GAP,
        }
    }
}

/// One request to the webhook.
struct Attempt<'a> {
    id: Id,
    item: Item<'a>,
    /// If set, a summary is sent instead of `item` alone: the ids of the backlog entries that it covers, and its text.
    digest: Option<(Vec<Id>, String)>,
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Webhook(#[from] WebhookError),
    /// Omits the underlying error, which may contain the object's key.
    #[error("cannot read an object's metadata for its event: check the cluster with `hayloft status`")]
    Metadata,
}

pub(super) async fn run(subscription: &Subscription) -> Stop {
    match deliver(subscription).await {
        Err(stop) => stop,
        Ok(never) => match never {},
    }
}

async fn deliver(subscription: &Subscription) -> Result<Infallible, Stop> {
    let Destination::Webhook(webhook) = &subscription.destination else {
        return Err(Stop::Failed("the target is not a webhook".into()));
    };
    let client = WebhookClient::new(&subscription.env, webhook).map_err(|e| Stop::Failed(e.to_string()))?;
    let throttle = subscription.throttles.of(&subscription.env, webhook);
    let client = client.with_throttle(throttle.clone());
    let setting = subscription.settings.get::<Notification>()?.unwrap_or_default();
    let mut rules = setting.rules().map_err(|e| Stop::Failed(e.to_string()))?;
    rules.retain(|rule| rule.target == subscription.subscriber.target);
    let shard = subscription.lease_shard();
    loop {
        let start = subscription.cursor(shard).await?;
        let mut worker = Notifier {
            subscription,
            shard,
            rules: &rules,
            queue: Queue::new(),
            read: start,
            delivered: start,
            unreachable_since: None,
            was_rejected: false,
        };
        // An earlier run's error stays until a delivery clears or replaces it, unless there is nothing left to deliver.
        if subscription.status().error.is_some() {
            let backlog = subscription.gateway.feed.backlog(shard, start, 1).await?;
            if backlog.events == 0 && !backlog.is_lost {
                worker.report();
            }
        }
        // Reading and sending run concurrently, so that neither waits for the other.
        let (batches, cursors) = (mpsc::channel(1), mpsc::channel(1));
        tokio::select! { biased;
            error = read_batches(subscription, shard, start, batches.0) => return Err(error.into()),
            never = read_cursors(subscription, shard, cursors.0) => match never {},
            skipped = worker.send(&client, &throttle, batches.1, cursors.1) => skipped?,
        }
    }
}

/// Sends batches of the shard's feed to `out`. Returns only on an error that is not retryable.
async fn read_batches(
    subscription: &Subscription,
    shard: Shard,
    start: Cursor,
    out: mpsc::Sender<Batch>,
) -> DomainError {
    let (mut reader, mut failures) = (subscription.gateway.feed.reader(shard, start), 0_u32);
    loop {
        match reader.next().await {
            Ok(batch) => {
                failures = 0;
                if batch.gap.is_some() || !batch.events.is_empty() {
                    wait_until_setting_is_current(subscription).await;
                }
                // Sending cannot fail, because this future is dropped together with the receiver.
                let _ = out.send(batch).await;
            }
            Err(error) if error.is_retryable() => {
                tracing::debug!(%error, "cannot read a change feed; will retry");
                failures = failures.saturating_add(1);
                sleep(READ_RETRY.jittered(failures, subscription.env.random_u64())).await;
            }
            Err(error) => return error,
        }
    }
}

/// Waits until a quorum read confirms that the worker has the latest notification setting. If there is a newer one, this keeps waiting, and
/// the manager replaces the worker.
///
/// It is called after each batch is read. Otherwise an outdated filter could drop events that were written after the setting changed, and
/// the deletion of the bucket would be reported as a gap in the feed.
async fn wait_until_setting_is_current(subscription: &Subscription) {
    let stamp =
        |settings: &Settings| settings.row.documents.get(&Notification::NUMBER).map(|json| json.stamp);
    let control = &subscription.gateway.control;
    for failures in 1..u32::MAX {
        match control.read_settings(subscription.bucket.id()).await {
            Ok(settings) if stamp(&settings) <= stamp(&subscription.settings) => return,
            Ok(_) => control.announce_subscriber_change(),
            Err(error) => tracing::debug!(%error, "cannot read a bucket's notification setting; will retry"),
        }
        sleep(READ_RETRY.jittered(failures, subscription.env.random_u64())).await;
    }
}

/// Polls the stored cursor, to detect that an operator has skipped events. While no events are queued, `out` is not drained, so polling
/// pauses.
async fn read_cursors(subscription: &Subscription, shard: Shard, out: mpsc::Sender<Cursor>) -> Infallible {
    let name = subscription.subscriber.name();
    loop {
        sleep(CURSOR_POLL_INTERVAL).await;
        if let Ok(Some(cursor)) = subscription.gateway.feed.cursor(shard, &name).await {
            let _ = out.send(cursor).await;
        }
    }
}

struct Notifier<'a> {
    subscription: &'a Subscription,
    shard: Shard,
    /// The notification rules for this target. An event that matches several rules is sent once, with the id of the first.
    rules: &'a [NotificationRule],
    queue: Queue<Item<'a>>,
    /// Every selected event up to here is delivered or in the queue.
    read: Cursor,
    delivered: Cursor,
    unreachable_since: Option<Duration>,
    /// The last request was rejected. The next request then carries a single event instead of a digest, to isolate the event at fault.
    was_rejected: bool,
}

impl<'a> Notifier<'a> {
    /// Sends events as they arrive. Returns `Ok` if the stored cursor moves beyond all events read so far; the caller then restarts from
    /// that cursor.
    async fn send(
        &mut self,
        client: &WebhookClient,
        throttle: &Throttle,
        mut batches: mpsc::Receiver<Batch>,
        mut cursors: mpsc::Receiver<Cursor>,
    ) -> Result<(), Stop> {
        let subscription = self.subscription;
        // Send to a chat service sequentially, because it displays messages in arrival order.
        let concurrency = if client.is_chat() { 1 } else { CONCURRENCY };
        // `permits` holds at most one future. It persists across iterations to keep this worker's place in the rate limiter's queue.
        let (mut requests, mut permits) = (FuturesUnordered::new(), FuturesUnordered::new());
        loop {
            let due = self.queue.next_due().filter(|_| requests.len() < concurrency && permits.is_empty());
            let mut wait = due.map(|due| due.saturating_sub(subscription.env.now()));
            if wait.take_if(|wait| wait.is_zero()).is_some() {
                permits.push(acquire_permit(subscription, throttle));
            }
            tokio::select! { biased;
                Some(stored) = cursors.recv(), if self.queue.cursor().is_some() => {
                    // Only an operator or another lease holder advances the stored cursor beyond this worker's own progress.
                    if stored > self.delivered {
                        if stored > self.read {
                            return Ok(());
                        }
                        self.queue.skip(stored);
                        self.report();
                    }
                }
                Some(batch) = batches.recv(), if self.queue.has_capacity() => self.add(batch),
                Some((attempt, result)) = requests.next() => self.finish(attempt, result).await?,
                Some(permit) = permits.next() => {
                    if let Some(attempt) = self.take(client, &permit) {
                        requests.push(async move {
                            let result = post(subscription, client, &attempt).await;
                            drop(permit);
                            (attempt, result)
                        });
                    }
                }
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    fn take(&mut self, client: &WebhookClient, permit: &SendPermit) -> Option<Attempt<'a>> {
        let env = &self.subscription.env;
        let id = self.queue.take(env.now())?;
        let item = self.queue.get(id)?.clone();
        let is_old = matches!(&item, Item::Event(event, ..) if env.wall_millis().saturating_sub(event.time_ms) > BACKLOG_AGE_MS);
        let is_behind = is_old || permit.is_limited() || self.queue.is_failing();
        let backlog = (client.is_chat() && is_behind && !self.was_rejected).then(|| self.queue.backlog(id));
        let digest = backlog.filter(|ids| ids.len() > 1).map(|ids| {
            let items = ids.iter().filter_map(|id| self.queue.get(*id));
            let lines = items.clone().map(|item| message(self.subscription, item).text());
            let text = digest::text(&self.subscription.bucket.name, items.map(Item::name), lines);
            (ids, text)
        });
        Some(Attempt { id, item, digest })
    }

    fn add(&mut self, batch: Batch) {
        let (rules, end) = (self.rules, batch.cursor);
        let before = |event: &Event| Cursor { date: event.date.saturating_sub(1), ..end };
        if let Some((gap, rule)) = batch.gap.zip(rules.first()) {
            let after = batch.events.first().map_or(end, before);
            // Queue the gap under the empty key, which no object has, so that it blocks no events.
            let position = Position { key: String::new(), stamp: Stamp::default(), before: self.read, after };
            self.queue.push(position, Item::Gap(gap, rule));
        }
        for event in batch.events {
            let Some((name, rule)) = rules.iter().find_map(|rule| Some((rule.filter.select(&event)?, rule)))
            else {
                continue;
            };
            let position = Position {
                key: event.change.key.clone(),
                stamp: event.stamp,
                before: before(&event),
                after: Cursor { date: event.date, ..end },
            };
            self.queue.push(position, Item::Event(Box::new(event), name, rule));
        }
        self.read = end;
        if self.subscription.options.planted.has(PlantedBug::CursorBeforeDelivery) {
            self.subscription.delivered(self.shard, end);
        }
        if self.queue.cursor().is_none() {
            self.report();
        }
    }

    async fn finish(&mut self, attempt: Attempt<'a>, result: Result<(), SendError>) -> Result<(), Stop> {
        let env = &self.subscription.env;
        let now = env.now();
        let is_unreachable = matches!(result, Err(SendError::Webhook(WebhookError::Unreachable(_))));
        self.unreachable_since = is_unreachable.then(|| self.unreachable_since.unwrap_or(now));
        self.was_rejected = matches!(&result, Err(SendError::Webhook(error)) if error.is_rejection());
        match result {
            Ok(()) => {
                self.queue.succeeded(attempt.id);
                for id in attempt.digest.into_iter().flat_map(|(ids, _)| ids) {
                    self.queue.remove(id);
                }
            }
            Err(error) => {
                let failure = match &error {
                    SendError::Webhook(error) if error.is_rate_limit() => Failure::RateLimited,
                    _ if self.was_rejected && attempt.digest.is_none() => Failure::Rejected,
                    _ => Failure::Unavailable,
                };
                self.queue.failed(attempt.id, failure, now, env.random_u64());
                self.subscription.set_error(Some(error.to_string()));
                if failure == Failure::Rejected && self.queue.should_drop(attempt.id, now) {
                    Box::pin(self.drop_rejected(&attempt, &error)).await;
                }
            }
        }
        self.report();
        match self.unreachable_since {
            Some(since) if now.saturating_sub(since) >= UNREACHABLE_LIMIT => Err(Stop::Unreachable),
            _ => Ok(()),
        }
    }

    /// Drops an event that the webhook keeps rejecting. The drop is counted first, so that no event is lost unrecorded.
    async fn drop_rejected(&mut self, attempt: &Attempt<'a>, error: &SendError) {
        let Subscription { gateway, env, subscriber, .. } = self.subscription;
        let to = &subscriber.target;
        if let Err(error) = rejected::increment(gateway, self.shard, to, env.wall_millis()).await {
            tracing::warn!(to, %error, "cannot count a rejected event, so it is kept");
            return;
        }
        let (event, error) = (message(self.subscription, &attempt.item).text(), format!("{error:#}"));
        tracing::warn!(to, event, error, "dropped an event that the webhook keeps rejecting");
        self.queue.remove(attempt.id);
    }

    /// Gives the supervisor the queue's cursor and status.
    fn report(&mut self) {
        let cursor = self.queue.cursor().unwrap_or(self.read);
        if cursor > self.delivered {
            self.delivered = cursor;
            self.subscription.delivered(self.shard, cursor);
        }
        self.subscription.set_skip_to(self.queue.skip_to());
        if !self.queue.is_failing() {
            self.unreachable_since = None;
            self.subscription.set_error(None);
        }
    }
}

async fn acquire_permit(subscription: &Subscription, throttle: &Throttle) -> SendPermit {
    let permit = throttle.acquire().await;
    if permit.is_limited() {
        Box::pin(waiting_alerts::yield_to_alerts(&subscription.gateway, &subscription.destination)).await;
        throttle.until_resumed().await;
    }
    permit
}

async fn post(
    subscription: &Subscription,
    client: &WebhookClient,
    attempt: &Attempt<'_>,
) -> Result<(), SendError> {
    if let Some((_, text)) = &attempt.digest {
        return Ok(client.post(&(), text).await?);
    }
    let mut message = message(subscription, &attempt.item);
    if let Item::Event(event, _, rule) = &attempt.item
        && rule.filter.dialect == Dialect::Minio
        && !client.is_chat()
    {
        let added = Box::pin(message.add_metadata(&subscription.gateway, &subscription.bucket, event)).await;
        added.map_err(|_| SendError::Metadata)?;
    }
    Ok(client.post(&message, &message.text()).await?)
}

fn message<'a>(subscription: &'a Subscription, item: &Item<'a>) -> Message {
    let source = |rule: &'a NotificationRule| Source {
        bucket: &subscription.bucket.name,
        region: &subscription.options.region,
        configuration_id: &rule.id,
        dialect: rule.filter.dialect,
    };
    match item {
        Item::Event(event, name, rule) => event_record::event(&source(rule), *name, event),
        Item::Gap(gap, rule) => event_record::gap(&source(rule), gap, subscription.env.wall_millis()),
    }
}
