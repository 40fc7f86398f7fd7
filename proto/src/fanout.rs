//! Quorum calls with hedging: calls several replicas until enough have replied (`common/docs/design.md`, "Consistency").
//!
//! [`Tracker`] (pure, in `common`) decides when a quorum is reached. This module does the calling and waiting:
//!
//! - [`write()`] calls every node of every write set and returns at a quorum. The remaining calls continue in the background.
//! - [`read`] calls as many nodes as a read quorum needs, nearest first. It sends a hedged request to one more node whenever one fails
//!   or is slower than usual. [`EarlyRead`] lets the caller start work on the first reply.
//!
//! Both follow layout changes. A node with a newer epoch rejects the call and returns its layout, which the caller adopts before
//! it retries. A node with an older epoch is sent the layout, and if there is no quorum without it, the operation is retried after a
//! pause. It is also retried when an unreachable node reconnects. Within one attempt, the nodes called, the epoch sent and the sets
//! counted all belong to one layout. No operation waits for a timeout while enough other nodes reply.

use crate::body::Body;
use crate::calls::{Call, start, start_all};
use crate::client::Pool;
use crate::cluster::Cluster;
use crate::error::{RemoteCode, RpcError};
use crate::late::LateCalls;
use crate::message::table::RowBytes;
use crate::message::{Class, Message};
use crate::sealing::OpenedReply;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{QuorumState, Tracker};
use hayloft_common::times::{CALL_DEADLINE, TRANSFER_LIFETIME};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The retry limit of an operation that meets layout changes or nodes that are not ready.
pub(crate) const MAX_EPOCH_RETRIES: usize = 14;
/// Backoff before a retry when nodes have an older layout or are not ready. The pauses add up to about 5 s, which is normally enough for a
/// node that regains partitions to drop its old rows of them.
const BEHIND: BackOff = BackOff { first: Duration::from_millis(10), longest: Duration::from_millis(640) };
/// How long an operation without a quorum waits for an unreachable node to reconnect. During a rolling restart, the previous node may be
/// back before this process has noticed.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a quorum call failed.
#[derive(Debug, thiserror::Error)]
pub enum FanoutError<R = ()> {
    /// No layout has been applied: nothing can be stored yet.
    #[error("the cluster has no layout yet: assign roles with `hayloft layout assign` and apply them")]
    NoLayout,
    /// Too many nodes refused; their replies say why.
    #[error("rejected by {} of the nodes contacted", replies.len())]
    Rejected { replies: Vec<R> },
    /// Too many nodes failed or could not be reached.
    #[error("no quorum: {} (wanted {wanted}, {answered} answered)", reasons(errors))]
    NoQuorum { wanted: usize, answered: usize, errors: Vec<(NodeId, RpcError)> },
    /// The layout changed again and again during the operation.
    #[error("the layout kept changing during the operation; try again")]
    LayoutMoving,
}

impl<R> FanoutError<R> {
    /// The same error without the replies.
    pub(crate) fn without_replies(self) -> FanoutError {
        match self {
            Self::NoLayout => FanoutError::NoLayout,
            Self::Rejected { .. } => FanoutError::Rejected { replies: Vec::new() },
            Self::NoQuorum { wanted, answered, errors } => FanoutError::NoQuorum { wanted, answered, errors },
            Self::LayoutMoving => FanoutError::LayoutMoving,
        }
    }
}

fn reasons(errors: &[(NodeId, RpcError)]) -> String {
    if errors.is_empty() {
        return "no node answered".into();
    }
    errors.iter().map(|(node, e)| format!("{}: {e}", node.short())).collect::<Vec<_>>().join("; ")
}

/// How the caller counts one node's reply to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Counts towards the quorum.
    Accept,
    /// Counts against it.
    Reject,
}

/// What the errors of one attempt revealed about the layout and the nodes. It decides whether a retry may succeed.
#[derive(Default)]
pub(crate) struct Moves {
    /// A newer layout has been adopted, so this attempt is void.
    pub(crate) newer: bool,
    /// A node has an older layout (it is being sent the current one), or is not ready for another reason.
    pub(crate) behind: bool,
    /// Nodes that could not be reached.
    away: Option<(Arc<Pool>, Vec<NodeId>)>,
}

impl Moves {
    /// Records an error, and adopts the newer layout if it carries one.
    pub(crate) async fn note(&mut self, cluster: &Arc<Cluster>, node: NodeId, error: &RpcError) {
        match error {
            RpcError::StaleEpoch { layout } => self.newer |= cluster.learn_encoded(layout).await,
            RpcError::Remote { code: RemoteCode::NotReady, .. } => {
                self.behind = true;
                cluster.teach(node);
            }
            RpcError::StaleKeys { .. } => self.behind = true,
            RpcError::Unreachable { .. } => {
                self.away.get_or_insert_with(|| (cluster.pool().clone(), Vec::new())).1.push(node);
            }
            _ => {}
        }
    }

    /// Whether a failed attempt should be retried. Sleeps for the backoff first, unless the layout has changed. `done` is the number of
    /// attempts so far.
    pub(crate) async fn again(&self, done: usize) -> bool {
        if !self.newer && done < MAX_EPOCH_RETRIES && (self.behind || self.is_one_back().await) {
            tokio::time::sleep(BEHIND.wait(done as u32)).await;
            return true;
        }
        self.newer
    }

    async fn is_one_back(&self) -> bool {
        match &self.away {
            Some((pool, nodes)) => pool.reach(nodes, RECONNECT_TIMEOUT).await,
            None => false,
        }
    }
}

/// Whether the transfer of a block, which began at `began` and has failed with `error`, is worth repeating because a node that was lost
/// meanwhile has reconnected. It waits for that while the network seems to be down, as during a router's daily reconnect.
pub(crate) async fn has_reconnected(cluster: &Cluster, error: &FanoutError, began: Instant) -> bool {
    let FanoutError::NoQuorum { errors, .. } = error else { return false };
    let is_lost = |error: &RpcError| matches!(error, RpcError::Unreachable { .. });
    let lost: Vec<NodeId> =
        errors.iter().filter(|(_, error)| is_lost(error)).map(|(node, _)| *node).collect();
    !lost.is_empty()
        && !errors.iter().any(|(_, error)| error.is_conflict())
        && began.elapsed() < TRANSFER_LIFETIME
        && cluster.pool().await_reconnect(&lost, began).await
}

/// Sends `message` (with `body`, unless empty) to every node of the write sets of `place`, and returns the replies
/// that were there when a quorum of each set had accepted.
///
/// If any node returns a conflict error before a quorum is reached, the whole write fails.
///
/// After a rejection, the remaining nodes get only a short time to reply, because the caller can retry with a higher stamp.
///
/// Dropping the future cancels the calls in flight. Nodes that were already called may have stored the write.
pub async fn write<M: Message>(
    cluster: &Arc<Cluster>,
    place: Hash,
    message: M,
    body: Bytes,
    judge: impl Fn(&M::Reply) -> Verdict,
) -> Result<Vec<M::Reply>, FanoutError<M::Reply>> {
    write_bounded(cluster, place, message, body, judge, None).await
}

/// As [`write()`], for a block and its reference. `late` bounds the memory held by calls that continue after the quorum.
pub async fn write_bounded<M: Message>(
    cluster: &Arc<Cluster>,
    place: Hash,
    message: M,
    body: Bytes,
    judge: impl Fn(&M::Reply) -> Verdict,
    late: Option<(&Arc<LateCalls>, &RowBytes)>,
) -> Result<Vec<M::Reply>, FanoutError<M::Reply>> {
    let (message, began) = (Arc::new(message), cluster.env().now());
    for tries in 1..=MAX_EPOCH_RETRIES {
        let layout = cluster.layout();
        let sets = layout.write_sets(layout.partition_of(&place)).map_err(|_| FanoutError::NoLayout)?;
        let mut tracker = Tracker::new(&sets, |size| cluster.write_quorum(size));
        let nodes: Vec<NodeId> = tracker.nodes().collect();
        let mut waiting = nodes.clone();
        let mut calls = start_all(cluster, layout.epoch, &nodes, &message, &body);
        let (mut accepted, mut rejected, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        let mut moves = Moves::default();
        while let Some((node, result)) = next_write(cluster, &mut calls, &nodes, rejected.is_empty()).await {
            waiting.retain(|other| *other != node);
            match result {
                Ok((reply, _)) if judge(&reply) == Verdict::Accept => {
                    tracker.ok(node);
                    accepted.push(reply);
                }
                Ok((reply, _)) => {
                    tracker.fail(node);
                    rejected.push(reply);
                }
                Err(error) => {
                    moves.note(cluster, node, &error).await;
                    tracker.fail(node);
                    let conflict = error.is_conflict();
                    errors.push((node, error));
                    if conflict {
                        let wanted = tracker.wanted();
                        return Err(FanoutError::NoQuorum { wanted, answered: accepted.len(), errors });
                    }
                }
            }
            match tracker.state() {
                QuorumState::Reached => {
                    finish_in_background(cluster, calls, waiting, body.len(), late);
                    return Ok(accepted);
                }
                QuorumState::Impossible => break,
                QuorumState::Pending if moves.newer => break,
                QuorumState::Pending => {}
            }
        }
        if !moves.newer && !rejected.is_empty() {
            return Err(FanoutError::Rejected { replies: rejected });
        }
        // A much later retry could arrive after a newer tombstone has been garbage collected, and resurrect the row. The reference of a block
        // would only be collected again.
        let lifetime = if late.is_some() { TRANSFER_LIFETIME } else { CALL_DEADLINE };
        let is_late = cluster.env().now().saturating_sub(began) > lifetime;
        if is_late || !moves.again(tries).await {
            let wanted = tracker.wanted();
            return Err(FanoutError::NoQuorum { wanted, answered: accepted.len(), errors });
        }
    }
    Err(FanoutError::LayoutMoving)
}

/// The next reply to a write. Returns `None` if no calls remain, or if `wait_for_all` is false and no node replies promptly.
pub(crate) async fn next_write<R>(
    cluster: &Cluster,
    calls: &mut FuturesUnordered<Call<R>>,
    nodes: &[NodeId],
    wait_for_all: bool,
) -> Option<(NodeId, Result<(R, Body), RpcError>)> {
    if wait_for_all {
        return calls.next().await;
    }
    // Doubled, because a write may take longer than the calls from which the hedge delay is estimated.
    tokio::time::timeout(2 * hedge_delay(cluster, nodes, Class::Small), calls.next()).await.ok().flatten()
}

/// Finishes the calls that the quorum did not wait for in the background. `bound` limits the memory that they hold for `nodes`.
pub(crate) fn finish_in_background<R: Send + 'static>(
    cluster: &Arc<Cluster>,
    mut calls: FuturesUnordered<Call<R>>,
    nodes: Vec<NodeId>,
    bytes: usize,
    bound: Option<(&Arc<LateCalls>, &RowBytes)>,
) {
    if calls.is_empty() {
        return;
    }
    match bound {
        None => {
            cluster.env().spawn("late replicas", async move { while calls.next().await.is_some() {} });
        }
        Some((late, reference)) => {
            let reference = Some(reference.clone());
            let late = late.clone().finish(cluster.clone(), calls, nodes, bytes, reference);
            cluster.env().spawn("late replicas", late);
        }
    }
}

/// The replies of a read quorum.
pub async fn read<M: Message>(
    cluster: &Arc<Cluster>,
    place: Hash,
    message: M,
) -> Result<Vec<(NodeId, M::Reply)>, FanoutError> {
    read_early(cluster, place, message).quorum().await
}

/// Starts a quorum read whose first reply can be used before the quorum is there.
pub fn read_early<M: Message>(cluster: &Arc<Cluster>, place: Hash, message: M) -> EarlyRead<M> {
    let (cluster, message) = (cluster.clone(), Arc::new(message));
    EarlyRead { cluster, place, message, excuse: |_| None, round: None, rounds: 0 }
}

/// A quorum read in progress. It advances only while one of its methods is awaited.
pub struct EarlyRead<M: Message> {
    cluster: Arc<Cluster>,
    place: Hash,
    message: Arc<M>,
    /// Maps an error to a substitute reply, if it should count as one.
    excuse: fn(&RpcError) -> Option<M::Reply>,
    round: Option<Round<M::Reply>>,
    rounds: usize,
}

/// One attempt under one layout.
struct Round<R> {
    epoch: u64,
    /// The nodes not yet called, nearest last.
    waiting: Vec<NodeId>,
    tracker: Tracker,
    wanted: usize,
    calls: FuturesUnordered<Call<R>>,
    asked: Vec<NodeId>,
    replies: Vec<(NodeId, R)>,
    errors: Vec<(NodeId, RpcError)>,
    moves: Moves,
    opened: Arc<OpenedReply>,
}

impl<M: Message> EarlyRead<M> {
    /// Counts an error as a reply if `excuse` returns a substitute reply for it.
    #[must_use]
    pub fn excusing(mut self, excuse: fn(&RpcError) -> Option<M::Reply>) -> Self {
        self.excuse = excuse;
        self
    }

    fn begin(&mut self) -> Result<&mut Round<M::Reply>, FanoutError> {
        let layout = self.cluster.layout();
        let partition = layout.partition_of(&self.place);
        let mut nodes = layout.read_set(partition).map_err(|_| FanoutError::NoLayout)?;
        let wanted = self.cluster.read_quorum(nodes.len());
        let tracker = Tracker::new(&[nodes.clone()], |_| wanted);
        self.cluster.order(&mut nodes);
        nodes.reverse();
        let mut round = Round {
            epoch: layout.epoch,
            waiting: nodes,
            tracker,
            wanted,
            calls: FuturesUnordered::new(),
            asked: Vec::new(),
            replies: Vec::new(),
            errors: Vec::new(),
            moves: Moves::default(),
            opened: Arc::default(),
        };
        for _ in 0..wanted {
            ask_next(&self.cluster, &self.message, &mut round);
        }
        self.rounds += 1;
        Ok(self.round.insert(round))
    }

    /// Waits until there are `enough` replies, or until a quorum is reached or has become impossible.
    async fn drive(&mut self, enough: usize) -> Result<(), FanoutError> {
        loop {
            if self.round.is_none() {
                self.begin()?;
            }
            let Some(round) = self.round.as_mut() else { continue };
            while round.replies.len() < enough
                && round.tracker.state() == QuorumState::Pending
                && !round.moves.newer
            {
                let Some((node, result)) = next_or_hedge(&self.cluster, &self.message, round).await else {
                    break;
                };
                let excused = result.map(|(reply, _)| reply).or_else(|e| (self.excuse)(&e).ok_or(e));
                match excused {
                    Ok(reply) => {
                        round.tracker.ok(node);
                        round.replies.push((node, reply));
                    }
                    Err(error) => {
                        round.moves.note(&self.cluster, node, &error).await;
                        round.tracker.fail(node);
                        round.errors.push((node, error));
                        ask_next(&self.cluster, &self.message, round);
                    }
                }
            }
            if round.replies.len() >= enough || round.tracker.state() == QuorumState::Reached {
                return Ok(());
            }
            if !round.moves.again(self.rounds).await {
                let errors = std::mem::take(&mut round.errors);
                return Err(FanoutError::NoQuorum {
                    wanted: round.wanted,
                    answered: round.replies.len(),
                    errors,
                });
            }
            if self.rounds >= MAX_EPOCH_RETRIES {
                return Err(FanoutError::LayoutMoving);
            }
            self.round = None;
        }
    }

    /// The first reply. It may be stale: only the merged replies of a quorum are authoritative.
    pub async fn first(&mut self) -> Result<(NodeId, &M::Reply), FanoutError> {
        self.drive(1).await?;
        let first = self.round.as_ref().and_then(|round| round.replies.first());
        first.map(|(node, reply)| (*node, reply)).ok_or(FanoutError::LayoutMoving)
    }

    /// The replies of a read quorum.
    pub async fn quorum(mut self) -> Result<Vec<(NodeId, M::Reply)>, FanoutError> {
        self.drive(usize::MAX).await?;
        Ok(self.round.map(|round| round.replies).unwrap_or_default())
    }
}

fn ask_next<M: Message>(cluster: &Arc<Cluster>, message: &Arc<M>, round: &mut Round<M::Reply>) {
    if let Some(node) = round.waiting.pop() {
        round.asked.push(node);
        round.calls.push(start(cluster, round.epoch, node, message, Some(round.opened.clone())));
    }
}

/// The next result. Sends a hedged request to one more node each time the hedge delay passes without one.
async fn next_or_hedge<M: Message>(
    cluster: &Arc<Cluster>,
    message: &Arc<M>,
    round: &mut Round<M::Reply>,
) -> Option<(NodeId, Result<(M::Reply, Body), RpcError>)> {
    loop {
        if round.waiting.is_empty() {
            return round.calls.next().await;
        }
        let hedge_delay = hedge_delay(cluster, &round.asked, M::CLASS);
        // Biased, so that a ready result wins over the timer. The timer cannot starve, because any result ends the wait.
        tokio::select! { biased;
            result = round.calls.next() => return result,
            () = tokio::time::sleep(hedge_delay) => {
                suspect_silent(cluster, &round.asked, &round.replies, &round.errors);
                ask_next(cluster, message, round);
            }
        }
    }
}

/// The longest hedge delay among the nodes called.
pub(crate) fn hedge_delay(cluster: &Cluster, asked: &[NodeId], class: Class) -> Duration {
    asked.iter().map(|node| cluster.hedge_delay(*node, class)).max().unwrap_or_default()
}

fn suspect_silent<R>(
    cluster: &Cluster,
    asked: &[NodeId],
    replies: &[(NodeId, R)],
    errors: &[(NodeId, RpcError)],
) {
    for node in asked {
        if !replies.iter().any(|(n, _)| n == node) && !errors.iter().any(|(n, _)| n == node) {
            cluster.suspect(*node);
        }
    }
}
