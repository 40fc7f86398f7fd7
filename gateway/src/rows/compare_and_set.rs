//! Conditional writes of object and alias rows: conditions, and how plain and conditional writes of such rows are driven
//! over [`Conditional`].
//!
//! A condition is judged on what a quorum holds, and what is written replaces just that: of writers who saw the same
//! row one wins. Whoever is told that a condition failed, or that there was a conflict, has written nothing and never will
//! have. What can't be found out is `Unavailable`.
//!
//! A plain write that nodes call outdated, and that some may have taken all the same, goes on as a conditional one
//! whose condition always holds: it could have been built upon, and should not be done twice. Only when a node that may
//! have it is silent, and others have written since, nobody can tell: then it is done again ([`Repeats`]).

use super::precondition::{Condition, Precondition};
use super::turns::{self, Acting, Turn};
use super::{Rows, all};
use crate::error::DomainError;
use crate::limits::{MAX_OUTDATED_TRIES, OUTCOME_PATIENCE, OUTCOME_PAUSE};
use crate::store::{Conditional, ConditionalError, Put, StoreError, Tried};
use hayloft_common::cas::{End, Governed, Mark, Wanted};
use hayloft_common::schema::{ObjectRow, Slot, place_of};
use hayloft_common::stamp::Stamp;
use hayloft_proto::cas::Found;
use hayloft_proto::message::table::{ReadRow, RowBytes};
use tokio::time::Instant;

/// A write of an object's row whose condition holds of what is there, as far as is known.
pub(crate) struct ConditionalWrite {
    operation: Box<dyn Conditional>,
    /// `None`: it always holds.
    condition: Option<Precondition>,
    key: String,
    acting: Option<Acting>,
    turn: Turn,
    /// Whether the operation has looked for itself.
    is_prepared: bool,
    /// The client's call, if it says which.
    call: Option<Mark>,
    /// An earlier try of the call took effect.
    is_done: bool,
    /// The stamp of the try that took effect.
    written: Option<Stamp>,
    /// When it was first tried.
    first: Option<u64>,
    /// The rows that end the versions which its tries made.
    tries: Box<[ObjectRow]>,
}

impl ConditionalWrite {
    fn new(mut operation: Box<dyn Conditional>, condition: Option<Condition>, key: &str, turn: Turn) -> Self {
        let call = condition.as_ref().and_then(|condition| condition.call);
        if let Some(call) = call {
            operation.mark(call);
        }
        Self {
            operation,
            condition: condition.map(|condition| condition.holds),
            key: key.to_owned(),
            turn,
            acting: None,
            is_prepared: false,
            call,
            is_done: false,
            written: None,
            first: None,
            tries: Box::default(),
        }
    }

    pub(crate) fn stamp(&self) -> Stamp {
        self.operation.stamp()
    }

    /// The object's row as a quorum holds it, tombstones included; after [`ConditionalWrite::ready`].
    pub(crate) fn row(&self) -> Option<&ObjectRow> {
        match self.operation.row() {
            Some(Governed::Object(row)) => Some(row),
            _ => None,
        }
    }

    /// See [`hayloft_common::cas::Proposer::standing`].
    pub(crate) fn standing(&self) -> Stamp {
        self.operation.standing()
    }

    /// The stamp of the try that took effect: not always the last one, nor always one of these.
    pub(crate) fn written(&self) -> Option<Stamp> {
        self.written
    }

    /// See [`Conditional::withdraw`].
    pub(crate) fn withdraw(&mut self, rows: Vec<ObjectRow>) {
        self.operation.withdraw(rows);
    }

    /// As [`ConditionalWrite::withdraw`], with the rows that end the versions which its tries made: if it is given up, these end.
    pub(crate) fn end_if_given_up(&mut self, tries: Vec<ObjectRow>) {
        self.operation.withdraw(tries.clone());
        self.tries = tries.into();
    }

    /// The slot of the object, if that is a version of one of its tries. Such a try took effect even if nobody built on its row: the
    /// version was found on some node when those above it were removed, and became the object.
    fn try_that_is_there(&self) -> Option<Slot> {
        let slot = self.row()?.live()?.id.slot()?;
        self.tries.iter().any(|row| row.slot == slot).then_some(slot)
    }

    /// Gives up the write, but for the version in this slot.
    async fn let_stay(&mut self, slot: Slot) -> Result<Found, DomainError> {
        self.operation.withdraw(self.tries.iter().filter(|row| row.slot != slot).cloned().collect());
        let found = self.operation.fail().await.map_err(|e| self.failed(e))?;
        self.operation.withdraw(self.tries.to_vec());
        Ok(found)
    }

    /// Gives the write up: nothing is to be written, after what is there was judged. False: something came in between, or an earlier
    /// try took effect after all, so begin again with [`ConditionalWrite::ready`].
    pub(crate) async fn give_up(&mut self) -> Result<bool, DomainError> {
        let since = self.turn.now();
        let found = self.operation.fail().await.map_err(|e| self.failed(e))?;
        if found == Found::Over(End::Failed) {
            self.acting = None;
            return Ok(true);
        }
        self.is_done = self.judged(found, since, None).await?;
        Ok(false)
    }

    /// See [`Conditional::was_tried`].
    pub(crate) fn was_tried(&self) -> bool {
        self.operation.was_tried()
    }

    /// Judges the condition, on what others have seen meanwhile or by a look of its own. True: the write was done before.
    async fn look(&mut self) -> Result<bool, DomainError> {
        self.acting = self.turn.wait().await;
        self.check_known()?;
        if self.condition.is_some() && self.turn.seen(self.acting.as_ref()).is_some() {
            // Preparing now would only invalidate the ballot of the one who has looked.
            self.acting = None;
            return Ok(false);
        }
        let done = self.prepare().await;
        self.acting = None;
        self.is_done = matches!(done, Ok(true));
        done
    }

    /// Waits until it is time to write, with what [`ConditionalWrite::stamp`] says then. True: the write was done before.
    pub(crate) async fn ready(&mut self) -> Result<bool, DomainError> {
        if !self.is_done && self.acting.is_none() {
            self.acting = self.turn.wait().await;
            self.check_known()?;
        }
        let is_done = self.is_done || !self.is_prepared && self.prepare().await?;
        if is_done {
            // The caller may go on with another write of the row, which would wait for this one's turn.
            self.acting = None;
        }
        Ok(is_done)
    }

    /// Fails if the condition is refuted by what others know.
    fn check_known(&mut self) -> Result<(), DomainError> {
        let Some(condition) = &self.condition else { return Ok(()) };
        if self.call.is_some() {
            // What is known may be what this very call left.
            return Ok(());
        }
        let known = self.turn.stood(self.acting.as_ref()).filter(|_| !self.operation.was_tried());
        let verdict = known.map_or(Ok(()), |known| condition.check_etag(known.etag.as_deref(), &self.key));
        if verdict.is_err() {
            self.acting = None;
        }
        verdict
    }

    async fn prepare(&mut self) -> Result<bool, DomainError> {
        let since = self.turn.now();
        self.is_prepared = true;
        let found = self.operation.prepare().await.map_err(|e| self.failed(e))?;
        self.judged(found, since, None).await
    }

    /// Writes `rows`, stamped with [`ConditionalWrite::stamp`], after [`ConditionalWrite::ready`]; they leave a live object with the `ETag`
    /// `leaves`, or none. True: done. False: something came in between, on which the condition holds too; it is to be
    /// written again.
    pub(crate) async fn write(
        &mut self,
        rows: Vec<RowBytes>,
        leaves: Option<&str>,
    ) -> Result<bool, DomainError> {
        let since = self.turn.now();
        self.first.get_or_insert(since);
        let mut written = self.operation.write(rows).await;
        let until = Instant::now() + OUTCOME_PATIENCE;
        let is_unknown = |written: &Result<Found, ConditionalError>| {
            let silent =
                |e: &ConditionalError| e.maybe_written && matches!(e.error, StoreError::Unavailable(_));
            written.as_ref().is_err_and(silent)
        };
        while self.condition.is_some() && is_unknown(&written) && Instant::now() < until {
            // Nodes may answer again, and tell what became of it. (Nothing is sent twice: looking does not write.)
            tokio::time::sleep(OUTCOME_PAUSE).await;
            written = self.operation.prepare().await;
        }
        let found = written.map_err(|e| self.failed(e))?;
        let done = self.judged(found, since, leaves).await;
        // Who has to write again has looked again, and keeps the turn: two who only looked in each other's turns would take
        // the row from one another for ever.
        if !matches!(done, Ok(false)) {
            self.acting = None;
        }
        done
    }

    /// Writes a row that needs nothing but its stamp, and leaves no object.
    pub(crate) async fn finish(
        mut self,
        make: impl Fn(Stamp) -> RowBytes + Send + Sync,
    ) -> Result<(), DomainError> {
        for _ in 0..MAX_OUTDATED_TRIES {
            if self.ready().await? || self.write(vec![make(self.stamp())], None).await? {
                return Ok(());
            }
        }
        Err(self.gave_up())
    }

    /// What is answered when others came first too often.
    pub(crate) fn gave_up(&self) -> DomainError {
        let maybe_written = self.operation.was_tried();
        self.failed(ConditionalError { error: StoreError::Contended, maybe_written })
    }

    fn failed(&self, error: ConditionalError) -> DomainError {
        match (DomainError::from(error), &self.condition) {
            // Nothing is written, and who made a condition wants to look again.
            (DomainError::Contention, Some(_)) => DomainError::Conflict,
            (DomainError::Locked { why, .. }, _) => DomainError::Locked { key: self.key.clone(), why },
            (error, _) => error,
        }
    }

    /// Judges until the condition holds (false), or the write was done after all (true). `since`: before the step that gave
    /// `found`.
    async fn judged(
        &mut self,
        mut found: Found,
        since: u64,
        leaves: Option<&str>,
    ) -> Result<bool, DomainError> {
        loop {
            if found == Found::Row
                && let Some(slot) = self.try_that_is_there()
            {
                found = self.let_stay(slot).await?;
                if found == Found::Over(End::Failed) {
                    return Ok(true);
                }
                continue;
            }
            let row = self.operation.row().filter(|row| row.is_live());
            let etag = row.and_then(Governed::etag).map(str::to_owned);
            let etag = etag.as_deref();
            let object = self.row().and_then(ObjectRow::live);
            let refusal =
                self.condition.as_ref().and_then(|condition| condition.check(object, &self.key).err());
            found = match (found, &self.condition) {
                (Found::Row, _) if refusal.is_none() => {
                    turns::note(self.acting.as_mut(), since, etag, false);
                    return Ok(false);
                }
                (Found::Row, _) => self.operation.fail().await.map_err(|e| self.failed(e))?,
                (Found::Over(End::Written(stamp)), _) => {
                    self.written = Some(stamp);
                    if let Some(first) = self.first {
                        turns::note(self.acting.as_mut(), first, leaves, true);
                    }
                    return Ok(true);
                }
                (Found::Over(End::Failed), Some(_)) => {
                    turns::note(self.acting.as_mut(), since, etag, true);
                    return Err(refusal.unwrap_or(DomainError::Conflict));
                }
                (Found::Over(End::Failed), None) => {
                    return Err(DomainError::Internal("a write without a condition failed on one".into()));
                }
                (Found::Over(End::Unknown), _) => {
                    return Err(DomainError::Overtaken);
                }
            };
        }
    }
}

/// Plain writes whose outcome can't be found out are done again, as every client would do itself on the error. Whoever read
/// the row in between may then see the same write twice: before and after another's
/// (`common/docs/conditional-writes.md`, "Unknown outcomes").
pub(crate) struct Repeats(usize);

impl Repeats {
    pub(crate) fn new(rows: &Rows) -> Self {
        Self(if rows.repeat_overtaken { MAX_OUTDATED_TRIES } else { 0 })
    }

    /// Whether a plain write that ended so is to be done again; else the error is the answer.
    pub(crate) fn may_follow(&mut self, error: DomainError) -> Result<(), DomainError> {
        match error {
            DomainError::Overtaken if self.0 > 0 => {
                self.0 -= 1;
                Ok(())
            }
            error => Err(error),
        }
    }
}

/// How a conditional write of a row ended.
pub(crate) enum Ended {
    Written,
    /// The condition failed on this row.
    Failed(Option<Governed>),
}

impl Rows {
    /// Begins a conditional write of the row of the object `key`: fails if the condition does. 1 R, or 2; 0 if others here have
    /// just looked.
    pub(crate) async fn write_if(
        &self,
        read: ReadRow,
        key: &str,
        condition: Condition,
    ) -> Result<ConditionalWrite, DomainError> {
        let turn = self.turns.join(&read);
        let operation =
            self.store.conditional(&self.clock, read, condition.holds.wanted(), Stamp::ZERO, None);
        let mut write = ConditionalWrite::new(operation, Some(condition), key, turn);
        write.look().await?;
        Ok(write)
    }

    /// Begins a write of the row of the object `key` that depends on what is there, whatever that is. 1 R.
    pub(crate) async fn write_over(&self, read: ReadRow, key: &str) -> Result<ConditionalWrite, DomainError> {
        self.write_above(read, key, Stamp::ZERO, None).await
    }

    /// As [`Rows::write_over`], but what `make` gives for a stamp, the object's row first, is tried as a plain write before. That stamp,
    /// and how to go on unless it is done. 1 R, or 2.
    pub(crate) async fn write_unread(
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
        Ok((stamp, Some(self.write_above(read, key, newest, tried).await?)))
    }

    async fn write_above(
        &self,
        read: ReadRow,
        key: &str,
        floor: Stamp,
        tried: Option<Tried>,
    ) -> Result<ConditionalWrite, DomainError> {
        let turn = self.turns.join(&read);
        let mut operation = self.store.conditional(&self.clock, read, Wanted::Anything, floor, tried);
        if self.repeat_overtaken {
            operation.may_repeat();
        }
        let mut write = ConditionalWrite::new(operation, None, key, turn);
        write.look().await?;
        Ok(write)
    }

    /// Carries on a plain write of an object's row; `None`: it was done after all.
    pub(crate) async fn carry_on(
        &self,
        read: ReadRow,
        newest: Stamp,
        tried: Tried,
    ) -> Result<Option<ConditionalWrite>, DomainError> {
        let turn = self.turns.join(&read);
        let operation = self.store.conditional(&self.clock, read, Wanted::Anything, newest, Some(tried));
        let mut write = ConditionalWrite::new(operation, None, "", turn);
        Ok(if write.look().await? { None } else { Some(write) })
    }

    /// A conditional write of a row without data: `judge` on what is there, `make` the rows for a stamp.
    pub(crate) async fn compare_and_set(
        &self,
        read: ReadRow,
        wanted: Wanted,
        judge: impl Fn(Option<&Governed>) -> bool + Send + Sync,
        make: impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
    ) -> Result<Ended, DomainError> {
        let mut operation = self.store.conditional(&self.clock, read, wanted, Stamp::ZERO, None);
        let mut found = operation.prepare().await?;
        loop {
            found = match found {
                Found::Row if judge(operation.row()) => operation.write(make(operation.stamp())).await?,
                Found::Row => operation.fail().await?,
                Found::Over(End::Written(_)) => return Ok(Ended::Written),
                Found::Over(End::Failed) => return Ok(Ended::Failed(operation.row().cloned())),
                Found::Over(End::Unknown) => {
                    return Err(DomainError::Overtaken);
                }
            };
        }
    }

    /// A plain write of rows without data, each of which can be written conditionally. `reads` and what `make` gives for a
    /// stamp are in the same order, all of one partition. 1 R when the clock is not behind.
    pub(crate) async fn put(
        &self,
        reads: &[ReadRow],
        make: impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
    ) -> Result<(), DomainError> {
        let mut repeats = Repeats::new(self);
        while let Err(error) = self.try_put(reads, &make).await {
            repeats.may_follow(error)?;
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
        let mut floor = Stamp::ZERO;
        for attempt in 0..MAX_OUTDATED_TRIES {
            let stamp = self.clock.above(floor);
            match self.store.put_rows(place, stamp, make(stamp)).await? {
                Put::Done => return Ok(()),
                Put::Outdated { newest, tried: Some(tried) } => {
                    let one = |n: usize| {
                        let (read, tried) = (reads[n].clone(), tried.of_one_row(n));
                        async move {
                            match self.carry_on(read, newest, tried).await? {
                                None => Ok(()),
                                Some(write) => write.finish(|stamp| make(stamp).swap_remove(n)).await,
                            }
                        }
                    };
                    return all((0..reads.len()).map(one).collect()).await.map(|_: Vec<()>| ());
                }
                Put::Outdated { newest, tried: None } => floor = floor.max(newest),
            }
            self.back_off(attempt).await;
        }
        Err(DomainError::Contention)
    }
}
