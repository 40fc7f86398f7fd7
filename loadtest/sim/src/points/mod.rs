//! Checks recovery points and the metadata mirror on the data disks (`storage/docs/recovery-format.md`).
//!
//! Each point is compared with its model: a snapshot of the node's database from the commit at which the point was taken. A point must be restorable
//! as soon as its node lists it. It may expire one retention period after the next daily point, and an hourly one an interval after the next point.
//!
//! `history` tracks the points of one node, `contents` compares them with their models, and `extraction` reads objects from them.
//! `acknowledged` needs no model: it compares them with what clients read. So do `restores` and `promise`, through a gateway.

mod acknowledged;
mod contents;
mod extraction;
mod history;
mod promise;
mod restores;
#[cfg(test)]
mod tests;

pub(super) use restores::Restorer;

use super::admin::AdminClient;
use super::clients::SimContext;
use super::inspect::rows_of;
use super::net::HostId;
use super::world::World;
use anyhow::{Context as _, ensure};
use contents::Point;
use hayloft_common::schema::TableId;
use hayloft_proto::admin::Endpoint;
use hayloft_storage::meta::Space;
use history::NodeHistory;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum lag of the metadata mirror behind the database.
const MAX_LAG: Duration = Duration::from_mins(1);
const MAX_OPERATOR_PAUSE_MS: u64 = 12_000;
/// The fraction of points that are extracted just before they may expire. It is small, because each extraction copies whole disks.
const EXTRACTED_FRACTION: f64 = 0.08;

/// Tracks and checks the recovery points of all nodes. Cheap to clone.
#[derive(Clone)]
pub(super) struct Monitor {
    ctx: SimContext,
    nodes: Arc<Mutex<Vec<NodeHistory>>>,
}

impl Monitor {
    /// Must be called before any node starts.
    pub(super) fn start(ctx: &SimContext) -> Self {
        let monitor = Self::new(ctx);
        let this = monitor.clone();
        ctx.world.tester.spawn("point monitor", async move {
            let random = &mut this.ctx.world.rng("extraction");
            // A violation usually lasts, so only the first is reported.
            while this.report(this.poll(random)) {
                sleep(POLL_INTERVAL).await;
            }
        });
        monitor
    }

    fn new(ctx: &SimContext) -> Self {
        let nodes = ctx.world.storage_hosts().map(|host| NodeHistory::new(ctx.clone(), host)).collect();
        let monitor = Self { ctx: ctx.clone(), nodes: Arc::new(Mutex::new(nodes)) };
        let this = monitor.clone();
        ctx.world.on_commit(move |commit| {
            if commit.may_precede_mirror_snapshot() {
                let recorded = this.nodes.lock()[commit.host].record(commit.after.snapshot());
                this.report(recorded);
            }
        });
        monitor
    }

    /// Records an error as a violation. Returns whether `result` was `Ok`.
    fn report(&self, result: anyhow::Result<()>) -> bool {
        result.map_err(|error| self.ctx.world.fail_run(format!("recovery points: {error:#}"))).is_ok()
    }

    fn poll(&self, random: &mut StdRng) -> anyhow::Result<()> {
        let mut ending = Vec::new();
        for (host, node) in self.nodes.lock().iter_mut().enumerate() {
            ending.extend(node.poll(POLL_INTERVAL).with_context(|| self.ctx.world.name(host))?);
        }
        for point in ending {
            point.check(&self.ctx)?;
            if random.random_bool(EXTRACTED_FRACTION) {
                self.extract(point, random)?;
            }
        }
        Ok(())
    }

    /// Extracts from `point` alone, or together with a random point of some other nodes.
    fn extract(&self, point: Point, random: &mut StdRng) -> anyhow::Result<()> {
        let (host, mut points) = (point.host, vec![point]);
        let probability = if random.random_bool(0.5) { 0.7 } else { 0.0 };
        for (other, node) in self.nodes.lock().iter().enumerate() {
            if other != host && random.random_bool(probability) {
                points.extend(node.points().choose(random));
            }
        }
        extraction::check(&self.ctx, &points).map(drop)
    }

    /// Waits until the mirrors are up to date, the earlier points have expired, and their blocks are freed.
    pub(super) async fn check_quiescent(&self) {
        let world = &self.ctx.world;
        if world.violations().is_empty() {
            self.report(acknowledged::check(&self.ctx).await);
        }
        let workers = &world.knobs.workers;
        let end =
            world.log.now() + world.knobs.convergence_timeout() + workers.recovery_point_retention + MAX_LAG;
        let mut hosts: Vec<HostId> = world.storage_hosts().filter(|host| !world.is_gone(*host)).collect();
        while let Some(&host) = hosts.last()
            && world.violations().is_empty()
        {
            match check_quiescent_node(world, host) {
                Ok(()) => drop(hosts.pop()),
                Err(_) if world.log.now() < end => sleep(5 * POLL_INTERVAL).await,
                failed => drop(self.report(failed.context(world.name(host)))),
            }
        }
    }

    /// Checks the points that must still be restorable.
    pub(super) fn finish(&self) {
        if self.ctx.world.violations().is_empty() {
            self.report(self.check_all());
        }
    }

    fn check_all(&self) -> anyhow::Result<()> {
        let random = &mut self.ctx.world.rng("last extraction");
        self.poll(random)?;
        let points: Vec<Point> = self.nodes.lock().iter().flat_map(NodeHistory::points).collect();
        points.iter().try_for_each(|point| point.check(&self.ctx))?;
        points.into_iter().choose(random).map_or(Ok(()), |point| self.extract(point, random))
    }
}

fn check_quiescent_node(world: &World, host: HostId) -> anyhow::Result<()> {
    let Some(background) = world.background(host) else { return Ok(()) };
    let (status, engine) = (background.recovery.status(), &*background.node.rows.engine);
    ensure!(status.errors.is_empty(), "its mirror cannot be written: {:?}", status.errors);
    ensure!(
        status.is_frozen || engine.is_empty(Space::Retained)? && status.retained_bytes == 0,
        "its retained blocks are never freed: {status:?}"
    );
    let rows = rows_of(engine, TableId::Object)?;
    for newest in contents::newest_states(world, host)? {
        ensure!(rows_of(&newest, TableId::Object)? == rows, "its mirror never catches up: {status:?}");
    }
    Ok(())
}

/// Simulates an operator who enables recovery points and creates manual ones, until the time `until`.
pub(super) async fn operate(ctx: SimContext, until: Duration) {
    let (world, random) = (&ctx.world, &mut ctx.world.rng("point commands"));
    let mut endpoint = Endpoint::EnableRecoveryPoints;
    while world.log.now() < until {
        sleep(Duration::from_millis(random.random_range(0..MAX_OPERATOR_PAUSE_MS))).await;
        let admin = AdminClient { world, gateway: random.random_range(0..world.knobs.gateways.len()) };
        // The command may fail because of injected faults. The admin client logs the failure.
        if admin.post(endpoint, Value::Null).await.is_ok() {
            ctx.tally(&format!("operator: {} done", endpoint.name()));
        }
        endpoint = if random.random_bool(0.3) {
            Endpoint::EnableRecoveryPoints
        } else {
            Endpoint::CreateRecoveryPoint
        };
    }
}
