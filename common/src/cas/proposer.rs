//! The Paxos proposer, as a pure state machine: given the replies so far, it says what to do next. The caller sends the messages, waits,
//! draws random numbers and backs off.
//!
//! One [`Proposer`] runs one operation through all its attempts. A refused attempt is never resumed; the next one has a higher ballot.
//! Before the condition is evaluated again, the proposer resolves its earlier attempts ([`Lineage::outcome_of`]), so that an operation that
//! took effect is neither reported as failed nor applied twice. If they cannot be resolved, it reports an unknown outcome.
//!
//! The proposer relies on at-most-once delivery: a node that has refused a row will not accept it later from a duplicate message.
//!
//! A row is *settled* on a replica that received it from its writer, not from another replica. *Companion rows* are the other rows of
//! the same transaction. The *lineage* is the row's history of recently accepted writes.

use super::acceptor::{AcceptReply, Prepared};
use super::lineage::{AttemptOutcome, Lineage};
use super::row_stamp::RowStamp;
use super::token::IdempotencyToken;
use super::unacked::{ReplicaSets, UnackedWrite};
use crate::id::NodeId;
use crate::layout::{QuorumState, Tracker};
use crate::stamp::Stamp;

/// A replicated row, ordered by its stamp.
pub trait Stamped {
    fn stamp(&self) -> Stamp;
    fn merge_from(&mut self, other: Self);
}

/// The result of evaluating the condition on the merged row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Holds,
    Fails,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The attempt with this stamp took effect. A newer write may have replaced its row since.
    Written(Stamp),
    /// The condition failed on [`Proposer::row`]. No attempt took effect, and none ever will.
    Failed,
    /// An attempt may or may not have taken effect.
    Unknown,
}

/// What the caller must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Wait for more replies. Report a node that does not reply with [`Proposer::fail`].
    Wait,
    /// Evaluate the condition on [`Proposer::row`] and pass the result to [`Proposer::on_condition`]. The caller may delay this until the new
    /// row is ready.
    Evaluate,
    /// Send *accept* ([`Proposer::accept`]) to all nodes.
    Accept(Accept),
    /// Call [`Proposer::start`] immediately, with a ballot above [`Proposer::above`].
    Again,
    /// Back off for a random time, then call [`Proposer::start`] with a ballot above [`Proposer::above`].
    Restart,
    /// Too few nodes replied to form a quorum.
    NoQuorum,
    Finished(End),
}

/// Which row the *accept* message must carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Accept {
    /// The new row, stamped with the ballot.
    New,
    /// [`Proposer::row`], restamped with the ballot. The condition failed on this row, so it must be on a quorum before the failure is
    /// reported.
    Same,
    /// As `Same`, but the earlier attempt with this stamp took effect. That attempt's companion rows are sent too.
    Earlier(Stamp),
}

/// A node's reply to *prepare*.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Answer<V> {
    pub reply: Prepared,
    pub row: Option<V>,
    /// Used if there is no row: the highest stamp of a tombstone that may have been garbage collected.
    pub floor: Stamp,
    pub lineage: Lineage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Idle,
    Preparing,
    Evaluating { promised: bool },
    Accepting(Accept),
    Finished,
}

/// How often a read backs off for writers that keep changing the row, before it competes with them.
const MAX_READER_WAITS: u8 = 8;

/// The state of an operation that only reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Reader {
    last_unsettled: Option<RowStamp>,
    waits: u8,
}

impl Reader {
    /// Whether to leave the unsettled `row` to its writer for now. A promise would make that writer retry.
    fn waits_for(&mut self, row: RowStamp) -> bool {
        self.waits = self.waits.saturating_add(1);
        self.last_unsettled.replace(row) != Some(row) && self.waits <= MAX_READER_WAITS
    }
}

/// The state of one conditional write across all its attempts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposer<V> {
    /// Attempts whose row some node may hold.
    unacked: Vec<UnackedWrite>,
    /// The idempotency token of the client's request, which another proposer may already have executed.
    token: Option<IdempotencyToken>,
    /// The next attempt only writes back the row on which the condition failed, so its ballot must not carry the token.
    rewrite_only: bool,
    /// See [`Proposer::allow_reapply`].
    may_reapply: bool,
    reader: Option<Reader>,
    /// See [`Proposer::decided`].
    decided: Option<Stamp>,
    /// The ballot and the kind of the last *accept*.
    last_accept: Option<(Stamp, Accept)>,
    /// See [`Proposer::was_completed_by_other`].
    was_completed_by_other: bool,
    /// Ballots that replicas may have promised, but under which nothing was written.
    unused: Vec<Stamp>,
    above: Stamp,
    ballot: Stamp,
    /// Whether nodes may decline to promise. Cleared when a new row is sent, or when an attempt must be repeated to obtain promises.
    may_decline: bool,
    stage: Stage,
    sets: ReplicaSets,
    /// Counts the nodes that promised or accepted in the current phase.
    tracker: Tracker,
    refused: Vec<NodeId>,
    /// Each node's state of the row, and whether the row is settled on that node.
    replica_states: Vec<(NodeId, RowStamp, bool)>,
    row: Option<V>,
    row_stamp: RowStamp,
    lineage: Lineage,
}

const NO_ROW: RowStamp = RowStamp::Absent { floor: Stamp::ZERO };

impl<V: Stamped> Proposer<V> {
    /// Creates a proposer. If the operation retries an unconditional write that was refused, `unacked` describes that write, because
    /// some nodes may have stored it.
    pub fn new(unacked: Option<UnackedWrite>) -> Self {
        let unacked: Vec<UnackedWrite> =
            unacked.into_iter().filter(|unacked| !unacked.all_refused()).collect();
        let sets = ReplicaSets { sets: Vec::new(), version: 0 };
        Self {
            token: None,
            rewrite_only: false,
            may_reapply: false,
            reader: None,
            decided: None,
            last_accept: None,
            was_completed_by_other: false,
            unused: Vec::new(),
            above: unacked.first().map_or(Stamp::ZERO, |unacked| unacked.stamp),
            ballot: Stamp::ZERO,
            may_decline: unacked.is_empty(),
            stage: Stage::Idle,
            tracker: sets.tracker(),
            sets,
            refused: Vec::new(),
            replica_states: Vec::new(),
            row: None,
            row_stamp: NO_ROW,
            lineage: Lineage::default(),
            unacked,
        }
    }

    /// Creates a proposer for a read. Replicas must decline its prepares whenever they [may](Proposer::may_decline). It evaluates no
    /// condition, and ends with [`End::Failed`] once [`Proposer::row`] is decided.
    pub fn for_read() -> Self {
        Self { reader: Some(Reader::default()), ..Self::new(None) }
    }

    pub fn is_read(&self) -> bool {
        self.reader.is_some()
    }

    /// The stamp of the row that this operation has decided, or that a read has found settled. The caller should tell the replicas, so that
    /// each of them can prove it to later reads.
    pub fn decided(&self) -> Option<Stamp> {
        self.decided
    }

    /// Whether the operation has ended because another proposer built on its last rewrite. That proposer may have seen the row without its
    /// companion rows, so the caller must write those to a quorum before it reports the result.
    pub fn was_completed_by_other(&self) -> bool {
        self.was_completed_by_other
    }

    /// Sets the idempotency token of the client's request.
    pub fn set_token(&mut self, token: IdempotencyToken) {
        self.token = Some(token);
    }

    /// Allows the operation to be applied twice. If an earlier attempt cannot be resolved, the proposer then continues as if that
    /// attempt had no effect, instead of reporting an unknown outcome.
    pub fn allow_reapply(&mut self) {
        self.may_reapply = true;
    }

    /// Returns `ballot` in the form that the next attempt must use: normally with the idempotency token embedded.
    ///
    /// A token in a row's stamp means that this request took effect. It is therefore left out when the attempt only rewrites a row on
    /// which the condition failed.
    pub fn with_token(&self, ballot: Stamp) -> Stamp {
        self.token.filter(|_| !self.rewrite_only).map_or(ballot, |token| token.embed_in(ballot))
    }

    /// Requests a new attempt without backoff. `rewrite_only` means that it will only rewrite the existing row, so its ballot must
    /// not carry the idempotency token.
    fn retry_now(&mut self, rewrite_only: bool) -> Next {
        self.rewrite_only = rewrite_only;
        self.stage = Stage::Idle;
        Next::Again
    }

    /// Begins an attempt. The caller must then send *prepare* to all nodes of `sets`. `ballot` must exceed [`Proposer::above`] and be
    /// unique among all proposers.
    pub fn start(&mut self, ballot: Stamp, sets: ReplicaSets) {
        debug_assert!(ballot > self.above);
        self.was_completed_by_other = false;
        self.ballot = ballot;
        self.above = ballot;
        if !(self.is_read() && self.may_decline) {
            self.unused.push(ballot);
        }
        self.tracker = sets.tracker();
        self.sets = sets;
        self.refused.clear();
        self.replica_states.clear();
        (self.row, self.row_stamp, self.lineage) = (None, NO_ROW, Lineage::default());
        self.stage = Stage::Preparing;
    }

    /// The ballot of the current attempt, which is also the stamp of the row that it writes.
    pub fn ballot(&self) -> Stamp {
        self.ballot
    }

    /// The row's stamp according to the quorum, or the floor if there is no row. No version that the row has ever had is above it.
    pub fn row_stamp(&self) -> Stamp {
        self.row_stamp.stamp()
    }

    /// The stamp that the next ballot must exceed.
    pub fn above(&self) -> Stamp {
        self.above
    }

    /// Requires the next ballot to exceed `above` as well.
    pub fn raise(&mut self, above: Stamp) {
        self.above = self.above.max(above);
    }

    /// Whether a node whose row fails the condition may reply to *prepare* without promising.
    pub fn may_decline(&self) -> bool {
        self.may_decline
    }

    /// The merge of the rows that the nodes returned, or `None` if none of them has the row.
    pub fn row(&self) -> Option<&V> {
        self.row.as_ref()
    }

    /// The base (the row state on which the condition was evaluated) and the lineage to send with *accept*.
    pub fn accept(&self) -> (RowStamp, &Lineage) {
        (self.row_stamp, &self.lineage)
    }

    /// Whether some replica may hold the row of an earlier attempt. If so, a new attempt must not reuse that row's resources, such as
    /// its version id, because replicas clean them up when the row is replaced.
    pub fn has_sent_attempt(&self) -> bool {
        !self.unacked.is_empty()
    }

    /// Takes the ballots that may have been promised but were never used. The caller should release them when the operation ends; after
    /// a successful *accept* they no longer matter.
    ///
    /// This abandons the current attempt unless it has reached the accept phase, because a released ballot must never be used.
    pub fn take_unused(&mut self) -> Vec<Stamp> {
        if !matches!(self.stage, Stage::Accepting(_) | Stage::Finished) {
            self.stage = Stage::Idle;
        }
        std::mem::take(&mut self.unused)
    }

    /// Handles the reply of `node` to the *prepare* that carried `ballot`.
    pub fn on_prepare(&mut self, node: NodeId, ballot: Stamp, answer: Answer<V>) -> Next {
        if ballot != self.ballot || self.stage != Stage::Preparing {
            return Next::Wait;
        }
        let Answer { reply, row, floor, lineage } = answer;
        let (promised, settled) = match reply {
            Prepared::Refused { above } => return self.refused(node, above),
            Prepared::Promised { settled } => (true, settled),
            Prepared::Declined { settled } => (false, settled),
        };
        if self.replica_states.iter().any(|(other, _, _)| *other == node)
            || !self.tracker.nodes().any(|n| n == node)
        {
            return Next::Wait;
        }
        let row_stamp = row.as_ref().map_or(RowStamp::Absent { floor }, |row| RowStamp::Row(row.stamp()));
        self.replica_states.push((node, row_stamp, settled));
        self.row_stamp = self.row_stamp.merge(row_stamp);
        self.lineage.merge(&lineage);
        // A read may ignore a newer row on the other replicas. That row is on no quorum, so no client has been told of it.
        if self.is_read() && self.settled_quorum_state(row_stamp) == QuorumState::Reached {
            self.decided = row.as_ref().map(Stamped::stamp);
            (self.row, self.row_stamp) = (row, row_stamp);
            return self.finish(End::Failed);
        }
        match (&mut self.row, row) {
            (Some(ours), Some(theirs)) => ours.merge_from(theirs),
            (ours @ None, theirs) => *ours = theirs,
            (Some(_), None) => {}
        }
        if promised {
            self.tracker.ok(node);
        } else {
            self.tracker.fail(node);
        }
        self.check_prepare_quorum()
    }

    /// Decides whether the replies so far complete the prepare phase.
    fn check_prepare_quorum(&mut self) -> Next {
        match self.tracker.state() {
            QuorumState::Reached => self.on_promise_quorum(),
            QuorumState::Pending if self.is_settled() && self.has_declined_reply() => self.on_declined(),
            QuorumState::Pending => Next::Wait,
            QuorumState::Impossible if self.has_declined_reply() => {
                match self.settled_quorum_state(self.row_stamp) {
                    QuorumState::Reached => self.on_declined(),
                    QuorumState::Pending => Next::Wait,
                    QuorumState::Impossible => {
                        if self.reader.as_mut().is_some_and(|reader| reader.waits_for(self.row_stamp)) {
                            self.raise(self.row_stamp.stamp());
                            return self.restart();
                        }
                        self.may_decline = false;
                        self.stage = Stage::Idle;
                        Next::Again
                    }
                }
            }
            QuorumState::Impossible => self.quorum_missed(),
        }
    }

    /// Whether every node has replied or failed.
    fn all_replied_or_failed(&self) -> bool {
        let answered = self.tracker.done().count() + self.tracker.failed().count();
        answered == self.tracker.nodes().count()
    }

    /// Whether some node returned its state without promising.
    fn has_declined_reply(&self) -> bool {
        self.replica_states.iter().any(|(node, _, _)| !self.tracker.done().any(|done| done == *node))
    }

    /// Whether the merged row is settled on a write quorum. If so, that quorum also holds all its companion rows.
    pub fn is_settled(&self) -> bool {
        self.settled_quorum_state(self.row_stamp) == QuorumState::Reached
    }

    /// Whether a write quorum of each set holds `row` as settled, or whether outstanding replies could still form such a quorum.
    fn settled_quorum_state(&self, row: RowStamp) -> QuorumState {
        let mut tracker = self.tracker.fresh();
        for node in self.tracker.failed() {
            tracker.fail(node);
        }
        for (node, row_stamp, settled) in &self.replica_states {
            let same = match (row_stamp, row) {
                (RowStamp::Absent { .. }, RowStamp::Absent { .. }) => true,
                (ours, row) => *ours == row,
            };
            if same && *settled {
                tracker.ok(*node);
            } else {
                tracker.fail(*node);
            }
        }
        tracker.state()
    }

    /// Continues without a quorum of promises: the row is settled, and at least one node reports that the condition fails.
    fn on_declined(&mut self) -> Next {
        if let Some(stamp) = self.applied_by_other() {
            return self.finish(End::Written(stamp));
        }
        self.stage = Stage::Evaluating { promised: false };
        Next::Evaluate
    }

    /// Continues after a quorum has promised. Earlier attempts are resolved before the condition is evaluated.
    fn on_promise_quorum(&mut self) -> Next {
        if self.is_read() {
            return self.start_accept(Accept::Same);
        }
        if let Some(stamp) = self.applied_by_other() {
            return self.start_accept(Accept::Earlier(stamp));
        }
        let mut unknown = false;
        for unacked in &self.unacked {
            match self.lineage.outcome_of(unacked.stamp, self.row_stamp) {
                AttemptOutcome::NoEffect => {}
                AttemptOutcome::Unseen => unknown |= unacked.may_have_reached_quorum(&self.sets),
                AttemptOutcome::Unknown => unknown = true,
                AttemptOutcome::TookEffect => return self.start_accept(Accept::Earlier(unacked.stamp)),
            }
        }
        if unknown && !(self.may_reapply && self.all_replied_or_failed()) {
            // A node that has not replied yet may hold the missing part of the lineage.
            return if self.all_replied_or_failed() { self.finish(End::Unknown) } else { Next::Wait };
        }
        self.stage = Stage::Evaluating { promised: true };
        Next::Evaluate
    }

    /// Finds an attempt that took effect and carries this request's idempotency token, but was made by another proposer.
    fn applied_by_other(&self) -> Option<Stamp> {
        let token = self.token?;
        let row = matches!(self.row_stamp, RowStamp::Row(_)).then(|| self.row_stamp.stamp());
        let is_other = |stamp: &Stamp| {
            token.is_embedded_in(*stamp) && self.unacked.iter().all(|own| own.stamp != *stamp)
        };
        let took_effect =
            |stamp: &Stamp| self.lineage.outcome_of(*stamp, self.row_stamp) == AttemptOutcome::TookEffect;
        self.lineage.stamps().chain(row).find(|stamp| is_other(stamp) && took_effect(stamp))
    }

    /// Continues with the result of evaluating the condition on [`Proposer::row`].
    pub fn on_condition(&mut self, condition: Condition) -> Next {
        let Stage::Evaluating { promised } = self.stage else { return Next::Wait };
        let has_token = self.token.is_some_and(|token| token.is_embedded_in(self.ballot));
        match condition {
            Condition::Holds if promised && self.token.is_some() && !has_token => self.retry_now(false),
            Condition::Holds if promised => self.start_accept(Accept::New),
            Condition::Holds => {
                self.may_decline = false;
                self.stage = Stage::Idle;
                Next::Again
            }
            Condition::Fails if !promised => self.finish(End::Failed),
            // If a node may hold an earlier attempt, that attempt could still take effect. The failure is then final only after a higher
            // ballot has been accepted.
            Condition::Fails if self.unacked.is_empty() && self.is_settled() => self.finish(End::Failed),
            Condition::Fails if self.row.is_some() && has_token => self.retry_now(true),
            Condition::Fails if self.row.is_some() => self.start_accept(Accept::Same),
            // The row that the earlier attempt saw has since been deleted, and its tombstone garbage collected.
            Condition::Fails if self.has_sent_attempt() => self.finish(End::Unknown),
            // There is no row and no earlier attempt, so nothing needs to be written back.
            Condition::Fails => self.finish(End::Failed),
        }
    }

    /// Rewrites the current row under the ballot, whatever it holds, so that no lower write can take effect later. Ends immediately if
    /// there is no row.
    pub fn rewrite(&mut self) -> Next {
        match self.stage {
            Stage::Evaluating { promised: true } if self.row.is_some() => self.start_accept(Accept::Same),
            Stage::Evaluating { .. } => self.finish(End::Failed),
            _ => Next::Wait,
        }
    }

    fn start_accept(&mut self, kind: Accept) -> Next {
        if kind == Accept::New {
            self.unacked.push(UnackedWrite::new(self.ballot, self.sets.clone()));
            // Only a quorum of promises can resolve this attempt later.
            self.may_decline = false;
        } else if self.is_rewrite_decided(kind) {
            // Each further rewrite could be taken over again, by a reader that is nearer to the replicas.
            self.was_completed_by_other = true;
            return self.finish(self.end_of(kind));
        }
        self.last_accept = Some((self.ballot, kind));
        self.use_ballot();
        self.tracker = self.tracker.fresh();
        self.refused.clear();
        self.stage = Stage::Accepting(kind);
        Next::Accept(kind)
    }

    /// Whether the last *accept* was of this kind, and has led to a settled row.
    fn is_rewrite_decided(&self, kind: Accept) -> bool {
        self.last_accept.is_some_and(|(ballot, last)| {
            last == kind && self.lineage.outcome_of(ballot, self.row_stamp) == AttemptOutcome::TookEffect
        }) && self.is_settled()
    }

    fn end_of(&self, kind: Accept) -> End {
        match kind {
            Accept::New => End::Written(self.ballot),
            Accept::Earlier(stamp) => End::Written(stamp),
            Accept::Same => End::Failed,
        }
    }

    /// Records that something is written under the current ballot, whose promises must therefore never be released.
    pub fn use_ballot(&mut self) {
        self.unused.retain(|ballot| *ballot != self.ballot);
    }

    /// Handles the reply of `node` to the *accept* that carried `ballot`.
    pub fn on_accept(&mut self, node: NodeId, ballot: Stamp, reply: AcceptReply) -> Next {
        let Stage::Accepting(kind) = self.stage else { return Next::Wait };
        if ballot != self.ballot {
            return Next::Wait;
        }
        match reply {
            AcceptReply::Refused { above } => self.refused(node, above),
            AcceptReply::Accepted => {
                self.tracker.ok(node);
                if self.tracker.state() != QuorumState::Reached {
                    return Next::Wait;
                }
                self.decided = Some(self.ballot);
                self.finish(self.end_of(kind))
            }
        }
    }

    fn refused(&mut self, node: NodeId, above: Stamp) -> Next {
        self.raise(above);
        if !self.tracker.done().any(|done| done == node) {
            self.refused.push(node);
            self.not_stored_on(node);
        }
        self.fail(node)
    }

    /// Records that `node` will never store the new row that was sent under the current ballot, if one was.
    pub fn not_stored_on(&mut self, node: NodeId) {
        if let Some(unacked) = self.unacked.last_mut().filter(|unacked| unacked.stamp == self.ballot) {
            unacked.refused(node);
        }
    }

    /// Records that `node` failed to reply in the current phase.
    pub fn fail(&mut self, node: NodeId) -> Next {
        match self.stage {
            Stage::Preparing => {
                self.tracker.fail(node);
                self.check_prepare_quorum()
            }
            Stage::Accepting(_) => {
                self.tracker.fail(node);
                if self.tracker.state() != QuorumState::Impossible {
                    return Next::Wait;
                }
                self.quorum_missed()
            }
            Stage::Idle | Stage::Evaluating { .. } | Stage::Finished => Next::Wait,
        }
    }

    /// Ends an attempt that cannot reach a quorum. A higher ballot helps only if some node refused this one.
    fn quorum_missed(&mut self) -> Next {
        if self.refused.is_empty() {
            self.stage = Stage::Idle;
            return Next::NoQuorum;
        }
        self.restart()
    }

    /// Abandons the current attempt, for example because it was refused or the layout changed.
    pub fn restart(&mut self) -> Next {
        if self.stage == Stage::Finished {
            return Next::Wait;
        }
        self.unacked.retain(|unacked| !unacked.all_refused());
        // The competing proposer may decide the row, so a read checks it again before it asks for promises.
        self.may_decline |= self.is_read();
        self.stage = Stage::Idle;
        Next::Restart
    }

    fn finish(&mut self, end: End) -> Next {
        self.stage = Stage::Finished;
        Next::Finished(end)
    }
}
