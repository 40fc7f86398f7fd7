//! Starts and stops delivery, and keeps one supervisor running for each subscription that the buckets' settings and the targets define.

use super::options::Options;
use super::subscription::Subscription;
use super::throttle::Throttles;
use super::{supervisor, trim};
use crate::buckets::unless_unavailable;
use futures::FutureExt as _;
use hayloft_common::schema::{BucketRow, KeyRow};
use hayloft_common::worker::{Host as _, Next, Report, Worker, run};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::subscribers::{Subscriber, SubscriberKind};
use hayloft_gateway_data::feed::Shard;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{Bucket, Control, DomainError, Gateway};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Longest wait for workers to save their cursors and release their leases.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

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
        Manager { options: options.clone(), delivery: delivery.clone(), running: Mutex::default() },
    );
    delivery.start_worker(gateway, trim::FeedTrim(options));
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
        let found = find_subscriptions(gateway, &self.options, &self.delivery.throttles).await;
        if let Some(wanted) = unless_unavailable(report, found)? {
            reconcile(&self.delivery, &mut self.running.lock(), wanted);
        }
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

/// Lists the subscriptions in all buckets' settings, except those whose target the bucket cannot use.
async fn find_subscriptions(
    gateway: &Arc<Gateway>,
    options: &Arc<Options>,
    throttles: &Throttles,
) -> Result<Vec<Subscription>, DomainError> {
    let (control, mut found) = (&gateway.control, Vec::new());
    let targets = control.active_targets().await?;
    if targets.0.is_empty() {
        return Ok(found);
    }
    let mut reads = Vec::new();
    for row in control.all_settings().await? {
        // Skip a corrupt setting, so that it does not stop other buckets. The feed health check reports it to the operator.
        let subscribers = Control::subscribers_of(&row).unwrap_or_default();
        if !subscribers.is_empty() {
            reads.push(async move {
                match control.bucket_row(row.bucket).await {
                    Ok(bucket) => Ok(Some((bucket, row, subscribers))),
                    Err(DomainError::NoSuchBucket { .. }) => Ok(None),
                    Err(error) => Err(error),
                }
            });
        }
    }
    let mut keys = None;
    for (bucket, row, subscribers) in all(reads).await?.into_iter().flatten() {
        let bucket = Arc::new(Bucket { name: bucket_name(control, &bucket, &mut keys).await?, row: bucket });
        let settings = Arc::new(Settings::from(row));
        for subscriber in subscribers {
            let Ok(target) = subscriber.resolve(&targets, bucket.id()) else { continue };
            found.extend(leases(&bucket.row, subscriber.kind).into_iter().map(|shards| Subscription {
                gateway: gateway.clone(),
                env: gateway.env().clone(),
                options: options.clone(),
                bucket: bucket.clone(),
                shards,
                throttles: throttles.clone(),
                subscriber: subscriber.clone(),
                destination: target.destination.clone(),
                settings: settings.clone(),
                progress: Mutex::default(),
            }));
        }
    }
    Ok(found)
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
    keys: &mut Option<Vec<KeyRow>>,
) -> Result<String, DomainError> {
    if let Some(name) = bucket.names().into_iter().next() {
        return Ok(name);
    }
    if keys.is_none() {
        *keys = Some(control.list_keys().await?);
    }
    let mut aliases = keys.iter().flatten().flat_map(|key| &key.local_aliases);
    let local = aliases.find(|(_, alias)| alias.value == Some(bucket.id));
    Ok(local.map_or_else(|| bucket.id.to_string(), |(name, _)| name.clone()))
}
