//! Removes deleted and overwritten rows from the mirror's files.

use super::{Mirror, StateKind};
use crate::meta::Engine as _;
use crate::recovery::disk_copy::Backlog;
use crate::recovery::disk_task::DiskTask;
use crate::recovery::error::RecoveryError;
use std::sync::Arc;

impl Mirror {
    /// Rewrites the mirror from scratch, so that overwritten rows remain only in existing points.
    ///
    /// Those points keep the old files too. If the host's limit has no space for both, the old files are merged instead.
    pub async fn rewrite(self: &Arc<Self>) -> Result<(), RecoveryError> {
        let store = &self.node.blocks.store;
        let needed = self.engine.stats().bytes() * store.disks().len() as u64;
        if store.space_limit().free().is_some_and(|free| free < needed) {
            self.erase().await;
            return Ok(());
        }
        let operation = self.begin(DiskTask::is_busy).await;
        self.inner.lock().disks.values().for_each(|disk| disk.request(Backlog::Rewrite));
        self.write(&operation, StateKind::Newest).await.map(drop)
    }

    /// Starts to erase the rows that no state has any more, as soon as the disks have the latest changes.
    pub(crate) async fn erase(&self) {
        let _operation = self.begin(DiskTask::is_loading).await;
        let inner = self.inner.lock();
        let sequence = inner.schedule.sequence + u64::from(self.engine.has_changes());
        inner.disks.values().filter(|_| self.has_layout()).for_each(|disk| disk.erase(sequence));
    }
}
