//! Conditional writes on the in-memory replicas. Each proposer phase is one message to all of them, and other tasks run before each step.

use super::State;
use async_trait::async_trait;
use hayloft_common::cas::{
    self, Answer, CasRow, Condition, End, IdempotencyToken, Lineage, Next, Proposer, ReplicaSets, RowStamp,
    Stamped as _, Wanted,
};
use hayloft_common::schema::ObjectRow;
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_common::times::PROMISE_MAX_AGE;
use hayloft_gateway_data::store::feed::Receipt;
use hayloft_gateway_data::store::{Conditional, ConditionalError, RefusedWrite, StoreError};
use hayloft_proto::message::cas::{AcceptRow, MarkDecided, PrepareRow, ReleasePromises};
use hayloft_proto::message::table::{ReadRow, RowBytes, WriteMode};
use hayloft_proto::quorum::cas::{CompanionRows, StepOutcome};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Attempts before a write fails with `Contended`.
const MAX_ATTEMPTS: u32 = 300;

pub(super) struct Operation {
    state: Arc<Mutex<State>>,
    clock: HybridClock,
    read: ReadRow,
    wanted: Wanted,
    proposer: Proposer<CasRow>,
    companion_writes: CompanionRows,
    /// The companion rows of the last rewrite.
    rewritten: Vec<RowBytes>,
    mark: Option<IdempotencyToken>,
    attempts: u32,
    /// The monotonic and the wall time of the last prepare phase.
    prepared_at: (Duration, u64),
    receipt: Option<Receipt>,
}

impl Operation {
    pub(super) fn new(
        state: Arc<Mutex<State>>,
        clock: HybridClock,
        (read, wanted): (ReadRow, Wanted),
        floor: Stamp,
        tried: Option<RefusedWrite>,
    ) -> Self {
        let companion_writes =
            CompanionRows::new(tried.as_ref().map(|tried| (tried.stamp, tried.companions.clone())));
        let mut proposer = Proposer::new(tried.and_then(|tried| tried.unacked_rows.into_iter().next()));
        proposer.raise(floor);
        Self {
            state,
            clock,
            read,
            wanted,
            proposer,
            companion_writes,
            mark: None,
            attempts: 0,
            prepared_at: (Duration::ZERO, 0),
            rewritten: Vec::new(),
            receipt: None,
        }
    }

    fn failed(&self, error: StoreError) -> ConditionalError {
        ConditionalError { error, maybe_written: self.proposer.has_sent_attempt() }
    }

    async fn drive(&mut self, mut next: Next) -> Result<StepOutcome, ConditionalError> {
        loop {
            tokio::task::yield_now().await;
            next = match next {
                Next::Evaluate => return Ok(StepOutcome::Row),
                Next::Finished(end) => {
                    if self.proposer.was_completed_by_other() && !self.rewritten.is_empty() {
                        self.state
                            .lock()
                            .write(WriteMode::Merge, self.rewritten.clone())
                            .map_err(|e| self.failed(e))?;
                    }
                    self.release(end);
                    self.mark_decided();
                    return Ok(StepOutcome::Finished(end));
                }
                Next::Again => self.send_prepare()?,
                Next::Restart => {
                    self.pause().await?;
                    Next::Again
                }
                Next::Accept(what) => {
                    let (row, ballot) = (self.proposer.row().unwrap(), self.proposer.ballot());
                    let rows = self.companion_writes.for_rewrite(
                        row,
                        what,
                        ballot,
                        self.proposer.has_sent_attempt(),
                    );
                    self.rewritten = rows[1..].to_vec();
                    self.accept(rows, Vec::new())?
                }
                Next::Wait | Next::NoQuorum => {
                    return Err(self.failed(StoreError::Unavailable("too few replicas answer".into())));
                }
            };
        }
    }

    /// Backs off by yielding a random number of times, more with each attempt.
    async fn pause(&mut self) -> Result<(), ConditionalError> {
        self.attempts += 1;
        if self.attempts > MAX_ATTEMPTS {
            return Err(self.failed(StoreError::Contended));
        }
        let turns = self.state.lock().random() % (1 << self.attempts.min(7));
        for _ in 0..turns {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// The step after the condition was evaluated. Promises that are too old by either clock are not used.
    fn on_condition(&mut self, condition: Condition) -> Next {
        let (env, (monotonic, wall_ms)) = (self.clock.env(), self.prepared_at);
        let wall = Duration::from_millis(env.wall_millis().saturating_sub(wall_ms));
        if env.now().saturating_sub(monotonic).max(wall) > PROMISE_MAX_AGE {
            self.proposer.restart();
            return Next::Again;
        }
        self.proposer.on_condition(condition)
    }

    /// Runs the prepare phase of a new attempt.
    fn send_prepare(&mut self) -> Result<Next, ConditionalError> {
        let state = self.state.clone();
        let mut state = state.lock();
        self.prepared_at = (self.clock.env().now(), self.clock.env().wall_millis());
        let ballot = cas::ballot(self.clock.above(self.proposer.above()));
        let ballot = self.mark.map_or(ballot, |mark| mark.embed_in(ballot));
        let sets = ReplicaSets { sets: vec![state.nodes()], version: 1 };
        self.proposer.start(ballot, sets);
        let wanted = if self.proposer.may_decline() { self.wanted.clone() } else { Wanted::Anything };
        let message = PrepareRow { row: self.read.clone(), ballot, wanted };
        let sent = state.send("prepare", move |replica| replica.prepare(&message));
        let (mut next, mut companion_writes) = (Next::Wait, Vec::new());
        for (node, reply) in sent.map_err(|e| self.failed(e))? {
            let row = reply.row.and_then(|row| CasRow::decode(self.read.table, &row).unwrap());
            companion_writes.extend(row.as_ref().map(|row| (row.stamp(), reply.companion_rows)));
            let answer = Answer { reply: reply.reply, row, floor: reply.floor, lineage: reply.lineage };
            next = self.proposer.on_prepare(State::id(node), ballot, answer);
            if next != Next::Wait {
                self.build_on(&mut state, companion_writes, next == Next::Evaluate)?;
                return Ok(next);
            }
        }
        Ok(self.fail_silent_nodes(&state, next))
    }

    /// Writes the companion rows of a row that may be on only a minority of the replicas to a quorum.
    fn build_on(
        &mut self,
        state: &mut State,
        reported: Vec<(Stamp, Vec<RowBytes>)>,
        will_evaluate: bool,
    ) -> Result<(), ConditionalError> {
        let Some(row) = self.proposer.row().filter(|_| !self.proposer.is_settled()) else {
            self.companion_writes.build_on_settled();
            return Ok(());
        };
        let rows = self.companion_writes.build_on(row, reported, self.proposer.ballot());
        if !rows.is_empty() && will_evaluate {
            self.proposer.use_ballot();
            state.write(WriteMode::Merge, rows).map_err(|e| self.failed(e))?;
        }
        Ok(())
    }

    /// Runs the accept phase.
    fn accept(&mut self, rows: Vec<RowBytes>, events: Vec<RowBytes>) -> Result<Next, ConditionalError> {
        let state = self.state.clone();
        let mut state = state.lock();
        let ballot = self.proposer.ballot();
        let (base, lineage) = self.proposer.accept();
        let message = AcceptRow {
            ballot,
            base,
            lineage: lineage.clone(),
            rows,
            events,
            is_for_read: self.proposer.is_read(),
        };
        let shard = self.read.partition_key.clone();
        let sent = state.send("accept", move |replica| (replica.accept(&message), replica.marks(&shard)));
        let (mut next, mut receipt, mut refusal) = (Next::Wait, Receipt::default(), None);
        for (node, (reply, marks)) in sent.map_err(|e| self.failed(e))? {
            let Ok(reply) = reply.map_err(|error| refusal = Some(error)) else {
                self.proposer.not_stored_on(State::id(node));
                continue;
            };
            if reply == cas::AcceptReply::Accepted {
                receipt.add(marks);
            }
            next = self.proposer.on_accept(State::id(node), ballot, reply);
            self.receipt = matches!(next, Next::Finished(_)).then_some(receipt);
            if next != Next::Wait {
                return Ok(next);
            }
        }
        match (self.fail_silent_nodes(&state, next), refusal) {
            (Next::NoQuorum, Some(error)) => {
                self.proposer.restart();
                Err(self.failed(error))
            }
            (next, _) => Ok(next),
        }
    }

    /// Reports the replicas that have not replied as failed.
    fn fail_silent_nodes(&mut self, state: &State, mut next: Next) -> Next {
        for node in state.nodes() {
            if next == Next::Wait {
                next = self.proposer.fail(node);
            }
        }
        next
    }

    /// Tells the live replicas of the decision. One that is stale may miss it.
    fn mark_decided(&self) {
        let Some(mark) = self.proposer.decided().and_then(|stamp| MarkDecided::new(&self.read, stamp)) else {
            return;
        };
        let state = self.state.lock();
        for replica in state.replicas.iter().filter(|replica| !replica.dead && replica.late.is_empty()) {
            replica.mark_decided(&mark);
        }
    }

    fn release(&mut self, end: End) {
        let ballots = self.proposer.take_unused();
        if !ballots.is_empty() && !matches!(end, End::Written(_)) {
            let release = ReleasePromises { row: self.read.clone(), ballots };
            let state = self.state.lock();
            state.replicas.iter().filter(|r| !r.dead).for_each(|replica| replica.release(&release));
        }
    }
}

#[async_trait]
impl Conditional for Operation {
    fn row(&self) -> Option<&CasRow> {
        self.proposer.row()
    }

    fn stamp(&self) -> Stamp {
        self.proposer.ballot()
    }

    fn row_stamp(&self) -> Stamp {
        self.proposer.row_stamp()
    }

    fn has_sent_attempt(&self) -> bool {
        self.proposer.has_sent_attempt()
    }

    fn set_compensating_rows(&mut self, rows: Vec<ObjectRow>) {
        self.companion_writes.set_compensating_rows(rows);
    }

    fn allow_reapply(&mut self) {
        self.proposer.allow_reapply();
    }

    fn set_token(&mut self, token: IdempotencyToken) {
        self.mark = Some(token);
        self.proposer.set_token(token);
    }

    async fn prepare(&mut self) -> Result<StepOutcome, ConditionalError> {
        self.drive(Next::Again).await
    }

    async fn read(&mut self) -> Result<(RowStamp, Lineage), ConditionalError> {
        (self.proposer, self.wanted) = (Proposer::for_read(), Wanted::Never);
        self.prepare().await?;
        let (row, lineage) = self.proposer.accept();
        Ok((row, lineage.clone()))
    }

    fn receipt(&self) -> Option<Receipt> {
        self.receipt
    }

    async fn write(
        &mut self,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<StepOutcome, ConditionalError> {
        tokio::task::yield_now().await;
        assert_eq!(CasRow::decode(rows[0].table, &rows[0].bytes).unwrap().unwrap().stamp(), self.stamp());
        let next = match self.on_condition(Condition::Holds) {
            Next::Accept(_) => {
                let rows = self.companion_writes.write(self.stamp(), rows);
                self.accept(rows, events)?
            }
            next => next,
        };
        self.drive(next).await
    }

    async fn fail(&mut self) -> Result<StepOutcome, ConditionalError> {
        let next = self.on_condition(Condition::Fails);
        self.drive(next).await
    }
}
