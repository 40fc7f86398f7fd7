//! Starting writes of the rows that conditional writes can target: those of objects and of bucket aliases.
//!
//! Plain writes of such rows take part in the same order. A plain write that nodes refuse as outdated may still have reached one of them,
//! and another writer may have built on it. Sending it again with a higher stamp could then apply it twice, so it continues as a
//! [`ConditionalWrite`] without a condition, which first finds out. Only if that is impossible is it repeated ([`Repeats`]).

use super::conditional::{ConditionalWrite, Status};
use super::precondition::Condition;
use super::{Rows, all};
use crate::error::DomainError;
use crate::limits::MAX_WRITE_ATTEMPTS;
use crate::store::{Put, Tried};
use hayloft_common::cas::{CasRow, End, Wanted};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::place_of;
use hayloft_common::stamp::Stamp;
use hayloft_proto::cas::StepOutcome;
use hayloft_proto::message::table::{ReadRow, RowBytes};

/// How many more times a plain write with an unknown outcome may be repeated. Every client would retry on the error
/// anyway. A reader may then see the write twice, before and after another one (`common/docs/conditional-writes.md`,
/// "Unknown outcomes").
pub(crate) struct Repeats(usize);

impl Repeats {
    pub(crate) fn new(rows: &Rows) -> Self {
        Self(if rows.planted.has(PlantedBug::NeverRepeat) { 0 } else { MAX_WRITE_ATTEMPTS })
    }

    /// Uses up one repeat if `error` means that the outcome is unknown because other writers overtook the write.
    /// Returns any other error, and this one too once no repeat is left.
    pub(crate) fn allow_after(&mut self, error: DomainError) -> Result<(), DomainError> {
        match error {
            DomainError::Overtaken if self.0 > 0 => {
                self.0 -= 1;
                Ok(())
            }
            error => Err(error),
        }
    }
}

/// How [`Rows::compare_and_set`] ended.
pub(crate) enum Ended {
    Written,
    /// The condition failed on this row.
    Failed(Option<CasRow>),
}

impl Rows {
    /// Starts a write of an object's row that has a client's condition. Fails at once if it finds the condition false.
    pub(crate) async fn begin_write_if(
        &self,
        read: ReadRow,
        key: &str,
        condition: Condition,
    ) -> Result<ConditionalWrite, DomainError> {
        let turn = self.turns.join(&read);
        let operation =
            self.store.conditional(&self.clock, read, condition.holds.wanted(), Stamp::ZERO, None);
        ConditionalWrite::begin(operation, Some(condition), key, turn).await
    }

    /// Starts a write of an object's row that has no condition, but depends on what the row holds. One round trip.
    pub(crate) async fn begin_write(
        &self,
        read: ReadRow,
        key: &str,
    ) -> Result<ConditionalWrite, DomainError> {
        self.begin_write_above(read, key, Stamp::ZERO, None).await
    }

    /// Sends the rows that `make` builds, the object's first, as a plain write. Returns their stamp and, if nodes
    /// refused the write as outdated, the conditional write that continues it. One round trip, or two if it is refused.
    pub(crate) async fn write_optimistically(
        &self,
        read: ReadRow,
        key: &str,
        make: impl FnOnce(Stamp) -> Vec<RowBytes> + Send,
    ) -> Result<(Stamp, Option<ConditionalWrite>), DomainError> {
        let turn = self.turns.join(&read);
        let acting = turn.wait().await;
        let stamp = self.clock.next();
        let put = self.store.put_rows(place_of(&read.partition_key), stamp, make(stamp)).await?;
        drop(acting);
        let Put::Outdated { newest, tried } = put else { return Ok((stamp, None)) };
        Ok((stamp, Some(self.begin_write_above(read, key, newest, tried).await?)))
    }

    /// As `begin_write`, with a ballot above `floor`. `tried` is a refused plain write that counts as the first
    /// attempt.
    async fn begin_write_above(
        &self,
        read: ReadRow,
        key: &str,
        floor: Stamp,
        tried: Option<Tried>,
    ) -> Result<ConditionalWrite, DomainError> {
        let turn = self.turns.join(&read);
        let mut operation = self.store.conditional(&self.clock, read, Wanted::Anything, floor, tried);
        if !self.planted.has(PlantedBug::NeverRepeat) {
            operation.may_repeat();
        }
        ConditionalWrite::begin(operation, None, key, turn).await
    }

    /// Continues a refused plain write that some node may have stored. Returns `None` if it took effect after all.
    pub(crate) async fn resume_plain_write(
        &self,
        read: ReadRow,
        newest: Stamp,
        tried: Tried,
    ) -> Result<Option<ConditionalWrite>, DomainError> {
        let turn = self.turns.join(&read);
        let operation = self.store.conditional(&self.clock, read, Wanted::Anything, newest, Some(tried));
        let write = ConditionalWrite::begin(operation, None, "", turn).await?;
        Ok((write.status() == Status::Open).then_some(write))
    }

    /// Runs a conditional write of a single row that needs no handling of versions. For each attempt, `judge` checks
    /// the current row and `make` builds the new one with the attempt's ballot as its stamp.
    pub(crate) async fn compare_and_set(
        &self,
        read: ReadRow,
        wanted: Wanted,
        judge: impl Fn(Option<&CasRow>) -> bool + Send + Sync,
        make: impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
    ) -> Result<Ended, DomainError> {
        let mut operation = self.store.conditional(&self.clock, read, wanted, Stamp::ZERO, None);
        let mut found = operation.prepare().await?;
        loop {
            found = match found {
                StepOutcome::Row if judge(operation.row()) => {
                    operation.write(make(operation.stamp())).await?
                }
                StepOutcome::Row => operation.fail().await?,
                StepOutcome::Over(End::Written(_)) => return Ok(Ended::Written),
                StepOutcome::Over(End::Failed) => return Ok(Ended::Failed(operation.row().cloned())),
                StepOutcome::Over(End::Unknown) => {
                    return Err(DomainError::Overtaken);
                }
            };
        }
    }

    /// A plain write of rows of one partition that refer to no blocks, such as tombstones. `reads` names the rows that `make` builds, in
    /// the same order. One round trip, unless this gateway's clock is behind.
    pub(crate) async fn put(
        &self,
        reads: &[ReadRow],
        make: impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
    ) -> Result<(), DomainError> {
        let mut repeats = Repeats::new(self);
        while let Err(error) = self.try_put(reads, &make).await {
            repeats.allow_after(error)?;
        }
        Ok(())
    }

    async fn try_put(
        &self,
        reads: &[ReadRow],
        make: &(impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync),
    ) -> Result<(), DomainError> {
        let Some(first) = reads.first() else { return Ok(()) };
        let place = place_of(&first.partition_key);
        let mut attempts = self.plain_attempts(Stamp::ZERO);
        loop {
            let stamp = attempts.stamp();
            match self.store.put_rows(place, stamp, make(stamp)).await? {
                Put::Done => return Ok(()),
                Put::Outdated { newest, tried: Some(tried) } => {
                    // Some node may hold the rows. Each row is a consensus register of its own, so each is resumed
                    // separately.
                    let one = |n: usize| {
                        let (read, tried) = (reads[n].clone(), tried.of_one_row(n));
                        async move {
                            match self.resume_plain_write(read, newest, tried).await? {
                                None => Ok(()),
                                Some(write) => write.run_with_row(|stamp| make(stamp).swap_remove(n)).await,
                            }
                        }
                    };
                    return all((0..reads.len()).map(one).collect()).await.map(|_: Vec<()>| ());
                }
                Put::Outdated { newest, tried: None } => attempts.retry_above(newest).await?,
            }
        }
    }
}
