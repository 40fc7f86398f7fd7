//! The "trim" worker: reduces this node's whole copies of blocks to its share (`common/docs/shares.md`). A node's *share* of a block is the part
//! that it stores: the whole block, one erasure-coded fragment, or nothing. A layout *with shares* is one in which some node stores less than whole
//! blocks.
//!
//! Invariant P2: a copy is trimmed only after every other node of the partition has confirmed its own minimum share, with the same live
//! references and at the same epoch. The commit fails if the epoch, the references or the copy have changed since. Each node decides for
//! itself, and all may trim at once, because no node goes below the share that it confirmed.

use super::trim_queue::{Candidate, read_page};
use crate::blocks::RetainedCopy;
use crate::budget::Priority;
use crate::commit::Job;
use crate::meta::{Batch, Engine, Space};
use crate::node::Node;
use crate::rounds::BLOCK_SCAN;
use crate::tables::queue::{self, Kind};
use crate::workers::support::block_copies::{self, Trimmed};
use crate::workers::support::pull::{self, Source};
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Share};
use hayloft_common::planted::PlantedBug;
use hayloft_proto_rpc::message::block::{MAX_SHOW_SHARES, ShareStats, ShowShares};
use hayloft_proto_rpc::message::sync::HaveBlocks;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

pub const NAME: &str = "trim";

/// The newest layout version for which a block scan was started. It exists once this node has known a layout with shares.
const SCANNED_KEY: &[u8] = b"trim:scanned";
/// The bounds of the pause between passes over the queue. Within them it is `block_grace`.
const PAUSE_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));
/// Added to the pause for each entry left in the queue, so that a long queue is not reread constantly while a node is down.
const PAUSE_PER_ENTRY: Duration = Duration::from_micros(200);
/// Added for each copy that another node could not confirm, or whose fragment has no space. Asking again then averages at most 17 kB/s per node, however long the queue is.
const PAUSE_PER_REFUSAL: Duration = Duration::from_millis(2);
/// The block bytes per batch. Limited because the other nodes read their shares from disk to confirm them.
const BATCH_BYTES: u64 = 32 << 20;
/// Copies trimmed concurrently, so that one sync covers many.
const PARALLEL: usize = 8;

pub struct Trim(Mutex<State>);

#[derive(Default)]
struct State {
    /// See [`SCANNED_KEY`].
    scanned: Option<u64>,
    pass: Pass,
}

/// A pass over the queue.
#[derive(Default)]
struct Pass {
    /// Where the next page begins; `None` at the start and after the last page.
    next: Option<Vec<u8>>,
    /// The candidates of the present page, selected at `epoch`.
    ready: VecDeque<Candidate>,
    epoch: u64,
    /// The copies seen so far that are still untrimmed.
    blocks: u64,
    bytes: u64,
    waits_for: BTreeSet<NodeId>,
    refusals: u32,
}

impl Trim {
    pub fn new(engine: &dyn Engine) -> Self {
        // Ignore read errors: the only cost is a repeated block scan.
        let stored = engine.get(Space::Node, SCANNED_KEY).ok().flatten();
        let scanned = stored.map(|bytes| bytes[..].try_into().map_or(0, u64::from_le_bytes));
        Self(Mutex::new(State { scanned, ..State::default() }))
    }
}

impl Worker<Background> for Trim {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        2
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let layout = background.node.control.cluster.layout();
        let mut state = self.0.lock().await;
        let never_had_shares =
            state.scanned.is_none() && layout.live().all(|layout| layout.shares.is_empty());
        if never_had_shares && is_queue_empty(&*background.node.rows.engine) {
            return Ok(Next::After(PAUSE_BOUNDS.1));
        }
        scan_after_change(background, &layout, state.scanned.get_or_insert(0)).await?;
        let pass = &mut state.pass;
        if pass.epoch != layout.epoch {
            *pass = Pass { epoch: layout.epoch, ..Pass::default() };
        }
        if pass.ready.is_empty() {
            pass.read_next(background, &layout).await?;
        }
        pass.trim_batch(background, &layout, report).await?;
        let is_finished = pass.next.is_none() && pass.ready.is_empty();
        pass.publish(background, is_finished);
        if !is_finished {
            return Ok(Next::Again);
        }
        let Pass { blocks: remaining, refusals, .. } = std::mem::take(pass);
        report.queue(remaining);
        let pause = background.settings.block_grace.clamp(PAUSE_BOUNDS.0, PAUSE_BOUNDS.1)
            + PAUSE_PER_REFUSAL * refusals;
        Ok(Next::After(pause + PAUSE_PER_ENTRY * u32::try_from(remaining).unwrap_or(u32::MAX)))
    }
}

/// Whether the trim queue is empty. It can have entries even on a node that joined after erasure coding was disabled, because references with the
/// coded storage class still queue their blocks.
///
/// The read needs no blocking thread: it is a single seek, in a range that a cluster without shares never writes.
fn is_queue_empty(engine: &dyn Engine) -> bool {
    queue::read(engine, &Kind::TrimBlock.range(), 1).is_ok_and(|entries| entries.is_empty())
}

/// Starts a block scan once this node has synced a new layout with shares. The scan queues the copies that now exceed their share.
async fn scan_after_change(
    background: &Arc<Background>,
    layout: &ActiveLayout,
    scanned: &mut u64,
) -> Result<(), WorkerError> {
    let (node, version) = (&background.node, layout.current.version);
    if *scanned >= version
        || layout.old.is_some()
        || layout.current.shares.is_empty()
        || node.control.synced() < version
    {
        return Ok(());
    }
    background.request_round(BLOCK_SCAN).await?;
    let batch = Batch::of_put(Space::Node, SCANNED_KEY, version.to_le_bytes().to_vec());
    node.rows.plane()?.commit.submit(Job::entries(batch)).await?;
    *scanned = version;
    Ok(())
}

/// Removes the candidates that need a new fragment, and whose whole copy a recovery point may retain.
async fn without_retained(
    background: &Background,
    mut candidates: Vec<Candidate>,
) -> Result<Vec<Candidate>, WorkerError> {
    let mut points = background.recovery.points().await;
    pull::read_blocking(&background.node, move |_| {
        candidates.retain(|&Candidate { block, location, target, .. }| {
            let copy = RetainedCopy { block, location, point: None };
            !matches!(target, Share::Fragment(_))
                || points.as_mut().is_some_and(|points| points.newest_requiring(&copy).is_none())
        });
        Ok(candidates)
    })
    .await
}

impl Pass {
    /// Reads the next page, and keeps the candidates whose shares are in the other nodes' indexes. This pre-check reads no block data. Without it,
    /// while one peer is down or being refilled, the healthy peer would reread its blocks in every pass.
    async fn read_next(
        &mut self,
        background: &Arc<Background>,
        layout: &Arc<ActiveLayout>,
    ) -> Result<(), WorkerError> {
        let node = &background.node;
        let (from, grace, page_layout) = (self.next.clone(), background.settings.block_grace, layout.clone());
        let page = pull::read_blocking(node, move |node| read_page(node, &page_layout, from, grace)).await?;
        pull::dequeue(node, page.finished).await?;
        background.trim_blocks(&page.damaged).await?;
        self.next = page.next;
        self.blocks += page.blocks;
        self.bytes += page.bytes;
        let query_peer = |peer: NodeId, queried: Vec<&Candidate>| {
            let message = HaveBlocks { blocks: queried.iter().map(|candidate| candidate.block).collect() };
            let needed: Vec<_> =
                queried.iter().map(|candidate| layout.minimum_share(peer, candidate.partition)).collect();
            async move {
                let held =
                    pull::call_peer(node, Source { peer, epoch: layout.epoch }, &message).await?.shares();
                Ok(held.into_iter().zip(needed).map(|(held, needed)| held.covers(needed)).collect())
            }
        };
        self.ready = self.confirmed_by_all(node, layout, page.due, query_peer).await.into();
        Ok(())
    }

    /// Asks the other nodes to confirm the next candidates, and trims them.
    async fn trim_batch(
        &mut self,
        background: &Arc<Background>,
        layout: &ActiveLayout,
        report: &Report,
    ) -> Result<(), WorkerError> {
        let node = &background.node;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < MAX_SHOW_SHARES
            && bytes < BATCH_BYTES
            && let Some(candidate) = self.ready.pop_front()
        {
            bytes += u64::from(candidate.location.len);
            batch.push(candidate);
        }
        // A fragment is new data while a recovery point retains the whole copy. A full node therefore trims only the copies that it will free.
        let priority =
            if node.blocks.store.accepts_new_blocks() { Priority::NewData } else { Priority::Compaction };
        if priority == Priority::Compaction
            && !batch.is_empty()
            && !node.control.planted.has(PlantedBug::TrimIgnoresPoints)
        {
            let count = batch.len();
            batch = without_retained(background, batch).await?;
            self.refusals = self.refusals.saturating_add((count - batch.len()) as u32);
        }
        let query_peer = |peer: NodeId, queried: Vec<&Candidate>| {
            let blocks = queried.iter().map(|candidate| (candidate.block, candidate.references)).collect();
            async move {
                Ok(pull::call_peer(node, Source { peer, epoch: layout.epoch }, &ShowShares { blocks })
                    .await?
                    .confirmed)
            }
        };
        let confirmed = self.confirmed_by_all(node, layout, batch, query_peer).await;
        let trims = stream::iter(confirmed).map(|candidate| async move {
            let Candidate { block, location, target, references, .. } = candidate;
            let trimmed = block_copies::trim(
                background,
                block,
                &location,
                target,
                (layout.epoch, references),
                priority,
            )
            .await;
            if matches!(trimmed, Err(WorkerError::Block(_))) {
                // Verify the local copy, which may be corrupt. Errors can be ignored, because they recur in the next pass.
                drop(block_copies::verify(background, block, &location).await);
            }
            (candidate, trimmed)
        });
        let mut finished = Vec::new();
        for (candidate, trimmed) in trims.buffer_unordered(PARALLEL).collect::<Vec<_>>().await {
            match trimmed {
                Ok(Trimmed::Freed(bytes)) => {
                    report.count(u64::from(bytes > 0), bytes);
                    self.blocks -= 1;
                    self.bytes -= u64::from(candidate.location.len);
                    finished.push(candidate.queued);
                }
                Err(error) if !error.is_transient() => report.error(node.env.now(), &error),
                Ok(Trimmed::Outdated) | Err(_) => {}
            }
        }
        pull::dequeue(node, finished).await
    }

    /// The candidates that every other node of their partition confirms. `query_peer` returns one node's answers, in order.
    async fn confirmed_by_all<F: Future<Output = Result<Vec<bool>, WorkerError>>>(
        &mut self,
        node: &Node,
        layout: &ActiveLayout,
        candidates: Vec<Candidate>,
        query_peer: impl Fn(NodeId, Vec<&Candidate>) -> F,
    ) -> Vec<Candidate> {
        let mut queried: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, candidate) in candidates.iter().enumerate() {
            let set = layout.current.nodes_of(candidate.partition).unwrap_or_default();
            for peer in set.into_iter().filter(|peer| *peer != node.id) {
                queried.entry(peer).or_default().push(index);
            }
        }
        let calls: Vec<F> = queried
            .iter()
            .map(|(peer, indexes)| {
                query_peer(*peer, indexes.iter().map(|index| &candidates[*index]).collect())
            })
            .collect();
        let mut refusals = vec![0; candidates.len()];
        for ((peer, indexes), responses) in queried.into_iter().zip(join_all(calls).await) {
            let responses = responses.unwrap_or_else(|error| {
                tracing::debug!(peer = %peer.short(), %error, "a node cannot confirm its shares");
                Vec::new()
            });
            for (position, index) in indexes.into_iter().enumerate() {
                if responses.get(position) != Some(&true) {
                    refusals[index] += 1;
                    self.waits_for.insert(peer);
                    self.refusals = self.refusals.saturating_add(1);
                }
            }
        }
        let tolerated = usize::from(node.control.planted.has(PlantedBug::TrimOnQuorum));
        let agreed = candidates.into_iter().zip(refusals).filter(|(_, refusals)| *refusals <= tolerated);
        agreed.map(|(candidate, _)| candidate).collect()
    }

    /// Updates the node's trim statistics. Before the last page is read, the counts are partial, so they may only raise the published ones.
    fn publish(&self, background: &Background, is_finished: bool) {
        let mut stats = background.block_work.trims.lock();
        if self.next.is_none() || self.blocks > stats.trim_blocks {
            *stats = ShareStats { trim_blocks: self.blocks, trim_bytes: self.bytes, ..stats.clone() };
        }
        if is_finished {
            stats.trim_waits_for = self.waits_for.iter().copied().collect();
        }
    }
}
