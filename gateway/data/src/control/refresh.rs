//! Keeps the cached control records fresh, so that a change through another gateway applies within about a second.

use super::Control;
use crate::limits::{CONTROL_REFRESH, CONTROL_REFRESH_BATCH};
use futures::FutureExt as _;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How often per `control_max_age` the nodes confirm that nothing has changed.
const HEARTBEATS: u32 = 3;

impl Control {
    /// Starts the background tasks. They end with the gateway.
    pub(super) fn start_tasks(self: &Arc<Self>, max_age: Duration) {
        let (weak, changes) = (Arc::downgrade(self), self.rows.changes.clone());
        self.spawn("control refresh", async move {
            loop {
                let _ = timeout(CONTROL_REFRESH, changes.control_changed()).await;
                let Some(control) = weak.upgrade() else { return };
                control.refresh().await;
            }
        });
        let changes = self.rows.changes.clone();
        self.spawn("follow changes", async move { changes.run(max_age / HEARTBEATS).await });
        self.spawn("remove grants", super::grants::run(Arc::downgrade(self), self.has_stale_grants.clone()));
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.rows.env.spawn(name, self.stop.clone().run_until_cancelled_owned(task).map(drop));
    }

    async fn refresh(&self) {
        let unused =
            self.unused_names.to_refresh(self.rows.env.now(), CONTROL_REFRESH / 2, CONTROL_REFRESH_BATCH);
        let unused = join_all(unused.into_iter().map(|entry| self.read_unused_name(entry)));
        futures::join!(
            self.keys.refresh(),
            self.names.refresh(),
            self.buckets.refresh(),
            self.settings.refresh(),
            unused
        );
    }
}
