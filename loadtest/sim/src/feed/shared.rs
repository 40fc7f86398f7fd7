//! State and helpers shared by the simulated change feed consumers: the observed events, the current fault phase, and running tasks on gateways.

use super::check::{self, Dates, Received};
use crate::clients::SimContext;
use crate::knobs::FeedKnobs;
use crate::world::RunningGateway;
use hayloft_common::env::TaskHandle;
use hayloft_common::schema::feed::Event;
use hayloft_common::stamp::Stamp;
use hayloft_common::watch;
use hayloft_gateway::data::Bucket;
use hayloft_loadtest_core::check::Violation;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The pause before a consumer tries again after an error, or connects to another gateway.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// An event's date (position in the feed), its sequencer, and the journal position of its write.
type EventId = (u64, Stamp, Option<usize>);

/// A task that is aborted when this is dropped.
pub(super) struct Task(pub(super) TaskHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(super) struct Shared {
    pub(super) ctx: SimContext,
    pub(super) knobs: FeedKnobs,
    pub(super) bucket: Arc<Bucket>,
    /// When the faults of the current round end. Zero before the first round.
    until: watch::Sender<Duration>,
    /// What direct readers have received.
    events: Mutex<BTreeMap<EventId, Event>>,
    dates: Mutex<Dates>,
}

impl Shared {
    pub(super) fn new(ctx: SimContext, knobs: FeedKnobs, bucket: Arc<Bucket>) -> Self {
        let until = watch::Sender::new(Duration::ZERO);
        Self { ctx, knobs, bucket, until, events: Mutex::default(), dates: Mutex::default() }
    }

    pub(super) fn now(&self) -> Duration {
        self.ctx.world.log.now()
    }

    pub(super) fn log(&self, actor: &str, what: impl std::fmt::Display) {
        self.ctx.world.log.event(actor, what);
    }

    pub(super) fn record_violation(&self, violation: Violation) {
        self.log("t", format!("[{}] VIOLATION: {violation}", violation.key));
        self.ctx.violations.lock().push(violation);
    }

    pub(super) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task(self.ctx.world.tester.spawn(name, task))
    }

    pub(super) fn start_round(&self, until: Duration) {
        self.until.send_replace(until);
    }

    /// Whether clients are working and faults are injected.
    pub(super) fn has_faults(&self) -> bool {
        self.now() < *self.until.borrow()
    }

    /// Waits until a round is under way.
    pub(super) async fn wait_for_faults(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        drop(self.until.subscribe().wait_for(|until| self.now() < *until).await);
    }

    /// Waits until a consumer should subscribe.
    pub(super) async fn wait_to_subscribe(&self, random: &mut StdRng) {
        if self.knobs.starts_late {
            self.wait_for_faults().await;
            let round = Duration::from_secs(self.ctx.world.knobs.seconds);
            tokio::time::sleep(round.mul_f64(random.random_range(0.0..0.7))).await;
        }
    }

    pub(super) fn any_gateway(&self, random: &mut StdRng) -> usize {
        random.random_range(0..self.ctx.world.knobs.gateways.len())
    }

    /// Runs `work` as a task of a gateway, until it ends, the gateway crashes, or the returned future is dropped.
    pub(super) async fn on_gateway<F: Future<Output = ()> + Send + 'static>(
        &self,
        gateway: usize,
        work: impl FnOnce(RunningGateway) -> F,
    ) {
        let Some(daemon) = self.ctx.world.running_gateway(gateway) else { return };
        let ((running, ended), env) = (oneshot::channel::<()>(), daemon.env.clone());
        let work = work(daemon);
        let _task = Task(env.spawn("feed consumer", async move {
            work.await;
            drop(running);
        }));
        // Nothing is sent on this channel. It closes when the task ends or is aborted.
        let _ = ended.await;
    }

    /// Records the date of an event that was delivered or found on a node. Returns the journal position of its write.
    pub(super) fn record_date(&self, event: &Event) -> Option<usize> {
        let write = self.ctx.journal.read(|writes| check::write_of_event(writes, event))?;
        self.dates.lock().entry(write).or_default().insert(event.date);
        Some(write)
    }

    /// Like [`Shared::record_date`], but for an event delivered to a reader. Also keeps the event, so that its content is checked later.
    pub(super) fn record_received(&self, event: &Event) -> Option<usize> {
        let write = self.record_date(event);
        self.events.lock().insert((event.date, event.stamp, write), event.clone());
        write
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.events.lock().values().cloned().collect()
    }

    /// See [`check::missing`].
    pub(super) fn missing(
        &self,
        actor: &str,
        received: &Received,
        covers: impl Fn(&str) -> bool,
    ) -> Vec<Violation> {
        let dates = self.dates.lock();
        self.ctx.journal.read(|writes| {
            let describe = |position: usize| {
                let (write, dates) = (&writes[position], dates.get(&position).cloned().unwrap_or_default());
                let what =
                    format!("N1: {actor} has neither an event nor a gap for {write}; its dates: {dates:?}");
                check::violation(&write.key, what)
            };
            check::missing(writes, received, &dates, covers).into_iter().map(describe).collect()
        })
    }
}
