//! The "partition drop" worker: deletes rows that this node must no longer serve. There are two cases.
//!
//! - *Leftovers* are the rows of a partition that a layout moved away. They may predate deletions whose tombstones have since been garbage collected.
//!   They are dropped once all current replicas are complete and report no missing block. If the partition is assigned to this node again, they are
//!   dropped first; the node then accepts writes immediately, and layout sync fills in the rest.
//! - *Lost* partitions are those in which this node may be missing writes that it acknowledged, because its metadata was rolled back. It could form a
//!   read quorum with another node that misses the same write. It therefore does not serve the partition until it has dropped its rows and pulled
//!   them again from a quorum of the *other* replicas. The old rows are kept until those replicas respond, in case they never do.
//!
//! A refill also waits until all operations that this node acknowledged before the rollback have timed out. Such a write or promise may still be on
//! its way to the other replicas, and could reach its quorum with an acknowledgement that this node has forgotten.
//!
//! Blocks are released by the resync worker as usual, once nothing refers to them.

use super::layout_sync;
use crate::commit::Job;
use crate::workers::background::BLOCK_RESYNC;
use crate::workers::disks::missing_disk;
use crate::workers::repair::pull_batch::{BATCH_PARTITIONS, pull_batch};
use crate::workers::repair::{former_members, table_sync};
use crate::workers::support::pull;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition, may_drop};
use hayloft_common::planted::PlantedBug;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = crate::workers::background::PARTITION_DROP;

/// The time between checks for droppable partitions.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long to cache the replicas' confirmations that they lack no block.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(5);
/// Entries removed per job, so that client writes are committed in between.
const ENTRIES_PER_JOB: usize = 500;
/// Partitions dropped in one step.
const PARTITIONS_PER_STEP: usize = 4;

#[derive(Default)]
pub struct PartitionDrop {
    /// Partitions that this process has emptied, and that are being refilled.
    emptied: Mutex<BTreeSet<Partition>>,
    /// The last lost partition tried in the current pass, so that those without a quorum don't hold up the rest.
    last_tried: Mutex<Option<Partition>>,
    /// The leftovers whose replicas recently confirmed that they lack no block.
    confirmed: Mutex<Option<Confirmed>>,
}

struct Confirmed {
    epoch: u64,
    at: Duration,
    partitions: BTreeSet<Partition>,
}

impl Worker<Background> for PartitionDrop {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let layout = node.control.cluster.layout();
        if let Some(wait) = missing_disk::check_timeout(background, &layout).await? {
            return Ok(Next::After(wait));
        }
        let (mut leftovers, lost) = (node.control.layout_store.leftovers(), node.control.layout_store.lost());
        report.queue((leftovers.len() + lost.len()) as u64);
        if layout.is_empty() || leftovers.len() + lost.len() == 0 {
            return Ok(Next::After(POLL_INTERVAL));
        }
        let acks = node.control.membership.progress();
        leftovers.retain(|partition| may_drop(&layout, &acks, node.id, *partition));
        let mut done = 0;
        for partition in
            self.droppable(background, &layout, leftovers, report).await.into_iter().take(PARTITIONS_PER_STEP)
        {
            // Empty the partition even if it was emptied before, because a partial refill may have added rows since.
            self.emptied.lock().remove(&partition);
            self.empty(background, partition, report).await?;
            node.control.layout_store.dropped(partition).await?;
            self.emptied.lock().remove(&partition);
            done += 1;
        }
        let batch = if done < PARTITIONS_PER_STEP { self.next_batch(lost) } else { Vec::new() };
        for partition in self.refill(background, &layout, &batch, report).await? {
            node.control.layout_store.refilled(partition).await?;
            self.emptied.lock().remove(&partition);
            done += 1;
        }
        if !batch.is_empty() && node.control.layout_store.lost().is_empty() {
            // Only a comparison of all partitions shows that the node is a complete copy again.
            table_sync::compare_now(background);
        }
        if done > 0 {
            background.workers.wake(layout_sync::NAME);
        }
        Ok(if done == 0 && batch.is_empty() { Next::After(POLL_INTERVAL) } else { Next::Again })
    }
}

impl PartitionDrop {
    /// The leftovers to drop now: those reassigned to this node or, if there are none, those whose current replicas have all their blocks.
    async fn droppable(
        &self,
        background: &Background,
        layout: &ActiveLayout,
        leftovers: Vec<Partition>,
        report: &Report,
    ) -> Vec<Partition> {
        let node = &background.node;
        if node.control.planted.has(PlantedBug::OnlyRowsCount) {
            return leftovers;
        }
        let (reassigned, mut moved): (Vec<_>, Vec<_>) =
            leftovers.into_iter().partition(|p| layout.holds(node.id, *p));
        if !reassigned.is_empty() || moved.is_empty() {
            return reassigned;
        }
        let is_current = |cached: &Confirmed| {
            cached.epoch == layout.epoch && node.env.now().saturating_sub(cached.at) < CONFIRMATION_LIFETIME
        };
        let cached = self.confirmed.lock().take().filter(is_current);
        let confirmed = if let Some(cached) = cached {
            cached
        } else {
            let partitions = former_members::complete_on_replicas(node, layout, &moved).await;
            let retained = moved.len() - partitions.len();
            let note = format!(
                "keeping {retained} former partitions, because a present replica lacks blocks or is down"
            );
            report.notes((retained > 0).then_some(note).into_iter().collect());
            Confirmed { epoch: layout.epoch, at: node.env.now(), partitions }
        };
        moved.retain(|partition| confirmed.partitions.contains(partition));
        *self.confirmed.lock() = Some(confirmed);
        moved
    }

    /// Removes all rows of a leftover partition, unless it was already emptied.
    async fn empty(
        &self,
        background: &Arc<Background>,
        partition: Partition,
        report: &Report,
    ) -> Result<(), WorkerError> {
        let node = &background.node;
        if self.emptied.lock().contains(&partition) {
            return Ok(());
        }
        let _guard = background.sync.lock(partition).await;
        let commit = &node.rows.plane()?.commit;
        // After the barrier, every write admitted while this node held the partition is committed or refused.
        commit.barrier().await?;
        loop {
            let done = commit.submit(Job::drop_partition(partition.0, ENTRIES_PER_JOB)).await?;
            report.count(ENTRIES_PER_JOB as u64, 0);
            if !done.more {
                break;
            }
        }
        self.emptied.lock().insert(partition);
        background.workers.wake(BLOCK_RESYNC);
        tracing::info!(partition = partition.0, "dropped the rows of a previously held partition");
        Ok(())
    }

    /// The next batch of the sorted `lost` partitions. Empty at the end of a pass; the next call starts a new one.
    fn next_batch(&self, lost: Vec<Partition>) -> Vec<Partition> {
        let mut last = self.last_tried.lock();
        let untried = lost.into_iter().filter(|partition| last.is_none_or(|last| *partition > last));
        let batch: Vec<Partition> = untried.take(BATCH_PARTITIONS).collect();
        *last = batch.last().copied();
        batch
    }

    /// Replaces the rows of lost partitions with those of a quorum of other nodes. Returns the partitions that are complete.
    async fn refill(
        &self,
        background: &Arc<Background>,
        layout: &ActiveLayout,
        batch: &[Partition],
        report: &Report,
    ) -> Result<Vec<Partition>, WorkerError> {
        let node = &background.node;
        let is_outdated = || node.control.cluster.layout().epoch != layout.epoch;
        if is_outdated() {
            return Ok(Vec::new());
        }
        let (mut complete, replicated): (Vec<Partition>, Vec<Partition>) =
            batch.iter().partition(|partition| pull::other_sources(node, layout, **partition).0.is_empty());
        if !complete.is_empty() {
            tracing::warn!(
                partitions = complete.len(),
                "no other node has a copy: keeping the local rows, which may be outdated"
            );
        }
        if node.env.now().saturating_sub(node.started) < background.settings.tombstone_settle {
            return Ok(complete);
        }
        let ready = pull::ready_sources(node, layout, &replicated).await?;
        if !ready.is_empty() {
            let now_ms = node.env.wall_millis();
            background
                .update_completeness(move |tracker, engine| tracker.record_refill(engine, now_ms))
                .await?;
        }
        for partition in ready.keys() {
            if is_outdated() {
                return Ok(Vec::new());
            }
            self.empty(background, *partition, report).await?;
        }
        // Each round takes one more source for every partition, so later sources send only what earlier ones lacked.
        let mut pulled = Vec::new();
        for round in 0..ready.values().map(|ready| ready.peers.len()).max().unwrap_or_default() {
            let mut by_peer: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
            for (partition, ready) in &ready {
                if let Some(peer) = ready.peers.get(round) {
                    by_peer.entry(*peer).or_default().push(*partition);
                }
            }
            pulled.extend(pull_batch(background, layout.epoch, by_peer, report).await.pulled);
        }
        let sources = |partition: Partition| pulled.iter().filter(|(_, pulled)| *pulled == partition).count();
        complete.extend(ready.iter().filter(|(p, ready)| sources(**p) >= ready.needed).map(|(p, _)| *p));
        // Discard the result after an epoch change, because the source nodes may have changed.
        Ok(if is_outdated() { Vec::new() } else { complete })
    }
}
