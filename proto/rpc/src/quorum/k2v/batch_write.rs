//! Writes rows of many partitions to their write quorums, with one call for each node, or a few if the rows are large.

use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::message::table::{RowBytes, RowOutcome, WriteMode, WriteRows};
use crate::quorum::calls::Call;
use crate::quorum::driver::{Driver, Wait};
use crate::quorum::error::QuorumError;
use crate::quorum::stragglers::Stragglers;
use crate::transport::body::Body;
use futures::StreamExt as _;
use futures::stream;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, QuorumState, Tracker};
use hayloft_common::times::CALL_DEADLINE;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Bytes of rows in one call; a single row may exceed this.
pub(super) const CALL_BYTES: usize = 1 << 20;

/// A row and the placement hash of its partition key.
#[derive(Clone, Debug)]
pub struct PlacedRow {
    pub place: Hash,
    pub row: RowBytes,
}

/// The limit on concurrent calls to one node.
const MAX_CONCURRENT_CALLS: usize = 4;

/// The nodes that get each row under one layout.
struct Plan {
    /// The rows of each node, by index.
    rows: BTreeMap<NodeId, Vec<usize>>,
    /// One for each group of rows with the same write sets.
    trackers: Vec<Tracker>,
}

impl Plan {
    fn new(cluster: &Cluster, layout: &ActiveLayout, rows: &[PlacedRow]) -> Option<Self> {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let mut sets: BTreeSet<Vec<Vec<NodeId>>> = BTreeSet::new();
        for (index, row) in rows.iter().enumerate() {
            let row_sets = layout.write_sets(layout.partition_of(&row.place)).ok()?;
            let nodes: BTreeSet<NodeId> = row_sets.iter().flatten().copied().collect();
            for node in nodes {
                by_node.entry(node).or_default().push(index);
            }
            sets.insert(row_sets);
        }
        let tracker = |sets: &Vec<Vec<NodeId>>| Tracker::new(sets, |size| cluster.write_quorum(size));
        let trackers = sets.iter().map(tracker).collect();
        Some(Self { rows: by_node, trackers })
    }

    fn record(&mut self, node: NodeId, ok: bool) {
        for tracker in &mut self.trackers {
            if ok {
                tracker.ok(node)
            } else {
                tracker.fail(node)
            };
        }
    }
}

/// Writes each row to a quorum of each of its write sets. Returns the indexes of rejected rows: in `Put` mode, a node rejects a write that would make
/// the row too large.
///
/// `stored_locally` gives this node's ID and the epoch at which it stored the rows durably. At that epoch, it counts as an ack without an RPC.
pub async fn write_batch(
    cluster: &Arc<Cluster>,
    rows: Vec<PlacedRow>,
    mode: WriteMode,
    stored_locally: Option<(NodeId, u64)>,
    stragglers: &Arc<Stragglers>,
) -> Result<BTreeSet<usize>, QuorumError> {
    let mut refused = BTreeSet::new();
    if rows.is_empty() {
        return Ok(refused);
    }
    let bytes = rows.iter().map(|row| row.row.bytes.len()).sum();
    let (rows, mut driver) = (Arc::new(rows), Driver::for_visible_rows(cluster));
    if bytes > CALL_BYTES && rows.len() > 1 {
        // A node gets several calls, and may refuse only the last.
        driver.assume_stored();
    }
    loop {
        let mut attempt = driver.attempt();
        let epoch = attempt.layout().epoch;
        let mut plan = Plan::new(cluster, attempt.layout(), &rows).ok_or(QuorumError::NoLayout)?;
        if let Some((node, _)) = stored_locally.filter(|(_, stored_epoch)| *stored_epoch == epoch) {
            plan.record(node, true);
            plan.rows.remove(&node);
        }
        for (node, indexes) in std::mem::take(&mut plan.rows) {
            attempt.add(node, deliver(cluster, epoch, node, mode, &rows, indexes));
        }
        while QuorumState::of_all(&plan.trackers) == QuorumState::Pending
            && let Some((node, result)) = attempt.next(Wait::UntilDeadline).await
        {
            plan.record(node, result.is_ok());
            refused.extend(result.unwrap_or_default());
        }
        if QuorumState::of_all(&plan.trackers) == QuorumState::Reached {
            attempt.detach_within(stragglers, bytes, None);
            return Ok(refused);
        }
        driver.retry(attempt, plan.trackers.iter().map(Tracker::wanted).max().unwrap_or(0)).await?;
    }
}

/// Sends one node its rows, split into calls of about [`CALL_BYTES`]. Returns the indexes of the rows that it refused.
fn deliver(
    cluster: &Arc<Cluster>,
    epoch: u64,
    node: NodeId,
    mode: WriteMode,
    rows: &Arc<Vec<PlacedRow>>,
    indexes: Vec<usize>,
) -> Call<Vec<usize>> {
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
        let mut calls = stream::iter(calls).buffer_unordered(MAX_CONCURRENT_CALLS);
        let mut refused = Vec::new();
        while let Some(done) = calls.next().await {
            match done {
                Ok(chunk_refused) => refused.extend(chunk_refused),
                Err(error) => return (node, Err(error)),
            }
        }
        (node, Ok(refused))
    })
}

/// Writes rows to a node, retrying without any that it rejects. Returns the indexes of the rejected rows.
async fn write(
    cluster: &Cluster,
    epoch: u64,
    node: NodeId,
    mode: WriteMode,
    rows: &[PlacedRow],
    mut indexes: Vec<usize>,
) -> Result<Vec<usize>, RpcError> {
    let mut refused = Vec::new();
    loop {
        let write = WriteRows::new(mode, indexes.iter().map(|index| rows[*index].row.clone()).collect());
        let (reply, _) = cluster.call_at(epoch, node, &write, Body::empty(), CALL_DEADLINE).await?;
        let refused_before = refused.len();
        for (index, outcome) in std::mem::take(&mut indexes).into_iter().zip(reply.outcomes) {
            if outcome == RowOutcome::Written { &mut indexes } else { &mut refused }.push(index);
        }
        // If any row is refused, none of the call's rows is written.
        if refused.len() == refused_before || indexes.is_empty() {
            return Ok(refused);
        }
    }
}
