//! Starts and stops delivery, and keeps one supervisor running for each subscription that the buckets' settings and the targets define.

use super::options::Options;
use super::subscription::Subscription;
use super::throttle::Throttles;
use super::{supervisor, trim};
use crate::buckets::unless_unavailable;
use futures::FutureExt as _;
use hayloft_common::schema::setting::Targets;
use hayloft_common::schema::{BucketRow, KeyRow};
use hayloft_common::worker::{Host as _, Next, Report, Worker, run};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::subscribers::{Subscriber, SubscriberKind};
use hayloft_gateway_data::feed::Shard;
use hayloft_gateway_data::{Bucket, Control, ControlRows, DomainError, Freshness, Gateway};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Longest wait for workers to save their cursors and release their leases.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// How many idle subscriptions look for work at once. All do after a restart of this gateway or of a node.
const CONCURRENT_CHECKS: usize = 64;

/// A handle to the delivery tasks of one gateway. Dropping it does not stop them.
#[derive(Clone)]
pub struct Delivery {
    stop: CancellationToken,
    tasks: TaskTracker,
    throttles: Throttles,
}

/// Starts delivering events and trimming the change feeds. The tasks keep the gateway alive until [`Delivery::stop`].
pub fn start(gateway: &Arc<Gateway>, options: Options) -> Delivery {
    let delivery = Delivery {
        stop: CancellationToken::new(),
        tasks: TaskTracker::new(),
        throttles: Throttles::default(),
    };
    let options = Arc::new(options);
    delivery.start_worker(
        gateway,
        Manager {
            options: options.clone(),
            delivery: delivery.clone(),
            running: Mutex::default(),
            inputs: Mutex::default(),
            checks: Arc::new(Semaphore::new(CONCURRENT_CHECKS)),
        },
    );
    delivery.start_worker(gateway, trim::FeedTrim::new(gateway.env(), options));
    delivery
}

impl Delivery {
    /// The webhook rate limiters, which health alerts share with event delivery.
    pub fn throttles(&self) -> Throttles {
        self.throttles.clone()
    }

    /// Saves the cursors and releases the leases, so that another gateway continues at once.
    pub async fn stop(self) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("cannot save the position of event delivery; some events may be delivered again");
        }
    }

    fn start_worker(&self, gateway: &Arc<Gateway>, worker: impl Worker<Gateway>) {
        let (name, stop) = (worker.name(), self.stop.clone());
        self.spawn(gateway, name, stop.run_until_cancelled_owned(run(gateway.clone(), worker)).map(drop));
    }

    fn spawn(&self, gateway: &Gateway, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        gateway.env().spawn(name, self.tasks.track_future(task));
    }
}

/// Identifies a lease.
type LeaseKey = (Shard, Subscriber);

struct Running {
    subscription: Arc<Subscription>,
    stop: CancellationToken,
    /// Cancelled when the supervisor has saved its cursors and released its lease.
    ended: CancellationToken,
}

struct Manager {
    options: Arc<Options>,
    delivery: Delivery,
    running: Mutex<BTreeMap<LeaseKey, Running>>,
    /// What `running` was derived from.
    inputs: Mutex<Option<Inputs>>,
    checks: Arc<Semaphore>,
}

/// What defines the subscriptions.
#[derive(Default)]
struct Inputs {
    targets: Targets,
    settings: ControlRows<Settings>,
    buckets: ControlRows<BucketRow>,
    /// Only read if a bucket has no global name.
    keys: Option<ControlRows<KeyRow>>,
}

impl Inputs {
    async fn read(control: &Control, needs_keys: bool) -> Result<Self, DomainError> {
        let targets = control.reported_targets().await?;
        if targets.0.is_empty() {
            return Ok(Self::default());
        }
        let (settings, buckets) = futures::try_join!(
            control.settings_listing(Freshness::Reported),
            control.bucket_listing(Freshness::Reported)
        )?;
        let keys = if needs_keys { Some(control.key_listing(Freshness::Reported).await?) } else { None };
        Ok(Self { targets, settings, buckets, keys })
    }

    fn is_same(&self, other: &Self) -> bool {
        self.targets == other.targets
            && Arc::ptr_eq(&self.settings, &other.settings)
            && Arc::ptr_eq(&self.buckets, &other.buckets)
            && self.keys.as_ref().map(Arc::as_ptr) == other.keys.as_ref().map(Arc::as_ptr)
    }
}

impl Worker<Gateway> for Manager {
    type Error = DomainError;

    fn name(&self) -> &'static str {
        "event delivery"
    }

    fn wakeup(&self, gateway: &Gateway) -> impl Future<Output = ()> + Send {
        gateway.control.subscribers_changed()
    }

    /// While settings cannot be read, the known subscriptions continue.
    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, DomainError> {
        unless_unavailable(report, self.update(gateway).await)?;
        Ok(Next::After(self.options.poll_interval))
    }
}

/// Stops the supervisors that are no longer wanted, and starts those that are new or have changed.
fn reconcile(delivery: &Delivery, running: &mut BTreeMap<LeaseKey, Running>, wanted: Vec<Subscription>) {
    let mut before = std::mem::take(running);
    for subscription in wanted {
        let key = (subscription.lease_shard(), subscription.subscriber.clone());
        let next = match before.remove(&key) {
            Some(same) if is_unchanged(&same.subscription, &subscription) => same,
            replaced => supervise(delivery, subscription, replaced),
        };
        running.insert(key, next);
    }
    for removed in before.values() {
        removed.stop.cancel();
    }
}

/// Whether a subscription is unchanged, so that its worker can continue. The setting's timestamp is compared too, to detect a setting that
/// was removed and set again.
fn is_unchanged(old: &Subscription, new: &Subscription) -> bool {
    let setting_id = new.subscriber.kind.setting();
    old.bucket == new.bucket
        && old.destination == new.destination
        && old.settings.row.documents.get(&setting_id) == new.settings.row.documents.get(&setting_id)
}

fn supervise(delivery: &Delivery, subscription: Subscription, replaced: Option<Running>) -> Running {
    let subscription = Arc::new(subscription);
    let (stop, ended) = (delivery.stop.child_token(), CancellationToken::new());
    let running = Running { subscription: subscription.clone(), stop: stop.clone(), ended: ended.clone() };
    delivery.spawn(&running.subscription.gateway, "deliver events", async move {
        let _ended = ended.drop_guard();
        if let Some(replaced) = replaced {
            // Wait for the old supervisor to save its cursor, from which the new one resumes.
            replaced.stop.cancel();
            replaced.ended.cancelled().await;
        }
        supervisor::run(&subscription, &stop).await;
    });
    running
}

impl Manager {
    async fn update(&self, gateway: &Arc<Gateway>) -> Result<(), DomainError> {
        let needs_keys = self.inputs.lock().as_ref().is_some_and(|inputs| inputs.keys.is_some());
        let mut inputs = Inputs::read(&gateway.control, needs_keys).await?;
        if !self.inputs.lock().as_ref().is_some_and(|last| last.is_same(&inputs)) {
            let wanted = self.find_subscriptions(gateway, &mut inputs).await?;
            reconcile(&self.delivery, &mut self.running.lock(), wanted);
            *self.inputs.lock() = Some(inputs);
        }
        Ok(())
    }

    /// Lists the subscriptions in all buckets' settings, except those whose target the bucket cannot use.
    async fn find_subscriptions(
        &self,
        gateway: &Arc<Gateway>,
        inputs: &mut Inputs,
    ) -> Result<Vec<Subscription>, DomainError> {
        let mut found = Vec::new();
        for (id, settings) in inputs.settings.iter() {
            // Skip a corrupt setting, so that it does not stop other buckets. The feed health check reports it to the operator.
            let subscribers = settings.subscribers().unwrap_or_default();
            let Some(row) = inputs.buckets.get(id).filter(|_| !subscribers.is_empty()) else { continue };
            let name = bucket_name(&gateway.control, row, &mut inputs.keys).await?;
            let bucket = Arc::new(Bucket { name, row: BucketRow::clone(row) });
            for subscriber in subscribers {
                let Ok(target) = subscriber.resolve(&inputs.targets, bucket.id()) else { continue };
                found.extend(leases(&bucket.row, subscriber.kind).into_iter().map(|shards| Subscription {
                    gateway: gateway.clone(),
                    env: gateway.env().clone(),
                    options: self.options.clone(),
                    bucket: bucket.clone(),
                    shards,
                    throttles: self.delivery.throttles.clone(),
                    checks: self.checks.clone(),
                    subscriber: subscriber.clone(),
                    destination: target.destination.clone(),
                    settings: settings.clone(),
                    progress: Mutex::default(),
                }));
            }
        }
        Ok(found)
    }
}

/// Groups a bucket's feed shards by lease. A webhook has one lease per shard. Replication has one lease for all shards, because its state
/// must have a single writer.
pub(super) fn leases(bucket: &BucketRow, kind: SubscriberKind) -> Vec<Vec<Shard>> {
    let shards: Vec<Shard> = Shard::all(bucket).collect();
    let size = if kind == SubscriberKind::Replication { shards.len().max(1) } else { 1 };
    shards.chunks(size).map(<[Shard]>::to_vec).collect()
}

/// The name for event records: the first global alias, else a local alias, else the id. `keys` caches the list of access keys.
async fn bucket_name(
    control: &Control,
    bucket: &BucketRow,
    keys: &mut Option<ControlRows<KeyRow>>,
) -> Result<String, DomainError> {
    if let Some(name) = bucket.names().into_iter().next() {
        return Ok(name);
    }
    if keys.is_none() {
        *keys = Some(control.key_listing(Freshness::Reported).await?);
    }
    let mut aliases = keys.iter().flat_map(|keys| keys.values()).flat_map(|key| &key.local_aliases);
    let local = aliases.find(|(_, alias)| alias.value == Some(bucket.id));
    Ok(local.map_or_else(|| bucket.id.to_string(), |(name, _)| name.clone()))
}
