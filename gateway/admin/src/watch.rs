//! Polls the storage nodes in the background, so that `/health` and `/metrics` never block on a node, and records health changes in the event log.

use super::Admin;
use super::events::HealthTracker;
use super::health::problem::reportable;
use hayloft_common::boxed;
use hayloft_proto::admin::EventKind;
use std::sync::Arc;
use std::time::Duration;

/// The poll interval, unless the cluster is idle.
const INTERVAL: Duration = Duration::from_secs(4);
/// How many recent events are searched for unresolved problems.
const RECENT_EVENTS: usize = 500;

impl Admin {
    /// Polls the nodes and logs health changes until the admin interface is dropped.
    #[boxed]
    pub async fn watch_nodes(self: Arc<Self>) {
        let (weak, mut epochs) = (Arc::downgrade(&self), self.membership.cluster().epochs());
        drop(self);
        let mut tracker = None;
        while let Some(admin) = weak.upgrade() {
            admin.monitor.poll_nodes_if_due().await;
            admin.log_events(&mut tracker).await;
            drop(admin);
            // Wake early on a new layout epoch, because older reports would make fully synced nodes appear to lag.
            let _ = tokio::time::timeout(INTERVAL, epochs.changed()).await;
        }
    }

    async fn log_events(&self, tracker: &mut Option<HealthTracker>) {
        let layout = self.membership.cluster().layout();
        if layout.is_empty() {
            return;
        }
        let machine = self.monitor.own_machine(&rustix::system::uname().nodename().to_string_lossy());
        let tracker = match tracker {
            Some(tracker) => tracker,
            None => match self.gateway.events.list(&self.gateway.items, None, RECENT_EVENTS).await {
                Ok(events) => {
                    // The cluster has responded for the first time. Refresh the metrics now, so that the first scrape has values.
                    self.monitor.refresh_for_metrics();
                    tracker.insert(HealthTracker::of(&events, &machine))
                }
                Err(_) => return,
            },
        };
        for (kind, key, what) in tracker.observe(&reportable(&self.monitor.last_health(), &machine)) {
            self.gateway.events.record_problem(kind, key, what);
        }
        if let Some(news) = tracker.layout_news(layout.current.version, layout.phase) {
            self.gateway.events.record_observation(EventKind::News, news);
        }
    }
}
