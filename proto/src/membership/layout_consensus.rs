//! Consensus on the next layout epoch: drives [`Proposer`] over the network, and announces the result to all nodes.
//!
//! Gateways propose when an operator applies, queues or skips a change, and storage nodes when a phase ends. An interrupted proposer needs no
//! cleanup: the next one finds and completes any value that may have been decided. An unresponsive node is waited for only if no decision is
//! possible without it.

use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::membership::Membership;
use crate::message::Message;
use crate::message::membership::{AcceptLayout, LearnLayout, PrepareLayout};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{AcceptReply, ActiveLayout, InvalidLayout, PrepareReply, Proposer, Step};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one call.
const DEADLINE: Duration = Duration::from_secs(10);
/// The limit on rounds lost to competing proposers.
const MAX_ROUNDS: u32 = 10;
/// Backoff between rounds. The pause is random below this bound, because other proposers may be retrying too.
const CONTENTION: BackOff =
    BackOff { first: Duration::from_millis(200), longest: Duration::from_millis(3200) };
/// The limit on concurrent changes that [`Agreement::change`] rebases onto.
const MAX_REBASES: usize = 10;
/// How long the announcement of a decision waits for replies. Slower nodes receive it later.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a layout was not agreed on.
#[derive(Debug, thiserror::Error)]
pub enum AgreeError {
    #[error(transparent)]
    Invalid(#[from] InvalidLayout),
    /// Another proposal won the epoch. This member has adopted it.
    #[error(
        "the layout was changed concurrently (version {} is now in force); review it with `hayloft layout show` and try again",
        layout.current.version
    )]
    Conflict { layout: Box<ActiveLayout> },
    /// The layout may still take effect: see [`Step::Unreachable`].
    #[error(
        "the layout change needs the agreement of nodes {}, which do not respond; bring them back online and try again",
        names(missing)
    )]
    Unreachable { missing: Vec<NodeId> },
    #[error("node {} rejected the layout: {why}", node.short())]
    Refused { node: NodeId, why: String },
    #[error("too many concurrent layout proposals; try again")]
    Contended,
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::short).collect::<Vec<_>>().join(", ")
}

/// A node that was sent the layout and is still behind counts as failed.
fn fail_if_behind(proposer: &mut Proposer, node: NodeId, step: Step) -> Step {
    if matches!(step, Step::SendLearn(_)) { proposer.fail(node) } else { step }
}

/// Proposes layout changes.
#[derive(Clone)]
pub struct Agreement {
    membership: Arc<Membership>,
}

type Call<R> = BoxFuture<'static, (NodeId, Result<R, RpcError>)>;

impl Agreement {
    pub fn new(membership: Arc<Membership>) -> Self {
        Self { membership }
    }

    fn cluster(&self) -> &Arc<Cluster> {
        self.membership.cluster()
    }

    /// Commits the result of applying `next` to the current layout. If a concurrent change wins, `next` is called again on the newer layout. An
    /// error from `next` aborts the change.
    pub async fn change<E: From<AgreeError>>(
        &self,
        next: impl Fn(&ActiveLayout) -> Result<ActiveLayout, E>,
    ) -> Result<ActiveLayout, E> {
        for _ in 0..MAX_REBASES {
            let before = self.cluster().layout();
            match self.agree(&before, next(&before)?).await {
                Err(AgreeError::Conflict { layout }) if self.cluster().layout().epoch >= layout.epoch => {}
                done => return done.map_err(E::from),
            }
        }
        Err(AgreeError::Contended.into())
    }

    /// Commits `wanted` as the epoch after `before`, and announces it. Returns the resulting layout: `wanted`, or a later one that includes it.
    pub async fn agree(
        &self,
        before: &ActiveLayout,
        wanted: ActiveLayout,
    ) -> Result<ActiveLayout, AgreeError> {
        let env = self.cluster().env().clone();
        let mut proposer = Proposer::new(before.clone(), wanted, env.random_u64())?;
        for round in 0..MAX_ROUNDS {
            if round > 0 {
                tokio::time::sleep(CONTENTION.random(round, env.random_u64())).await;
                proposer.restart(env.random_u64());
            }
            match self.one_round(&mut proposer).await {
                Step::Done { layout, won } => {
                    self.announce(before, &layout).await;
                    if won {
                        return Ok(layout);
                    }
                    return Err(AgreeError::Conflict { layout: Box::new(layout) });
                }
                Step::Unreachable { missing } => return Err(AgreeError::Unreachable { missing }),
                Step::Invalid { node, why } => return Err(AgreeError::Refused { node, why }),
                Step::Restart | Step::Wait | Step::Accept | Step::SendLearn(_) => {}
            }
        }
        Err(AgreeError::Contended)
    }

    /// Runs both phases once. Returns the step that ended the round.
    async fn one_round(&self, proposer: &mut Proposer) -> Step {
        let ballot = proposer.ballot();
        let prepare = PrepareLayout { epoch: proposer.epoch(), ballot };
        let is_behind = |reply: &PrepareReply| matches!(reply, PrepareReply::Behind { .. });
        let mut calls = self.call_acceptors(proposer, prepare, is_behind);
        let step = loop {
            let Some((node, result)) = calls.next().await else { return Step::Wait };
            let step = match result {
                Ok(reply) => proposer.on_prepare(node, ballot, reply),
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "no response to a layout proposal");
                    proposer.fail(node)
                }
            };
            let step = fail_if_behind(proposer, node, step);
            if step != Step::Wait {
                break step;
            }
        };
        if step != Step::Accept {
            return step;
        }
        let accept = AcceptLayout { ballot, layout: proposer.value().clone() };
        let mut calls =
            self.call_acceptors(proposer, accept, |reply| matches!(reply, AcceptReply::Behind { .. }));
        while let Some((node, result)) = calls.next().await {
            let step = match result {
                Ok(reply) => proposer.on_accept(node, ballot, reply),
                Err(_) => proposer.fail(node),
            };
            let step = fail_if_behind(proposer, node, step);
            if step != Step::Wait {
                return step;
            }
        }
        Step::Wait
    }

    /// Calls all acceptors. One that lacks the layout preceding the proposal is sent that layout, and called again.
    fn call_acceptors<M: Message>(
        &self,
        proposer: &Proposer,
        message: M,
        is_behind: impl Fn(&M::Reply) -> bool + Copy + Send + 'static,
    ) -> FuturesUnordered<Call<M::Reply>> {
        let message = Arc::new(message);
        let learn = Arc::new(LearnLayout { layout: proposer.committed().clone() });
        let call = |node: NodeId| -> Call<M::Reply> {
            let (cluster, message, learn) = (self.cluster().clone(), message.clone(), learn.clone());
            Box::pin(async move {
                let first = cluster.request(node, &*message, DEADLINE).await;
                if !first.as_ref().is_ok_and(is_behind) {
                    return (node, first);
                }
                if let Err(error) = cluster.request(node, &*learn, DEADLINE).await {
                    return (node, Err(error));
                }
                (node, cluster.request(node, &*message, DEADLINE).await)
            })
        };
        proposer.nodes().iter().copied().map(call).collect()
    }

    /// Announces a decision to all nodes. Slow nodes receive it in the background, or by gossip.
    pub async fn announce(&self, before: &ActiveLayout, agreed: &ActiveLayout) {
        self.cluster().learn(agreed.clone()).await;
        let peers = self.membership.peers().into_iter().map(|peer| peer.id);
        let nodes: BTreeSet<NodeId> =
            agreed.storage_nodes().into_iter().chain(before.storage_nodes()).chain(peers).collect();
        let learn = Arc::new(LearnLayout { layout: agreed.clone() });
        let send = |node: NodeId| {
            let (cluster, learn) = (self.cluster().clone(), learn.clone());
            async move { (node, cluster.request(node, &*learn, DEADLINE).await) }
        };
        let mut calls: FuturesUnordered<_> = nodes.into_iter().map(send).collect();
        let all = async {
            while let Some((node, result)) = calls.next().await {
                if let Err(error) = result {
                    tracing::info!(node = %node.short(), %error, "cannot send the new layout to a node; it will receive it by gossip");
                }
            }
        };
        if tokio::time::timeout(ANNOUNCE_TIMEOUT, all).await.is_err() {
            let rest = async move { while calls.next().await.is_some() {} };
            self.cluster().env().spawn("layout news", rest);
        }
    }
}
