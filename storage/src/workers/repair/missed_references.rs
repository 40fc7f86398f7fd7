//! Keeps a block whose new reference this node has missed, in a partition with erasure coding or a witness.
//!
//! When an object from before versioning becomes a noncurrent version, its new references reach only a write quorum. A node that was down can then
//! get the deletion of the old reference first. Releasing its share would leave the block without redundancy (`common/docs/shares.md`).

use super::resync_order::holders;
use super::resync_queue::Task;
use crate::workers::gc::read_page;
use crate::workers::{Background, WorkerError};
use hayloft_common::schema::{BlockRefRow, TableId, placement_hash_of_block};
use hayloft_proto_rpc::message::table::ReadRange;

/// References read at once.
const PAGE: u32 = 1000;

/// Whether another replica may have a live reference to the task's block that this node lacks.
pub(super) async fn may_exist(background: &Background, task: &Task) -> bool {
    let node = &background.node;
    let layout = node.control.cluster.layout();
    let partition = layout.partition_of_key(task.block.as_bytes());
    if !layout.has_shares(partition) || !layout.holds(node.id, partition) || has_synced(background, task) {
        return false;
    }
    is_referenced_on_quorum(background, task).await.unwrap_or_else(|error| {
        tracing::debug!(block = %task.block, %error, "cannot read a block's references; keeping it");
        true
    })
}

/// Whether anti-entropy has run since the block was queued, which is usual after `block_grace`. One peer is enough: of three replicas, both
/// others have an acknowledged reference that this one lacks.
fn has_synced(background: &Background, task: &Task) -> bool {
    let (peers, now_ms) = (holders(&background.node, &task.block), background.node.env.wall_millis());
    let comparisons = background.sync.comparisons.lock();
    let mut of_peers = peers.iter().filter_map(|peer| comparisons.by_peer.get(peer));
    of_peers.any(|comparison| (task.entry.queued_ms + 1..=now_ms).contains(&comparison.began_ms))
}

async fn is_referenced_on_quorum(background: &Background, task: &Task) -> Result<bool, WorkerError> {
    let node = &background.node;
    if !node.blocks.has_entry(task.block).await? {
        return Ok(false);
    }
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let request = ReadRange {
            table: TableId::BlockRef,
            partition_key: task.block.as_bytes().to_vec(),
            from: from.clone(),
            to: None,
            limit: PAGE,
            omit: 0,
        };
        let (rows, after) =
            read_page::<BlockRefRow>(node, placement_hash_of_block(&task.block), request).await?;
        if rows.iter().any(|row| !row.deleted) {
            return Ok(true);
        }
        next = after.filter(|after| *after > from);
    }
    Ok(false)
}
