//! Read-ahead for large resyncs: fetches blocks in their order on the source's disks, because queue order would cost one seek each.
//!
//! The source reads its segments in batches and reports the blocks in each. This node then fetches the ones that it lacks in the usual
//! way, and they are served from the source's page cache. The newest segments come first, because they hold the writes missed during an
//! outage. A disk is read only while that is faster than the seeks that it saves. This is purely an optimization: any block that it
//! misses remains in the resync queue.

use super::resync_queue::{Action, Task, evaluate};
use crate::meta::Space;
use crate::node::Node;
use crate::tables::Overlay;
use crate::tables::queue::{Entry, Work};
use crate::workers::WorkerError;
use crate::workers::support::pull::read_blocking;
use crate::workers::support::scan_batch::ScanBatch;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::placement_hash_of_block;
use hayloft_common::throttle::DutyCycle;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::sync::{DiskPosition, ReadAhead, ReadAheadReply};
use hayloft_proto_rpc::quorum::fetch;
use hayloft_proto_rpc::transport::body::Body;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The minimum number of missing blocks for which read-ahead is used.
const MIN_MISSING: usize = 256;
/// The bytes read per request.
const BATCH_BYTES: u64 = 32 << 20;
/// The bytes read per request while clients use the node.
const THROTTLED_BATCH_BYTES: u64 = 4 << 20;
/// Limits read-ahead to half of the disk time while clients are active.
const THROTTLE: DutyCycle = DutyCycle::new(1, 1).at_most(Duration::from_secs(1));
/// The bytes that a hard disk reads sequentially in the time that it needs to seek to one block and read it.
const SEEK_COST_BYTES: u64 = 3 << 20;
/// A reported block counts as at least this many bytes, for sending its hash and looking it up on both nodes.
const MIN_BLOCK_COST_BYTES: u64 = 64 << 10;
/// The bytes that may be read from a disk without finding a missing block.
const BYTE_BUDGET: u64 = MIN_MISSING as u64 * SEEK_COST_BYTES;
/// A source that takes longer for a batch is abandoned.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles [`ReadAhead`], throttled while clients are active. The throttle does not delay blocks with reduced redundancy, which are fetched without
/// read-ahead.
pub async fn respond(node: &Arc<Node>, from: DiskPosition) -> Result<ReadAheadReply, RpcError> {
    let began = node.env.now();
    let is_throttled = node.last_client_use.is_recent(began);
    let bytes = if is_throttled { THROTTLED_BATCH_BYTES } else { BATCH_BYTES };
    let reply = node.blocking(move |node| next_batch(node, from, bytes)).await?;
    if is_throttled {
        tokio::time::sleep(THROTTLE.pause_after(node.env.now().saturating_sub(began))).await;
    }
    Ok(reply)
}

fn next_batch(node: &Node, from: DiskPosition, bytes: u64) -> Result<ReadAheadReply, RpcError> {
    let store = &node.blocks.store;
    for disk in store.disks().into_iter().filter(|disk| disk.readable && disk.disk.0 >= from.disk) {
        let disk = disk.disk;
        let from = if disk.0 == from.disk { from } else { DiskPosition::before(disk.0) };
        // Segments are numbered from 1.
        let mut segments = store.segments(disk).into_keys();
        let Some(segment) = segments.rfind(|segment| (1..=from.segment).contains(segment)) else { continue };
        let offset = if segment == from.segment { from.offset.min(u32::MAX.into()) } else { 0 };
        let batch = ScanBatch::read(node, store.scan_segment(disk, segment, offset)?, bytes)?;
        let (segment, offset) = batch.next.map_or((segment - 1, 0), |offset| (segment, offset));
        return Ok(ReadAheadReply {
            blocks: batch.live.into_iter().map(|(block, _)| block).collect(),
            bytes: batch.bytes,
            next: Some(DiskPosition { disk: disk.0, segment, offset }),
        });
    }
    Ok(ReadAheadReply::default())
}

/// A node that reads its disks ahead for this one.
pub(super) struct Source {
    node: NodeId,
    /// `None` when finished.
    next: Option<DiskPosition>,
    /// Bytes that may still be read from the current disk without finding a missing block.
    byte_budget: u64,
}

fn preferred_source(node: &Node, block: &Hash) -> Option<NodeId> {
    fetch::preferred_peer(&node.control.cluster, placement_hash_of_block(block))
}

impl Source {
    /// The nodes that these tasks would fetch from, if enough blocks are missing for read-ahead.
    pub(super) fn of(node: &Node, tasks: &[Task]) -> Vec<Self> {
        let fetches = || tasks.iter().filter(|task| matches!(task.action, Action::Fetch(_)));
        if fetches().count() < MIN_MISSING {
            return Vec::new();
        }
        let nodes: BTreeSet<NodeId> =
            fetches().filter_map(|task| preferred_source(node, &task.block)).collect();
        nodes
            .into_iter()
            .map(|node| Self { node, next: Some(DiskPosition::before(0)), byte_budget: BYTE_BUDGET })
            .collect()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.next.is_none()
    }

    /// Asks the source to read its next batch, and returns the blocks to fetch from it.
    pub(super) async fn read_next(&mut self, node: &Arc<Node>) -> Vec<Task> {
        let Some(from) = self.next.take() else { return Vec::new() };
        self.read(node, from).await.unwrap_or_else(|error| {
            tracing::info!(from = %self.node.short(), %error, "read-ahead failed; fetching blocks without it");
            Vec::new()
        })
    }

    async fn read(&mut self, node: &Arc<Node>, from: DiskPosition) -> Result<Vec<Task>, WorkerError> {
        let (reply, _) =
            node.control.cluster.call(self.node, &ReadAhead { from }, Body::empty(), BATCH_TIMEOUT).await?;
        let ReadAheadReply { mut blocks, bytes, next } = reply;
        let bytes = bytes.max(blocks.len() as u64 * MIN_BLOCK_COST_BYTES);
        blocks.retain(|block| preferred_source(node, block) == Some(self.node));
        let tasks = fetch_tasks(node, blocks).await?;
        self.next = next.and_then(|next| self.update_budget(from, next, bytes, tasks.len()));
        Ok(tasks)
    }

    /// Updates the budget after a batch of `bytes` that contained `missing` blocks to fetch, and returns where to continue.
    fn update_budget(
        &mut self,
        from: DiskPosition,
        next: DiskPosition,
        bytes: u64,
        missing: usize,
    ) -> Option<DiskPosition> {
        let byte_budget = if next.disk == from.disk { self.byte_budget } else { BYTE_BUDGET };
        let remaining = (byte_budget + missing as u64 * SEEK_COST_BYTES).checked_sub(bytes);
        self.byte_budget = remaining.unwrap_or(BYTE_BUDGET).min(4 * BYTE_BUDGET);
        if remaining.is_some() { Some(next) } else { next.disk.checked_add(1).map(DiskPosition::before) }
    }
}

/// Creates fetch tasks for the `blocks` that this node should store but lacks, whether they are queued yet or not.
async fn fetch_tasks(node: &Arc<Node>, blocks: Vec<Hash>) -> Result<Vec<Task>, WorkerError> {
    let tables = node.rows.plane()?.tables;
    read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        let (overlay, mut tasks) = (Overlay::new(&*view), Vec::new());
        for block in blocks {
            let Some(action @ Action::Fetch(_)) = evaluate(node, tables, &overlay, &block, false)? else {
                continue;
            };
            let work = Work::CheckBlock { block };
            let key = work.key(tables.partition(block.as_bytes()));
            let queued = view.get(Space::Queue, &key)?.and_then(|entry| codec::decode(&entry).ok());
            let entry = queued.unwrap_or(Entry { work, queued_ms: 0 });
            tasks.push(Task { key: key.into(), entry, block, action, is_loss_acknowledged: false });
        }
        Ok(tasks)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_continues_only_while_it_saves_time() {
        let at = DiskPosition { disk: 7, segment: 1, offset: 0 };
        let batches = |missing| {
            let mut source = Source { node: NodeId::default(), next: None, byte_budget: BYTE_BUDGET };
            (0..1000)
                .find(|_| source.update_budget(at, at, BATCH_BYTES, missing) == Some(DiskPosition::before(8)))
        };
        assert_eq!([batches(0), batches(8), batches(16)], [Some(24), Some(96), None]);
    }
}
