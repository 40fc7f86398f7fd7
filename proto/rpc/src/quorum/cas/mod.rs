//! Runs conditional writes against the storage nodes. This module drives a Paxos [`Proposer`] over the network, as [`crate::quorum::write`] does
//! for plain (unconditional) writes. Plain writes of rows that also support conditional writes go through [`put()`].
//!
//! ```text
//! let mut operation = Operation::new(…);
//! let mut outcome = operation.prepare().await?;             // one round trip; may overlap the upload of the data
//! while outcome == StepOutcome::Row {
//!     outcome = if holds(operation.row()) {
//!         operation.write(rows, events).await?              // one round trip
//!     } else {
//!         operation.fail().await?                           // one round trip at most
//!     };
//! }
//! ```
//!
//! Both phases of an attempt run at one layout epoch, and quorums are counted over that epoch's replica sets. During a layout change,
//! every set must provide a quorum. If another proposer or a plain write intervenes, the next attempt starts after a random backoff, and
//! the caller evaluates the condition again on the row that it finds. An operation can be dropped at any point without cleanup.
//!
//! For objects, the gateway runs this loop in `gateway/data/src/rows/conditional.rs`.

mod companions;
mod put;
mod with_block;

pub use companions::CompanionRows;
pub use put::{Put, RefusedWrite, put, put_with_block};
pub use with_block::{SingleBlockWrite, await_quorum};

use crate::cluster::Cluster;
use crate::error::{RemoteCode, RpcError};
use crate::message::Message;
use crate::message::cas::{AcceptRow, MarkDecided, PrepareRow, ReleasePromises};
use crate::message::table::{ReadRow, RowBytes, WriteMode, WriteRows, WriteRowsReply};
use crate::quorum::driver::{Attempt, Driver, Wait};
use crate::quorum::error::QuorumError;
use crate::quorum::feed::Receipt;
use crate::quorum::writes::{self, Verdict};
use bytes::Bytes;
use hayloft_common::cas::{
    self, Accept, Answer, CasRow, Condition, End, IdempotencyToken, Lineage, Next, Prepared, Proposer,
    ReplicaSets, RowStamp, Stamped as _, Wanted,
};
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, QuorumState, Tracker, write_quorum};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{ObjectRow, placement_hash_of};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_common::times::{CONDITIONAL_STEP, PROMISE_MAX_AGE};
use std::sync::Arc;
use std::time::Duration;

/// Backoff after a conflict with another writer. The pause is random, below a bound that grows with each conflict.
const CONTENTION_BACKOFF: BackOff =
    BackOff { first: Duration::from_millis(5), longest: Duration::from_millis(320) };
const MAX_REWRITES: usize = 3;
/// How long a quorum of promises waits for another replica, which may know the outcome of an earlier attempt. It is well above the hedge
/// delay, because giving up can leave the client with an unknown outcome.
const LINEAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of the calls that follow an operation, for which nobody waits.
const NOTIFY_DEADLINE: Duration = Duration::from_secs(5);

/// An operation failed without reaching a decision.
#[derive(Debug, thiserror::Error)]
#[error("{why}{}", if *maybe_written { " (the write may have taken effect)" } else { "" })]
pub struct CasError {
    pub why: CasCause,
    /// If true, some node may hold the row, so the write may have taken effect or may do so later. If false, it never will.
    pub maybe_written: bool,
}

/// The cause of a [`CasError`].
#[derive(Debug, thiserror::Error)]
pub enum CasCause {
    #[error(transparent)]
    Nodes(#[from] QuorumError),
    #[error("write conflict: too many concurrent writes to the same row; try again")]
    Contended,
    #[error("the row cannot be written conditionally: {0}")]
    Row(String),
}

/// The result of one step of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The caller must evaluate the condition on [`Operation::row`].
    Row,
    /// The operation has ended.
    Finished(End),
}

/// One conditional write, across all its attempts.
pub struct Operation {
    cluster: Arc<Cluster>,
    clock: HybridClock,
    read: ReadRow,
    wanted: Wanted,
    proposer: Proposer<CasRow>,
    /// The layout of the current attempt.
    layout: Arc<ActiveLayout>,
    nodes: Vec<NodeId>,
    prepared_at: Duration,
    prepared_ms: u64,
    companion_rows: CompanionRows,
    /// The companion rows of the last rewrite.
    rewritten: Vec<RowBytes>,
    receipt: Option<Receipt>,
    backoffs: u32,
    /// The driver of the current step. Its retries need no time limit, because each retry begins by reading the row again.
    driver: Driver,
    /// The deadline of this step, after which a conflict is no longer retried.
    deadline: Duration,
}

impl Operation {
    /// Creates an operation on the row that `read` names.
    ///
    /// `wanted` is the part of the condition that replicas can check locally, so that a failing condition does not invalidate other
    /// proposers' ballots. `refused` is the outdated plain write that this operation continues, if any.
    pub fn new(
        cluster: &Arc<Cluster>,
        clock: &HybridClock,
        read: ReadRow,
        wanted: Wanted,
        refused: Option<RefusedWrite>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            clock: clock.clone(),
            read,
            wanted,
            companion_rows: CompanionRows::new(
                refused.as_ref().map(|refused| (refused.stamp, refused.companions.clone())),
            ),
            proposer: Proposer::new(refused.and_then(|refused| refused.unacked_rows.into_iter().next())),
            rewritten: Vec::new(),
            receipt: None,
            layout: cluster.layout(),
            nodes: Vec::new(),
            prepared_at: Duration::ZERO,
            prepared_ms: 0,
            backoffs: 0,
            driver: Driver::for_read(cluster),
            deadline: Duration::ZERO,
        }
    }

    /// The row as a quorum holds it, tombstones included. Valid once a prepare phase has completed.
    pub fn row(&self) -> Option<&CasRow> {
        self.proposer.row()
    }

    /// The ballot of the current attempt. The new row must carry it as its stamp.
    pub fn stamp(&self) -> Stamp {
        self.proposer.ballot()
    }

    /// See [`Proposer::row_stamp`].
    pub fn row_stamp(&self) -> Stamp {
        self.proposer.row_stamp()
    }

    /// Requires the new row's stamp to exceed `floor`. Call this before [`Operation::prepare`].
    pub fn raise_floor(&mut self, floor: Stamp) {
        self.proposer.raise(floor);
    }

    /// Sets the idempotency token. If a request with this token has already taken effect, the operation reports that success instead of
    /// applying the write again. Call this before [`Operation::prepare`].
    pub fn set_token(&mut self, token: IdempotencyToken) {
        self.proposer.set_token(token);
    }

    /// See [`Proposer::allow_reapply`].
    pub fn allow_reapply(&mut self) {
        self.proposer.allow_reapply();
    }

    /// Sets the compensating rows to write if the condition fails after an attempt was sent, because a node may have stored that
    /// attempt's companion rows. They must be in the same partition, and replace those of any previous call.
    pub fn set_compensating_rows(&mut self, rows: Vec<ObjectRow>) {
        self.companion_rows.set_compensating_rows(rows);
    }

    /// Whether some node may hold the row of an earlier attempt. That node may have started to garbage collect the attempt's version, so
    /// the next attempt needs a new version id.
    pub fn has_sent_attempt(&self) -> bool {
        self.proposer.has_sent_attempt()
    }

    /// The change feed watermarks from the accept phase that ended the operation, if one did. That phase's ballot is [`Operation::stamp`].
    pub fn receipt(&self) -> Option<Receipt> {
        self.receipt
    }

    /// Runs the prepare phase, which reads the current row. One round trip.
    pub async fn prepare(&mut self) -> Result<StepOutcome, CasError> {
        self.begin_step();
        self.drive(Next::Again).await
    }

    /// Runs the operation as a read, after which [`Operation::row`] is decided. Returns that row's state and lineage. One round trip if some row
    /// is settled. Otherwise it waits for the row's writer, and then finishes the decision itself.
    pub async fn read(&mut self) -> Result<(RowStamp, Lineage), CasError> {
        (self.proposer, self.wanted) = (Proposer::for_read(), Wanted::Never);
        self.prepare().await?;
        let (row, lineage) = self.proposer.accept();
        Ok((row, lineage.clone()))
    }

    /// Commits `rows` in one transaction, after the caller has found that the condition holds. One round trip.
    ///
    /// The first row is the target and must be stamped with [`Operation::stamp`]. The others are companion rows in the same partition,
    /// which replicas merge. Returns [`StepOutcome::Row`] if another write intervened.
    pub async fn write(
        &mut self,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<StepOutcome, CasError> {
        self.begin_step();
        let first = rows.first().map(|row| CasRow::decode(row.table, &row.bytes));
        match first {
            Some(Ok(Some(row))) if row.stamp() == self.stamp() => {}
            Some(Err(error)) => return Err(self.failed(CasCause::Row(error.to_string()))),
            _ => return Err(self.failed(CasCause::Row("the row does not belong to this attempt".into()))),
        }
        if self.promises_expired() {
            self.proposer.restart();
            return self.drive(Next::Again).await;
        }
        let next = match self.proposer.on_condition(Condition::Holds) {
            Next::Accept(_) => {
                let rows = self.companion_rows.write(self.stamp(), rows);
                self.accept(rows, events).await?
            }
            other => other,
        };
        self.drive(next).await
    }

    /// Makes a failed condition final. This takes no message if the row is settled on a quorum, and otherwise one round trip to rewrite
    /// it. Returns [`StepOutcome::Row`] if another write intervened.
    pub async fn fail(&mut self) -> Result<StepOutcome, CasError> {
        self.begin_step();
        let next = if self.promises_expired() {
            self.proposer.restart();
            Next::Again
        } else {
            self.proposer.on_condition(Condition::Fails)
        };
        self.drive(next).await
    }

    /// Whether the promises are too old to use. Both clocks are checked, because the monotonic one may stop while a machine is
    /// suspended.
    fn promises_expired(&self) -> bool {
        let env = self.cluster.env();
        let wall = Duration::from_millis(env.wall_millis().saturating_sub(self.prepared_ms));
        env.now().saturating_sub(self.prepared_at).max(wall) > PROMISE_MAX_AGE
    }

    /// Rewrites the current row under the ballot, whatever it holds.
    async fn rewrite(&mut self) -> Result<StepOutcome, CasError> {
        self.begin_step();
        let next = self.proposer.rewrite();
        self.drive(next).await
    }

    /// Starts a step: one call of `prepare`, `write`, `fail` or `rewrite`.
    fn begin_step(&mut self) {
        self.deadline = self.cluster.env().now() + CONDITIONAL_STEP;
        // `backoffs` is not reset: every conflict leads to a new step, and the backoff must keep growing across them.
        self.driver = Driver::for_read(&self.cluster);
    }

    fn failed(&self, why: impl Into<CasCause>) -> CasError {
        CasError { why: why.into(), maybe_written: self.proposer.has_sent_attempt() }
    }

    /// Follows the proposer's instructions until the operation ends or the caller must evaluate the condition.
    async fn drive(&mut self, mut next: Next) -> Result<StepOutcome, CasError> {
        loop {
            next = match next {
                Next::Evaluate => return Ok(StepOutcome::Row),
                Next::Finished(end) => {
                    if self.proposer.was_completed_by_other() {
                        self.merge(self.rewritten.clone()).await?;
                    } else if matches!(end, End::Written(_)) {
                        // The unused ballots are all below the stored row, so their promises need no release.
                        self.proposer.take_unused();
                    }
                    self.release();
                    if let Some(mark) =
                        self.proposer.decided().and_then(|stamp| MarkDecided::new(&self.read, stamp))
                    {
                        self.notify_replicas(mark);
                    }
                    return Ok(StepOutcome::Finished(end));
                }
                Next::Again => self.run_prepare().await?,
                Next::Restart => {
                    self.back_off().await?;
                    Next::Again
                }
                Next::Accept(Accept::Same) if self.cluster.has_bug(PlantedBug::SkipWriteBack) => {
                    self.release();
                    return Ok(StepOutcome::Finished(End::Failed));
                }
                Next::Accept(_) if self.promises_expired() => self.proposer.restart(),
                Next::Accept(kind) => {
                    let (stamp, has_sent_attempt) = (self.stamp(), self.has_sent_attempt());
                    let rows = self
                        .row()
                        .map(|row| self.companion_rows.for_rewrite(row, kind, stamp, has_sent_attempt));
                    let rows =
                        rows.ok_or_else(|| self.failed(CasCause::Row("no row was supplied".into())))?;
                    self.rewritten = rows.iter().skip(1).cloned().collect();
                    self.accept(rows, Vec::new()).await?
                }
                // `run_prepare` and `accept` handle both cases themselves, for as long as replies arrive.
                Next::Wait | Next::NoQuorum => return Err(self.failed(CasCause::Contended)),
            };
        }
    }

    /// Backs off after a conflict, or fails if the step's deadline has passed.
    async fn back_off(&mut self) -> Result<(), CasError> {
        let env = self.cluster.env();
        if env.now() >= self.deadline {
            return Err(self.failed(CasCause::Contended));
        }
        self.backoffs += 1;
        tokio::time::sleep(CONTENTION_BACKOFF.random(self.backoffs, env.random_u64())).await;
        Ok(())
    }

    /// Starts a new attempt and runs its prepare phase.
    async fn run_prepare(&mut self) -> Result<Next, CasError> {
        loop {
            let mut attempt = self.driver.attempt();
            self.layout = attempt.layout().clone();
            let sets = replica_sets(&self.layout, &self.read.partition_key).map_err(|e| self.failed(e))?;
            let mut promises =
                Tracker::new(&sets.sets, |size| write_quorum(ConsistencyMode::Consistent, size));
            self.nodes = promises.nodes().collect();
            self.prepared_at = self.cluster.env().now();
            self.prepared_ms = self.cluster.env().wall_millis();
            let ballot = self.proposer.with_token(cas::ballot(self.clock.above(self.proposer.above())));
            self.proposer.start(ballot, sets);
            let wanted = if self.proposer.may_decline() { self.wanted.clone() } else { Wanted::Anything };
            let message = Arc::new(PrepareRow { row: self.read.clone(), ballot, wanted });
            attempt.call_all(self.nodes.iter().copied(), &message, &Bytes::new());
            let mut companion_rows: Vec<(Stamp, Vec<RowBytes>)> = Vec::new();
            // Slow nodes get the full timeout only as long as every reply is a promise, and a quorum needs them.
            let (mut next, mut wait) = (Next::Wait, Wait::UntilDeadline);
            while next == Next::Wait {
                let Some((node, result)) = attempt.next(wait).await else {
                    next = self.fail_silent_nodes();
                    break;
                };
                let Ok(reply) = result else {
                    next = self.on_error(node, attempt.is_obsolete());
                    continue;
                };
                next = match reply.row.map(|row| CasRow::decode(self.read.table, &row)).transpose() {
                    Ok(row) => {
                        let row = row.flatten();
                        companion_rows.extend(row.as_ref().map(|row| (row.stamp(), reply.companion_rows)));
                        if !matches!(reply.reply, Prepared::Promised { .. }) {
                            wait = Wait::HedgeDelay;
                        } else if wait == Wait::UntilDeadline {
                            promises.ok(node);
                            if promises.state() == QuorumState::Reached {
                                wait = Wait::For(LINEAGE_TIMEOUT);
                            }
                        }
                        let answer =
                            Answer { reply: reply.reply, row, floor: reply.floor, lineage: reply.lineage };
                        self.proposer.on_prepare(node, ballot, answer)
                    }
                    Err(error) => {
                        attempt.reject(node, RpcError::internal(error.to_string()));
                        self.proposer.fail(node)
                    }
                };
            }
            if let Some(next) = self.end_phase(next, attempt).await? {
                self.build_on(companion_rows, next == Next::Evaluate).await?;
                return Ok(next);
            }
        }
    }

    /// If the row that was found is not settled, writes its companion rows to a quorum before the condition is evaluated. Otherwise the
    /// caller could read companion rows that are older than the row itself, and decide on them.
    async fn build_on(
        &mut self,
        reported: Vec<(Stamp, Vec<RowBytes>)>,
        will_evaluate: bool,
    ) -> Result<(), CasError> {
        let Some(row) = self.proposer.row().filter(|_| !self.proposer.is_settled()) else {
            self.companion_rows.build_on_settled();
            return Ok(());
        };
        let rows = self.companion_rows.build_on(row, reported, self.proposer.ballot());
        if rows.is_empty() || !will_evaluate {
            return Ok(());
        }
        self.proposer.use_ballot();
        self.merge(rows).await
    }

    /// Writes companion rows to a quorum.
    async fn merge(&mut self, rows: Vec<RowBytes>) -> Result<(), CasError> {
        if rows.is_empty() {
            return Ok(());
        }
        let write = WriteRows::new(WriteMode::Merge, rows);
        let accept = |_: &WriteRowsReply| Verdict::Accept;
        let placement_hash = placement_hash_of(&self.read.partition_key);
        let written = writes::write(&self.cluster, placement_hash, write, Bytes::new(), accept).await;
        written.map(drop).map_err(|error| self.failed(error.without_replies()))
    }

    /// Runs the accept phase.
    async fn accept(&mut self, rows: Vec<RowBytes>, events: Vec<RowBytes>) -> Result<Next, CasError> {
        let ballot = self.proposer.ballot();
        let (base, lineage) = self.proposer.accept();
        let is_for_read = self.proposer.is_read();
        let message =
            Arc::new(AcceptRow { ballot, base, lineage: lineage.clone(), rows, events, is_for_read });
        let mut receipt = Receipt::default();
        let mut attempt = Attempt::new(self.cluster.clone(), self.layout.clone());
        attempt.call_all(self.nodes.iter().copied(), &message, &Bytes::new());
        let (mut next, mut wait_for_all) = (Next::Wait, true);
        while next == Next::Wait {
            let Some((node, result)) = attempt.next(Wait::until_deadline_if(wait_for_all)).await else {
                next = self.fail_silent_nodes();
                break;
            };
            next = match result {
                Ok(reply) => {
                    let (reply, watermarks) = reply.split();
                    wait_for_all &= reply == cas::AcceptReply::Accepted;
                    if let Some(watermarks) = watermarks {
                        receipt.add(watermarks);
                    }
                    self.proposer.on_accept(node, ballot, reply)
                }
                Err(_) => self.on_error(node, attempt.is_obsolete()),
            };
        }
        if next == Next::NoQuorum {
            self.settle_refusal(&mut attempt).await;
        }
        self.receipt = matches!(next, Next::Finished(_)).then_some(receipt);
        attempt.detach();
        Ok(self.end_phase(next, attempt).await?.unwrap_or(Next::Again))
    }

    /// If a node has refused the rows for an object lock or for space, finds out whether the others have stored them. Nodes can disagree on a lock that
    /// is still being written or just expiring, and the refusal is final only if none has.
    async fn settle_refusal<R>(&mut self, attempt: &mut Attempt<R>) {
        let is_refusal = |(_, error): &(NodeId, RpcError)| {
            matches!(error, RpcError::Remote { code: RemoteCode::Locked | RemoteCode::NoSpace, .. })
        };
        if attempt.errors().iter().any(is_refusal) {
            while attempt.next(Wait::HedgeDelay).await.is_some() {}
            for (node, _) in attempt.errors().iter().filter(|(_, error)| !error.maybe_executed()) {
                self.proposer.not_stored_on(*node);
            }
        }
    }

    /// Records that a call to `node` failed.
    fn on_error(&mut self, node: NodeId, is_obsolete: bool) -> Next {
        let next = self.proposer.fail(node);
        if is_obsolete { Next::Again } else { next }
    }

    /// Counts the nodes that have not replied as failed. After a refusal, they are given only a short time.
    fn fail_silent_nodes(&mut self) -> Next {
        for node in self.nodes.clone() {
            let next = self.proposer.fail(node);
            if next != Next::Wait {
                return next;
            }
        }
        Next::NoQuorum
    }

    /// Handles a layout change or a missing quorum at the end of a phase. Returns `None` if a new attempt must start.
    async fn end_phase<R>(&mut self, next: Next, attempt: Attempt<R>) -> Result<Option<Next>, CasError> {
        if !attempt.is_obsolete() && next != Next::NoQuorum {
            return Ok(Some(next));
        }
        self.proposer.restart();
        let retry = self.driver.retry::<R, ()>(attempt, self.nodes.len() / 2 + 1).await;
        retry.map(|()| None).map_err(|error| self.failed(error))
    }

    /// Releases unused promises in the background. This is best effort: a leftover promise only forces writers whose clocks are behind
    /// to retry.
    fn release(&mut self) {
        let ballots = self.proposer.take_unused();
        if !ballots.is_empty() && tokio::runtime::Handle::try_current().is_ok() {
            self.notify_replicas(ReleasePromises { row: self.read.clone(), ballots });
        }
    }

    /// Sends a message whose loss is harmless to all replicas, in the background.
    fn notify_replicas<M: Message>(&self, message: M) {
        let message = Arc::new(message);
        for node in self.nodes.clone() {
            let (cluster, message) = (self.cluster.clone(), message.clone());
            self.cluster.env().spawn(M::NAME, async move {
                if let Err(error) = cluster.request(node, &*message, NOTIFY_DEADLINE).await {
                    tracing::debug!(node = %node.short(), %error, "cannot send {}", M::NAME);
                }
            });
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.release();
    }
}

fn replica_sets(layout: &ActiveLayout, partition_key: &[u8]) -> Result<ReplicaSets, QuorumError> {
    let partition = layout.partition_of_key(partition_key);
    let sets = layout.write_sets(partition).map_err(|_| QuorumError::NoLayout)?;
    Ok(ReplicaSets { sets, version: layout.current.version })
}

/// How a conditional write ended, and on which row.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    pub end: End,
    pub row: Option<CasRow>,
}

/// Runs a complete conditional write. `evaluate` evaluates the condition on the current row, and `build_rows` builds the new rows for a given
/// stamp (see [`Operation::write`]).
pub async fn compare_and_set(
    mut operation: Operation,
    evaluate: impl Fn(Option<&CasRow>) -> Condition,
    build_rows: impl Fn(Stamp) -> Vec<RowBytes>,
) -> Result<Outcome, CasError> {
    let mut outcome = operation.prepare().await?;
    loop {
        outcome = match outcome {
            StepOutcome::Finished(end) => return Ok(Outcome { end, row: operation.row().cloned() }),
            StepOutcome::Row if evaluate(operation.row()) == Condition::Holds => {
                operation.write(build_rows(operation.stamp()), Vec::new()).await?
            }
            StepOutcome::Row => operation.fail().await?,
        };
    }
}

/// Reads a row linearizably. This takes one round trip and no write if the row is settled on a quorum. Otherwise the row is rewritten to
/// a quorum first.
pub async fn read_linearizable(
    cluster: &Arc<Cluster>,
    clock: &HybridClock,
    read: ReadRow,
) -> Result<Option<CasRow>, CasError> {
    let mut operation = Operation::new(cluster, clock, read, Wanted::Never, None);
    let mut outcome = operation.prepare().await?;
    while outcome == StepOutcome::Row {
        outcome = operation.fail().await?;
    }
    Ok(operation.row().cloned())
}

/// Rewrites the current row under a new ballot. This supersedes all lower promises and partial writes, so replicas can discard them. It gives
/// up after a few conflicts, because two replicas that rewrite the same row can refuse each other forever.
pub async fn rewrite(cluster: &Arc<Cluster>, clock: &HybridClock, read: ReadRow) -> Result<(), CasError> {
    let mut operation = Operation::new(cluster, clock, read, Wanted::Anything, None);
    let mut outcome = operation.prepare().await?;
    for _ in 0..MAX_REWRITES {
        if outcome == StepOutcome::Row {
            outcome = operation.rewrite().await?;
        }
    }
    if outcome == StepOutcome::Row { Err(operation.failed(CasCause::Contended)) } else { Ok(()) }
}
