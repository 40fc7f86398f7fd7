//! The Paxos proposer for layout changes, as a state machine that decides what to send next. The caller sends the messages, waits, draws
//! random numbers and backs off.
//!
//! ```text
//! prepare to all acceptors → quorum of promises → accept to all → quorum of accepts → committed: learn to all
//! ```
//! If an acceptor has already accepted a value, the proposer adopts it instead of its own. The wanted layout
//! then conflicts with it (as [`Step::Done`] reports) and must be recomputed.
//!
//! The acceptors of an epoch are the storage nodes of the previous epoch, and a majority of them decides. The previous layout is
//! committed, so all proposers use the same acceptors.
//!
//! A cluster's first layout has no previous epoch, so all nodes of the proposed layout must agree. If one of them has accepted another
//! proposal, the proposer adopts it and repeats both phases with the nodes of that proposal. Two first layouts that share a node are
//! therefore never both committed.

use super::active::ActiveLayout;
use super::error::InvalidLayout;
use super::quorum::{QuorumState, Tracker};
use super::register::{AcceptReply, Ballot, PrepareReply};
use crate::id::NodeId;

/// The nodes that decide an epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acceptors {
    pub nodes: Vec<NodeId>,
    /// How many of them must agree.
    pub quorum: usize,
}

/// The nodes that decide the epoch after `committed`, when `proposed` is proposed for it.
pub fn acceptors(committed: &ActiveLayout, proposed: &ActiveLayout) -> Acceptors {
    if committed.is_empty() {
        let nodes = proposed.storage_nodes();
        let quorum = nodes.len();
        return Acceptors { nodes, quorum };
    }
    let nodes = committed.storage_nodes();
    let quorum = nodes.len() / 2 + 1;
    Acceptors { nodes, quorum }
}

/// What the proposer's driver does next.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "values are few and short-lived, so boxing gains nothing")]
pub enum Step {
    /// Wait for more answers; a node that does not answer is reported with [`Proposer::fail`].
    Wait,
    /// Send *learn* with [`Proposer::committed`] to this node, then repeat the request to it.
    SendLearn(NodeId),
    /// Send *accept* with [`Proposer::ballot`] and [`Proposer::value`] to all [`Proposer::nodes`].
    Accept,
    /// Back off for a random time, call [`Proposer::restart`], and send *prepare* to all [`Proposer::nodes`].
    Restart,
    /// This layout is committed: send *learn* with it to every node. `won` is false if a concurrent proposal was committed instead.
    Done { layout: ActiveLayout, won: bool },
    /// Too few acceptors replied; `missing` lists those that did not. The wanted layout may still be committed later, if another
    /// proposer finds that a node has accepted it.
    Unreachable { missing: Vec<NodeId> },
    /// An acceptor rejected the layout as invalid.
    Invalid { node: NodeId, why: String },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Preparing,
    Accepting,
    Finished,
}

/// One proposal to commit a layout, including its retries.
#[derive(Clone, Debug)]
pub struct Proposer {
    committed: ActiveLayout,
    wanted: ActiveLayout,
    /// The value proposed in this round: the wanted layout, or one that an acceptor had already accepted.
    value: ActiveLayout,
    ballot: Ballot,
    /// The highest competing ballot seen.
    competing_ballot: Ballot,
    /// The highest accepted value that the promises of this round report.
    highest_accepted: Option<(Ballot, ActiveLayout)>,
    acceptors: Acceptors,
    tracker: Tracker,
    stage: Stage,
}

fn tracker(acceptors: &Acceptors) -> Tracker {
    Tracker::new(std::slice::from_ref(&acceptors.nodes), |_| acceptors.quorum)
}

impl Proposer {
    /// Proposes `wanted` for the epoch after `committed`. `random` must differ in every attempt of every
    /// proposer. *Prepare* is to be sent to all [`Proposer::nodes`] first.
    pub fn new(committed: ActiveLayout, wanted: ActiveLayout, random: u64) -> Result<Self, InvalidLayout> {
        wanted.check_follows(&committed)?;
        let acceptors = acceptors(&committed, &wanted);
        Ok(Self {
            ballot: Ballot::ZERO.next(random),
            competing_ballot: Ballot::ZERO,
            highest_accepted: None,
            tracker: tracker(&acceptors),
            acceptors,
            value: wanted.clone(),
            committed,
            wanted,
            stage: Stage::Preparing,
        })
    }

    /// The layout that the proposal follows.
    pub fn committed(&self) -> &ActiveLayout {
        &self.committed
    }

    /// The epoch to be decided.
    pub fn epoch(&self) -> u64 {
        self.wanted.epoch
    }

    /// The ballot of this round.
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// What *accept* carries in this round.
    pub fn value(&self) -> &ActiveLayout {
        &self.value
    }

    /// The nodes to ask in this round.
    pub fn nodes(&self) -> &[NodeId] {
        &self.acceptors.nodes
    }

    /// How many of [`Proposer::nodes`] must agree.
    pub fn quorum(&self) -> usize {
        self.acceptors.quorum
    }

    /// Starts the next round, above every ballot seen. `random` must be unique, as in [`Proposer::new`].
    pub fn restart(&mut self, random: u64) {
        self.ballot = self.ballot.max(self.competing_ballot).next(random);
        self.highest_accepted = None;
        if !self.committed.is_empty() {
            self.value = self.wanted.clone();
        }
        self.acceptors = acceptors(&self.committed, &self.value);
        self.stage = Stage::Preparing;
        self.tracker = tracker(&self.acceptors);
    }

    /// Handles the reply of `node` to the *prepare* that carried `ballot`.
    pub fn on_prepare(&mut self, node: NodeId, ballot: Ballot, reply: PrepareReply) -> Step {
        match reply {
            PrepareReply::Decided(layout) => self.decided(layout),
            _ if ballot != self.ballot || self.stage != Stage::Preparing => Step::Wait,
            PrepareReply::Behind { .. } => Step::SendLearn(node),
            PrepareReply::Outbid { promised } => self.outbid_by(node, promised),
            PrepareReply::Promise { accepted } => {
                if self.tracker.ok(node)
                    && let Some(accepted) = accepted
                    && self.highest_accepted.as_ref().is_none_or(|(highest, _)| *highest < accepted.0)
                {
                    self.highest_accepted = Some(accepted);
                }
                self.promised()
            }
        }
    }

    /// Starts the accept phase once a quorum has promised.
    fn promised(&mut self) -> Step {
        if self.tracker.state() != QuorumState::Reached {
            return self.wait_or_abort();
        }
        if let Some((_, highest_accepted)) = self.highest_accepted.take()
            && highest_accepted != self.value
        {
            self.value = highest_accepted;
            if self.committed.is_empty() {
                // The acceptors of a first layout are its own nodes, and this round did not contact all of them.
                self.stage = Stage::Finished;
                return Step::Restart;
            }
        }
        self.stage = Stage::Accepting;
        self.tracker = tracker(&self.acceptors);
        Step::Accept
    }

    /// Handles the reply of `node` to the *accept* that carried `ballot`.
    pub fn on_accept(&mut self, node: NodeId, ballot: Ballot, reply: AcceptReply) -> Step {
        match reply {
            AcceptReply::Decided(layout) => self.decided(layout),
            _ if ballot != self.ballot || self.stage != Stage::Accepting => Step::Wait,
            AcceptReply::Behind { .. } => Step::SendLearn(node),
            AcceptReply::Outbid { promised } => self.outbid_by(node, promised),
            AcceptReply::Invalid { why } => {
                self.stage = Stage::Finished;
                Step::Invalid { node, why }
            }
            AcceptReply::Accepted => {
                self.tracker.ok(node);
                if self.tracker.state() == QuorumState::Reached {
                    return self.decided(self.value.clone());
                }
                self.wait_or_abort()
            }
        }
    }

    /// Records that `node` did not answer the request of this round.
    pub fn fail(&mut self, node: NodeId) -> Step {
        if self.stage == Stage::Finished {
            return Step::Wait;
        }
        self.tracker.fail(node);
        self.wait_or_abort()
    }

    fn outbid_by(&mut self, node: NodeId, promised: Ballot) -> Step {
        self.competing_ballot = self.competing_ballot.max(promised);
        self.fail(node)
    }

    fn wait_or_abort(&mut self) -> Step {
        if self.tracker.state() != QuorumState::Impossible {
            return Step::Wait;
        }
        self.stage = Stage::Finished;
        if self.competing_ballot > self.ballot {
            return Step::Restart;
        }
        Step::Unreachable { missing: self.tracker.failed().collect() }
    }

    /// Handles a committed layout. Ends the proposal if the layout is for the proposed epoch or a later one.
    fn decided(&mut self, layout: ActiveLayout) -> Step {
        if layout.epoch < self.wanted.epoch {
            return Step::Wait;
        }
        self.stage = Stage::Finished;
        let won = layout.includes(&self.wanted);
        Step::Done { layout, won }
    }
}
