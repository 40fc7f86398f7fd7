//! Finds the blocks that this node should store but has no readable copy of, and checks whether any other node has one.
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing.

use crate::meta::{Direction, KeyRange, Space, Step, View};
use crate::node::Node;
use crate::tables::stored::Stored;
use crate::tables::{Tables, TablesError, key, try_scan};
use crate::workers::WorkerError;
use crate::workers::gc::{Liveness, Subject, liveness_of_all};
use crate::workers::support::pull::{self, Source};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition, Share};
use hayloft_common::schema::{BlockRefRow, TableId};
use hayloft_proto_rpc::message::sync::HaveBlocks;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// References examined per page.
const MAX_VISITED: usize = 20_000;
/// The most blocks in one request.
const MAX_QUERY_BLOCKS: usize = 4096;
/// A block with the references of more versions counts as needed, because each takes a quorum read.
const MAX_CHECKED_VERSIONS: usize = 64;
/// The most blocks whose versions are read at once.
const MAX_CHECKED_BLOCKS: usize = 256;

/// Missing blocks among some references.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Missing {
    /// Sorted and deduplicated.
    pub missing: Vec<Hash>,
    /// The number of references read.
    pub visited: usize,
    /// The stored key to continue from; `None` at the end of the partition.
    pub next: Option<Vec<u8>>,
}

/// The blocks with a live reference in `partition`, starting at `from`, of which this node lacks its share. Blocks its thread.
pub fn missing(node: &Node, partition: Partition, from: Option<&[u8]>) -> Result<Missing, TablesError> {
    let view = node.rows.engine.snapshot();
    let mut range = KeyRange::prefix(&partition.0.to_be_bytes());
    if let Some(from) = from {
        range.from = from.to_vec();
    }
    let mut referenced: BTreeSet<Hash> = BTreeSet::new();
    let (mut visited, mut next) = (0, None);
    try_scan(&*view, Space::Table(TableId::BlockRef), &range, Direction::Forward, |key, value| {
        if visited >= MAX_VISITED {
            next = Some(key.to_vec());
            return Ok(Step::Stop);
        }
        visited += 1;
        if Stored::parse(TableId::BlockRef, key, value)?.live {
            referenced.extend(key::referenced_block(key));
        }
        Ok(Step::Next)
    })?;
    let (layout, mut missing) = (node.control.cluster.layout(), Vec::new());
    for block in referenced {
        let holding = node.holding(&layout, &*view, &block)?;
        if !holding.held.covers(holding.target) {
            missing.push(block);
        }
    }
    Ok(Missing { missing, visited, next })
}

/// Returns those of `blocks` that cannot be rebuilt from the shares of this node and the other replicas.
///
/// If a replica does not answer, it may have the blocks, so the result is empty. There are two exceptions:
/// - A replica that the operator has skipped in the layout change is not asked.
/// - If the replica's role was removed, blocks that no object needs still count as lost.
pub async fn lost(
    node: &Arc<Node>,
    layout: &ActiveLayout,
    partition: Partition,
    blocks: &[Hash],
) -> BTreeSet<Hash> {
    // The combined share across the nodes, for each block that is not yet known to be recoverable.
    let mut lost = BTreeMap::new();
    for block in blocks {
        let own = if layout.has_shares(partition) { node.blocks.locate(*block).await } else { Ok(None) };
        let Ok(own) = own else { return BTreeSet::new() };
        lost.insert(*block, node.blocks.held(own));
    }
    let sets = layout.write_sets(partition).unwrap_or_default();
    let is_candidate = |id: &NodeId| *id != node.id && !layout.skipped.contains(id);
    let holders: BTreeSet<NodeId> = sets.into_iter().flatten().filter(is_candidate).collect();
    let mut has_all_answers = true;
    for peer in holders {
        let source = Source { peer, epoch: layout.epoch };
        let candidates: Vec<Hash> = lost.keys().copied().collect();
        for chunk in candidates.chunks(MAX_QUERY_BLOCKS) {
            let response = pull::call_peer(node, source, &HaveBlocks { blocks: chunk.to_vec() }).await;
            let Ok(response) = response else {
                if layout.newest().roles.contains_key(&peer) {
                    return BTreeSet::new();
                }
                has_all_answers = false;
                break;
            };
            if response.have.len() != chunk.len() {
                return BTreeSet::new();
            }
            for (block, share) in chunk.iter().zip(response.shares()) {
                lost.entry(*block).and_modify(|known: &mut Share| *known = known.join(share));
            }
        }
        lost.retain(|_, known| *known != Share::Whole);
    }
    let lost = lost.into_keys();
    if has_all_answers {
        return lost.collect();
    }
    // Garbage collection cannot be left to remove the references of a failed upload, because it waits for the replica that does not answer.
    let needs = are_needed(node, &Vec::from_iter(lost)).await;
    needs.into_iter().filter_map(|(block, is_needed)| (!is_needed).then_some(block)).collect()
}

/// Whether an object needs each block. None does if each live reference has an acknowledged loss, or belongs to a version that was deleted or is
/// not committed. Blocks that cannot be checked now are left out. So are those after the first batch with a block that may be needed, so that a
/// large loss does not hold up repairs.
pub(super) async fn are_needed(node: &Arc<Node>, blocks: &[Hash]) -> BTreeMap<Hash, bool> {
    let mut needs = BTreeMap::new();
    for batch in blocks.chunks(MAX_CHECKED_BLOCKS) {
        match check_needs(node, batch.to_vec()).await {
            Ok(checked) => {
                let are_all_unneeded =
                    checked.values().filter(|is_needed| !**is_needed).count() == batch.len();
                needs.extend(checked);
                if !are_all_unneeded {
                    break;
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot check whether objects need some missing blocks; will retry");
            }
        }
    }
    needs
}

async fn check_needs(node: &Arc<Node>, blocks: Vec<Hash>) -> Result<BTreeMap<Hash, bool>, WorkerError> {
    let tables = node.rows.plane()?.tables;
    let referrers = pull::read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        let of_block = |block: Hash| Ok((block, referrers(tables, &*view, &block)?));
        blocks.into_iter().map(of_block).collect::<Result<Vec<_>, TablesError>>()
    });
    let referrers = referrers.await?;
    // The blocks of one upload share a version, which is read once.
    let subjects: BTreeSet<&Subject> =
        referrers.iter().flat_map(|(_, subjects)| subjects).flatten().collect();
    let subjects: Vec<Subject> = subjects.into_iter().cloned().collect();
    let (states, failed) = liveness_of_all(node, &subjects).await?;
    if let Some(error) = failed {
        tracing::debug!(%error, "cannot read all versions that refer to missing blocks");
    }
    let mut needs = BTreeMap::new();
    let states: BTreeMap<&Subject, Liveness> = subjects.iter().zip(states).collect();
    for (block, subjects) in &referrers {
        let has = |state| subjects.iter().flatten().any(|subject| states.get(subject) == Some(&state));
        let is_needed = subjects.is_none() || has(Liveness::Live);
        if is_needed || !has(Liveness::Unknown) {
            needs.insert(*block, is_needed);
        }
    }
    Ok(needs)
}

/// The versions with a live reference to a block, whose loss is not acknowledged. `None` if there are too many, or a reference is corrupt.
fn referrers(tables: Tables, view: &dyn View, block: &Hash) -> Result<Option<Vec<Subject>>, TablesError> {
    let (range, mut subjects) = (tables.rows_between(block.as_bytes(), &[], None), Vec::new());
    let scanned =
        try_scan(view, Space::Table(TableId::BlockRef), &range, Direction::Forward, |key, value| {
            let row: BlockRefRow = Stored::parse(TableId::BlockRef, key, value)?.decode_short(key)?;
            if !row.deleted && !row.is_loss_acknowledged() {
                subjects.push(Subject { version: row.version, owner: row.owner });
            }
            Ok(if subjects.len() > MAX_CHECKED_VERSIONS { Step::Stop } else { Step::Next })
        });
    match scanned {
        Err(TablesError::Damaged { .. }) => Ok(None),
        scanned => scanned.map(|()| (subjects.len() <= MAX_CHECKED_VERSIONS).then_some(subjects)),
    }
}
