//! The points that no operator asks for: a new node's first, and those before a command destroys something.
//!
//! The latter have limits of their own, so they never take the place of an operator's. They expire like extra points.

use super::{Inner, Mirror, OperationGuard, StateKind};
use crate::recovery::disk_task::DiskTask;
use crate::recovery::error::RecoveryError;
use crate::recovery::schedule::Point;
use crate::tables::read::has_client_data;
use hayloft_proto_rpc::message::point::{EnsurePoint, Trigger, point_before};
use std::sync::Arc;
use std::time::Duration;

/// The first point follows the first data after this fraction of the interval, and at most after `MAX_FIRST_DELAY_MS`.
const FIRST_DELAY_DIVISOR: u64 = 32;
const MAX_FIRST_DELAY_MS: u64 = 45 * 60 * 1000;
/// Limits between two daily points. Each point adds a file that reads of all later ones must search.
const MAX_BEFORE_RESTORES: usize = 32;
const MAX_BEFORE_DELETIONS: usize = 4;

impl Mirror {
    pub(super) async fn schedule_first_point(
        self: &Arc<Self>,
        operation: &OperationGuard,
    ) -> Result<(), RecoveryError> {
        let is_waiting = self.inner.lock().awaits_first_data;
        if is_waiting
            && self.engine.has_changes()
            && self.blocking(operation, |mirror| has_client_data(&*mirror.engine)).await?
        {
            let mut inner = self.inner.lock();
            (inner.awaits_first_data, inner.retry_daily_at) = (false, Duration::ZERO);
            inner
                .schedule
                .hasten(MAX_FIRST_DELAY_MS.min(self.interval_ms / FIRST_DELAY_DIVISOR), self.interval_ms);
        }
        Ok(())
    }

    /// Returns the ID of a point that serves the request, and takes one only if there is none.
    pub(crate) async fn ensure_point(self: &Arc<Self>, request: EnsurePoint) -> Result<u64, RecoveryError> {
        let operation = self.begin(DiskTask::is_busy).await;
        let (trigger, limit, max_age_ms) = match request {
            EnsurePoint::BeforeRestore | EnsurePoint::Before(_) => (Trigger::Restore, MAX_BEFORE_RESTORES, 0),
            EnsurePoint::BeforeBucketDeletion { unchanged_ms } => {
                (Trigger::BucketDeletion, MAX_BEFORE_DELETIONS, unchanged_ms)
            }
        };
        let schedule = self.inner.lock().schedule.clone();
        let id = match request {
            EnsurePoint::Before(restore) => {
                point_before(restore) | u64::from(u16::from_be_bytes([self.node.id.0[0], self.node.id.0[1]]))
            }
            _ => match self.reusable_point(&self.inner.lock(), max_age_ms) {
                Some(id) => return Ok(id),
                None => trigger.point_id(self.node.env.random_u64()),
            },
        };
        if schedule.has_listed(id) {
            return self.check_written(id).map(|()| id);
        }
        self.check_takes_points()?;
        let is_counted = |point: &&Point| Trigger::of(point.id) == Some(trigger) && !point.is_aging();
        if schedule.points.iter().filter(is_counted).count() >= limit {
            return Err(RecoveryError::TooManyAutomaticPoints(limit));
        }
        let is_freeing = schedule.follows_release()
            || self.node.blocks.store.disks().iter().any(|disk| disk.is_low_on_space);
        if trigger == Trigger::BucketDeletion && is_freeing || self.node.rows.metadata_space.is_exhausted() {
            return Err(RecoveryError::FreeingSpace);
        }
        self.write(&operation, StateKind::AutomaticPoint(id)).await?;
        self.check_written(id).map(|()| id)
    }

    /// The newest point that lasts, if it is younger than `max_age_ms` or nothing has changed since.
    fn reusable_point(&self, inner: &Inner, max_age_ms: u64) -> Option<u64> {
        let point = inner.schedule.points.iter().rfind(|point| !point.is_hourly)?;
        let is_intact =
            !inner.copies_of(point.id).is_empty() && !inner.incidents.damaged_points.contains(&point.id);
        let is_current = !inner.is_first_state
            && inner.unwritten.is_none()
            && !self.engine.has_changes()
            && !inner.catalogs().any(|catalog| catalog.has_changed_since(point.id));
        (is_intact && (is_current || self.node.env.wall_millis().abs_diff(point.taken_ms) < max_age_ms))
            .then_some(point.id)
    }
}
