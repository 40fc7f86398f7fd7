//! Consumers that read one shard of the change feed directly. They crash at random, lose their unsaved progress, and resume on another gateway.

use super::check::{self, Received, ReportedGap};
use super::fence::BeforeRead;
use super::shared::{RETRY_PAUSE, Shared};
use crate::world::RunningGateway;
use hayloft_common::schema::feed::Cursor;
use hayloft_gateway::data::{Batch, DomainError, Feed, Shard};
use hayloft_loadtest_core::check::Violation;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::Arc;
use std::time::Duration;

/// The name under which the first reader of each shard stores its cursor in the feed.
pub(super) const SUBSCRIBER: &str = "reader";

pub(super) struct Reader {
    shared: Arc<Shared>,
    shard: Shard,
    name: String,
    /// Whether the reader stores its cursor in the cluster, as a webhook does. Otherwise the cursor is client-side, as with `hayloft watch`.
    is_subscriber: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last cursor that the reader saved. `None` until the reader has opened the feed.
    saved: Option<Cursor>,
    /// The highest cursor that the feed has confirmed as stored.
    stored: Option<Cursor>,
    /// The events and gaps received up to `saved`.
    received: Received,
    /// For each event after `saved`: its date (position in the feed) and the journal position of its write.
    unsaved: Vec<(u64, usize)>,
}

impl Reader {
    pub(super) fn new(shared: Arc<Shared>, shard: Shard, number: usize) -> Arc<Self> {
        let is_subscriber = number == 0 && shared.knobs.has_direct_subscriber();
        let name = format!("r{number}.{}", shard.index);
        Arc::new(Self { shared, shard, name, is_subscriber, state: Mutex::default() })
    }

    pub(super) fn is_subscribed(&self) -> bool {
        let state = self.state.lock();
        if self.is_subscriber { state.stored.is_some() } else { state.saved.is_some() }
    }

    /// Reports the writes to this reader's shard that it has not received yet.
    pub(super) fn missing(&self) -> Vec<Violation> {
        let state = self.state.lock();
        let mut received = state.received.clone();
        received.writes.extend(state.unsaved.iter().map(|(_, write)| write));
        let covers = |key: &str| self.shared.bucket.shard_of(key) == self.shard.index;
        self.shared.missing(&format!("the reader {}", self.name), &received, covers)
    }

    pub(super) async fn run(self: Arc<Self>) {
        let shared = &self.shared;
        let mut random = shared.ctx.world.rng(&format!("feed reader {}", self.name));
        shared.wait_to_subscribe(&mut random).await;
        loop {
            let (this, seed) = (self.clone(), random.random());
            let lifetime = Duration::from_millis(random.random_range(200..30_000));
            let crash = async {
                shared.wait_for_faults().await;
                tokio::time::sleep(lifetime).await;
            };
            let session = shared.on_gateway(shared.any_gateway(&mut random), |daemon| async move {
                if let Err(error) = this.read(&daemon, &mut StdRng::seed_from_u64(seed)).await {
                    this.shared.log(&this.name, format!("cannot resume: {error}"));
                }
            });
            tokio::select! { biased;
                () = session => {}
                () = crash => shared.ctx.tally("feed: reader crashed"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads until it is aborted.
    async fn read(&self, daemon: &RunningGateway, random: &mut StdRng) -> Result<(), DomainError> {
        let feed = &daemon.gateway.feed;
        let mut cursor = self.resume(feed).await?;
        self.shared.log(&self.name, format!("resumes at {cursor}"));
        let (mut reader, is_slow) = (feed.reader(self.shard, cursor), random.random_bool(0.2));
        loop {
            let world = &self.shared.ctx.world;
            let before = BeforeRead::new(world, daemon);
            let batch = match reader.next().await {
                Ok(batch) => batch,
                Err(error) => {
                    self.shared.log(&self.name, format!("cannot read: {error}"));
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            let has_passed_events = batch.gap.is_none() && batch.cursor.date > cursor.date;
            if has_passed_events && before.is_unfenced(world, daemon, self.shard, batch.cursor.date) {
                world.fail_run(format!(
                    "{} is at {}, which a write quorum has not fenced",
                    self.name, batch.cursor
                ));
            }
            self.receive(cursor, &batch);
            cursor = batch.cursor;
            // Choose at random how much progress to save: none, the whole batch, or everything before the last event.
            let saved = match (random.random_range(0..4), batch.events.last()) {
                (0, _) => None,
                (1, Some(last)) => Some(Cursor { date: last.date.saturating_sub(1), ..cursor }),
                _ => Some(cursor),
            };
            if let Some(saved) = saved
                && let Err(error) = self.save(feed, saved).await
            {
                self.shared.log(&self.name, format!("cannot store its cursor: {error}"));
            }
            if is_slow && self.shared.has_faults() {
                tokio::time::sleep(Duration::from_millis(random.random_range(0..5_000))).await;
            }
        }
    }

    /// Returns the cursor at which to continue reading. The first call opens the feed.
    async fn resume(&self, feed: &Feed) -> Result<Cursor, DomainError> {
        let (saved, stored) = {
            let mut state = self.state.lock();
            state.unsaved.clear();
            (state.saved, state.stored)
        };
        let saved = if let Some(saved) = saved {
            saved
        } else {
            let cursor = feed.open(self.shard).await?;
            self.state.lock().received.since = self.shared.now();
            cursor
        };
        let Some(stored) = stored else { return self.save(feed, saved).await.map(|()| saved) };
        let found = feed.cursor(self.shard, SUBSCRIBER).await?;
        Ok(found.filter(|found| (stored..=saved).contains(found)).unwrap_or_else(|| {
            let what = format!("the stored cursor of {} is {found:?}, not {stored} to {saved}", self.name);
            self.shared.ctx.world.fail_run(what);
            saved
        }))
    }

    async fn save(&self, feed: &Feed, cursor: Cursor) -> Result<(), DomainError> {
        {
            let state = &mut *self.state.lock();
            state.saved = state.saved.max(Some(cursor));
            let covered = state.unsaved.extract_if(.., |(date, _)| *date <= cursor.date);
            state.received.writes.extend(covered.map(|(_, write)| write));
        }
        if self.is_subscriber {
            feed.advance(self.shard, SUBSCRIBER, cursor).await?;
            let mut state = self.state.lock();
            state.stored = state.stored.max(Some(cursor));
        }
        Ok(())
    }

    fn receive(&self, before: Cursor, batch: &Batch) {
        let (shared, mut state) = (&self.shared, self.state.lock());
        if let Some(what) = check::order_violation(before, &batch.events, batch.cursor) {
            shared.ctx.world.fail_run(format!("{} got a wrong batch: {what}", self.name));
        }
        if let Some(gap) = &batch.gap {
            shared.log(&self.name, format!("gap from {} to {}", gap.from, gap.to));
            shared.ctx.tally("feed: gap");
            if !shared.knobs.may_lose_events(self.is_subscriber) {
                shared
                    .ctx
                    .world
                    .fail_run(format!("N3: {} got a gap, although its events must be retained", self.name));
            }
            state.received.gaps.push(ReportedGap { dates: gap.from..=gap.to, at: shared.now() });
        }
        for event in &batch.events {
            let (key, request) = (&event.change.key, &event.cause.request_id);
            let sequencer = event.stamp.micros;
            shared
                .log(&self.name, format!("[{key}] event of request {request}: {} #{sequencer}", event.date));
            shared.ctx.tally("feed: event");
            state.unsaved.extend(shared.record_received(event).map(|write| (event.date, write)));
        }
        shared.log(&self.name, format!("is at {}", batch.cursor));
    }
}
