//! The "recount" worker: recomputes the fingerprints and counters of every partition and corrects them while the node serves requests.
//! It does so only on demand (`hayloft repair counters`). In between, it rebuilds the leaf indexes that were found to be stale.
//!
//! Fingerprints are the sums of row hashes that anti-entropy compares, and a leaf index lists the rows behind each sum (`tables::leaf_index`).

use crate::commit::Job;
use crate::node::Node;
use crate::tables::leaf_index::Rebuild;
use crate::tables::recount;
use crate::workers::background::RECOUNT;
use crate::workers::support::pull::read_blocking;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::layout::Partition;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = RECOUNT;

/// The poll interval while idle. New work wakes the worker.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);

/// Starts a full recount, restarting one that is running.
pub fn start(background: &Arc<Background>) {
    background.sync.request_recount();
    background.workers.wake(NAME);
}

#[derive(Default)]
pub struct Recount {
    /// The next partition of the current round, and the number of corrections so far.
    next: Mutex<Option<(u16, usize)>>,
    /// The rebuild of a leaf index that is under way.
    rebuild: Mutex<Option<Rebuild>>,
}

impl Recount {
    /// Rebuilds one page of a stale leaf index, if there is one. A rebuild that fails is dropped; the next pull requests it again.
    async fn rebuild_step(&self, background: &Arc<Background>) -> Result<Next, WorkerError> {
        let in_progress = self.rebuild.lock().take();
        let begin =
            || background.sync.next_rebuild().map(|(partition, table)| Rebuild::new(table, partition.0));
        let Some(rebuild) = in_progress.or_else(begin) else { return Ok(Next::After(IDLE_INTERVAL)) };
        let (partition, table) = (Partition(rebuild.partition), rebuild.table);
        match rebuild_page(&background.node, rebuild).await {
            Ok(rebuild) if rebuild.is_done() => {
                tracing::info!(partition = partition.0, table = table.name(), "rebuilt a leaf index");
                background.sync.finish_rebuild(partition, table);
            }
            Ok(rebuild) => *self.rebuild.lock() = Some(rebuild),
            Err(error) => {
                background.sync.finish_rebuild(partition, table);
                return Err(error);
            }
        }
        Ok(Next::Again)
    }
}

/// Rebuilds one page of a leaf index. No partition lock is needed: entries are derived from the rows stored at commit time, so a dropped partition
/// gets no entries.
async fn rebuild_page(node: &Arc<Node>, mut rebuild: Rebuild) -> Result<Rebuild, WorkerError> {
    let (mismatches, rebuild) = read_blocking(node, move |node| {
        let mismatches = rebuild.next_page(node.rows.leaf_index(), &*node.rows.engine.snapshot())?;
        Ok((mismatches, rebuild))
    })
    .await?;
    if !mismatches.is_empty() {
        node.rows.metadata_space.check()?;
        node.rows.plane()?.commit.submit(Job::reindex(rebuild.table, mismatches)).await?;
    }
    Ok(rebuild)
}

impl Worker<Background> for Recount {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        1
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let layout = node.control.cluster.layout();
        let total = layout.current.partitions();
        if background.sync.take_recount_request() && !layout.is_empty() {
            report.progress(0, total as u64);
            report.notes(Vec::new());
            *self.next.lock() = Some((0, 0));
        }
        let in_progress = *self.next.lock();
        let Some((partition, mut mismatches)) = in_progress else {
            return self.rebuild_step(background).await;
        };
        match correct(background, Partition(partition)).await {
            Ok(found) => mismatches += found,
            Err(error) => {
                tracing::error!(partition, %error, "cannot recount a partition; continuing with the next");
                report.error(node.env.now(), &error);
            }
        }
        let done = usize::from(partition) + 1;
        report.progress(done as u64, total as u64);
        report.count(1, 0);
        let next = partition.checked_add(1).filter(|_| done < total);
        *self.next.lock() = next.map(|next| (next, mismatches));
        if next.is_none() {
            tracing::info!(mismatches, "recount of fingerprints and counters finished");
            report.notes(vec![format!("corrected {mismatches} fingerprints and counters")]);
        }
        Ok(Next::Again)
    }
}

/// Corrects a partition's fingerprints and counters, and returns how many were wrong.
async fn correct(background: &Arc<Background>, partition: Partition) -> Result<usize, WorkerError> {
    let node = &background.node;
    // The lock excludes a concurrent drop of the partition.
    let _guard = background.sync.lock(partition).await;
    if !node.control.is_member(partition) {
        return Ok(0);
    }
    let (correction, stale) = read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        let correction = recount::recount(&*view, partition.0)?;
        let stale = node.rows.leaf_index().stale_tables(&*view, partition.0)?;
        Ok((correction, stale))
    })
    .await?;
    let mismatches = correction.len();
    if mismatches > 0 {
        tracing::warn!(partition = partition.0, mismatches, "correcting wrong fingerprints or counters");
        node.rows.plane()?.commit.submit(Job::correct(correction)).await?;
    }
    for table in stale {
        background.rebuild_leaf_index(partition, table);
    }
    Ok(mismatches)
}
