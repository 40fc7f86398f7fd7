//! The "rebalance" worker: moves blocks between this node's disks. It runs on demand, and after a disk is added, changes capacity or
//! becomes read-only. A read-only disk is drained first (`drain.rs`).
//!
//! Each block is copied durably, its index entry is updated by compare-and-set under the block's lock, and the old copy is freed. A
//! round walks the index in hash order and resumes after a restart.

use super::copy_pages::read_page;
use super::drain::Drain;
use crate::blocks::{DiskId, Location};
use crate::meta::Space;
use crate::node::Node;
use crate::rounds::Round;
use crate::workers::support::block_copies::{Moved, relocate};
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use futures::stream::{self, StreamExt as _};
use hayloft_common::hash::Hash;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "rebalance";
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const PARALLEL: usize = 16;
/// The delay after a round in which some blocks could not be moved.
const RETRY_INTERVAL: Duration = Duration::from_hours(1);

#[derive(Default)]
pub struct Rebalance(Drain);

pub async fn start(background: &Arc<Background>) -> Result<(), WorkerError> {
    background.request_round(NAME).await
}

impl Worker<Background> for Rebalance {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        1
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        if node.rows.plane().is_err() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        if self.0.step(background, report).await {
            return Ok(Next::Again);
        }
        // A round would take space that a retirement needs.
        Drain::check_finished(background)?;
        let (now, disk_weights) = (node.env.wall_millis(), disk_weights(node));
        let mut round = background.block_work.round(node, NAME).await?;
        // A running round uses the current disks. If they changed since it began, another round follows.
        if round.began_ms.is_none() {
            if round.disks == disk_weights && !round.is_due(now) {
                return Ok(Next::After(IDLE_INTERVAL));
            }
            let total = index_entry_count(node);
            let init = |round: &mut Round| (round.all, round.disks, round.faults) = (total, disk_weights, 0);
            round = background.block_work.begin_round(node, NAME, now, init).await?;
            report.progress(0, total);
        }
        let writable: Vec<DiskId> =
            node.blocks.store.disks().iter().filter(|disk| disk.writable).map(|disk| disk.disk).collect();
        let is_misplaced = move |node: &Node, block: &Hash, location: &Location| {
            writable.contains(&location.disk)
                && node.blocks.store.preferred(block).is_some_and(|to| to != location.disk)
        };
        let page = read_page(node, round.cursor.clone(), is_misplaced).await?;
        let mut failed = 0;
        let mut moves = stream::iter(page.copies)
            .map(async |(block, from)| {
                match node.blocks.store.preferred(&block).filter(|to| *to != from.disk) {
                    Some(to) => relocate(background, block, &from, to).await,
                    None => Ok(Moved::Outdated),
                }
            })
            .buffer_unordered(PARALLEL);
        while let Some(moved) = moves.next().await {
            match moved {
                Ok(Moved::Bytes(bytes)) => report.count(1, bytes),
                Ok(Moved::Outdated | Moved::Lost) => {}
                Err(error) => {
                    failed += 1;
                    report.error(node.env.now(), &error);
                }
            }
        }
        drop(moves);
        let (faults, is_last) = (round.faults + failed, page.next.is_none());
        let record_step = |round: &mut Round| {
            (round.done, round.faults) = (round.done + page.examined, faults);
            if let Some(next) = page.next {
                round.cursor = next;
                return;
            }
            round.finish(now);
            if faults > 0 {
                round.wanted.get_or_insert(now + RETRY_INTERVAL.as_millis() as u64);
            }
        };
        background.block_work.advance_round(node, NAME, round.number, record_step).await?;
        let done = round.done + page.examined;
        // `round.all` is an estimate.
        report.progress(done, if is_last { done } else { round.all.max(done) });
        Ok(Next::Again)
    }
}

fn index_entry_count(node: &Node) -> u64 {
    let spaces = node.rows.engine.stats().spaces;
    spaces.iter().filter(|space| space.space == Space::BlockIndex).map(|space| space.entries).sum()
}

/// Each disk's placement weight in percent; 0 if it takes no blocks. Rounded, because the size of some file systems fluctuates.
fn disk_weights(node: &Node) -> BTreeMap<DiskId, u64> {
    let disks = node.blocks.store.disks();
    let weight = |disk: &crate::blocks::DiskUse| if disk.writable { disk.weight } else { 0 };
    let total: u128 = disks.iter().map(|disk| u128::from(weight(disk))).sum();
    let share = |disk: &crate::blocks::DiskUse| (u128::from(weight(disk)) * 100 / total.max(1)) as u64;
    disks.iter().filter(|disk| disk.readable).map(|disk| (disk.disk, share(disk))).collect()
}
