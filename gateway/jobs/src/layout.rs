//! The job that signs the cluster layout, and advances a layout change through its phases. It runs only if the cluster requires signed
//! layouts.
//!
//! It needs no lease, because each layout version (epoch) is decided by consensus, and all gateways propose the same one.

use hayloft_common::env::BackOff;
use hayloft_common::planted::PlantedBugs;
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::Gateway;
use hayloft_proto::membership::Membership;
use hayloft_proto::membership::layout_consensus::{AgreeError, Agreement};
use hayloft_proto::roster::MemberRole;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The job polls, because storage nodes cannot call a gateway. The interval grows within these bounds as a phase lasts longer.
const MIN_POLL: Duration = Duration::from_millis(200);
const MAX_POLL: Duration = Duration::from_secs(5);
/// The interval while no change is in progress. It can be long, because every relevant change wakes the job.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);
/// Rate-limits the polls that a node can trigger by reporting unverified layouts.
const UNVERIFIED_POLL_DELAY: Duration = Duration::from_secs(1);

pub struct LayoutDriver {
    membership: Arc<Membership>,
    planted: PlantedBugs,
    /// The count of unverified layouts when the nodes were last polled.
    unverified: AtomicU64,
    /// The current epoch, and when the job first saw it.
    first_seen: Mutex<(u64, Duration)>,
}

impl LayoutDriver {
    pub fn new(membership: Arc<Membership>, planted: PlantedBugs) -> Self {
        Self { membership, planted, unverified: AtomicU64::new(0), first_seen: Mutex::default() }
    }

    fn poll_interval(&self, epoch: u64) -> Duration {
        let (mut first_seen, now) = (self.first_seen.lock(), self.membership.cluster().env().now());
        if first_seen.0 != epoch {
            *first_seen = (epoch, now);
        }
        (now.saturating_sub(first_seen.1) / 4).clamp(MIN_POLL, MAX_POLL)
    }
}

impl Worker<Gateway> for LayoutDriver {
    type Error = AgreeError;

    const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(1), longest: MAX_POLL };

    fn name(&self) -> &'static str {
        "layout"
    }

    fn wakeup(&self, _: &Gateway) -> impl Future<Output = ()> + Send {
        let cluster = self.membership.cluster();
        let trust = cluster.pool().trust();
        let (mut epochs, mut unverified, roster) =
            (cluster.epochs(), cluster.unverified_layouts(), trust.digest());
        async move {
            tokio::select! { biased;
                _ = epochs.changed() => {}
                _ = unverified.changed() => {}
                () = trust.roster_changed(roster) => {}
            }
        }
    }

    async fn step(&self, _: &Arc<Gateway>, _: &Report) -> Result<Next, AgreeError> {
        let (membership, cluster) = (&self.membership, self.membership.cluster());
        let (pool, agreement) = (cluster.pool(), Agreement::new(membership.clone()));
        if !pool.trust().requires_signatures()
            || pool.trust().role_of(pool.local_id()) != Ok(Some(MemberRole::Gateway))
        {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        agreement.endorse().await?;
        let unverified = *cluster.unverified_layouts().borrow();
        if self.unverified.swap(unverified, Ordering::Relaxed) != unverified {
            agreement.endorse_reported().await;
            tokio::time::sleep(UNVERIFIED_POLL_DELAY).await;
        }
        let layout = cluster.layout();
        if !layout.is_changing() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        if agreement.may_advance(&layout, &membership.down(membership.down_after()), self.planted) {
            agreement.advance(&layout).await?;
        }
        let interval = self.poll_interval(layout.epoch);
        if interval < MAX_POLL {
            membership.gossip_now();
        }
        Ok(Next::After(interval))
    }
}
