//! The "layout" worker: advances a layout change to its next phase when the current one is complete, and starts queued layout changes
//! (`common/docs/layout-phases.md`). Where layouts need signatures, the gateways do this instead.
//!
//! Of the storage nodes with a role, the reachable one with the lowest ID acts immediately and the others after increasing delays, so
//! another takes over if one stops midway. Concurrent drivers are safe because each epoch is decided by consensus. Whether the data is
//! complete is decided by [`Agreement::may_advance`], from the progress that all nodes report.
//!
//! *Sparse gossip* is the mode of large clusters, in which a node gossips only with its neighbours and dials other nodes on demand. In that mode,
//! only the first few reachable nodes dial the nodes that a phase waits for, to find out which are down. The others check less often.
//!
//! The worker also publishes this node's progress, and makes the node distrust its metadata if that was rolled back
//! ([`Membership::newer_incarnation`](hayloft_proto_rpc::membership::Membership::newer_incarnation)). It sleeps while nothing changes.

use crate::completeness::Tracker;
use crate::node::Node;
use crate::workers::disks::missing_disk;
use crate::workers::start as start_worker;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::layout::{ActiveLayout, WaitReason, waits_for};
use hayloft_proto_rpc::membership::layout_consensus::Agreement;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "layout";

/// How much longer each node waits than the previous one in ID order.
const RANK_DELAY: Duration = Duration::from_secs(2);
/// The poll interval during a change, because nodes can go down or return without a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With sparse gossip: how many nodes actively drive a change, and the poll interval of the standby nodes.
const DRIVERS: usize = 3;
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);
/// The poll interval while no layout change is in progress. Every change wakes the worker.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);
/// How long [`LayoutDriver::yield_to_clone`] keeps this process out of service after its first, second and later displacements.
const CLONE_WAITS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(40), Duration::from_mins(10)];
/// Nodes named in the report.
const MAX_LISTED: usize = 10;

#[derive(Default)]
pub struct LayoutDriver {
    /// The epoch whose phase is complete, and when this node found that out.
    ready: Mutex<Option<(u64, Duration)>>,
    displaced: Mutex<Displaced>,
}

/// How often this process was displaced, and until when it stays out of service. It is *displaced* when peers know a higher incarnation (a number
/// that increases at each start) for this node than its own.
#[derive(Default)]
struct Displaced {
    occurrences: usize,
    until: Option<Duration>,
}

/// Starts the driver and the task that wakes it.
pub fn start(background: &Arc<Background>) {
    background.node.control.membership.set_down_after(background.node.id, background.settings.down_after);
    start_worker(background, LayoutDriver::default());
    let background = background.clone();
    let env = background.node.env.clone();
    env.spawn("layout driver wakeup", async move {
        let control = &background.node.control;
        let mut epochs = control.cluster.epochs();
        let mut progress_changes = control.membership.progress_changes();
        let mut newer_incarnations = control.membership.newer_incarnations();
        loop {
            // Biased, because all three branches do the same. The senders live as long as the node.
            tokio::select! { biased;
                _ = newer_incarnations.changed() => {}
                _ = epochs.changed() => {}
                // Wake on gossip only during a layout change. Large clusters gossip too often for that, so their drivers poll instead.
                _ = progress_changes.changed(), if control.cluster.layout().is_changing() && !control.membership.is_sparse() => {}
            }
            background.workers.wake(NAME);
        }
    });
}

impl Worker<Background> for LayoutDriver {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        if let Some(incarnation) = node.control.membership.newer_incarnation() {
            if let Some(wait) = self.yield_to_clone(node, incarnation) {
                return Ok(Next::After(wait));
            }
            background.recovery.record_rollback(incarnation);
            background.update_completeness(Tracker::record_rollback).await?;
            missing_disk::mark_all_lost(node).await?;
        }
        publish_synced(node);
        let layout = node.control.cluster.layout();
        report_status(node, &layout, report);
        if !layout.is_changing() {
            *self.ready.lock() = None;
            return Ok(Next::After(IDLE_INTERVAL));
        }
        if node.control.cluster.pool().trust().requires_signatures() {
            return Ok(Next::After(STANDBY_INTERVAL));
        }
        let poll = watch_nodes(node, &layout);
        let Some(wait) = self.takeover_delay(background, &layout) else { return Ok(Next::After(poll)) };
        if !wait.is_zero() {
            return Ok(Next::After(wait.min(poll)));
        }
        self.advance(node, &layout).await?;
        Ok(Next::Again)
    }
}

impl LayoutDriver {
    /// How long this process stays out of service before it takes an incarnation above `newer`. A rollback is detected only once. If a newer
    /// incarnation appears again, another copy of this node is running, and the two must not keep displacing each other.
    fn yield_to_clone(&self, node: &Node, newer: u64) -> Option<Duration> {
        if Some(newer) <= node.control.membership.incarnation() {
            return None;
        }
        let (mut displaced, now) = (self.displaced.lock(), node.env.now());
        let Displaced { occurrences, until } = &mut *displaced;
        let end = *until.get_or_insert_with(|| {
            if *occurrences > 0 {
                tracing::error!(
                    "another process is running with this node's key, so this one stops serving; stop the copy for good, then restart the original"
                );
            }
            now + CLONE_WAITS[(*occurrences).min(CLONE_WAITS.len() - 1)]
        });
        if now < end {
            return Some(end.saturating_sub(now));
        }
        *displaced = Displaced { occurrences: *occurrences + 1, until: None };
        None
    }

    /// The time left until it is this node's turn to advance the phase; `None` while it may not advance it.
    fn takeover_delay(&self, background: &Arc<Background>, layout: &ActiveLayout) -> Option<Duration> {
        let node = &background.node;
        let down = node.control.membership.down(background.settings.down_after);
        let mut ready = self.ready.lock();
        let agreement = Agreement::new(node.control.membership.clone());
        // A node without a role in the layout never drives a change, because the other nodes would refuse its proposals.
        if !layout.has_role(node.id) || !agreement.may_advance(layout, &down, node.control.planted) {
            *ready = None;
            return None;
        }
        let live = layout.storage_nodes().into_iter().filter(|id| !down.contains(id));
        let rank = live.take_while(|id| *id != node.id).count();
        let now = node.env.now();
        let since = match *ready {
            Some((epoch, since)) if epoch == layout.epoch => since,
            _ => now,
        };
        *ready = Some((layout.epoch, since));
        let delay = RANK_DELAY * u32::try_from(rank).unwrap_or(u32::MAX);
        Some(delay.saturating_sub(now.saturating_sub(since)))
    }

    async fn advance(&self, node: &Arc<Node>, layout: &ActiveLayout) -> Result<(), WorkerError> {
        Agreement::new(node.control.membership.clone()).advance(layout).await.map_err(|error| {
            // Restart the rank delay, so that the other nodes get their turn before the retry.
            *self.ready.lock() = None;
            WorkerError::other(error)
        })
    }
}

/// Dials the nodes whose state this node must know, because an undialled node never counts as down. Returns the time until the next check.
fn watch_nodes(node: &Node, layout: &ActiveLayout) -> Duration {
    let (membership, pool) = (&node.control.membership, node.control.cluster.pool());
    if !membership.is_sparse() {
        return POLL_INTERVAL;
    }
    let mut reachable = 0;
    // Nearest in ID order first: they are gossip neighbours, and already connected.
    for predecessor in layout.storage_nodes().into_iter().rev().filter(|id| *id < node.id) {
        pool.keep_connected(predecessor);
        reachable += usize::from(pool.peer_stats(predecessor).connected);
        if reachable == DRIVERS {
            return STANDBY_INTERVAL;
        }
    }
    for wait in waits_for(layout, &membership.progress()) {
        pool.keep_connected(wait.node);
    }
    POLL_INTERVAL
}

/// Publishes the stored synced version by gossip. The layout sync worker publishes the remaining work.
fn publish_synced(node: &Node) {
    let synced = node.control.synced();
    let published = node.control.membership.progress().get(&node.id).copied().unwrap_or_default();
    if published.synced != synced {
        node.control.membership.set_progress(synced, published.partitions_left, published.blocks_left);
    }
}

/// Tells the operator what the change waits for.
fn report_status(node: &Node, layout: &ActiveLayout, report: &Report) {
    let waits = waits_for(layout, &node.control.membership.progress());
    let mut notes = vec![format!(
        "version {}, {:?}, epoch {}, {} more queued",
        layout.current.version,
        layout.phase,
        layout.epoch,
        layout.queued.len()
    )];
    notes.extend(waits.iter().take(MAX_LISTED).map(|wait| match wait.reason {
        WaitReason::Epoch { at } => format!("node {} is at epoch {at}", wait.node.short()),
        WaitReason::Copies { partitions_left, blocks_left } => {
            let id = wait.node.short();
            format!("node {id} has {partitions_left} partitions and {blocks_left} blocks left")
        }
    }));
    report.notes(notes);
}
