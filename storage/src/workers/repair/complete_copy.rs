//! Derives from anti-entropy up to when this node is a complete copy, and whether the writes that a `meta trust` hid are back
//! (`common/docs/data-safety.md`, "Stated losses").
//!
//! Every acknowledged write is on some node of each read quorum. A node that has pulled from the rest of a read quorum therefore has the rows of all
//! writes from before those pulls. The rows queue their blocks, so it is complete once it lacks no block that was queued by then.

use super::{block_scan, lag};
use crate::completeness::Tracker;
use crate::layout_store::stored_incarnation;
use crate::node::Node;
use crate::workers::state::comparisons::{Comparison, Comparisons};
use crate::workers::support::pull::{self, Source};
use crate::workers::{Background, WorkerError};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, read_quorum};
use hayloft_proto_rpc::message::completeness::{LossCause, ReadCompleteness, StatedLoss};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time between evaluations while the node lacks blocks.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Records a comparison that has covered every common partition, and copies the peer's losses.
pub(super) async fn record_comparison(
    background: &Arc<Background>,
    source: Source,
    began_ms: u64,
) -> Result<(), WorkerError> {
    let node = &background.node;
    let ended_ms = node.env.wall_millis();
    let mut peer = pull::call_peer(node, source, &ReadCompleteness {})
        .await
        .inspect_err(
            |error| tracing::debug!(peer = %source.peer.short(), %error, "cannot read a peer's losses"),
        )
        .ok();
    let losses = peer.as_mut().map_or_default(|peer| std::mem::take(&mut peer.losses));
    {
        let mut comparisons = background.sync.comparisons.lock();
        comparisons.by_peer.retain(|_, comparison| comparison.epoch == source.epoch);
        comparisons.by_peer.insert(source.peer, Comparison { epoch: source.epoch, began_ms, ended_ms, peer });
        comparisons.due = Some(Duration::ZERO);
    }
    if losses.is_empty() || node.rows.metadata_space.is_exhausted() {
        return Ok(());
    }
    background.update_completeness(move |tracker, engine| tracker.learn(engine, source.peer, &losses)).await
}

/// Records that the node is about to serve metadata that may lack acknowledged writes.
pub(crate) async fn record_trust(background: &Background, cause: LossCause) -> Result<(), WorkerError> {
    let node = &background.node;
    let layout = node.control.cluster.layout();
    // A node without other replicas reports its restore as an incident.
    if replica_sets(&layout, node.id).is_empty() {
        return background.update_completeness(Tracker::record_rollback).await;
    }
    *background.sync.comparisons.lock() = Comparisons::default();
    let loss = StatedLoss {
        node: node.id,
        decided_ms: node.env.wall_millis(),
        cause,
        layout_version: layout.read_layout().version,
        complete_ms: background.recovery.completeness.get().complete_ms,
        lost_partitions: 0,
        is_recovered: false,
    };
    background.update_completeness(move |tracker, engine| tracker.record_trust(engine, loss)).await
}

/// Records a clean stop, unless the node may lack writes that it acknowledged.
pub(crate) async fn record_stop(background: &Background) -> Result<(), WorkerError> {
    let (node, control) = (&background.node, &background.node.control);
    let has_rows =
        control.layout_store.lost().is_empty() || background.recovery.completeness.get().is_restored_whole;
    let is_in_doubt =
        control.pending_replay.load().is_some() || control.membership.newer_incarnation().is_some();
    if !has_rows || is_in_doubt || node.rows.metadata_space.is_exhausted() {
        return Ok(());
    }
    background
        .update_completeness(|tracker, engine| tracker.record_stop(engine, stored_incarnation(engine)?))
        .await
}

/// Evaluates new comparisons. It does nothing between them, unless the node lacks blocks.
pub(super) async fn evaluate(background: &Arc<Background>) -> Result<(), WorkerError> {
    let (node, now) = (&background.node, background.node.env.now());
    let layout = node.control.cluster.layout();
    let mut by_peer = {
        let mut comparisons = background.sync.comparisons.lock();
        if comparisons.due.is_none_or(|due| now < due) {
            return Ok(());
        }
        comparisons.due = Some(now + RETRY_INTERVAL);
        comparisons.by_peer.clone()
    };
    if !serves_all(node, &layout) {
        return Ok(());
    }
    by_peer.retain(|_, comparison| comparison.epoch == layout.epoch);
    let (sets, completeness) = (replica_sets(&layout, node.id), background.recovery.completeness.get());
    for loss in completeness.losses {
        let is_open = loss.node == node.id && !loss.is_recovered && loss.cause != LossCause::ForcedLayout;
        if is_open
            && loss.layout_version == layout.read_layout().version
            && is_recovered(&loss, &sets, &by_peer)
        {
            tracing::info!("this node has pulled all writes that its trusted metadata may have lacked");
            background
                .update_completeness(move |tracker, engine| tracker.record_recovery(engine, &loss))
                .await?;
        }
    }
    if let Some((rows_ms, queued_ms)) = rows_complete(&sets, &by_peer) {
        if lacks_blocks(background, queued_ms).await? {
            return Ok(());
        }
        background.recovery.completeness.advance(rows_ms);
    }
    background.sync.comparisons.lock().due = None;
    Ok(())
}

fn serves_all(node: &Node, layout: &ActiveLayout) -> bool {
    node.control.synced() >= layout.read_layout().version && node.control.not_serving().is_empty()
}

async fn lacks_blocks(background: &Arc<Background>, queued_ms: u64) -> Result<bool, WorkerError> {
    let shared = background.clone();
    // The queue is read last, because a scan adds to it before it ends.
    pull::read_blocking(&background.node, move |node| {
        Ok(block_scan::has_unqueued_losses(node)?
            || block_scan::has_unscanned_losses(&shared)
            || lag::lacks_block(&shared, usize::MAX, |ms| ms <= queued_ms)?)
    })
    .await
}

/// The other replicas of each partition that this node serves reads for, if it has any.
fn replica_sets(layout: &ActiveLayout, own: NodeId) -> BTreeSet<Vec<NodeId>> {
    let read = layout.read_layout();
    let sets = read.partitions_of(own).into_iter().filter_map(|partition| read.nodes_of(partition).ok());
    sets.map(|set| set.into_iter().filter(|node| *node != own).collect::<Vec<_>>())
        .filter(|others| !others.is_empty())
        .collect()
}

fn quorum(others: &[NodeId]) -> usize {
    read_quorum(ConsistencyMode::Consistent, others.len() + 1)
}

/// The time up to which the node has all rows, and the time by which their blocks were queued.
fn rows_complete(sets: &BTreeSet<Vec<NodeId>>, by_peer: &BTreeMap<NodeId, Comparison>) -> Option<(u64, u64)> {
    let mut needed = Vec::new();
    for others in sets {
        let mut latest: Vec<&Comparison> = others.iter().filter_map(|peer| by_peer.get(peer)).collect();
        latest.sort_by_key(|comparison| std::cmp::Reverse(comparison.began_ms));
        needed.extend_from_slice(latest.get(..quorum(others).saturating_sub(1).max(1))?);
    }
    let began_ms = needed.iter().map(|comparison| comparison.began_ms).min();
    began_ms.zip(needed.iter().map(|comparison| comparison.ended_ms).max())
}

/// Whether the node has pulled from a whole read quorum of other replicas, as a refill would have. A replica that has given up rows of its own since
/// this node was complete does not count, because it may have lost the same writes.
fn is_recovered(
    loss: &StatedLoss,
    sets: &BTreeSet<Vec<NodeId>>,
    by_peer: &BTreeMap<NodeId, Comparison>,
) -> bool {
    let is_intact = |id: &&NodeId| {
        let peer = by_peer.get(id).and_then(|comparison| comparison.peer.as_ref());
        peer.is_some_and(|peer| {
            peer.discarded_ms.is_none_or(|discarded_ms| Some(discarded_ms) < loss.complete_ms)
        })
    };
    sets.iter().all(|others| others.iter().filter(is_intact).count() >= quorum(others))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_proto_rpc::message::completeness::Completeness;

    fn sets(sets: &[&[u8]]) -> BTreeSet<Vec<NodeId>> {
        sets.iter().map(|set| set.iter().map(|n| NodeId([*n; 32])).collect()).collect()
    }

    /// Each entry is a peer, the start of its comparison, and when it last discarded rows.
    fn compared(peers: &[(u8, u64, Option<u64>)]) -> BTreeMap<NodeId, Comparison> {
        let comparison = |&(n, began_ms, discarded_ms): &(u8, u64, Option<u64>)| {
            let peer = Some(Completeness { discarded_ms, ..Completeness::default() });
            (NodeId([n; 32]), Comparison { epoch: 1, began_ms, ended_ms: began_ms + 1, peer })
        };
        peers.iter().map(comparison).collect()
    }

    #[test]
    fn rows_are_complete_up_to_the_oldest_comparison_that_a_read_quorum_needs() {
        let by_peer = compared(&[(1, 10, None), (2, 20, None), (3, 30, None)]);
        assert_eq!(rows_complete(&sets(&[&[1, 2]]), &by_peer), Some((20, 21)));
        assert_eq!(rows_complete(&sets(&[&[1, 4], &[2, 3]]), &by_peer), Some((10, 31)));
        assert_eq!(rows_complete(&sets(&[&[1, 2, 3, 4]]), &by_peer), Some((20, 31)), "five copies");
        assert_eq!(rows_complete(&sets(&[&[1, 2], &[4, 5]]), &by_peer), None);
        assert_eq!(rows_complete(&sets(&[]), &by_peer), None);
    }

    #[test]
    fn hidden_writes_are_back_only_from_replicas_that_cannot_have_lost_them() {
        for (complete_ms, peers, expected) in [
            (Some(50), &[(1, 90, None), (2, 90, None)][..], true),
            (Some(50), &[(1, 90, None)], false),
            (Some(50), &[(1, 90, None), (2, 90, Some(40))], true),
            (Some(50), &[(1, 90, None), (2, 90, Some(60))], false),
            (None, &[(1, 90, None), (2, 90, Some(40))], false),
            (None, &[(1, 90, None), (2, 90, None)], true),
        ] {
            let loss = StatedLoss {
                node: NodeId([0; 32]),
                decided_ms: 80,
                cause: LossCause::TrustedMetadata,
                layout_version: 1,
                complete_ms,
                lost_partitions: 0,
                is_recovered: false,
            };
            assert_eq!(is_recovered(&loss, &sets(&[&[1, 2]]), &compared(peers)), expected, "{peers:?}");
        }
    }
}
