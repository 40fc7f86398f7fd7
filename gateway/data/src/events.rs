//! The event log: cluster events and administrative changes. Gateways store them for 30 days as K2V items of a hidden bucket.
//!
//! Recording an event never blocks. An event that several gateways observe is written under one key, so it is stored once.

use crate::control::types::Bucket;
use crate::items::Items;
use crate::items::error::ItemResult;
use crate::items::types::{K2vDelete, K2vSearch};
use bytes::Bytes;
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

    /// Records an administrative change.
    pub fn record_change(&self, who: &str, what: String) {
        let now_ms = self.env.wall_millis();
        let suffix = format!("{:08x}", self.env.random_u64() as u32);
        let event = Event {
            at: write_iso(now_ms),
            kind: EventKind::Change,
            who: Some(who.to_owned()),
            what,
            problem: None,
        };
        self.enqueue(now_ms, &suffix, event);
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

    fn enqueue(&self, key_time_ms: u64, suffix: &str, event: Event) {
        tracing::info!(kind = ?event.kind, who = event.who, "event: {}", event.what);
        let mut queue = self.queue.lock();
        if queue.len() >= MAX_QUEUED {
            queue.pop_front();
        }
        queue.push_back((format!("{} {suffix}", write_iso(key_time_ms)), event));
    }

    /// Flushes the queue, and deletes expired events.
    #[boxed]
    pub async fn write(&self, items: &Items) -> ItemResult<()> {
        let mut last_pruned = self.flush_lock.lock().await;
        let bucket = Bucket::system(SYSTEM_BUCKET);
        loop {
            let Some((key, event)) = self.queue.lock().front().cloned() else { break };
            let json = Bytes::from(serde_json::to_vec(&event).unwrap_or_default());
            items.insert(&bucket, PARTITION, &key, Context::new(), Some(json)).await?;
            self.queue.lock().pop_front_if(|(first, _)| *first == key);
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
