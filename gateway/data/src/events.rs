//! The event log: cluster events and administrative changes. Gateways store them for 30 days as K2V items of a hidden bucket.
//!
//! The event of a request is stored before its response. Other events are queued, as are those that cannot be stored at once. An event
//! that several gateways observe is written under one key, so it is stored once.

use crate::control::types::Bucket;
use crate::items::Items;
use crate::items::error::ItemResult;
use crate::items::types::{K2vDelete, K2vSearch};
use bytes::Bytes;
use futures::future::join_all;
use hayloft_common::boxed;
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Context;
use hayloft_proto::admin::{Event, EventKind, EventList, ProblemKey};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::timeout;

/// The hidden bucket. Other buckets have random ids.
const SYSTEM_BUCKET: BucketId = BucketId::EVENT_LOG;
const PARTITION: &str = "events";
const RETENTION: Duration = Duration::from_hours(30 * 24);
/// The interval between deletions of expired events.
const PRUNE_INTERVAL: Duration = Duration::from_hours(12);
/// The limit on queued events. Beyond it the oldest are dropped, and remain only in the process log.
const MAX_QUEUED: usize = 1000;
/// The window in which equal observations of several gateways are deduplicated.
const DEDUP_WINDOW_MS: u64 = 60_000;
/// How long a response, or a gateway that stops, waits for events to be stored.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// Where an event is when its request is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventState {
    Stored,
    /// It is in the process log and in this gateway's queue. The change stands: refusing changes without a quorum would prevent those that
    /// restore one.
    Pending,
}

impl EventState {
    /// The name and value of the response header that tells the caller, if one is needed.
    pub fn header(self) -> Option<(&'static str, &'static str)> {
        (self == Self::Pending).then_some(("x-hayloft-event", "pending"))
    }
}

/// A gateway's event queue.
pub struct Events {
    env: Env,
    queue: Mutex<VecDeque<(String, Event)>>,
    /// Held during a flush. Stores when expired events were last deleted.
    flush_lock: tokio::sync::Mutex<Option<Duration>>,
}

impl Events {
    pub(crate) fn new(env: Env) -> Self {
        Self { env, queue: Mutex::default(), flush_lock: tokio::sync::Mutex::default() }
    }

    /// Queues an administrative change.
    pub fn record_change(&self, who: &str, what: String) {
        self.enqueue_change(1, self.env.random_u64() as u32, who, what);
    }

    /// Queues a change whose request was cancelled, typically because its client disconnected.
    pub fn record_interrupted_change(&self, who: &str, what: &str) {
        self.record_change(who, format!("{what} (the request was interrupted, so this may be incomplete)"));
    }

    /// Stores an administrative change.
    #[boxed]
    pub async fn store_change(&self, items: &Items, who: &str, what: String) -> EventState {
        let (key, event) = self.enqueue_change(1, self.env.random_u64() as u32, who, what);
        self.store_now(items, &key, &event).await
    }

    /// As [`Events::store_change`], for a change that a command repeats for as long as it runs. It is listed once a minute.
    #[boxed]
    pub async fn store_repeated_change(&self, items: &Items, who: &str, what: String) -> EventState {
        let [a, b, c, d, ..] = Hash::of(format!("{who}\n{what}").as_bytes()).0;
        let (key, event) = self.enqueue_change(DEDUP_WINDOW_MS, u32::from_be_bytes([a, b, c, d]), who, what);
        self.store_now(items, &key, &event).await
    }

    /// Changes with the same `id` in one window of `window_ms` share a key.
    fn enqueue_change(&self, window_ms: u64, id: u32, who: &str, what: String) -> (String, Event) {
        let now_ms = self.env.wall_millis();
        let event = Event {
            at: write_iso(now_ms),
            kind: EventKind::Change,
            who: Some(who.to_owned()),
            what,
            problem: None,
        };
        (self.enqueue(now_ms / window_ms * window_ms, &format!("{id:08x}"), event.clone()), event)
    }

    /// Stores one queued event without waiting for the others. If a flush writes it too, the item has two equal values.
    async fn store_now(&self, items: &Items, key: &str, event: &Event) -> EventState {
        let reason = match timeout(STORE_TIMEOUT, self.store(items, key, event)).await {
            Ok(Ok(())) => return EventState::Stored,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the storage nodes did not answer in time".to_owned(),
        };
        tracing::info!(reason, "the event of a change is not stored yet; this gateway retries while it runs");
        EventState::Pending
    }

    async fn store(&self, items: &Items, key: &str, event: &Event) -> ItemResult<()> {
        let json = Bytes::from(serde_json::to_vec(event).unwrap_or_default());
        items.insert(&Bucket::system(SYSTEM_BUCKET), PARTITION, key, Context::new(), Some(json)).await?;
        self.queue.lock().retain(|(queued, _)| queued != key);
        Ok(())
    }

    /// Stores the queued events of a gateway that stops, and logs those that are lost.
    #[boxed]
    pub async fn close(&self, items: &Items) {
        let queued = self.queue.lock().clone();
        join_all(queued.iter().map(|(key, event)| timeout(STORE_TIMEOUT, self.store(items, key, event))))
            .await;
        for (_, Event { at, who, what, .. }) in self.queue.lock().drain(..) {
            tracing::warn!(
                at,
                who,
                what,
                "an event could not be stored, so `hayloft events` may not list it"
            );
        }
    }

    /// Records an event that other gateways may observe too.
    pub fn record_observation(&self, kind: EventKind, what: String) {
        self.record_shared(kind, None, what);
    }

    /// Records that a problem has begun or ended. Other gateways may observe that too, in other words.
    pub fn record_problem(&self, kind: EventKind, problem: ProblemKey, what: String) {
        self.record_shared(kind, Some(problem), what);
    }

    fn record_shared(&self, kind: EventKind, problem: Option<ProblemKey>, what: String) {
        let now_ms = self.env.wall_millis();
        let identity =
            problem.as_ref().map_or_else(|| what.clone(), |key| format!("{} {}", key.kind, key.subject));
        let suffix = Hash::of(format!("{kind:?} {identity}").as_bytes()).to_string();
        let window_start_ms = now_ms / DEDUP_WINDOW_MS * DEDUP_WINDOW_MS;
        self.enqueue(
            window_start_ms,
            &suffix[..8],
            Event { at: write_iso(now_ms), kind, who: None, what, problem },
        );
    }

    /// Returns the event's sort key.
    fn enqueue(&self, key_time_ms: u64, suffix: &str, event: Event) -> String {
        tracing::info!(kind = ?event.kind, who = event.who, "event: {}", event.what);
        let mut queue = self.queue.lock();
        if queue.len() >= MAX_QUEUED {
            queue.pop_front();
        }
        let key = format!("{} {suffix}", write_iso(key_time_ms));
        queue.push_back((key.clone(), event));
        key
    }

    /// Flushes the queue, and deletes expired events.
    #[boxed]
    pub async fn write(&self, items: &Items) -> ItemResult<()> {
        let mut last_pruned = self.flush_lock.lock().await;
        let bucket = Bucket::system(SYSTEM_BUCKET);
        loop {
            let Some((key, event)) = self.queue.lock().front().cloned() else { break };
            self.store(items, &key, &event).await?;
        }
        let now = self.env.now();
        if last_pruned.is_none_or(|at| now.saturating_sub(at) >= PRUNE_INTERVAL) {
            let end = self.env.wall_millis().saturating_sub(RETENTION.as_millis() as u64);
            let old = K2vDelete {
                partition_key: PARTITION.into(),
                end: Some(write_iso(end)),
                ..K2vDelete::default()
            };
            items.delete_batch(&bucket, &[old]).await?;
            *last_pruned = Some(now);
        }
        Ok(())
    }

    /// Lists events, newest first, optionally from where an earlier page ended.
    ///
    /// Events are ordered by position: a timestamp plus a suffix. An administrative change uses its position as its sort key, but
    /// `record_observation` rounds the key down to the minute. The observations of the page's oldest minute therefore need a second read.
    #[boxed]
    pub async fn list(&self, items: &Items, before: Option<&str>, limit: usize) -> ItemResult<EventList> {
        let limit = limit.max(1);
        let all = K2vSearch { partition_key: PARTITION.into(), reverse: true, ..K2vSearch::default() };
        let mut found = BTreeMap::new();
        let page = K2vSearch { start: before.map(str::to_owned), limit: Some(limit), ..all.clone() };
        let unread = read_into(&mut found, items, page).await?;
        if let Some(minute) = unread.as_deref().and_then(|key| key.get(.."2030-01-01T00:00:".len())) {
            read_into(&mut found, items, K2vSearch { prefix: Some(format!("{minute}00.000Z")), ..all })
                .await?;
        }
        let mut page = found.into_iter().rev().filter(|(position, _)| {
            before.is_none_or(|before| position.as_str() <= before)
                && unread.as_ref().is_none_or(|unread| position > unread)
        });
        let events = page.by_ref().take(limit).map(|(_, event)| event).collect();
        let next = page.next().map(|(position, _)| position);
        Ok(EventList { events, next: next.or(unread) })
    }
}

/// Runs one search and adds its events to `found`, keyed by position. Returns the first key that was not read.
async fn read_into(
    found: &mut BTreeMap<String, Event>,
    items: &Items,
    search: K2vSearch,
) -> ItemResult<Option<String>> {
    let pages = items.read_batch(&Bucket::system(SYSTEM_BUCKET), &[search]).await?;
    let Some(page) = pages.get().first() else { return Ok(None) };
    for (key, item) in &page.items {
        // If several gateways wrote one event, the earliest wins. Formats of later releases are skipped.
        let written =
            item.values().into_iter().flatten().filter_map(|json| serde_json::from_slice(json).ok());
        if let Some(event) = written.min_by(|a: &Event, b| a.at.cmp(&b.at)) {
            let suffix = key.rsplit(' ').next().unwrap_or_default();
            found.insert(format!("{} {suffix}", event.at), event);
        }
    }
    Ok(page.next.clone())
}
