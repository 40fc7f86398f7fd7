//! A storage node's Paxos acceptor for layout changes. Each epoch is decided by single-decree Paxos (Lamport, "Paxos Made Simple",
//! 2001), so that concurrent changes cannot split the cluster. The module does no I/O.
//!
//! At most one layout is committed for each epoch, provided that the caller makes the register durable before it replies and never loses
//! it. The previous epoch determines the acceptors ([`super::acceptors`]). The first epoch has no predefined acceptors, so two first
//! layouts without a common node can both be committed. [`LayoutRegister::learn`] reports that case as a conflict.

use super::active::ActiveLayout;
use super::error::InvalidLayout;
use crate::codec::Format;
use serde::{Deserialize, Serialize};

/// A Paxos ballot. Ballots are unique, because `proposer` is random for each attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    pub proposer: u64,
}

impl Ballot {
    /// Lower than any ballot that a proposer uses.
    pub const ZERO: Self = Self { round: 0, proposer: 0 };

    /// A ballot above this one. `proposer` must be random.
    pub fn next(self, proposer: u64) -> Self {
        Self { round: self.round.saturating_add(1), proposer }
    }
}

/// One storage node's Paxos acceptor state for the layout. It must be durable before any reply is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutRegister {
    committed: ActiveLayout,
    /// The highest ballot promised for the next epoch. Lower ballots are refused.
    promised: Ballot,
    /// The last value accepted for the next epoch.
    accepted: Option<(Ballot, ActiveLayout)>,
}

/// The answer to *prepare*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrepareReply {
    /// No lower ballot will be accepted. Carries the last accepted value, if any. A duplicate request is promised again.
    Promise { accepted: Option<(Ballot, ActiveLayout)> },
    /// A higher ballot was promised already: try again above it.
    Outbid { promised: Ballot },
    /// The epoch is already decided. Carries the committed layout.
    Decided(ActiveLayout),
    /// The node knows the layouts only up to `epoch`. Send it the committed layout, then retry.
    Behind { epoch: u64 },
}

/// The answer to *accept*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "values are few and short-lived, so boxing gains nothing")]
pub enum AcceptReply {
    /// The layout is accepted. It is committed once a quorum has accepted it.
    Accepted,
    /// A higher ballot was promised: try again above it.
    Outbid { promised: Ballot },
    /// The epoch is already decided. Carries the committed layout.
    Decided(ActiveLayout),
    /// The node knows the layouts only up to `epoch`. Send it the committed layout, then retry.
    Behind { epoch: u64 },
    /// The layout cannot follow the committed one.
    Invalid { why: String },
}

/// Why a committed layout from a peer cannot be adopted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LearnError {
    #[error(
        "two different layouts were committed for epoch {epoch} (ours {ours}, theirs {theirs}): two clusters \
         were set up separately with one rpc_secret; give one of them a different secret, or wipe its nodes"
    )]
    Conflict { epoch: u64, ours: crate::hash::Hash, theirs: crate::hash::Hash },
    #[error(
        "epoch {theirs} comes with layout version {version}, below ours ({ours_version} at epoch {ours})"
    )]
    Regress { ours: u64, ours_version: u64, theirs: u64, version: u64 },
    #[error(
        "the layout has 2^{theirs} partitions and this cluster has 2^{ours}: it belongs to another cluster"
    )]
    Partitions { ours: u8, theirs: u8 },
}

impl LayoutRegister {
    /// A register in which `committed` is in force: [`ActiveLayout::empty`] on a new node.
    pub fn new(committed: ActiveLayout) -> Self {
        Self { committed, promised: Ballot::ZERO, accepted: None }
    }

    /// The layout in force, as far as this node knows.
    pub fn committed(&self) -> &ActiveLayout {
        &self.committed
    }

    /// The highest ballot promised for the epoch after the committed one.
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// What was accepted for the epoch after the committed one; it may or may not get committed.
    pub fn accepted(&self) -> Option<&(Ballot, ActiveLayout)> {
        self.accepted.as_ref()
    }

    /// Handles *prepare* for `epoch`: promises to accept nothing below `ballot`, and returns the last accepted value.
    /// The register must be durable before the answer is sent.
    pub fn prepare(&mut self, epoch: u64, ballot: Ballot) -> PrepareReply {
        if epoch <= self.committed.epoch {
            return PrepareReply::Decided(self.committed.clone());
        }
        if self.committed.epoch.checked_add(1) != Some(epoch) {
            return PrepareReply::Behind { epoch: self.committed.epoch };
        }
        if ballot < self.promised {
            return PrepareReply::Outbid { promised: self.promised };
        }
        self.promised = ballot;
        PrepareReply::Promise { accepted: self.accepted.clone() }
    }

    /// Second phase: accepts `layout` for its epoch, unless a higher ballot was promised.
    /// The register must be durable before the answer is sent.
    pub fn accept(&mut self, ballot: Ballot, layout: &ActiveLayout) -> AcceptReply {
        if layout.epoch <= self.committed.epoch {
            return AcceptReply::Decided(self.committed.clone());
        }
        if self.committed.epoch.checked_add(1) != Some(layout.epoch) {
            return AcceptReply::Behind { epoch: self.committed.epoch };
        }
        if ballot < self.promised || ballot == Ballot::ZERO {
            return AcceptReply::Outbid { promised: self.promised };
        }
        if let Err(InvalidLayout(why)) = layout.check_follows(&self.committed) {
            return AcceptReply::Invalid { why };
        }
        self.promised = ballot;
        self.accepted = Some((ballot, layout.clone()));
        AcceptReply::Accepted
    }

    /// Takes the signature of `layout`, if that is the committed layout. Returns whether the register has changed.
    pub fn replace_signature(&mut self, layout: &ActiveLayout) -> bool {
        let is_new = self.committed == *layout && self.committed.signature.0 != layout.signature.0;
        if is_new {
            self.committed.signature = layout.signature.clone();
        }
        is_new
    }

    /// Adopts a layout that a peer or proposer reports as committed. Returns true if it is new, in which case the caller must persist the register.
    pub fn learn(&mut self, layout: &ActiveLayout) -> Result<bool, LearnError> {
        let ours = &self.committed;
        if layout.epoch < ours.epoch || layout == ours {
            return Ok(false);
        }
        // Epoch 0 only reflects local configuration, and was never agreed on.
        if layout.epoch == 0 {
            return Ok(false);
        }
        if layout.epoch == ours.epoch {
            let (ours, theirs) = (ours.digest(), layout.digest());
            return Err(LearnError::Conflict { epoch: layout.epoch, ours, theirs });
        }
        if layout.current.version < ours.current.version {
            return Err(LearnError::Regress {
                ours: ours.epoch,
                ours_version: ours.current.version,
                theirs: layout.epoch,
                version: layout.current.version,
            });
        }
        if !ours.is_empty() && layout.current.bits != ours.current.bits {
            return Err(LearnError::Partitions { ours: ours.current.bits, theirs: layout.current.bits });
        }
        *self = Self::new(layout.clone());
        Ok(true)
    }
}

impl Format for LayoutRegister {
    const NAME: &'static str = "layout register";
}
