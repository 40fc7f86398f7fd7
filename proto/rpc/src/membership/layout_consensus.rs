//! Paxos consensus on the next layout epoch: drives [`Proposer`] over the network, and announces the result to all nodes.
//!
//! Gateways propose when an operator applies, queues or skips a change. Each later phase of a layout change is a proposal too. Gateways make those
//! proposals if the cluster requires signed layouts, and storage nodes do otherwise. An interrupted proposer needs no cleanup: the next one finds
//! and completes any value that may have been decided. An unresponsive node is waited for only if no decision is possible without it.

use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::membership::Membership;
use crate::message::Message;
use crate::message::membership::{AcceptLayout, LearnLayout, PrepareLayout};
use crate::roster::signed::Decision;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::boxed;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    AcceptReply, ActiveLayout, Ballot, InvalidLayout, PrepareReply, Proposer, Step, may_advance,
};
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one call.
const DEADLINE: Duration = Duration::from_secs(10);
/// The limit on rounds lost to competing proposers.
const MAX_ROUNDS: u32 = 10;
/// Backoff between rounds. The pause is random below this bound, because other proposers may be retrying too.
const CONTENTION_BACKOFF: BackOff =
    BackOff { first: Duration::from_millis(200), longest: Duration::from_millis(3200) };
/// The limit on concurrent changes that [`Agreement::change`] rebases onto.
const MAX_REBASES: usize = 10;
/// How long the announcement of a decision waits for replies. Slower nodes receive it later.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// See [`Agreement::cap_ballot`].
const MAX_ROUND_STEP: u64 = 1 << 20;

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
    #[error(
        "the current layout cannot be signed until most storage nodes confirm it; bring them online, or remove lost machines with `hayloft remove`"
    )]
    Unsigned,
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::short).collect::<Vec<_>>().join(", ")
}

/// Fails an acceptor that is still behind, although `call_acceptors` has already sent it the preceding layout.
fn fail_if_behind(proposer: &mut Proposer, node: NodeId, step: Step) -> Step {
    if matches!(step, Step::SendLearn(_)) { proposer.fail(node) } else { step }
}

/// Counts the promises whose accepted layout has no valid signature. Such a layout is forged, was proposed by a gateway that has since been
/// removed, or predates required signatures. It is trusted if two nodes report it. If only one node does, the layout is ignored, provided that it
/// cannot have been chosen. It may have been chosen if that node and the `unknown` acceptors, which gave no promise, form a quorum. The node then
/// counts as failed.
fn count_unverified(
    proposer: &mut Proposer,
    promises: &[(NodeId, Ballot, ActiveLayout)],
    unknown: usize,
) -> Step {
    for (node, accepted, layout) in promises {
        let is_corroborated = promises.iter().any(|(other, _, same)| other != node && same == layout);
        let step = if is_corroborated || unknown == 0 || unknown + 1 < proposer.quorum() {
            let accepted = is_corroborated.then(|| (*accepted, layout.clone()));
            proposer.on_prepare(*node, proposer.ballot(), PrepareReply::Promise { accepted })
        } else {
            proposer.fail(*node)
        };
        if step != Step::Wait {
            return step;
        }
    }
    Step::Wait
}

/// Proposes layout changes.
#[derive(Clone)]
pub struct Agreement {
    pub(super) membership: Arc<Membership>,
}

type Call<R> = BoxFuture<'static, (NodeId, Result<R, RpcError>)>;

impl Agreement {
    pub fn new(membership: Arc<Membership>) -> Self {
        Self { membership }
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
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

    /// Whether the nodes' progress allows the next phase to begin.
    pub fn may_advance(&self, layout: &ActiveLayout, down: &BTreeSet<NodeId>, planted: PlantedBugs) -> bool {
        let mut layout = Cow::Borrowed(layout);
        if planted.has(PlantedBug::PhaseSkipsHolder) {
            let layout = layout.to_mut();
            layout.old.iter_mut().chain([&mut layout.current]).for_each(|layout| layout.shares.clear());
        }
        may_advance(&layout, &self.membership.progress(), down)
    }

    /// Commits the phase after that of `layout`, unless another proposal wins the epoch.
    #[boxed]
    pub async fn advance(&self, layout: &ActiveLayout) -> Result<(), AgreeError> {
        match self.agree(layout, layout.next_phase()?).await {
            Ok(ActiveLayout { epoch, phase, current, .. }) => {
                tracing::info!(
                    epoch,
                    version = current.version,
                    ?phase,
                    "the layout change entered its next phase"
                );
                Ok(())
            }
            Err(AgreeError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Commits `proposal` as the epoch after `before`, and announces it. Returns the resulting layout: `proposal`, or a later one that includes it.
    pub async fn agree(
        &self,
        before: &ActiveLayout,
        proposal: ActiveLayout,
    ) -> Result<ActiveLayout, AgreeError> {
        Box::pin(self.endorse()).await?;
        let env = self.cluster().env().clone();
        let mut proposer = Proposer::new(before.clone(), proposal, env.random_u64())?;
        for round in 0..MAX_ROUNDS {
            if round > 0 {
                tokio::time::sleep(CONTENTION_BACKOFF.random(round, env.random_u64())).await;
                proposer.restart(env.random_u64());
            }
            match self.run_round(&mut proposer).await {
                Step::Done { layout, won } => {
                    let trust = self.cluster().pool().trust();
                    let layout = if trust.gateway_key().is_some() {
                        trust.sign_layout(layout, Decision::Committed)
                    } else {
                        layout
                    };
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
    async fn run_round(&self, proposer: &mut Proposer) -> Step {
        {
            let mut highest = self.membership.highest_round.lock();
            *highest = (proposer.epoch(), proposer.ballot().round).max(*highest);
        }
        match self.prepare(proposer).await {
            Step::Accept => self.accept(proposer).await,
            step => step,
        }
    }

    async fn prepare(&self, proposer: &mut Proposer) -> Step {
        let (ballot, trust) = (proposer.ballot(), self.cluster().pool().trust());
        let prepare = PrepareLayout { epoch: proposer.epoch(), ballot };
        let mut calls =
            self.call_acceptors(proposer, prepare, |reply| matches!(reply, PrepareReply::Behind { .. }));
        let (mut unverified, mut unknown) = (Vec::new(), 0);
        while let Some((node, result)) = calls.next().await {
            unknown += usize::from(
                !matches!(result, Ok(PrepareReply::Promise { .. })) && trust.role_of(node).is_ok(),
            );
            let step = match result {
                Ok(PrepareReply::Promise { accepted: Some((accepted, layout)) })
                    if layout != *proposer.value()
                        && !trust.is_signed_layout(&layout, Decision::Proposed) =>
                {
                    unverified.push((node, accepted, layout));
                    continue;
                }
                Ok(PrepareReply::Promise { accepted: Some((_, layout)) })
                    if layout.epoch != proposer.epoch() =>
                {
                    proposer.fail(node)
                }
                Ok(PrepareReply::Decided(layout)) if !self.is_decision(proposer, &layout) => {
                    proposer.fail(node)
                }
                Ok(PrepareReply::Outbid { promised }) => proposer.on_prepare(
                    node,
                    ballot,
                    PrepareReply::Outbid { promised: self.cap_ballot(promised) },
                ),
                Ok(reply) => proposer.on_prepare(node, ballot, reply),
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "no response to a layout proposal");
                    proposer.fail(node)
                }
            };
            let step = fail_if_behind(proposer, node, step);
            if step != Step::Wait {
                return step;
            }
        }
        count_unverified(proposer, &unverified, unknown)
    }

    async fn accept(&self, proposer: &mut Proposer) -> Step {
        let (ballot, trust) = (proposer.ballot(), self.cluster().pool().trust());
        let accept =
            AcceptLayout { ballot, layout: trust.sign_layout(proposer.value().clone(), Decision::Proposed) };
        let mut calls =
            self.call_acceptors(proposer, accept, |reply| matches!(reply, AcceptReply::Behind { .. }));
        let mut refusal = None;
        while let Some((node, result)) = calls.next().await {
            let step = match result {
                Ok(AcceptReply::Decided(layout)) if !self.is_decision(proposer, &layout) => {
                    proposer.fail(node)
                }
                Ok(AcceptReply::Outbid { promised }) => proposer.on_accept(
                    node,
                    ballot,
                    AcceptReply::Outbid { promised: self.cap_ballot(promised) },
                ),
                // Count a rejection as one failed acceptor, so that a single node cannot veto the proposal.
                Ok(AcceptReply::Invalid { why }) => {
                    refusal = Some(Step::Invalid { node, why });
                    proposer.fail(node)
                }
                Ok(reply) => proposer.on_accept(node, ballot, reply),
                Err(_) => proposer.fail(node),
            };
            match fail_if_behind(proposer, node, step) {
                Step::Wait => {}
                step @ Step::Unreachable { .. } => return refusal.unwrap_or(step),
                step => return step,
            }
        }
        Step::Wait
    }

    fn is_decision(&self, proposer: &Proposer, layout: &ActiveLayout) -> bool {
        layout.epoch >= proposer.epoch() && self.cluster().verify(layout)
    }

    /// Caps a reported round at `MAX_ROUND_STEP` above this member's highest. A forged maximal ballot would block the epoch permanently.
    fn cap_ballot(&self, promised: Ballot) -> Ballot {
        let (_, highest) = *self.membership.highest_round.lock();
        Ballot { round: promised.round.min(highest.saturating_add(MAX_ROUND_STEP)), ..promised }
    }

    /// Calls all acceptors. An acceptor that lacks the layout preceding the proposal is sent that layout, and called again.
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
    #[boxed]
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
            let stragglers = async move { while calls.next().await.is_some() {} };
            self.cluster().env().spawn("layout announcement", stragglers);
        }
    }
}
