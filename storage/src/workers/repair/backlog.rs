//! Counts the blocks that this node lacks, for its status report: how many are queued for fetching, and how many of those are stuck.
//!
//! A few missing blocks are normal, because writes do not wait for the slowest node. A missing block is *stuck* if it was on a failed disk, or if
//! fetching this node's share, or replacing an unreadable copy, keeps failing. One stuck block can leave an object without redundancy. A node's
//! *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing.

use crate::meta::{Direction, Space, Step, View};
use crate::node::Node;
use crate::tables::queue::{self, Kind};
use crate::tables::{Overlay, Tables, TablesError, try_scan};
use crate::workers::Background;
use crate::workers::state::resync_progress::is_indexed;
use hayloft_common::hash::Hash;
use hayloft_common::layout::{ActiveLayout, Partition, Share};
use hayloft_proto_rpc::message::membership::ToFetch;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// A block that this node never had counts as stuck only after this many failed fetches, about 10 s, because a reference can arrive before its
/// block.
const STUCK_AFTER: u32 = 4;
/// The most blocks that are examined, because a report must be quick.
pub(super) const MAX_EXAMINED: usize = 10_000;

/// What the node still has to fetch; `None` if nothing. Blocks its thread.
pub fn to_fetch(
    background: &Background,
    view: &dyn View,
    now: Duration,
) -> Result<Option<ToFetch>, TablesError> {
    let (node, work) = (&background.node, &background.block_work);
    let layout = node.control.cluster.layout();
    let has_shares = |block: &Hash| layout.has_shares(layout.partition_of_key(block.as_bytes()));
    let stuck = RefCell::new(BTreeSet::new());
    let remaining = work.fetched.estimate_remaining(view, now, |block| {
        if !has_shares(block) && !is_indexed(view, block)? {
            return Ok(true);
        }
        let reason = missing_reason(node, &layout, view, block)?;
        if reason == Some(MissingReason::Unreadable) {
            stuck.borrow_mut().insert(*block);
        }
        Ok(reason.is_some())
    })?;
    let mut stuck = stuck.into_inner();
    for (block, failure) in work.resync_errors(MAX_EXAMINED) {
        if failure.lost {
            stuck.remove(&block);
        } else if failure.errors >= STUCK_AFTER
            && (node.blocks.store.has_io_error(&block)
                || has_shares(&block) && missing_reason(node, &layout, view, &block)?.is_some())
        {
            stuck.insert(block);
        }
    }
    if stuck.is_empty() {
        return Ok(remaining);
    }
    let stuck = stuck.len() as u64;
    let (blocks, secs) = remaining.map_or((0, None), |remaining| (remaining.blocks, remaining.secs));
    Ok(Some(ToFetch { blocks: blocks.max(stuck), secs, stuck: Some(stuck) }))
}

/// The node's partitions in which it may lack a queued block. After `time_limit`, every further partition with a
/// queued block is included. Blocks its thread.
pub fn incomplete_partitions(
    node: &Node,
    view: &dyn View,
    time_limit: Duration,
) -> Result<BTreeSet<Partition>, TablesError> {
    let layout = node.control.cluster.layout();
    let (mut incomplete, deadline) = (BTreeSet::new(), node.env.now().saturating_add(time_limit));
    try_scan(view, Space::Queue, &Kind::CheckBlock.range(), Direction::Forward, |key, _| {
        let Some((partition, block)) = queue::partition_of(key).zip(key.last_chunk::<32>()) else {
            return Ok(Step::Next);
        };
        if layout.holds(node.id, Partition(partition)) {
            if node.env.now() < deadline && missing_reason(node, &layout, view, &Hash(*block))?.is_none() {
                return Ok(Step::Next);
            }
            incomplete.insert(Partition(partition));
        }
        Ok(Kind::CheckBlock.in_partition(partition).to.map_or(Step::Stop, Step::Seek))
    })?;
    Ok(incomplete)
}

/// Why a node has less than its share of a referenced block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingReason {
    /// It has an index entry on a disk that cannot be read.
    Unreadable,
    Unfetched,
}

/// Why a needed block is missing, or `None` if it is not. An index lookup alone cannot tell: the index keeps the entries of a failed disk, and a
/// metadata-only (witness) node has no entry for most blocks by design.
pub(super) fn missing_reason(
    node: &Node,
    layout: &ActiveLayout,
    view: &dyn View,
    block: &Hash,
) -> Result<Option<MissingReason>, TablesError> {
    let holding = node.holding(layout, view, block)?;
    // A damaged reference may be a live one.
    let is_needed = holding.needs_fetch()
        && Tables::new(layout.current.bits).is_referenced(&Overlay::new(view), block).unwrap_or(true);
    let is_unreadable = holding.location.is_some() && holding.held == Share::Nothing;
    Ok(is_needed.then_some(if is_unreadable { MissingReason::Unreadable } else { MissingReason::Unfetched }))
}
