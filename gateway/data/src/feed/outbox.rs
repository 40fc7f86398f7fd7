//! Tracks the change feed events of one write across all its attempts (`common/docs/change-feed.md`, "Writing").
//!
//! Each attempt carries tentative events, if this gateway believes that the feed is open. An event is *late* if its timestamp
//! (date) is not above the *fence*, the timestamp up to which readers have closed the feed. A late event must be sent again with a
//! later date.
//!
//! The write ends with [`Outbox::commit`], [`Outbox::abort`] or [`Outbox::fail`]. No further message is needed if the only attempt
//! took effect and its events were not late.

use super::client::{Feed, feed_row};
use crate::error::DomainError;
use crate::store::feed::Receipt;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::feed::{Cause, Change, EventBody, EventState, FeedEntry};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::feed::Shard;
use hayloft_proto::message::table::RowBytes;
use std::sync::Arc;
use std::time::Duration;

/// How many times events are sent separately from their write, each time postdated further, before the write is
/// reported as having an unknown outcome.
const MAX_SEPARATE_SENDS: u32 = 8;
/// The minimum by which a gateway postdates events after one arrived late. It exceeds the step by which readers advance the fence.
const MIN_POSTDATE_MARGIN: Duration = Duration::from_millis(500);

tokio::task_local! {
    static CAUSE: Cause;
}

/// Runs `future`, and records `cause` in the events of all writes that it makes in this task.
pub fn caused_by<F: Future>(cause: Cause, future: F) -> impl Future<Output = F::Output> {
    CAUSE.scope(cause, future)
}

struct Attempt {
    /// The stamp of a plain write, or the ballot of a conditional one.
    id: Stamp,
    /// The changes, each with the stamp of its object's row.
    changes: Vec<(Stamp, Change)>,
    /// The date of the first event, if events were sent. The others have consecutive dates.
    date: Option<u64>,
    sent_at: Duration,
}

impl Attempt {
    fn withdrawals(&self, shard: Shard) -> impl Iterator<Item = RowBytes> {
        let dated = self.date.into_iter().flat_map(|first| (first..).zip(&self.changes));
        dated.map(move |(date, (stamp, _))| {
            feed_row(shard, FeedEntry::Event { date, stamp: *stamp, state: EventState::Withdrawn })
        })
    }
}

pub(crate) struct Outbox {
    feed: Arc<Feed>,
    shard: Shard,
    /// The attempts that some node may have stored.
    attempts: Vec<Attempt>,
}

impl Feed {
    pub(crate) fn outbox(self: &Arc<Self>, shard: Shard) -> Outbox {
        Outbox { feed: self.clone(), shard, attempts: Vec::new() }
    }

    /// Sends the event of a write that is known to have taken effect, if the feed is open. A retried request calls this when it
    /// finds that its write was already applied, because the earlier request may have failed before its event was stored above the
    /// fence.
    pub(crate) async fn announce(
        self: &Arc<Self>,
        shard: Shard,
        stamp: Stamp,
        change: Change,
    ) -> Result<(), DomainError> {
        let mut outbox = self.outbox(shard);
        outbox.add_unsent(stamp, vec![change]);
        outbox.commit(stamp, None).await
    }

    /// Assigns dates to the changes. Returns the first date, and the rows.
    fn events(
        &self,
        shard: Shard,
        changes: &[(Stamp, Change)],
        state: fn(EventBody) -> EventState,
    ) -> (u64, Vec<RowBytes>) {
        let wall_micros = self.env.clock.wall_micros();
        let first =
            self.dates.lock().entry(shard).or_default().issue(changes.len(), wall_micros, self.env.now());
        let row = |(date, (stamp, change)): (u64, &(Stamp, Change))| {
            let cause = CAUSE.try_with(Cause::clone).unwrap_or_default();
            let body = EventBody::Plain { time_ms: wall_micros / 1000, change: change.clone(), cause };
            feed_row(shard, FeedEntry::Event { date, stamp: *stamp, state: state(body) })
        };
        (first, (first..).zip(changes).map(row).collect())
    }

    fn record_receipt(&self, shard: Shard, receipt: &Receipt) {
        let mut dates = self.dates.lock();
        if receipt.is_open() {
            dates.entry(shard).or_default().record_fence(receipt.marks.fence);
        } else {
            dates.remove(&shard);
        }
    }

    fn record_late_event(&self, shard: Shard, receipt: &Receipt, margin: Duration) {
        if let Some(dates) = self.dates.lock().get_mut(&shard) {
            dates.postdate_by(margin, receipt.marks.fence, self.env.clock.wall_micros(), self.env.now());
        }
    }
}

impl Outbox {
    /// Records an attempt whose rows all have the stamp `id`, and returns the events to send with it.
    pub(crate) fn attempt(&mut self, id: Stamp, changes: Vec<Change>) -> Vec<RowBytes> {
        self.attempt_stamped(id, changes.into_iter().map(|change| (id, change)).collect())
    }

    /// As [`Outbox::attempt`], but each row has its own stamp.
    pub(crate) fn attempt_stamped(&mut self, id: Stamp, changes: Vec<(Stamp, Change)>) -> Vec<RowBytes> {
        let has_events = !changes.is_empty() && self.feed.dates.lock().contains_key(&self.shard);
        let (date, events) =
            has_events.then(|| self.feed.events(self.shard, &changes, EventState::Tentative)).unzip();
        self.attempts.push(Attempt { id, changes, date, sent_at: self.feed.env.now() });
        events.unwrap_or_default()
    }

    /// Records the changes that an earlier request made with the stamp `id`.
    pub(crate) fn add_unsent(&mut self, id: Stamp, changes: Vec<Change>) {
        let changes = changes.into_iter().map(|change| (id, change)).collect();
        self.attempts.push(Attempt { id, changes, date: None, sent_at: self.feed.env.now() });
    }

    /// Forgets the last attempt, which no node has stored.
    pub(crate) fn forget_last(&mut self) {
        self.attempts.pop();
    }

    pub(crate) fn shard(&self) -> Shard {
        self.shard
    }

    pub(crate) fn has(&self, id: Stamp) -> bool {
        self.attempts.iter().any(|attempt| attempt.id == id)
    }

    /// The id of the last attempt that changes this version.
    pub(crate) fn attempt_of(&self, version: &str) -> Option<Stamp> {
        let has_version = |(_, change): &(Stamp, Change)| change.version.as_deref() == Some(version);
        self.attempts
            .iter()
            .rfind(|attempt| attempt.changes.iter().any(has_version))
            .map(|attempt| attempt.id)
    }

    /// An outbox with only change `n` of each attempt, for a batch whose rows are retried as separate writes. The stamp of that change's row becomes
    /// the attempt's id.
    pub(crate) fn for_change(&self, n: usize) -> Self {
        let select_change = |attempt: &Attempt| Attempt {
            id: attempt.changes.get(n).map_or(attempt.id, |(stamp, _)| *stamp),
            changes: attempt.changes.get(n).cloned().into_iter().collect(),
            date: attempt.date.map(|first| first + n as u64),
            ..*attempt
        };
        Self {
            feed: self.feed.clone(),
            shard: self.shard,
            attempts: self.attempts.iter().map(select_change).collect(),
        }
    }

    /// Ends a write whose attempt `id` took effect. `receipt` holds the id of the last attempt that a write quorum stored, and the feed watermarks
    /// that the quorum returned. The write may be acknowledged only if this succeeds.
    pub(crate) async fn commit(
        &mut self,
        id: Stamp,
        receipt: Option<(Stamp, Receipt)>,
    ) -> Result<(), DomainError> {
        let feed = &self.feed;
        let position = self.attempts.iter().position(|attempt| attempt.id == id);
        let Some((index, attempt)) = position.map(|index| (index, &self.attempts[index])) else {
            return Err(DomainError::Internal("a write took effect through an unknown attempt".into()));
        };
        let mut is_done = attempt.changes.is_empty();
        if let Some((round, receipt)) = &receipt {
            feed.record_receipt(self.shard, receipt);
            let is_in_time =
                |date| date > receipt.marks.fence || feed.planted.has(PlantedBug::LateEventAcknowledged);
            is_done |= !receipt.is_open() || *round == id && attempt.date.is_some_and(is_in_time);
            if !is_done && *round == id && attempt.date.is_some() {
                feed.record_late_event(
                    self.shard,
                    receipt,
                    MIN_POSTDATE_MARGIN + feed.env.now().saturating_sub(attempt.sent_at),
                );
            }
        }
        let is_earlier = receipt.is_none_or(|(round, _)| round != id);
        if is_done || is_earlier && feed.planted.has(PlantedBug::NoEventForEarlierAttempt) {
            self.attempts.swap_remove(index);
            self.withdraw_others().await;
            return Ok(());
        }
        let changes = attempt.changes.clone();
        // Boxed, because most writes do not get here.
        Box::pin(self.send_separately(&changes, receipt.map(|(_, receipt)| receipt))).await.map_err(|error| {
            DomainError::outcome_unknown(format!("the write's event could not be recorded: {error}"))
        })
    }

    /// Sends the changes as committed events, repeating with later dates until they arrive above the fence. The first send also
    /// withdraws the tentative events of all attempts.
    async fn send_separately(
        &mut self,
        changes: &[(Stamp, Change)],
        receipt: Option<Receipt>,
    ) -> Result<(), DomainError> {
        let (feed, shard) = (self.feed.clone(), self.shard);
        let receipt = match receipt {
            Some(receipt) => receipt,
            None => feed.read_watermarks(shard).await?.into_iter().collect(),
        };
        feed.record_receipt(shard, &receipt);
        if !receipt.is_open() {
            return Ok(());
        }
        for round in 1..=MAX_SEPARATE_SENDS {
            let began = feed.env.now();
            let (date, mut events) = feed.events(shard, changes, EventState::Committed);
            events.extend(self.withdrawals());
            let receipt = feed.store.feeds().write_events(shard, events).await?;
            self.attempts.clear();
            feed.record_receipt(shard, &receipt);
            if date > receipt.marks.fence {
                return Ok(());
            }
            feed.record_late_event(
                shard,
                &receipt,
                (MIN_POSTDATE_MARGIN + feed.env.now().saturating_sub(began)) * round,
            );
        }
        Err(DomainError::unavailable("readers of the change feed kept overtaking it"))
    }

    fn withdrawals(&self) -> Vec<RowBytes> {
        if self.feed.planted.has(PlantedBug::NotWithdrawn) {
            return Vec::new();
        }
        self.attempts.iter().flat_map(|attempt| attempt.withdrawals(self.shard)).collect()
    }

    /// Withdraws the remaining attempts' events without rejecting the write. Errors are only logged; readers may then deliver those events.
    pub(crate) async fn withdraw_others(&mut self) {
        if let Err(error) = self.abort().await {
            tracing::debug!(%error, "cannot withdraw the events of an attempt");
        }
    }

    /// Ends a write of which no attempt took effect. The write may be reported as refused only if this succeeds, because a reader
    /// may otherwise deliver its events.
    pub(crate) async fn abort(&mut self) -> Result<(), DomainError> {
        let (events, oldest) =
            (self.withdrawals(), self.attempts.iter().filter_map(|attempt| attempt.date).min());
        self.attempts.clear();
        if events.is_empty() {
            return Ok(());
        }
        let receipt = self.feed.store.feeds().write_events(self.shard, events).await?;
        if oldest.is_some_and(|date| date <= receipt.marks.resolved) {
            return Err(DomainError::unavailable(
                "the write had no effect, but took so long that its event may have been delivered. Try again",
            ));
        }
        Ok(())
    }

    /// Ends a write that failed, and returns the error to report. If an attempt may still take effect, its events stay.
    pub(crate) async fn fail(&mut self, error: DomainError) -> DomainError {
        match error {
            DomainError::Unavailable { .. }
            | DomainError::NoSpace { .. }
            | DomainError::SpoolFull { .. }
            | DomainError::Damaged { .. }
            | DomainError::Overloaded { .. }
            | DomainError::Internal(_) => error,
            // Concurrent writes have replaced anything that this write stored. Withdraw its undecided events, which would only
            // delay readers.
            DomainError::AmbiguousConflict | DomainError::Contention => {
                self.withdraw_others().await;
                error
            }
            refusal => self.abort().await.err().unwrap_or(refusal),
        }
    }
}
