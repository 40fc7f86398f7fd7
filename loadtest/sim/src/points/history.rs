//! Follows the recovery points of one node, and checks that none is deleted before its retention ends.

use super::contents::Point;
use crate::clients::SimContext;
use crate::net::HostId;
use anyhow::ensure;
use hayloft_common::codec;
use hayloft_proto::message::recovery::RecoveryStatus;
use hayloft_storage::disk::{Disk as _, MemoryDisk};
use hayloft_storage::meta::{Space, View};
use hayloft_storage::recovery::{self, Catalog};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const CATALOG: &str = "recovery/catalog";

#[derive(Default)]
struct Guarantee {
    /// The point's sequence number. `None` until the point is found in a disk's catalog.
    sequence: Option<u64>,
    /// The names of the disks on which the point was found.
    disks: BTreeSet<String>,
    /// The earliest simulated time at which the point may expire. `None` until its retention period has started.
    until: Option<Duration>,
    is_hourly: bool,
}

pub(super) struct NodeHistory {
    ctx: SimContext,
    host: HostId,
    /// Database snapshots from each commit at which a point may have been taken, by sequence number. A number can have several snapshots, because
    /// rolled-back and cloned nodes reuse numbers.
    snapshots: BTreeMap<u64, Vec<Arc<dyn View>>>,
    /// Every point that the node has listed.
    listed: BTreeSet<u64>,
    guarantees: BTreeMap<u64, Guarantee>,
    /// When the node's status was last read.
    last_status: Duration,
    /// The sync count and point count at the last read of the catalogs. The catalogs are reread only when one of the two changes.
    last_catalogs: (u64, usize),
    mirror_resets: u32,
}

impl NodeHistory {
    pub(super) fn new(ctx: SimContext, host: HostId) -> Self {
        Self {
            ctx,
            host,
            snapshots: BTreeMap::new(),
            listed: BTreeSet::new(),
            guarantees: BTreeMap::new(),
            last_status: Duration::ZERO,
            last_catalogs: (0, 0),
            mirror_resets: 0,
        }
    }

    pub(super) fn record(&mut self, snapshot: Arc<dyn View>) -> anyhow::Result<()> {
        self.snapshots.entry(recovery::sequence(&*snapshot)?).or_default().push(snapshot);
        Ok(())
    }

    /// The points that must still be restorable.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> {
        self.guarantees.iter().filter_map(|(id, guarantee)| self.point(*id, guarantee))
    }

    fn point(&self, id: u64, guarantee: &Guarantee) -> Option<Point> {
        let candidates = self.snapshots.get(&guarantee.sequence?)?.clone();
        // Use only a snapshot that already lists this point. This skips a mirror state that was promoted to a point later, whose blocks were not
        // protected until the promotion.
        let encoded_id = codec::msgpack(&[], &id);
        let records_point = |view: &Arc<dyn View>| matches!(view.get(Space::Node, recovery::KEY), Ok(Some(record)) if memchr::memmem::find(&record, &encoded_id).is_some());
        Some(Point {
            host: self.host,
            id,
            is_hourly: guarantee.is_hourly,
            model: candidates.into_iter().find(records_point)?,
        })
    }

    /// Returns the points whose retention ends before the next poll, and forgets them.
    pub(super) fn poll(&mut self, poll_interval: Duration) -> anyhow::Result<Vec<Point>> {
        let world = self.ctx.world.clone();
        let (losses, now) = (world.losses(self.host), world.log.now());
        if std::mem::replace(&mut self.mirror_resets, losses.mirror_resets) != losses.mirror_resets {
            self.guarantees.clear();
        }
        if let Some(background) = world.background(self.host) {
            self.follow_status(&background.recovery.status());
            self.last_status = now;
        }
        self.guarantees.retain(|_, guarantee| guarantee.until.is_none_or(|until| until > now));
        let disks = world.disks(self.host);
        let progress = (disks.iter().map(MemoryDisk::syncs).sum(), self.listed.len());
        if std::mem::replace(&mut self.last_catalogs, progress) != progress {
            for disk in disks.iter().filter(|disk| !losses.mirrors.contains(&disk.name())) {
                self.follow_catalog(disk)?;
            }
        }
        let is_ending = |_: &u64, guarantee: &mut Guarantee| {
            guarantee.until.is_some_and(|until| until <= now + poll_interval)
        };
        let ending: Vec<_> = self.guarantees.extract_if(.., is_ending).collect();
        Ok(ending.iter().filter_map(|(id, guarantee)| self.point(*id, guarantee)).collect())
    }

    fn follow_status(&mut self, status: &RecoveryStatus) {
        let world = &self.ctx.world;
        let new: Vec<_> = status.points.iter().filter(|point| self.listed.insert(point.id)).collect();
        for point in &new {
            let kind = if point.is_daily {
                "daily"
            } else if point.is_hourly {
                "hourly"
            } else {
                "extra"
            };
            world
                .log
                .event("t", format!("{} lists the {kind} point {:016x}", world.name(self.host), point.id));
            self.ctx.tally(&format!("points: {kind}"));
            self.guarantees
                .insert(point.id, Guarantee { is_hourly: point.is_hourly, ..Guarantee::default() });
        }
        for (id, guarantee) in &mut self.guarantees {
            let (workers, is_hourly) = (&world.knobs.workers, guarantee.is_hourly);
            let is_followed = new.iter().any(|point| point.id != *id && (is_hourly || point.is_daily));
            // An hourly point that only memory lists is lost in a restart. The state that it names stays on the disks.
            let is_unsaved = is_hourly
                && guarantee.sequence.is_none()
                && !status.points.iter().any(|point| point.id == *id);
            if !status.is_enabled || is_followed || is_unsaved {
                let limit = if is_hourly { workers.recovery_point_interval } else { Duration::MAX };
                guarantee.until.get_or_insert(self.last_status + workers.recovery_point_retention.min(limit));
            }
        }
    }

    fn follow_catalog(&mut self, disk: &MemoryDisk) -> anyhow::Result<()> {
        let (catalog, name) = (Catalog::load(&disk.salvage(CATALOG))?.unwrap_or_default(), disk.name());
        for (id, guarantee) in &mut self.guarantees {
            if let Some(state) = catalog.states.iter().find(|state| state.id == *id && state.is_point) {
                guarantee.sequence = Some(state.sequence);
                guarantee.disks.insert(name.clone());
            } else {
                ensure!(
                    !guarantee.disks.contains(&name),
                    "the point {id:016x} was deleted from {name} early; it must be retained until {:?}",
                    guarantee.until
                );
            }
        }
        Ok(())
    }
}
