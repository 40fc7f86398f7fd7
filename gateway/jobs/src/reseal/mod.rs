//! The background pass behind `hayloft encrypt` and `hayloft rotate` (`common/docs/encryption.md`, "Conversion and rotation").
//!
//! The key state in the roster (the cluster's membership log) determines the work, which has two stages:
//!
//! - While several key generations are accepted, metadata rows are *resealed*: encrypted again under the newest key.
//! - Then, if the cluster ever held plaintext, its data blocks are encrypted.
//!
//! If neither applies, the pass is idle. `lease` lets one gateway work at a time, `worker` decides when a stage is complete, and `round`
//! scans the storage nodes and rewrites the data that they report.

mod job;
mod lease;
mod progress;
mod round;
mod space;
mod worker;

pub use progress::{Amount, Progress, Skipped, Stage, Wait};

use crate::lifecycle::RequestCount;
use hayloft_common::crypt::KeyState;
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::worker::{Host as _, Next, Report, Worker, start};
use hayloft_gateway_data::Gateway;
use hayloft_proto::membership::Membership;
use hayloft_proto::roster::Roster;
use hayloft_proto::roster::trust::{Trust, TrustError};
use job::{Goal, Job};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A gateway's handle on the encryption pass.
pub struct Resealer {
    membership: Arc<Membership>,
    /// The key state to which `progress` refers. Lock this before `progress`.
    keys: Mutex<KeyState>,
    progress: Mutex<Progress>,
    check_requested: Notify,
}

fn first_stage(roster: Option<&Roster>) -> Stage {
    roster.and_then(Goal::of).map_or(Stage::Idle, |goal| goal.stage)
}

impl Resealer {
    /// Starts the pass. `request_count` counts client requests, which throttle it.
    pub fn start(
        gateway: &Arc<Gateway>,
        membership: Arc<Membership>,
        request_count: RequestCount,
        planted: PlantedBugs,
    ) -> Arc<Self> {
        let (keys, progress) = (Mutex::default(), Mutex::default());
        let this = Arc::new(Self { membership, keys, progress, check_requested: Notify::new() });
        start(gateway, Reseal { resealer: this.clone(), request_count, planted });
        this
    }

    /// The progress of the whole cluster. It is a few seconds old if another gateway does the work. Sends no message.
    pub fn progress(&self) -> Progress {
        let (roster, keys) = (self.trust().roster(), self.keys.lock());
        if roster.as_ref().is_some_and(|roster| roster.key_state() != *keys) {
            return Progress { stage: first_stage(roster.as_deref()), ..Progress::default() };
        }
        self.progress.lock().clone()
    }

    /// Triggers an early recheck while the pass waits on [`Wait::Uploads`] or [`Wait::Objects`], which an operator may have resolved.
    pub fn check_now(&self) {
        self.check_requested.notify_one();
    }

    fn trust(&self) -> &Arc<Trust> {
        self.membership.cluster().pool().trust()
    }

    /// Resets the progress if the key state has changed. The list of skipped rows is kept until a new key generation is added.
    fn begin(&self, keys: KeyState, stage: Stage) {
        let mut current_keys = self.keys.lock();
        if *current_keys != keys {
            let mut progress = self.progress.lock();
            let skipped = if current_keys.newest == keys.newest {
                progress.skipped.clone()
            } else {
                Skipped::default()
            };
            (*current_keys, *progress) = (keys, Progress { stage, skipped, ..Progress::default() });
        }
    }

    /// Retires the earlier key generations, if there are any. Uses the roster against which the rows were `checked` instead of the latest
    /// one, so that a rotation started since then is not ended prematurely.
    async fn retire(&self, checked: &Roster) -> Result<(), TrustError> {
        let Some(statement) = checked.retirement() else { return Ok(()) };
        self.trust().sign(&statement)?;
        tracing::info!(
            generation = checked.key_state().newest,
            "all rows use the newest key; earlier keys are retired"
        );
        let skipped = self.progress.lock().skipped.clone();
        if skipped.count > 0 {
            tracing::warn!(count = skipped.count, examples = ?skipped.examples, "forged or corrupt rows were not sealed again");
        }
        for (node, result) in self.membership.sync_roster_everywhere().await {
            if let Err(error) = result {
                tracing::debug!(node = %node.short(), %error, "cannot deliver the retirement; gossip will propagate it");
            }
        }
        Ok(())
    }
}

struct Reseal {
    resealer: Arc<Resealer>,
    request_count: RequestCount,
    planted: PlantedBugs,
}

impl Worker<Gateway> for Reseal {
    type Error = TrustError;

    fn name(&self) -> &'static str {
        "encryption"
    }

    async fn wakeup(&self, _: &Gateway) {
        let keys = *self.resealer.keys.lock();
        self.resealer.trust().key_state_changed(keys).await;
    }

    /// Completes one stage, unless the keys change first.
    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, TrustError> {
        const UNTIL_KEYS_CHANGE: Next = Next::After(Duration::MAX);
        let resealer = &self.resealer;
        let roster = resealer.trust().roster();
        let keys = roster.as_deref().map_or_default(Roster::key_state);
        resealer.begin(keys, first_stage(roster.as_deref()));
        let Some((roster, goal)) = roster.as_deref().and_then(|roster| Some((roster, Goal::of(roster)?)))
        else {
            return Ok(UNTIL_KEYS_CHANGE);
        };
        let job = Job {
            env: gateway.env(),
            gateway,
            cluster: resealer.membership.cluster(),
            request_count: &self.request_count,
            report,
            progress: &resealer.progress,
            check_requested: &resealer.check_requested,
            goal,
            newest: keys.newest,
        };
        if !(keys.is_changing() && self.planted.has(PlantedBug::RetireEarly)) {
            tokio::select! { biased;
                () = resealer.trust().key_state_changed(keys) => return Ok(Next::Again),
                () = Box::pin(lease::run(&job)) => {}
            }
        }
        let retired = resealer.retire(roster).await;
        retired.inspect_err(|error| job.update(|progress| progress.last_error = Some(error.to_string())))?;
        if keys.is_changing() {
            job.log_event(format!("All metadata is encrypted under key generation {}.", keys.newest));
        }
        Ok(UNTIL_KEYS_CHANGE)
    }
}
