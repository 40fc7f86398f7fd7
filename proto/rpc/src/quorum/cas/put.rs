//! Plain (unconditional) writes of rows that also support conditional writes. They track which nodes may have stored each row, so that a refused
//! write can be retried without being applied twice.

use super::with_block::{self, DeferredRowSender, SingleBlockWrite};
use crate::cluster::Cluster;
use crate::message::block::PutBlock;
use crate::message::table::{RowBytes, RowOutcome, WriteMode, WriteRows};
use crate::quorum::driver::{Driver, Wait};
use crate::quorum::error::QuorumError;
use crate::quorum::feed::Receipt;
use crate::quorum::relay::Relay;
use bytes::Bytes;
use hayloft_common::cas::{self, ReplicaSets, UnackedWrite};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::QuorumState;
use hayloft_common::stamp::Stamp;
use std::sync::Arc;

/// The outcome of a plain write.
#[derive(Clone, Debug)]
pub enum Put {
    /// Durable on a write quorum of each replica set.
    Done(Receipt),
    /// Refused: a retry must be stamped above `newest`.
    ///
    /// If `tried` is `None`, no node stored the write, and it can simply be sent again. Otherwise another writer may have built on it.
    /// The caller must then pass `tried` to an [`Operation`](super::Operation) whose condition always holds, which applies the write
    /// only once.
    Outdated { newest: Stamp, tried: Option<RefusedWrite> },
}

/// A plain write that was refused as outdated, but that some replicas may have stored. Passing it to [`Operation::new`](super::Operation::new) resolves its
/// outcome before it is retried.
#[derive(Clone, Debug)]
pub struct RefusedWrite {
    pub stamp: Stamp,
    /// For each row, the nodes that may have stored it.
    pub unacked_rows: Vec<UnackedWrite>,
    /// The rows that were written in one transaction with the first row.
    pub companions: Vec<RowBytes>,
}

impl RefusedWrite {
    /// Describes a write of `rows` that was refused as outdated, with the nodes that may have stored each row. Returns `None` if there is
    /// nothing to resolve, because no node stored a row on which a conditional write could have built.
    pub fn new(stamp: Stamp, unacked_rows: Vec<UnackedWrite>, rows: &[RowBytes]) -> Option<Self> {
        let may_be_stored = |(row, unacked): (&RowBytes, &UnackedWrite)| {
            cas::supports_cas(row.table) && !unacked.all_refused()
        };
        let companions = || rows.get(1..).unwrap_or_default().to_vec();
        rows.iter().zip(&unacked_rows).any(may_be_stored).then(|| Self {
            stamp,
            companions: companions(),
            unacked_rows,
        })
    }

    /// The part that concerns row `n`, for a batch whose rows are each retried by a separate [`Operation`](super::Operation).
    #[must_use]
    pub fn for_row(&self, n: usize) -> Self {
        let unacked_rows = self.unacked_rows.get(n).into_iter().cloned().collect();
        Self { stamp: self.stamp, unacked_rows, companions: Vec::new() }
    }
}

/// Tracks which nodes may have stored each row of a plain write.
struct WriteHistory {
    stamp: Stamp,
    /// One entry per row.
    rows: Vec<UnackedWrite>,
    /// Nodes that may have stored a row in an earlier round. A refusal in this round does not rule that out.
    possible_holders: Vec<NodeId>,
}

impl WriteHistory {
    /// Records the start of a round in which the rows are sent to all nodes of `sets`.
    fn record_send(&mut self, sets: &ReplicaSets, nodes: &[NodeId], rows: usize) {
        let may_hold_row = |node: &NodeId| self.rows.iter().any(|row| row.may_be_stored_on(*node));
        self.possible_holders = nodes.iter().copied().filter(may_hold_row).collect();
        if self.rows.is_empty() {
            self.rows = vec![UnackedWrite::new(self.stamp, sets.clone()); rows];
        }
        self.rows.iter_mut().for_each(|row| row.sent(nodes));
    }

    /// Records that `node` refused a row, unless it may have stored the write in an earlier round.
    fn record_refusal(&mut self, row: usize, node: NodeId) {
        if !self.possible_holders.contains(&node)
            && let Some(row) = self.rows.get_mut(row)
        {
            row.refused(node);
        }
    }
}

/// Writes rows of one partition as [`crate::quorum::write`] does in mode `Put`, and tracks which nodes may have stored them. All rows that have
/// a stamp must carry `stamp`.
pub async fn put(
    cluster: &Arc<Cluster>,
    place: Hash,
    stamp: Stamp,
    rows: Vec<RowBytes>,
    events: Vec<RowBytes>,
) -> Result<Put, QuorumError> {
    put_rounds(cluster, place, stamp, WriteRows { mode: WriteMode::Put, rows, events }, None).await
}

/// As [`Relay::put`] followed by [`put`], but overlaps the block write with the row write. This function fills in `put.write`.
///
/// A node may store the rows after a crash even if it has refused them, so a retry needs a new version id.
pub async fn put_with_block(
    relay: &Relay,
    rows: SingleBlockWrite,
    put: PutBlock,
    envelope: Bytes,
) -> Result<Put, QuorumError> {
    let admission = relay.admit(&put.block, envelope.len()).await;
    let (store_block, deferred) = with_block::begin(relay, admission, &rows, put, envelope)?;
    let SingleBlockWrite { place, stamp, write, .. } = rows;
    let ((), put) =
        tokio::try_join!(store_block, put_rounds(relay.cluster(), place, stamp, write, Some(deferred)))?;
    Ok(put)
}

/// Sends the write, retrying as needed. If `deferred` is set, the rows are delayed until their block is stored.
async fn put_rounds(
    cluster: &Arc<Cluster>,
    place: Hash,
    stamp: Stamp,
    write: WriteRows,
    deferred: Option<DeferredRowSender>,
) -> Result<Put, QuorumError> {
    let message = Arc::new(write);
    let row_count = message.rows.len();
    let mut history = WriteHistory { stamp, rows: Vec::new(), possible_holders: Vec::new() };
    let mut driver = Driver::for_visible_rows(cluster);
    if deferred.as_ref().is_some_and(DeferredRowSender::is_sent_with_block) {
        driver.assume_stored();
    }
    loop {
        let mut attempt = driver.attempt();
        let (sets, epoch) = (attempt.write_sets(&place)?, attempt.layout().epoch);
        let mut tracker = attempt.write_tracker(&sets);
        let nodes: Vec<NodeId> = tracker.nodes().collect();
        history.record_send(
            &ReplicaSets { sets, version: attempt.layout().current.version },
            &nodes,
            row_count,
        );
        if let Some(deferred) = &deferred {
            for node in nodes {
                attempt.add(node, deferred.start(epoch, node, &message));
            }
        } else {
            attempt.call_all(nodes, &message, &Bytes::new());
        }
        let (mut newest, mut receipt) = (None::<Stamp>, Receipt::default());
        // A refusal does not end the loop. The remaining nodes get a short time to reply, to show whether any stored the write.
        while let Some((node, result)) = attempt.next(Wait::until_deadline_if(newest.is_none())).await {
            if deferred.as_ref().is_some_and(|deferred| deferred.may_be_stored_on(node)) {
                history.possible_holders.push(node);
                driver.assume_stored();
            }
            match result {
                Ok(reply) => {
                    let mut outdated = None;
                    for (row, outcome) in reply.outcomes.iter().enumerate() {
                        if let RowOutcome::Outdated(newer) = outcome {
                            outdated = outdated.max(Some(*newer));
                            history.record_refusal(row, node);
                        }
                    }
                    newest = newest.max(outdated);
                    if outdated.is_some() {
                        tracker.fail(node);
                    } else {
                        tracker.ok(node);
                        receipt.add(reply.feed);
                    }
                }
                Err(error) => {
                    tracker.fail(node);
                    if !error.maybe_executed() {
                        (0..row_count).for_each(|row| history.record_refusal(row, node));
                    }
                    if tracker.state() == QuorumState::Impossible && newest.is_none() {
                        break;
                    }
                }
            }
            if tracker.state() == QuorumState::Reached {
                attempt.detach();
                return Ok(Put::Done(receipt));
            }
        }
        if let Some(newest) = newest.filter(|_| !attempt.is_obsolete()) {
            return Ok(Put::Outdated {
                newest,
                tried: RefusedWrite::new(history.stamp, history.rows, &message.rows),
            });
        }
        // Start the retry window when the block was stored. That may take minutes, and no node stores the rows any earlier.
        if let Some(stored_at) = deferred.as_ref().and_then(DeferredRowSender::stored_at) {
            driver.restart_retry_window(stored_at);
        }
        driver.retry(attempt, tracker.wanted()).await?;
    }
}
