//! Quorum reads with hedging: as many nodes as a read quorum needs are called, nearest first, and one more whenever one fails or is
//! slower than usual. No read waits for a timeout while enough other nodes reply.
//!
//! The nearest node sends its rows. The other nodes of the first calls may send a [`confirmation`] instead, if they are distant. It counts as
//! a reply once a full reply has the same rows; otherwise its node is called again. Every call after the first ones asks for a full reply, so
//! a read never depends on one node's rows.

use super::driver::{Attempt, Driver, Wait};
use super::error::QuorumError;
use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::message::Message;
use crate::message::confirmation::{self, Confirmation};
use crate::roster::row_keys::OpenedReply;
use crate::transport::body::Body;
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{QuorumState, Tracker};
use hayloft_common::times::CALL_DEADLINE;
use std::sync::Arc;

/// The replies of a read quorum.
pub async fn read<M: Message>(
    cluster: &Arc<Cluster>,
    placement_hash: Hash,
    message: M,
) -> Result<Vec<(NodeId, M::Reply)>, QuorumError> {
    read_early(cluster, placement_hash, message).quorum().await
}

/// The reply of the nearest node that answers. Only for data that the caller can verify.
pub async fn read_nearest<M: Message>(
    cluster: &Arc<Cluster>,
    placement_hash: Hash,
    message: M,
) -> Result<M::Reply, QuorumError> {
    let mut read = read_early(cluster, placement_hash, message);
    read.request.replies_needed = |_, _| 1;
    read.quorum().await?.pop().map(|(_, reply)| reply).ok_or(QuorumError::LayoutChanging)
}

/// Starts a quorum read whose first reply can be used before the quorum is reached.
pub fn read_early<M: Message>(cluster: &Arc<Cluster>, placement_hash: Hash, message: M) -> EarlyRead<M> {
    let request = Request {
        cluster: cluster.clone(),
        placement_hash,
        message: Arc::new(message),
        substitute: |_| None,
        replies_needed: Cluster::read_quorum,
    };
    EarlyRead { request, driver: Driver::for_read(cluster), round: None }
}

/// A quorum read in progress. It advances only while one of its methods is awaited.
pub struct EarlyRead<M: Message> {
    request: Request<M>,
    driver: Driver,
    round: Option<Round<M::Reply>>,
}

struct Request<M: Message> {
    cluster: Arc<Cluster>,
    placement_hash: Hash,
    message: Arc<M>,
    /// Maps an error to a reply, if it should count as one.
    substitute: fn(&RpcError) -> Option<M::Reply>,
    /// The quorum for a number of replicas.
    replies_needed: fn(&Cluster, usize) -> usize,
}

/// One attempt and its replies.
struct Round<R> {
    attempt: Attempt<Answer<R>>,
    /// The nodes not yet called, nearest last.
    untried: Vec<NodeId>,
    tracker: Tracker,
    replies: Vec<(NodeId, R)>,
    /// The full replies as they were sent.
    heads: Vec<Bytes>,
    /// The confirmations that wait for the first full reply.
    confirmations: Vec<(NodeId, Confirmation)>,
    opened: Arc<OpenedReply>,
}

enum Answer<R> {
    /// With its head, if the node has sent it in full.
    Full(R, Option<Bytes>),
    Confirmed(Confirmation),
}

impl<M: Message> EarlyRead<M> {
    /// Counts an error as a reply if `substitute` returns one for it.
    #[must_use]
    pub fn substituting(mut self, substitute: fn(&RpcError) -> Option<M::Reply>) -> Self {
        self.request.substitute = substitute;
        self
    }

    /// The first reply. It may be stale: only the merged replies of a quorum are authoritative.
    pub async fn first(&mut self) -> Result<(NodeId, &M::Reply), QuorumError> {
        self.collect(1).await?;
        let first = self.round.as_ref().and_then(|round| round.replies.first());
        first.map(|(node, reply)| (*node, reply)).ok_or(QuorumError::LayoutChanging)
    }

    /// The replies of a read quorum.
    pub async fn quorum(mut self) -> Result<Vec<(NodeId, M::Reply)>, QuorumError> {
        self.collect(usize::MAX).await?;
        Ok(self.round.map_or_default(|round| round.replies))
    }

    /// Waits until there are `min_replies` replies, or a quorum.
    async fn collect(&mut self, min_replies: usize) -> Result<(), QuorumError> {
        loop {
            let round = match &mut self.round {
                Some(round) => round,
                none => none.insert(self.request.begin(self.driver.attempt())?),
            };
            while round.replies.len() < min_replies
                && round.tracker.state() == QuorumState::Pending
                && !round.attempt.is_finished()
            {
                self.request.advance(round).await;
            }
            if round.replies.len() >= min_replies || round.tracker.state() == QuorumState::Reached {
                return Ok(());
            }
            if let Some(Round { attempt, tracker, .. }) = self.round.take() {
                self.driver.retry(attempt, tracker.wanted()).await?;
            }
        }
    }
}

impl<M: Message> Request<M> {
    fn begin(&self, attempt: Attempt<Answer<M::Reply>>) -> Result<Round<M::Reply>, QuorumError> {
        let layout = attempt.layout();
        let mut untried =
            layout.read_set(layout.partition_of(&self.placement_hash)).map_err(|_| QuorumError::NoLayout)?;
        let tracker =
            Tracker::new(std::slice::from_ref(&untried), |size| (self.replies_needed)(&self.cluster, size));
        self.cluster.order(&mut untried);
        untried.reverse();
        let (replies, heads, confirmations) = Default::default();
        let mut round =
            Round { attempt, untried, tracker, replies, heads, confirmations, opened: Arc::default() };
        for number in 0..round.tracker.wanted() {
            let Some(node) = round.untried.pop() else { break };
            let may_confirm =
                number > 0 && self.message.is_confirmable() && self.cluster.pool().is_distant(node);
            self.call(&mut round, node, may_confirm);
        }
        Ok(round)
    }

    fn call(&self, round: &mut Round<M::Reply>, node: NodeId, may_confirm: bool) {
        let (cluster, message, opened) = (self.cluster.clone(), self.message.clone(), round.opened.clone());
        let (epoch, substitute) = (round.attempt.layout().epoch, self.substitute);
        let call = async move {
            let (cluster, message, opened) = (&*cluster, &*message, &*opened);
            let request = cluster.encode(epoch, message)?;
            let request = if may_confirm { confirmation::permit(&request) } else { request };
            let decode = |(head, _): (Bytes, Body)| async move {
                Ok(match Confirmation::parse(&head).filter(|_| may_confirm) {
                    Some(confirmation) => Answer::Confirmed(confirmation),
                    None => {
                        Answer::Full(cluster.decode(node, message, &head, Some(opened)).await?, Some(head))
                    }
                })
            };
            cluster.call_with::<M, _, _>(node, request, Body::empty(), CALL_DEADLINE, decode).await
        };
        let or_substitute =
            move |error| substitute(&error).map(|reply| Answer::Full(reply, None)).ok_or(error);
        round.attempt.resume(node, Box::pin(async move { (node, call.await.or_else(or_substitute)) }));
    }

    /// Completes each waiting confirmation with the rows of a full reply, or calls its node again.
    fn resolve_confirmations(&self, round: &mut Round<M::Reply>) {
        for (node, confirmation) in std::mem::take(&mut round.confirmations) {
            let Some(head) = round.heads.iter().find_map(|head| confirmation.complete(head)) else {
                self.call(round, node, false);
                continue;
            };
            let (cluster, message, opened) =
                (self.cluster.clone(), self.message.clone(), round.opened.clone());
            let decode = async move {
                let reply = cluster.decode(node, &*message, &head, Some(&opened)).await;
                (node, reply.map(|reply| Answer::Full(reply, None)))
            };
            round.attempt.resume(node, Box::pin(decode));
        }
    }

    /// Counts the next result, or sends a hedged request if the hedge delay passes first.
    async fn advance(&self, round: &mut Round<M::Reply>) {
        let wait = if round.untried.is_empty() {
            Wait::UntilDeadline
        } else {
            Wait::For(round.attempt.hedge_delay(M::CLASS))
        };
        let needs_another = match round.attempt.next(wait).await {
            Some((node, Ok(Answer::Full(reply, head)))) => {
                round.tracker.ok(node);
                round.replies.push((node, reply));
                round.heads.extend(head);
                false
            }
            Some((node, Ok(Answer::Confirmed(confirmation)))) => {
                round.confirmations.push((node, confirmation));
                false
            }
            Some((node, Err(_))) => {
                round.tracker.fail(node);
                true
            }
            None => {
                round.attempt.pending().for_each(|node| self.cluster.suspect(node));
                true
            }
        };
        if needs_another && let Some(node) = round.untried.pop() {
            self.call(round, node, false);
        }
        if !round.replies.is_empty() {
            self.resolve_confirmations(round);
        }
    }
}
