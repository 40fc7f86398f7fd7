//! Refreshes cached control records every second, so that changes through other gateways apply about a second later.

use super::Control;
use crate::limits::{CONTROL_REFRESH, CONTROL_REFRESH_BATCH};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Records unused for this long are not refreshed, because each costs a cross-site call per second.
const ACTIVE_WINDOW: Duration = Duration::from_secs(30);

impl Control {
    /// Starts the refresh task. It ends with the gateway.
    pub(crate) fn start_refresh(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.rows.env.spawn("control refresh", async move {
            loop {
                tokio::time::sleep(CONTROL_REFRESH).await;
                let Some(control) = weak.upgrade() else { return };
                control.refresh().await;
            }
        });
    }

    async fn refresh(&self) {
        let now = self.rows.env.now();
        let min_age = CONTROL_REFRESH / 2;
        // Errors are ignored: an entry that cannot be read stays cached until it expires. Each read evicts its entry if the record
        // was deleted.
        let keys = self.keys.to_refresh(now, min_age, ACTIVE_WINDOW, CONTROL_REFRESH_BATCH);
        join_all(keys.iter().map(|id| self.key_info(id))).await;
        let names = self.names.to_refresh(now, min_age, ACTIVE_WINDOW, CONTROL_REFRESH_BATCH);
        join_all(names.iter().map(|name| self.read_alias(name))).await;
        let unused = self.unused_names.to_refresh(now, min_age, ACTIVE_WINDOW, CONTROL_REFRESH_BATCH);
        join_all(unused.into_iter().map(|entry| self.read_unused_name(entry))).await;
        let buckets = self.buckets.to_refresh(now, min_age, ACTIVE_WINDOW, CONTROL_REFRESH_BATCH);
        join_all(buckets.iter().map(|id| self.bucket_row(*id))).await;
    }
}
