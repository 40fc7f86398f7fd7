//! The entry points for writing object rows and bucket alias rows, the two kinds that support compare-and-set.
//!
//! Plain (unconditional) writes of these rows are ordered together with the conditional ones. A plain write that nodes refuse as
//! outdated may still have reached one of them, and another writer may have built on it. Sending it again with a higher stamp
//! could then apply it twice, so it continues as a [`ConditionalWrite`] without a condition, which first checks whether it took
//! effect. If that cannot be determined, the write is retried ([`RetryBudget`]).

use super::conditional::{ConditionalWrite, Outcome, Plan};
use super::precondition::Condition;
use super::read::Consistency;
use super::{Rows, all};
use crate::error::{DomainError, DomainResult};
use crate::feed::{Change, Outbox, Shard, read_object};
use crate::limits::MAX_WRITE_ATTEMPTS;
use crate::store::{Put, RefusedWrite, StoreError};
use hayloft_common::cas::{CasRow, End, Wanted};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::placement_hash_of;
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::{ReadRow, RowBytes};
use hayloft_proto::quorum::cas::StepOutcome;

/// How many more times a plain write with an unknown outcome may be repeated. A repeat may apply the write twice,
/// before and after a concurrent write, but so would the client's own retry (`common/docs/conditional-writes.md`,
/// "Unknown outcomes").
pub(crate) struct RetryBudget {
    left: usize,
    has_retried: bool,
}

impl RetryBudget {
    pub(crate) fn new(rows: &Rows, readers: Consistency) -> Self {
        Self { left: if rows.may_repeat(readers) { MAX_WRITE_ATTEMPTS } else { 0 }, has_retried: false }
    }

    /// Consumes one retry if `error` is `AmbiguousConflict`, which means that concurrent writes left the outcome unknown. Returns the error if it is of any
    /// other kind, or if the budget is exhausted.
    pub(crate) fn allow_after(&mut self, error: DomainError) -> DomainResult<()> {
        if matches!(error, DomainError::AmbiguousConflict) && self.take() {
            return Ok(());
        }
        Err(if self.has_retried { error.after_effect() } else { error })
    }

    /// Consumes one retry. Returns false if the budget is exhausted.
    pub(crate) fn take(&mut self) -> bool {
        let has_retry = self.left > 0;
        self.left -= usize::from(has_retry);
        self.has_retried |= has_retry;
        has_retry
    }
}

/// How [`Rows::compare_and_set`] ended.
pub(crate) enum CasOutcome {
    Written,
    /// The condition failed on this row.
    Failed(Option<CasRow>),
}

/// One attempt of a plain write: the object's row with its companion rows, and the changes for the change feed.
pub(crate) struct PlainWrite {
    pub(crate) rows: Vec<RowBytes>,
    pub(crate) changes: Vec<Change>,
}

/// A plain write that nodes refused as outdated.
pub(crate) struct Refused {
    pub(crate) newest: Stamp,
    /// The attempt that some node may have stored. `None` if no node stored it.
    pub(crate) tried: Option<RefusedWrite>,
}

impl Rows {
    /// Whether a write with an unknown outcome may be repeated. Monotonic `readers` must not see it both before and after another write.
    fn may_repeat(&self, readers: Consistency) -> bool {
        readers == Consistency::Plain && !self.planted.has(PlantedBug::NeverRepeat)
    }

    /// Starts a write of an object's row that has a client's condition. Fails at once if it finds the condition false.
    pub(crate) async fn begin_write_if(
        &self,
        shard: Shard,
        key: &str,
        condition: Condition,
    ) -> DomainResult<ConditionalWrite> {
        let read = read_object(shard, key);
        let row_lock = self.row_locks.join(&read);
        let operation =
            self.store.conditional(&self.clock, read, condition.precondition.wanted(), Stamp::ZERO, None);
        ConditionalWrite::begin(operation, Some(condition), key, row_lock, self.feed.outbox(shard)).await
    }

    /// Starts a write of an object's row that has no condition, but depends on what the row holds. One round trip.
    pub(crate) async fn begin_write(&self, shard: Shard, key: &str) -> DomainResult<ConditionalWrite> {
        self.begin_overwrite(shard, key, Consistency::Plain).await
    }

    /// As `begin_write`, for a write that replaces the current object, so that `readers` would notice a repetition.
    pub(crate) async fn begin_overwrite(
        &self,
        shard: Shard,
        key: &str,
        readers: Consistency,
    ) -> DomainResult<ConditionalWrite> {
        let refused = Refused { newest: Stamp::ZERO, tried: None };
        self.begin_write_after(key, refused, self.feed.outbox(shard), readers).await
    }

    /// Starts a write as `begin_write` does, and runs `plan` to its end.
    pub(crate) async fn run_write<P: Plan>(
        &self,
        shard: Shard,
        key: &str,
        plan: &mut P,
    ) -> DomainResult<Outcome<P::Abort>> {
        self.begin_write(shard, key).await?.run(plan).await
    }

    /// Sends one attempt of a plain write with its change feed events, then calls `end_plain`. One round trip.
    pub(crate) async fn send_plain(
        &self,
        outbox: &mut Outbox,
        stamp: Stamp,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> DomainResult<Option<Refused>> {
        let placement = placement_hash_of(&outbox.shard().partition_key());
        Self::end_plain(outbox, stamp, self.store.put_rows(placement, stamp, rows, events).await).await
    }

    /// Records an attempt's outcome in the outbox. Returns `None` on success, or `Refused` if nodes rejected the attempt as outdated.
    pub(crate) async fn end_plain(
        outbox: &mut Outbox,
        stamp: Stamp,
        outcome: Result<Put, StoreError>,
    ) -> DomainResult<Option<Refused>> {
        match outcome {
            Ok(Put::Done(receipt)) => outbox.commit(stamp, Some((stamp, receipt))).await.map(|()| None),
            Ok(Put::Outdated { newest, tried }) => {
                if tried.is_none() {
                    outbox.forget_last();
                }
                Ok(Some(Refused { newest, tried }))
            }
            Err(error) => Err(outbox.fail(error.into()).await),
        }
    }

    /// Sends what `make` builds as a plain write. Returns its stamp and, if nodes refused the write as outdated, the conditional
    /// write that continues it. One round trip, or two if it is refused.
    pub(crate) async fn write_optimistically(
        &self,
        shard: Shard,
        key: &str,
        readers: Consistency,
        make: impl FnOnce(Stamp) -> PlainWrite + Send,
    ) -> DomainResult<(Stamp, Option<ConditionalWrite>)> {
        let row_lock = self.row_locks.join(&read_object(shard, key));
        let lock_guard = row_lock.wait().await;
        let (stamp, mut outbox) = (self.clock.next(), self.feed.outbox(shard));
        let PlainWrite { rows, changes } = make(stamp);
        let events = outbox.attempt(stamp, changes);
        let refused = self.send_plain(&mut outbox, stamp, rows, events).await?;
        drop(lock_guard);
        let Some(refused) = refused else { return Ok((stamp, None)) };
        Ok((stamp, Some(self.begin_write_after(key, refused, outbox, readers).await?)))
    }

    /// As `begin_write`, with a refused plain write as the first attempt.
    pub(crate) async fn begin_write_after(
        &self,
        key: &str,
        Refused { newest, tried }: Refused,
        outbox: Outbox,
        readers: Consistency,
    ) -> DomainResult<ConditionalWrite> {
        let read = read_object(outbox.shard(), key);
        let row_lock = self.row_locks.join(&read);
        let mut operation = self.store.conditional(&self.clock, read, Wanted::Anything, newest, tried);
        if self.may_repeat(readers) {
            operation.allow_reapply();
        }
        ConditionalWrite::begin(operation, None, key, row_lock, outbox).await
    }

    /// Continues a refused plain write that some node may have stored. Returns `None` if it took effect after all.
    pub(crate) async fn resume_plain_write(
        &self,
        key: &str,
        Refused { newest, tried }: Refused,
        outbox: Outbox,
    ) -> DomainResult<Option<ConditionalWrite>> {
        let read = read_object(outbox.shard(), key);
        let row_lock = self.row_locks.join(&read);
        let operation = self.store.conditional(&self.clock, read, Wanted::Anything, newest, tried);
        ConditionalWrite::begin(operation, None, key, row_lock, outbox).await?.unless_committed().await
    }

    /// Runs a conditional write of an alias. For each attempt, `condition` checks
    /// the current row and `make` builds the new one with the attempt's ballot as its stamp.
    pub(crate) async fn compare_and_set(
        &self,
        read: ReadRow,
        wanted: Wanted,
        condition: impl Fn(Option<&CasRow>) -> bool + Send + Sync,
        make: impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
    ) -> DomainResult<CasOutcome> {
        let mut operation = self.store.conditional(&self.clock, read, wanted, Stamp::ZERO, None);
        let mut step_outcome = operation.prepare().await?;
        loop {
            step_outcome = match step_outcome {
                StepOutcome::Row if condition(operation.row()) => {
                    operation.write(make(operation.stamp()), Vec::new()).await?
                }
                StepOutcome::Row => operation.fail().await?,
                StepOutcome::Finished(End::Written(_)) => return Ok(CasOutcome::Written),
                StepOutcome::Finished(End::Failed) => {
                    return Ok(CasOutcome::Failed(operation.row().cloned()));
                }
                StepOutcome::Finished(End::Unknown) => return Err(DomainError::AmbiguousConflict),
            };
        }
    }

    /// A plain write of the tombstones of objects of one shard. `tombstone` builds the row of a key. One round trip, unless this
    /// gateway's clock is behind.
    pub(crate) async fn delete(
        &self,
        shard: Shard,
        changes: &[Change],
        readers: Consistency,
        tombstone: impl Fn(&str, Stamp) -> RowBytes + Send + Sync,
    ) -> DomainResult<()> {
        let mut retries = RetryBudget::new(self, readers);
        while let Err(error) = self.try_delete(shard, changes, &tombstone).await {
            retries.allow_after(error)?;
        }
        Ok(())
    }

    async fn try_delete(
        &self,
        shard: Shard,
        changes: &[Change],
        tombstone: &(impl Fn(&str, Stamp) -> RowBytes + Send + Sync),
    ) -> DomainResult<()> {
        let (mut attempts, mut outbox) = (self.plain_attempts(Stamp::ZERO), self.feed.outbox(shard));
        loop {
            let stamp = attempts.stamp();
            let rows = changes.iter().map(|change| tombstone(&change.key, stamp)).collect();
            let events = outbox.attempt(stamp, changes.to_vec());
            match self.send_plain(&mut outbox, stamp, rows, events).await? {
                None => return Ok(()),
                Some(Refused { newest, tried: Some(tried) }) => {
                    // Some node may hold the rows. Each row is a consensus register of its own, so each is resumed
                    // separately.
                    let resume_row = |n: usize| {
                        let (change, outbox) = (&changes[n], outbox.for_change(n));
                        let refused = Refused { newest, tried: Some(tried.for_row(n)) };
                        async move {
                            match self.resume_plain_write(&change.key, refused, outbox).await? {
                                None => Ok(()),
                                Some(write) => {
                                    write
                                        .run_with_row(change.clone(), |stamp| tombstone(&change.key, stamp))
                                        .await
                                }
                            }
                        }
                    };
                    return all((0..changes.len()).map(resume_row).collect()).await.map(|_: Vec<()>| ());
                }
                Some(Refused { newest, tried: None }) => attempts.retry_above(newest).await?,
            }
        }
    }
}
