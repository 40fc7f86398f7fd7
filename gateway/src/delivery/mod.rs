//! Delivers the change feed to its subscribers: event notifications to webhooks, and replication to other S3 stores.
//!
//! Every gateway finds the subscribers in the buckets' settings (`manager`) and competes for a lease on each (`supervisor`). The
//! holder runs the subscriber's worker (`notify` or `replicate`), which reads the feed from a stored cursor.
//!
//! A cursor only passes events that were delivered, or that an operator skipped. A crash or a second lease holder therefore causes
//! duplicates, and never a loss. Writers do not wait for any of this.

mod manager;
mod notify;
mod queue;
pub mod record;
pub mod replicate;
mod state;
mod subscription;
mod supervisor;
mod trim;
mod webhook;

pub use crate::control::subscribers::{Subscriber, SubscriberKind};
pub use state::{BACKLOG_LIMIT, Skip, SubscriberState, skip, subscriber_states};
pub use webhook::{WebhookClient, WebhookError};

use crate::domain::Gateway;
use hayloft_common::env::Env;
use hayloft_common::planted::PlantedBugs;
use hayloft_common::schema::setting::Retention;
use std::sync::Arc;
use std::time::Duration;
use subscription::{Stop, Subscription};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Longest wait for workers to save their cursors and release their leases.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Options {
    /// The `awsRegion` of event records.
    pub region: String,
    /// How often settings are read, to find the changes made through other gateways.
    pub poll_interval: Duration,
    pub trim_interval: Duration,
    /// Replaces the retention of every bucket. For tests.
    pub retention: Option<Retention>,
    pub planted: PlantedBugs,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            region: "us-east-1".into(),
            poll_interval: Duration::from_secs(5),
            trim_interval: Duration::from_mins(10),
            retention: None,
            planted: PlantedBugs::default(),
        }
    }
}

/// The running delivery of one gateway. Dropping it stops nothing.
#[derive(Clone)]
pub struct Delivery {
    env: Env,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// Starts delivering and trimming. The tasks keep the gateway alive until [`Delivery::stop`].
pub fn start(gateway: &Arc<Gateway>, env: &Env, options: Options) -> Delivery {
    let delivery = Delivery { env: env.clone(), stop: CancellationToken::new(), tasks: TaskTracker::new() };
    let options = Arc::new(options);
    delivery.spawn("find subscribers", manager::run(gateway.clone(), options.clone(), delivery.clone()));
    let trim = trim::run(gateway.clone(), env.clone(), options);
    let stop = delivery.stop.clone();
    delivery.spawn("trim feeds", async move {
        stop.run_until_cancelled(trim).await;
    });
    delivery
}

impl Delivery {
    /// Saves the cursors and releases the leases, so that another gateway continues at once.
    pub async fn stop(self) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("cannot save the position of event delivery; some events may be delivered again");
        }
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.env.spawn(name, self.tasks.track_future(task));
    }
}
