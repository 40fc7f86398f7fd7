//! Runs the gateways' production code for webhook delivery and replication, and checks what the webhook receiver and the replica store get.

use super::check::{self, Current};
use super::other_store::OtherStore;
use super::receiver::Receiver;
use super::shared::{RETRY_PAUSE, Shared, Task};
use crate::faults::mix::Kind;
use crate::knobs::{FeedKnobs, Trimming};
use crate::world::RunningGateway;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{
    self, Destination, EventSet, Notification, RemoteStore, Replication, Setting, Target, Webhook,
};
use hayloft_gateway::data::DomainError;
use hayloft_gateway::jobs::delivery::{self, Subscriber, SubscriberKind};
use hayloft_loadtest_core::check::Violation;
use hayloft_loadtest_core::history::Outcome;
use hayloft_proto::admin::ReplicationProgress;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const WEBHOOK: &str = "hook";
const STORE: &str = "copy";

pub(super) struct Targets {
    shared: Arc<Shared>,
    receiver: Arc<Receiver>,
    pub(super) store: Arc<OtherStore>,
    /// When the bucket's settings were acknowledged.
    since: Mutex<Option<Duration>>,
}

/// The names of the targets' cursors.
pub(super) fn subscribers(knobs: FeedKnobs) -> impl Iterator<Item = String> {
    let all = [
        (knobs.has_webhook, SubscriberKind::Notification, WEBHOOK),
        (knobs.has_replication, SubscriberKind::Replication, STORE),
    ];
    let enabled = all.into_iter().filter(|(is_enabled, ..)| *is_enabled);
    enabled.map(|(_, kind, target)| Subscriber { kind, target: target.into() }.name())
}

/// Defines a target, and makes the bucket use it.
async fn configure<S: Setting>(
    daemon: &RunningGateway,
    bucket: BucketId,
    (name, destination): (&str, Destination),
    rules: S,
) -> Result<(), DomainError> {
    let control = &daemon.gateway.control;
    let document = setting::encode(&rules).map_err(|error| DomainError::Internal(error.to_string()))?;
    let target = Target { destination, buckets: [bucket].into(), all_buckets: false, alerts: false };
    control.set_target(name, Some(target)).await?;
    control.set_setting(bucket, S::NUMBER, Some(document)).await.map(drop)
}

/// Enables replication of a bucket, including deletions. Every target name maps to the same simulated remote bucket.
pub(crate) async fn replicate(
    daemon: &RunningGateway,
    bucket: BucketId,
    target: &str,
) -> Result<(), DomainError> {
    let store = Destination::Store(RemoteStore {
        endpoint: "http://store.invalid".into(),
        region: "simulated".into(),
        access_key_id: "key".into(),
        secret_access_key: "secret".into(),
        ..RemoteStore::default()
    });
    configure(daemon, bucket, (target, store), Replication::new(target, "replica", "", true)).await
}

impl Targets {
    /// Starts the targets and the delivery on every gateway, if the run has any target.
    pub(super) async fn start(shared: &Arc<Shared>) -> anyhow::Result<(Arc<Self>, Vec<Task>)> {
        let (receiver, store) = (Receiver::new(shared.clone()), OtherStore::new(shared.clone()));
        let (world, knobs) = (&shared.ctx.world, shared.knobs);
        let targets = Arc::new(Self { shared: shared.clone(), receiver, store, since: Mutex::default() });
        if !knobs.has_targets() {
            return Ok((targets, Vec::new()));
        }
        // Avoid a short `keep_read`. The delivery manager closes a feed without subscribers after that time, which must not happen before the targets
        // are configured.
        let trimming = if knobs.trimming == Trimming::ReadEvents { Trimming::Never } else { knobs.trimming };
        let (store, planted) = (targets.store.clone(), world.bug.map_or_default(crate::options::planted));
        world.on_gateway_start(move |daemon| {
            daemon.gateway.overlay.set_connector(store.connector(&daemon.env));
            let retention = Some(trimming.retention());
            let options = delivery::Options { planted, retention, ..delivery::Options::default() };
            // The handle is not needed, because delivery stops when the gateway's tasks are aborted.
            drop(delivery::start(&daemon.gateway, options));
        });
        let listening = targets.receiver.clone().listen().await?;
        let subscribing = shared.spawn("configure targets", targets.clone().subscribe());
        Ok((targets, vec![listening, subscribing]))
    }

    pub(super) fn is_subscribed(&self) -> bool {
        !self.shared.knobs.has_targets() || self.since.lock().is_some()
    }

    async fn subscribe(self: Arc<Self>) {
        let shared = &self.shared;
        let mut random = shared.ctx.world.rng("targets");
        shared.wait_to_subscribe(&mut random).await;
        loop {
            let this = self.clone();
            let gateway = shared.any_gateway(&mut random);
            match shared.ctx.call(gateway, |daemon| this.configure_all(daemon)).await {
                Ok(()) => break,
                Err(failure) => shared.log("t", format!("cannot configure the targets: {failure}")),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        shared.log("t", "the targets are configured");
        self.receiver.received.lock().since = shared.now();
        *self.since.lock() = Some(shared.now());
    }

    async fn configure_all(self: Arc<Self>, daemon: RunningGateway) -> Result<(), DomainError> {
        let (bucket, knobs) = (self.shared.bucket.id(), self.shared.knobs);
        if knobs.has_webhook {
            let webhook = Destination::Webhook(Webhook { url: self.receiver.url(), ..Webhook::default() });
            let mut rules = Notification::default();
            rules.add(WEBHOOK, EventSet::SHORTHANDS.map(|(_, name)| name.to_owned()).into(), "", "");
            configure(&daemon, bucket, (WEBHOOK, webhook), rules).await?;
        }
        if knobs.has_replication {
            replicate(&daemon, bucket, STORE).await?;
        }
        Ok(())
    }

    /// Reports the events and objects that the targets have not received yet. `objects` is the current content of the source bucket.
    pub(super) async fn missing(&self, objects: &BTreeMap<String, Current>) -> Vec<Violation> {
        let (shared, mut found) = (&self.shared, Vec::new());
        if shared.knobs.has_webhook {
            let received = self.receiver.received.lock();
            found.extend(shared.missing("the webhook", &received, |_| true));
            found.extend(shared.ctx.journal.read(|writes| check::refused(writes, &received)));
        }
        if shared.knobs.has_replication {
            let bucket = shared.bucket.id();
            let settings = shared
                .ctx
                .call(0, |daemon| async move { daemon.gateway.control.read_settings(bucket).await });
            let mut status =
                settings.await.map_or_default(|settings| delivery::replicate::status(&settings, ""));
            found
                .extend(objects.iter().filter_map(|(key, source)| self.difference(key, source, &mut status)));
        }
        found
    }

    /// Reports a violation if the replica of `key` differs from the source.
    ///
    /// Two differences are allowed, because the design leaves them to the weekly full comparison: a write with an unknown outcome may have no event,
    /// and a delayed write of another gateway may have overwritten the replica.
    ///
    /// The manual also allows an outdated copy if a gateway's clock was wrong, provided that the operator is told. Each such copy uses up one
    /// report in `status`.
    fn difference(&self, key: &str, source: &Current, status: &mut ReplicationProgress) -> Option<Violation> {
        let replica = self.store.current(key);
        let may_lack_event = self.shared.ctx.journal.read(|writes| {
            let unanswered = writes.iter().filter(|write| write.outcome == Outcome::Unknown);
            unanswered.filter(|write| write.key == key).any(|write| write.may_cause(source))
        });
        let is_wrong = replica != *source && !may_lack_event && !self.store.was_overtaken(key, source);
        let knobs = &self.shared.ctx.world.knobs;
        let has_wrong_clock =
            knobs.mix.has(Kind::Clock) || knobs.gateways.iter().any(|host| host.clock_offset != 0);
        let mut take_report = || match source {
            None => status.extra_objects.checked_sub(1).map(|left| status.extra_objects = left).is_some(),
            Some(_) => status
                .failures
                .iter()
                .any(|failure| failure.starts_with(&format!("{key}: ")) && failure.ends_with("is kept")),
        };
        if is_wrong && has_wrong_clock && replica.is_some() && take_report() {
            self.shared.ctx.tally("replication: kept a copy for lack of evidence");
            return None;
        }
        is_wrong
            .then(|| check::violation(key, format!("the other store has {replica:?} instead of {source:?}")))
    }
}
