//! "partition drop": does away with rows that this node must not be asked for any more.
//!
//! - *Leftovers*, of partitions that a layout took away: they may be older than deletions that the cluster has forgotten
//!   since. They are dropped when all who hold the partition now have everything; or before anything else if it is given
//!   to this node again. Then it takes part in writes at once, and the layout sync completes it.
//! - *Lost* partitions, of which this node may lack what it acknowledged (its metadata went back in time): it could make
//!   up a read quorum with another that misses the same write. So it takes no part until what it had is dropped and
//!   everything is pulled anew from a quorum of the *others*. Its old rows are kept until those others answer, for who
//!   knows whether they ever will.
//!
//! - Nor is it filled again before everything is dead that this node acknowledged before it went back, and that others have
//!   yet to take: a write, or a promise, counts on both.
//!
//! Files of blocks go the usual way, when nothing refers to them.

use super::background::BLOCK_RESYNC;
use super::pull::{self, Ready};
use super::{Background, Next, Report, Worker, WorkerError, late_disk, layout_sync, promises};
use crate::commit::Job;
use hayloft_common::layout::{ActiveLayout, Partition, may_drop};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "partition drop";

/// Between looks at what has become droppable.
const LOOK: Duration = Duration::from_secs(2);
/// Entries removed in one job, so that the writes of clients get their turn in between.
const ENTRIES: usize = 500;
/// Partitions dropped in one step.
const PARTITIONS: usize = 4;

/// See the module's head.
#[derive(Default)]
pub struct PartitionDrop {
    /// Partitions whose rows were dropped by this process, and which are being filled again.
    emptied: Mutex<BTreeSet<Partition>>,
}

impl Worker for PartitionDrop {
    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let layout = node.control.cluster.layout();
        if let Some(wait) = late_disk::look(background, &layout).await? {
            return Ok(Next::After(wait));
        }
        let (mut leftovers, lost) = (node.control.layout_store.leftovers(), node.control.layout_store.lost());
        // Those that were given again first: they take no writes before.
        leftovers.sort_by_key(|partition| !layout.holds(node.id, *partition));
        report.queue((leftovers.len() + lost.len()) as u64);
        if layout.is_empty() || leftovers.len() + lost.len() == 0 {
            return Ok(Next::After(LOOK));
        }
        let acks = node.control.membership.progress();
        let mut done = 0;
        for partition in
            leftovers.into_iter().filter(|p| may_drop(&layout, &acks, node.id, *p)).take(PARTITIONS)
        {
            // It may have been lost before, and emptied and filled again in part: that must go too.
            self.emptied.lock().remove(&partition);
            self.empty(background, partition, report).await?;
            node.control.layout_store.dropped(partition).await?;
            self.emptied.lock().remove(&partition);
            done += 1;
        }
        for partition in lost {
            if done >= PARTITIONS || node.control.cluster.layout().epoch != layout.epoch {
                break;
            }
            if self.refill(background, &layout, partition, report).await? {
                node.control.layout_store.refilled(partition).await?;
                self.emptied.lock().remove(&partition);
                done += 1;
            }
        }
        if done == 0 {
            return Ok(Next::After(LOOK));
        }
        background.workers.wake(layout_sync::NAME);
        Ok(Next::Again)
    }
}

impl PartitionDrop {
    /// Removes all rows of a leftover partition, once.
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
        let _alone = background.sync.lock(partition).await;
        let commit = &node.rows.plane()?.commit;
        // What was let in while the partition was this node's is written, or refused, by then.
        commit.barrier().await?;
        loop {
            let done = commit.submit(Job::forget(partition.0, ENTRIES)).await?;
            report.count(ENTRIES as u64, 0);
            if !done.more {
                break;
            }
        }
        self.emptied.lock().insert(partition);
        background.workers.wake(BLOCK_RESYNC);
        tracing::info!(partition = partition.0, "rows of an earlier membership dropped");
        Ok(())
    }

    /// Replaces the rows of a lost partition by those of a quorum of others. False if not so many are there.
    async fn refill(
        &self,
        background: &Arc<Background>,
        layout: &ActiveLayout,
        partition: Partition,
        report: &Report,
    ) -> Result<bool, WorkerError> {
        let node = &background.node;
        if pull::others(node, layout, partition).0.is_empty() {
            tracing::warn!(
                partition = partition.0,
                "no other node has a copy: what is here is kept, as old as it is"
            );
            return Ok(true);
        }
        if node.env.now().saturating_sub(node.started) < background.settings.tombstone_settle {
            return Ok(false);
        }
        let Some(Ready { sources, needed }) = pull::ready_sources(node, layout, partition).await? else {
            return Ok(false);
        };
        self.empty(background, partition, report).await?;
        let mut pulled = 0;
        for source in sources {
            let rows = match promises::pull(node, source, partition).await {
                Ok(_) => pull::pull_partition(background, source, partition).await,
                Err(error) => Err(error),
            };
            match rows {
                Ok(rows) => {
                    report.count(rows.rows, rows.bytes);
                    pulled += 1;
                }
                Err(error) => tracing::debug!(partition = partition.0, %error, "a copy could not be pulled"),
            }
        }
        Ok(pulled >= needed)
    }
}
