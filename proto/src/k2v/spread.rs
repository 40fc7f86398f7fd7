//! Bringing rows to write quorums, one call a node (or a few, if they have many bytes).

use crate::body::Body;
use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::fanout::{FanoutError, MAX_EPOCH_RETRIES, Moves};
use crate::late::LateCalls;
use crate::message::table::{RowBytes, RowOutcome, WriteMode, WriteRows};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, QuorumState, Tracker};
use hayloft_common::times::CALL_DEADLINE;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Bytes of rows in one call; a row may exceed it alone.
pub(super) const CALL_BYTES: usize = 1 << 20;

/// A row and the place of its partition key.
#[derive(Clone, Debug)]
pub struct SpreadRow {
    pub place: Hash,
    pub row: RowBytes,
}

/// Calls to one node at a time, for many rows.
const PARALLEL: usize = 4;

/// The calls to one node; the rows that it refused.
type Delivery = BoxFuture<'static, (NodeId, Result<Vec<usize>, RpcError>)>;

/// Whom rows go to under one layout.
struct Plan {
    epoch: u64,
    /// The rows of each node, by index.
    rows: BTreeMap<NodeId, Vec<usize>>,
    /// One for each group of rows with the same write sets.
    trackers: Vec<Tracker>,
}

impl Plan {
    fn new(cluster: &Cluster, layout: &ActiveLayout, rows: &[SpreadRow]) -> Option<Self> {
        let mut of_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let mut sets: BTreeSet<Vec<Vec<NodeId>>> = BTreeSet::new();
        for (index, row) in rows.iter().enumerate() {
            let own = layout.write_sets(layout.partition_of(&row.place)).ok()?;
            let mut nodes: Vec<NodeId> = own.iter().flatten().copied().collect();
            nodes.sort_unstable();
            nodes.dedup();
            for node in nodes {
                of_node.entry(node).or_default().push(index);
            }
            sets.insert(own);
        }
        let tracker = |sets: &Vec<Vec<NodeId>>| Tracker::new(sets, |size| cluster.write_quorum(size));
        let trackers = sets.iter().map(tracker).collect();
        Some(Self { epoch: layout.epoch, rows: of_node, trackers })
    }

    fn note(&mut self, node: NodeId, ok: bool) {
        for tracker in &mut self.trackers {
            if ok {
                tracker.ok(node)
            } else {
                tracker.fail(node)
            };
        }
    }

    fn state(&self) -> QuorumState {
        let mut states = self.trackers.iter().map(Tracker::state);
        let all_reached = self.trackers.iter().all(|t| t.state() == QuorumState::Reached);
        match states.find(|state| *state == QuorumState::Impossible) {
            Some(state) => state,
            None if all_reached => QuorumState::Reached,
            None => QuorumState::Pending,
        }
    }
}

/// Merges rows into the replicas of their places; returns when each stands on a write quorum of each of its write sets, but
/// for those named in the answer, by their index: in mode `Put` a node refuses what would make a row too large.
/// `held`: this node, which holds the rows durably since an epoch, so that it need not be asked at that epoch.
pub async fn spread(
    cluster: &Arc<Cluster>,
    rows: Vec<SpreadRow>,
    mode: WriteMode,
    held: Option<(NodeId, u64)>,
    late: &Arc<LateCalls>,
) -> Result<BTreeSet<usize>, FanoutError> {
    let mut refused = BTreeSet::new();
    if rows.is_empty() {
        return Ok(refused);
    }
    let (rows, began) = (Arc::new(rows), cluster.env().now());
    for tries in 1..=MAX_EPOCH_RETRIES {
        let layout = cluster.layout();
        let mut plan = Plan::new(cluster, &layout, &rows).ok_or(FanoutError::NoLayout)?;
        let mut waiting: Vec<NodeId> = plan.rows.keys().copied().collect();
        if let Some((node, _)) = held.filter(|(_, epoch)| *epoch == plan.epoch) {
            plan.note(node, true);
            waiting.retain(|other| *other != node);
        }
        let of_node = std::mem::take(&mut plan.rows);
        let mut calls: FuturesUnordered<Delivery> = of_node
            .into_iter()
            .filter(|(node, _)| waiting.contains(node))
            .map(|(node, indexes)| deliver(cluster, plan.epoch, node, mode, &rows, indexes))
            .collect();
        let (mut moves, mut errors, mut answered) = (Moves::default(), Vec::new(), 0);
        while plan.state() == QuorumState::Pending && !moves.newer {
            let Some((node, result)) = calls.next().await else { break };
            waiting.retain(|other| *other != node);
            plan.note(node, result.is_ok());
            match result {
                Ok(by_node) => {
                    answered += 1;
                    refused.extend(by_node);
                }
                Err(error) => {
                    moves.note(cluster, node, &error).await;
                    errors.push((node, error));
                }
            }
        }
        if plan.state() == QuorumState::Reached {
            if !calls.is_empty() {
                let bytes = rows.iter().map(|row| row.row.bytes.len()).sum();
                let rest = late.clone().finish(cluster.clone(), calls, waiting, bytes, None);
                cluster.env().spawn("late K2V replicas", rest);
            }
            return Ok(refused);
        }
        // What is begun again much later could come behind the collection of a tombstone above it.
        let is_late = cluster.env().now().saturating_sub(began) > CALL_DEADLINE;
        if is_late || !moves.again(tries).await {
            let wanted = plan.trackers.iter().map(Tracker::wanted).max().unwrap_or(0);
            return Err(FanoutError::NoQuorum { wanted, answered, errors });
        }
    }
    Err(FanoutError::LayoutMoving)
}

fn deliver(
    cluster: &Arc<Cluster>,
    epoch: u64,
    node: NodeId,
    mode: WriteMode,
    rows: &Arc<Vec<SpreadRow>>,
    indexes: Vec<usize>,
) -> Delivery {
    let (mut chunks, mut bytes) = (vec![Vec::new()], 0);
    for index in indexes {
        if bytes >= CALL_BYTES {
            chunks.push(Vec::new());
            bytes = 0;
        }
        bytes += rows[index].row.bytes.len();
        chunks.last_mut().into_iter().for_each(|chunk| chunk.push(index));
    }
    let (cluster, rows) = (cluster.clone(), rows.clone());
    Box::pin(async move {
        let calls = chunks.into_iter().map(|chunk| write(&cluster, epoch, node, mode, &rows, chunk));
        let mut calls = stream::iter(calls).buffer_unordered(PARALLEL);
        let mut refused = Vec::new();
        while let Some(done) = calls.next().await {
            match done {
                Ok(of_chunk) => refused.extend(of_chunk),
                Err(error) => return (node, Err(error)),
            }
        }
        (node, Ok(refused))
    })
}

/// Writes rows to a node, without those that it refuses.
async fn write(
    cluster: &Cluster,
    epoch: u64,
    node: NodeId,
    mode: WriteMode,
    rows: &[SpreadRow],
    mut indexes: Vec<usize>,
) -> Result<Vec<usize>, RpcError> {
    let mut refused = Vec::new();
    loop {
        let write = WriteRows::new(mode, indexes.iter().map(|index| rows[*index].row.clone()).collect());
        let (reply, _) = cluster.call_at(epoch, node, &write, Body::empty(), CALL_DEADLINE).await?;
        let known = refused.len();
        for (index, outcome) in std::mem::take(&mut indexes).into_iter().zip(reply.outcomes) {
            if outcome == RowOutcome::Written { &mut indexes } else { &mut refused }.push(index);
        }
        // If one is refused, none of the call's rows is written.
        if refused.len() == known || indexes.is_empty() {
            return Ok(refused);
        }
    }
}
