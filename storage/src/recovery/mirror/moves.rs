//! Copies the recovery points off a disk that is drained.

use super::{Inner, Mirror};
use crate::blocks::DiskId;
use crate::meta::MetaError;
use crate::recovery::catalog::State;
use crate::recovery::disk_copy::DiskCopy;
use crate::recovery::error::RecoveryError;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Inner {
    /// The mirrors on the writable disks other than `disk`.
    fn other_copies(&self, disk: DiskId) -> Vec<Arc<DiskCopy>> {
        let others = self.disks.iter().filter(|(id, task)| **id != disk && task.is_writable());
        others.filter_map(|(_, task)| task.copy()).collect()
    }

    /// The points that `disk` has, and no other writable disk.
    fn points_only_on(&self, disk: DiskId) -> Vec<State> {
        let Some(copy) = self.disks.get(&disk).and_then(|task| task.copy()) else { return Vec::new() };
        let others: Vec<_> = self.other_copies(disk).iter().map(|other| other.catalog()).collect();
        let is_only_here =
            |id| self.schedule.has_point(id) && others.iter().all(|catalog| catalog.state(id).is_none());
        copy.catalog().states.iter().filter(|state| is_only_here(state.id)).cloned().collect()
    }
}

impl Mirror {
    /// The size of the points that would be lost with `disk`. Does no I/O.
    pub(crate) fn bytes_only_on(&self, disk: DiskId) -> u64 {
        let points = self.inner.lock().points_only_on(disk);
        let runs: BTreeMap<u64, u64> =
            points.iter().flat_map(|point| &point.runs).map(|run| (run.id, run.bytes)).collect();
        runs.values().sum()
    }

    /// Makes the mirror independent of a disk that takes no writes. On success, other disks have the present state and all of its points.
    pub(crate) async fn move_from(self: &Arc<Self>, disk: DiskId) -> Result<(), RecoveryError> {
        self.flush().await?;
        let (source, targets) = {
            let inner = self.inner.lock();
            let source =
                inner.disks.get(&disk).filter(|task| !task.is_loading()).and_then(|task| task.copy());
            (source, inner.other_copies(disk))
        };
        let source = source.ok_or(RecoveryError::Unread)?;
        let (points, env) = (self.point_ids(), self.node.env.clone());
        let import = move || {
            let results =
                targets.iter().map(|target| target.import_points(&source, &points, || env.random_u64()));
            // One target that fails must not keep the points from the others.
            results.filter_map(Result::err).reduce(|_, later| later)
        };
        let error = self.node.env.run_blocking(import).await.map_err(|_| MetaError::Closed)?;
        if self.inner.lock().points_only_on(disk).is_empty() {
            return Ok(());
        }
        Err(error.unwrap_or_else(|| RecoveryError::NotWritten("no other disk takes writes".into())))
    }
}
