//! What the mirror contributes to the node's reports. The record of incidents is kept up to date here, and saved with the next state.

use super::{Inner, Mirror};
use crate::blocks::{Location, RetainedCopy};
use crate::forecast::History;
use crate::meta::Space;
use crate::recovery::incidents::Incidents;
use hayloft_common::hash::Hash;
use hayloft_proto_rpc::message::evidence::{Evidence, Restore};
use hayloft_proto_rpc::message::recovery::{RecoveryStatus, RecoverySummary};
use std::collections::BTreeMap;

impl Mirror {
    /// The status of the mirror and its recovery points. Does no I/O.
    pub fn status(&self) -> RecoveryStatus {
        let (inner, env) = (self.inner.lock(), &self.node.env);
        let (is_enabled, is_frozen) = (self.is_enabled(&inner.schedule), self.is_frozen());
        let will_take_point =
            is_enabled && !is_frozen && (inner.needs_daily_point() || self.engine.has_changes());
        let behind_since = inner.unwritten.map(|(since, _)| since).or(inner.changed_at);
        RecoveryStatus {
            is_enabled,
            is_frozen: is_frozen && !inner.schedule.points.is_empty(),
            interval_ms: self.interval_ms,
            retention_ms: self.retention_ms,
            next_point_in_ms: will_take_point.then(|| {
                let postponed = inner.retry_daily_at.saturating_sub(env.now()).as_millis() as u64;
                inner.schedule.next_daily_in_ms(env.wall_millis(), self.interval_ms).max(postponed)
            }),
            points: inner.schedule.list(),
            retained_bytes: self.node.blocks.store.retained_bytes(),
            mirror_bytes: inner.catalogs().flat_map(|catalog| catalog.run_sizes().into_values()).sum(),
            mirror_lag_ms: behind_since.map_or(0, |since| env.now().saturating_sub(since).as_millis() as u64),
            errors: inner.errors(),
            damaged_points: inner.incidents.damaged_points.iter().copied().collect(),
        }
    }

    /// As [`Mirror::status`], without the points that are only on offline disks. Such points are unreadable, but can still be released.
    pub fn readable_status(&self) -> RecoveryStatus {
        let (mut status, readable) = (self.status(), self.node.blocks.store.readable_disks());
        let inner = self.inner.lock();
        status.points.retain(|point| {
            let mut disks = readable.iter().filter_map(|id| inner.disks.get(id));
            disks.any(|disk| {
                disk.is_loading() || disk.copy().is_some_and(|copy| copy.catalog().state(point.id).is_some())
            })
        });
        status
    }

    pub(crate) fn summary(&self) -> RecoverySummary {
        let mut summary = self.readable_status().summary(self.node.env.wall_millis());
        summary.hourly.is_paused =
            summary.is_enabled && summary.point_count > 0 && !self.is_frozen() && self.is_low_on_space();
        summary
    }

    pub(crate) fn history(&self) -> History {
        self.inner.lock().history.clone()
    }

    /// The number of keys that were written or deleted in a keyspace since the node started.
    pub(crate) fn writes_to(&self, space: Space) -> u64 {
        self.engine.writes_to(space)
    }

    /// The incidents, as part of the node's report.
    pub(crate) fn incidents(&self) -> Evidence {
        let incidents = &self.inner.lock().incidents;
        Evidence {
            damaged_points: incidents.damaged_points.iter().copied().collect(),
            lost_point: incidents.lost_point,
            restore: incidents.restore,
            mass_deletion: incidents.deletion.map(|(deletion, _)| deletion),
            ..Evidence::default()
        }
    }

    /// Records a rollback that was found while the node runs, unless other replicas will repair it.
    pub(crate) fn record_rollback(&self, incarnation: u64) {
        if self.node.control.cluster.layout().read_layout().parameters.replication_factor == 1 {
            let restore = Restore { id: incarnation, state_ms: None, is_rollback: true };
            self.record(&mut self.inner.lock(), |incidents| incidents.restore = Some(restore));
        }
    }

    /// Looks for a mass deletion. `by_point` has the deleted bytes that each point retains, by its sequence number.
    pub(crate) fn record_deleted_bytes(&self, by_point: &BTreeMap<u64, u64>) {
        let (status, remaining) = (self.status(), self.node.blocks.store.live_bytes());
        let inner = &mut *self.inner.lock();
        let recent: Vec<(u64, u64)> = inner
            .schedule
            .points
            .iter()
            .filter(|point| status.recent_points().any(|recent| recent.id == point.id))
            .filter_map(|point| Some((*by_point.get(&point.sequence)?, point.id)))
            .collect();
        let regular = inner.history.regular_churn(self.node.env.wall_millis(), &status);
        let bytes = recent.iter().map(|(bytes, _)| bytes).sum::<u64>().saturating_sub(regular);
        let (_, point) = recent.into_iter().max().unwrap_or_default();
        self.record(inner, |incidents| incidents.observe_deletions(point, bytes, remaining));
    }

    /// Marks the points that need a retained block, which is lost, as damaged.
    pub(crate) async fn record_lost_block(&self, block: Hash, location: Location) {
        let Some(mut points) = self.points().await else { return };
        let copy = RetainedCopy { block, location, point: None };
        let found = self.node.env.run_blocking(move || points.requiring(&copy).collect::<Vec<_>>());
        let Ok(sequences) = found.await else { return };
        let inner = &mut *self.inner.lock();
        let points = inner.schedule.points.iter().filter(|point| sequences.contains(&point.sequence));
        let ids: Vec<u64> = points.map(|point| point.id).collect();
        self.record(inner, |incidents| incidents.damaged_points.extend(ids));
    }

    /// Marks the points of which no disk has an intact copy as damaged. If that includes the newest, a new daily point becomes due.
    pub(super) fn update_incidents(&self, inner: &mut Inner) {
        let ids: Vec<u64> = inner.schedule.points.iter().map(|point| point.id).collect();
        let is_damaged = |id: &u64| {
            let copies = inner.disks.values().filter_map(|disk| disk.copy()?.is_damaged(*id));
            copies.reduce(|all, next| all && next) == Some(true)
        };
        let damaged: Vec<u64> = ids.iter().copied().filter(is_damaged).collect();
        self.record(inner, |incidents| {
            incidents.damaged_points.extend(damaged);
            incidents.retain_points(|id| ids.contains(&id));
        });
        if ids.last().is_some_and(|id| inner.incidents.damaged_points.contains(id)) {
            inner.schedule.last_daily = None;
        }
    }

    pub(super) fn record(&self, inner: &mut Inner, change: impl FnOnce(&mut Incidents)) {
        let before = inner.incidents.clone();
        change(&mut inner.incidents);
        if inner.incidents != before {
            inner.changed_at.get_or_insert(self.node.env.now());
        }
    }
}
