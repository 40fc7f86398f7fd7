//! The driver of conditional writes to an object's row. Every operation that depends on what a key holds runs through it.
//!
//! A write is a series of *attempts*. For each, the driver reads the row from a quorum and obtains promises for a ballot (prepare),
//! checks the client's condition, and asks the operation's [`Plan`] what to do. It then writes the rows (accept) or aborts. If another
//! writer intervened, it starts the next attempt on the row that this writer left.
//!
//! A refused attempt may still have reached some nodes, and another writer may have built on it. The driver therefore finds out what
//! became of earlier attempts before it retries or aborts, and gives exactly one of three answers:
//!
//! - [`Outcome::Committed`]: one attempt took effect, not necessarily the last.
//! - [`Outcome::Aborted`], a failed condition or `Conflict`: no attempt took effect, and none ever will.
//! - Any other error: the outcome is unknown, for example because too few nodes answer.
//!
//! Each attempt also writes its change feed events, and the driver commits or aborts them before it returns ([`Outbox`]).
//!
//! The protocol and its proof are in `common/docs/conditional-writes.md`.

use super::precondition::{Condition, Precondition};
use super::row_locks::{self, RowLock, RowLockGuard};
use crate::error::{DomainError, DomainResult};
use crate::feed::{Change, Outbox};
use crate::limits::{MAX_WRITE_ATTEMPTS, OUTCOME_POLL_INTERVAL, OUTCOME_TIMEOUT};
use crate::store::{Conditional, ConditionalError, StoreError, row_bytes};
use hayloft_common::cas::{CasRow, End, IdempotencyToken};
use hayloft_common::schema::{ObjectRow, Slot};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::RowBytes;
use hayloft_proto::quorum::cas::StepOutcome;
use std::convert::Infallible;
use tokio::time::Instant;

/// What an operation does in one attempt.
pub(crate) enum Step<A> {
    /// Writes these rows in one transaction, starting with the object row. `etag` is the ETag of the key's current object after the write, if any. `changes` are for
    /// the change feed.
    Commit { rows: Vec<RowBytes>, etag: Option<String>, changes: Vec<Change> },
    /// Writes nothing and ends with this value, unless an earlier attempt turns out to have taken effect.
    Abort(A),
}

impl<A> Step<A> {
    /// Commits rows of one key, starting with the object's row, for an internal change that emits no event.
    pub(crate) fn commit(rows: &[ObjectRow]) -> Self {
        Self::commit_changes(rows, Vec::new())
    }

    /// Commits rows of one key, starting with the object's row.
    pub(crate) fn commit_changes(rows: &[ObjectRow], changes: Vec<Change>) -> Self {
        let etag = rows.first().and_then(ObjectRow::live).map(|version| version.etag.clone());
        Self::Commit { rows: rows.iter().map(row_bytes).collect(), etag, changes }
    }
}

/// An operation on one key, as a function from the key's current state to a [`Step`].
pub(crate) trait Plan: Send {
    type Abort: Send;

    /// Work that may take long, and so is done before the attempt takes the row lock.
    fn before_attempt(&mut self, _write: &ConditionalWrite) -> impl Future<Output = DomainResult<()>> + Send {
        async { Ok(()) }
    }

    /// Decides an attempt. If any of the key's rows changes after this reads it, the attempt conflicts, because every change of a key
    /// writes the object's row. An error ends the write at once, and leaves its outcome unknown if there was an earlier attempt.
    fn decide(
        &mut self,
        write: &mut ConditionalWrite,
    ) -> impl Future<Output = DomainResult<Step<Self::Abort>>> + Send;

    /// The change made by an earlier request with the same idempotency token, which wrote the row with `stamp`.
    fn replayed_change(&self, _write: &ConditionalWrite, _stamp: Stamp) -> Option<Change> {
        None
    }
}

/// A plan that always commits, and whose rows follow from the current row and the stamp alone.
pub(crate) struct AlwaysCommit<F>(pub(crate) F);

impl<F: Fn(&ConditionalWrite) -> Step<Infallible> + Send> Plan for AlwaysCommit<F> {
    type Abort = Infallible;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<Infallible>> {
        Ok(self.0(write))
    }
}

/// A plan that writes one row after which the key has no current object, such as a tombstone.
struct Remove<F> {
    make: F,
    change: Change,
}

impl<F: Fn(Stamp) -> RowBytes + Send> Plan for Remove<F> {
    type Abort = Infallible;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<Infallible>> {
        let rows = vec![(self.make)(write.stamp())];
        Ok(Step::Commit { rows, etag: None, changes: vec![self.change.clone()] })
    }

    fn replayed_change(&self, _: &ConditionalWrite, _: Stamp) -> Option<Change> {
        Some(self.change.clone())
    }
}

/// How a write ended.
pub(crate) enum Outcome<A> {
    Committed(Committed),
    Aborted(A),
}

/// Which attempt took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Committed {
    /// The last attempt, which a quorum accepted.
    Last,
    /// An earlier attempt on which other writers have since built, or an earlier request with the same idempotency token.
    Earlier,
}

/// A write's state after a round of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// Nothing has taken effect, and the condition holds of [`ConditionalWrite::row`].
    Open,
    Committed,
}

/// A write of an object's row that commits only if the row is unchanged since it was read.
pub(crate) struct ConditionalWrite {
    operation: Box<dyn Conditional>,
    /// The client's condition, if it has one.
    condition: Option<Precondition>,
    key: String,
    /// While this is held, the gateway's other writes of the row wait.
    lock_guard: Option<RowLockGuard>,
    row_lock: RowLock,
    is_prepared: bool,
    /// The idempotency token of the client's request.
    token: Option<IdempotencyToken>,
    status: Status,
    /// The stamp of the attempt that took effect.
    written: Option<Stamp>,
    /// When the first attempt was sent, by the counter of [`RowLock::now`].
    first_sent: Option<u64>,
    /// Tombstones for the versions that the attempts so far have created.
    created: Box<[ObjectRow]>,
    outbox: Outbox,
}

/// The interface for plans.
impl ConditionalWrite {
    /// The ballot of this attempt. Its rows must carry it as their stamp.
    pub(crate) fn stamp(&self) -> Stamp {
        self.operation.stamp()
    }

    /// The object's row as a quorum holds it, tombstones included.
    pub(crate) fn row(&self) -> Option<&ObjectRow> {
        match self.operation.row() {
            Some(CasRow::Object(row)) => Some(row),
            _ => None,
        }
    }

    /// See [`hayloft_common::cas::Proposer::row_stamp`].
    pub(crate) fn row_stamp(&self) -> Stamp {
        self.operation.row_stamp()
    }

    /// The stamp of the attempt that took effect. It may be that of an earlier request with the same idempotency token.
    pub(crate) fn written(&self) -> Option<Stamp> {
        self.written
    }

    /// Whether some node may hold the rows of an earlier attempt.
    pub(crate) fn has_sent_attempt(&self) -> bool {
        self.operation.has_sent_attempt()
    }

    /// Sets the rows that are written if the write aborts after an attempt was sent. That attempt may have changed rows of versions on
    /// some nodes, and anti-entropy would spread the change.
    pub(crate) fn restore_on_abort(&mut self, rows: Vec<ObjectRow>) {
        self.operation.set_compensating_rows(rows);
    }

    /// As [`ConditionalWrite::restore_on_abort`], with tombstones for the versions that the attempts create.
    pub(crate) fn delete_on_abort(&mut self, tombstones: Vec<ObjectRow>) {
        self.operation.set_compensating_rows(tombstones.clone());
        self.created = tombstones.into();
    }
}

impl ConditionalWrite {
    /// Starts a write, and returns an error immediately if its condition is false. This normally takes one round trip, and more if the row
    /// must be rewritten. A write with a condition skips the prepare if another write through this gateway has just read the row.
    pub(super) async fn begin(
        mut operation: Box<dyn Conditional>,
        condition: Option<Condition>,
        key: &str,
        row_lock: RowLock,
        outbox: Outbox,
    ) -> DomainResult<Self> {
        let token = condition.as_ref().and_then(|condition| condition.token);
        if let Some(token) = token {
            operation.set_token(token);
        }
        let mut write = Self {
            operation,
            condition: condition.map(|condition| condition.precondition),
            key: key.to_owned(),
            lock_guard: row_lock.wait().await,
            row_lock,
            is_prepared: false,
            token,
            status: Status::Open,
            written: None,
            first_sent: None,
            created: Box::default(),
            outbox,
        };
        write.check_observed_state()?;
        // If another write has just read the row, preparing now would only invalidate its ballot.
        if write.condition.is_none() || write.row_lock.observed(write.lock_guard.as_ref()).is_none() {
            write.status = match write.prepare().await {
                Ok(status) => status,
                Err(error) => return Err(write.outbox.fail(error).await),
            };
        }
        // Release the row lock, because the caller may receive a large body before it runs the write.
        write.lock_guard = None;
        Ok(write)
    }

    /// Ends the write if its first attempt, a plain write, has turned out to have taken effect. Otherwise returns it.
    pub(super) async fn unless_committed(mut self) -> DomainResult<Option<Self>> {
        if self.status == Status::Open { Ok(Some(self)) } else { self.commit_events().await.map(|()| None) }
    }

    async fn commit_events(&mut self) -> DomainResult<()> {
        let receipt = self.operation.receipt().map(|receipt| (self.stamp(), receipt));
        self.outbox.commit(self.effective_attempt(), receipt).await
    }

    /// Runs attempts until one commits or the plan aborts.
    pub(crate) async fn run<P: Plan>(&mut self, plan: &mut P) -> DomainResult<Outcome<P::Abort>> {
        let outcome = self.run_attempts(plan).await;
        self.lock_guard = None;
        match outcome {
            Ok(Outcome::Committed(attempt)) => {
                let id = self.effective_attempt();
                if !self.outbox.has(id) {
                    let change = plan.replayed_change(self, id);
                    self.outbox.add_unsent(id, change.into_iter().collect());
                }
                self.commit_events().await.map(|()| Outcome::Committed(attempt))
            }
            Ok(aborted) => self.outbox.abort().await.map(|()| aborted),
            Err(error) => Err(self.outbox.fail(error).await),
        }
    }

    /// The stamp of the attempt that took effect. If none was recorded, uses the attempt that created the current version.
    fn effective_attempt(&self) -> Stamp {
        let by_version = || self.outbox.attempt_of(&self.row()?.live()?.id.to_string());
        self.written.or_else(by_version).unwrap_or_else(|| self.row_stamp())
    }

    async fn run_attempts<P: Plan>(&mut self, plan: &mut P) -> DomainResult<Outcome<P::Abort>> {
        for _ in 0..MAX_WRITE_ATTEMPTS {
            plan.before_attempt(self).await?;
            if self.lock_and_prepare().await? == Status::Committed {
                return Ok(Outcome::Committed(Committed::Earlier));
            }
            match plan.decide(self).await? {
                Step::Commit { rows, etag, changes } => {
                    let events = self.outbox.attempt(self.stamp(), changes);
                    if self.accept(rows, events, etag.as_deref()).await? == Status::Committed {
                        let is_last = self.written == Some(self.stamp());
                        let attempt = if is_last { Committed::Last } else { Committed::Earlier };
                        return Ok(Outcome::Committed(attempt));
                    }
                }
                Step::Abort(value) => {
                    let since = self.row_lock.now();
                    let step_outcome = self.operation.fail().await.map_err(|e| self.to_domain_error(e))?;
                    if step_outcome == StepOutcome::Finished(End::Failed) {
                        return Ok(Outcome::Aborted(value));
                    }
                    // The row that the plan saw was replaced, or an earlier attempt took effect after all.
                    self.status = self.evaluate(step_outcome, since, None).await?;
                }
            }
        }
        Err(self.contention())
    }

    /// Runs a write of one row after which the key has no current object, such as a tombstone.
    pub(crate) async fn run_with_row(
        mut self,
        change: Change,
        make: impl Fn(Stamp) -> RowBytes + Send + Sync,
    ) -> DomainResult<()> {
        self.run(&mut Remove { make, change }).await.map(drop)
    }

    /// The error for a write that has used up its attempts on conflicts with other writers.
    pub(crate) fn contention(&self) -> DomainError {
        let maybe_written = self.operation.has_sent_attempt();
        self.to_domain_error(ConditionalError { error: StoreError::Contended, maybe_written })
    }

    /// Takes this gateway's lock on the row, and prepares if that has not been done.
    async fn lock_and_prepare(&mut self) -> DomainResult<Status> {
        if self.status == Status::Open && self.lock_guard.is_none() {
            self.lock_guard = self.row_lock.wait().await;
            self.check_observed_state()?;
        }
        if self.status == Status::Open && !self.is_prepared {
            self.status = self.prepare().await?;
        }
        if self.status == Status::Committed {
            // The caller may continue with another write of the row, which would wait for this lock.
            self.lock_guard = None;
        }
        Ok(self.status)
    }

    /// Fails without contacting any node if another write through this gateway has confirmed a state in which the condition is false.
    fn check_observed_state(&mut self) -> DomainResult<()> {
        let Some(condition) = &self.condition else { return Ok(()) };
        if self.token.is_some() {
            // Skip this shortcut for a request with an idempotency token: the observed state may have been written by an earlier
            // try of the same request.
            return Ok(());
        }
        let state =
            self.row_lock.confirmed(self.lock_guard.as_ref()).filter(|_| !self.operation.has_sent_attempt());
        let verdict = state.map_or(Ok(()), |state| condition.check_etag(state.etag.as_deref(), &self.key));
        if verdict.is_err() {
            self.lock_guard = None;
        }
        verdict
    }

    async fn prepare(&mut self) -> DomainResult<Status> {
        let since = self.row_lock.now();
        self.is_prepared = true;
        let step_outcome = self.operation.prepare().await.map_err(|e| self.to_domain_error(e))?;
        self.evaluate(step_outcome, since, None).await
    }

    /// Sends an attempt's rows. Returns `Open` if the attempt did not commit and the next one has been prepared. If there is no quorum, a
    /// write with a condition polls for its outcome until `OUTCOME_TIMEOUT`.
    async fn accept(
        &mut self,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
        etag: Option<&str>,
    ) -> DomainResult<Status> {
        let since = self.row_lock.now();
        self.first_sent.get_or_insert(since);
        let mut result = self.operation.write(rows, events).await;
        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        let is_unknown = |result: &Result<StepOutcome, ConditionalError>| {
            result.as_ref().is_err_and(|e| e.maybe_written && matches!(e.error, StoreError::Unavailable(_)))
        };
        while self.condition.is_some() && is_unknown(&result) && Instant::now() < deadline {
            // Prepare again to learn the attempt's outcome once nodes recover. This does not resend the attempt.
            tokio::time::sleep(OUTCOME_POLL_INTERVAL).await;
            result = self.operation.prepare().await;
        }
        let step_outcome = result.map_err(|e| self.to_domain_error(e))?;
        let status = self.evaluate(step_outcome, since, etag).await;
        // A write that must retry keeps the row lock. Otherwise two writes could livelock by invalidating each other's ballots.
        if !matches!(status, Ok(Status::Open)) {
            self.lock_guard = None;
        }
        status
    }

    /// Interprets the result of a step, and checks the client's condition on the row. A failed condition is returned only once it is
    /// certain that no attempt took effect. `since` is the value of `RowLock::now` before the step, and `etag` is that of the object that its
    /// attempt wrote.
    async fn evaluate(
        &mut self,
        mut step_outcome: StepOutcome,
        since: u64,
        etag: Option<&str>,
    ) -> DomainResult<Status> {
        loop {
            if step_outcome == StepOutcome::Row
                && let Some(slot) = self.own_current_version()
            {
                step_outcome = self.abort_except(slot).await?;
                if step_outcome == StepOutcome::Finished(End::Failed) {
                    return Ok(Status::Committed);
                }
                continue;
            }
            let current =
                self.operation.row().filter(|row| row.is_live()).and_then(CasRow::etag).map(str::to_owned);
            let object = self.row().and_then(ObjectRow::live);
            let refusal =
                self.condition.as_ref().and_then(|condition| condition.check(object, &self.key).err());
            step_outcome = match (step_outcome, &self.condition) {
                (StepOutcome::Row, _) if refusal.is_none() => {
                    row_locks::record(self.lock_guard.as_mut(), since, current.as_deref(), false);
                    return Ok(Status::Open);
                }
                (StepOutcome::Row, _) => self.operation.fail().await.map_err(|e| self.to_domain_error(e))?,
                (StepOutcome::Finished(End::Written(stamp)), _) => {
                    self.written = Some(stamp);
                    if let Some(first_sent) = self.first_sent {
                        row_locks::record(self.lock_guard.as_mut(), first_sent, etag, true);
                    }
                    return Ok(Status::Committed);
                }
                (StepOutcome::Finished(End::Failed), Some(_)) => {
                    row_locks::record(self.lock_guard.as_mut(), since, current.as_deref(), true);
                    return Err(refusal.unwrap_or(DomainError::Conflict));
                }
                (StepOutcome::Finished(End::Failed), None) => {
                    return Err(DomainError::Internal(
                        "an unconditional write reported a failed condition".into(),
                    ));
                }
                (StepOutcome::Finished(End::Unknown), _) => return Err(DomainError::AmbiguousConflict),
            };
        }
    }

    /// The slot of the current object, if one of this write's attempts created it. Such an attempt took effect even if no writer built on its row:
    /// when the newer versions were deleted, this version was found on some node and promoted to current.
    fn own_current_version(&self) -> Option<Slot> {
        let slot = self.row()?.live()?.id.slot()?;
        self.created.iter().any(|row| row.slot == slot).then_some(slot)
    }

    /// Aborts all attempts but the one whose version is in `slot`.
    async fn abort_except(&mut self, slot: Slot) -> DomainResult<StepOutcome> {
        self.operation
            .set_compensating_rows(self.created.iter().filter(|row| row.slot != slot).cloned().collect());
        let step_outcome = self.operation.fail().await.map_err(|e| self.to_domain_error(e))?;
        self.operation.set_compensating_rows(self.created.to_vec());
        Ok(step_outcome)
    }

    fn to_domain_error(&self, error: ConditionalError) -> DomainError {
        match (DomainError::from(error), &self.condition) {
            // Nothing was written. A client with a condition should read the object again before it retries.
            (DomainError::Contention, Some(_)) => DomainError::Conflict,
            (DomainError::Locked { why, .. }, _) => DomainError::Locked { key: self.key.clone(), why },
            (error, _) => error,
        }
    }
}
