//! Measures a feed's backlog, deletes its old events, and closes it (`common/docs/change-feed.md`, "Trimming").

use super::client::{Feed, TrimInputs};
use crate::error::DomainError;
use hayloft_common::boxed;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::feed::{Cursor, Watermarks};
use hayloft_common::schema::setting::Retention;
use hayloft_proto::message::feed::{CountEvents, EventCount, Shard};
use std::time::Duration;

/// The events after a cursor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    pub events: u64,
    pub oldest_ms: Option<u64>,
    /// Whether events after the cursor were lost, in which case a reader will report a gap.
    pub is_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trimmed {
    Open,
    Closed,
}

impl Feed {
    /// Counts up to `limit` events after a cursor.
    #[boxed]
    pub async fn backlog(&self, shard: Shard, after: Cursor, limit: u64) -> Result<Backlog, DomainError> {
        let EventCount { count, oldest, marks, .. } = self.count(shard, after.date, u64::MAX, limit).await?;
        let is_lost = marks.trimmed > after.date || marks.generation != after.generation;
        Ok(Backlog { events: count, oldest_ms: oldest.map(|date| date / 1000), is_lost })
    }

    /// Deletes the events that `retention` does not keep. Closes the feed if it has no subscribers and an event has stayed unread for longer than
    /// `keep_read`.
    #[boxed]
    pub async fn trim(
        &self,
        shard: Shard,
        subscribers: &[String],
        retention: Retention,
    ) -> Result<Trimmed, DomainError> {
        let (marks, newest) = self.raise(shard, Watermarks::default()).await?;
        if !marks.is_open() {
            if !marks.is_zero() {
                self.drop_until(shard, marks, newest).await?;
            }
            return Ok(Trimmed::Closed);
        }
        let mut read = marks.fence;
        for subscriber in subscribers {
            read = read.min(self.cursor(shard, subscriber).await?.map_or(0, |cursor| cursor.date));
        }
        let inputs = TrimInputs { newest, read, retention };
        if self.trimmed.lock().get(&shard) == Some(&inputs) {
            return Ok(Trimmed::Open);
        }
        // Capped at the wall clock, so that one event dated in the future does not make all others look old.
        let now_micros = newest.min(self.env.clock.wall_micros());
        let cutoff =
            |age: Duration| now_micros.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        if subscribers.is_empty()
            && self.count(shard, read, cutoff(retention.keep_read), 0).await?.oldest.is_some()
        {
            self.drop_until(shard, Watermarks { generation: marks.generation + 1, ..marks }, newest).await?;
            return Ok(Trimmed::Closed);
        }
        let horizon = read.min(cutoff(retention.keep_read)).max(cutoff(retention.keep_unread));
        // Trim up to the date of an actual event, so that no reader reports a gap that contained no events.
        let too_old = self.count(shard, 0, horizon, 0).await?.next;
        let too_many = self.count(shard, horizon, newest, retention.max_events).await?.next;
        if let Some(date) = too_old.max(too_many).or((marks.trimmed > marks.dropped).then_some(marks.trimmed))
        {
            self.drop_until(shard, marks, date).await?;
        }
        self.trimmed.lock().insert(shard, inputs);
        Ok(Trimmed::Open)
    }

    /// Closes the feed and deletes its events. One round trip if it has never been opened.
    #[boxed]
    pub async fn close(&self, shard: Shard) -> Result<(), DomainError> {
        if self.read_watermarks(shard).await?.iter().all(Watermarks::is_zero) {
            return Ok(());
        }
        let (marks, newest) = self.raise(shard, Watermarks::default()).await?;
        self.trimmed.lock().remove(&shard);
        self.drop_until(
            shard,
            Watermarks { generation: marks.generation.next_multiple_of(2), ..marks },
            newest,
        )
        .await
    }

    /// Writes the watermarks, then deletes events up to the timestamp `date`. The `trimmed` watermark is stored first, so that every reader reports
    /// the gap.
    async fn drop_until(&self, shard: Shard, marks: Watermarks, date: u64) -> Result<(), DomainError> {
        let date = date.max(marks.trimmed);
        let trimmed = if self.planted.has(PlantedBug::DropBeforeTrimmed) { 0 } else { date };
        let marks = Watermarks { fence: marks.fence.max(date), trimmed, ..marks };
        self.raise(shard, marks).await?;
        // Send `trimmed` again, because this call may reach a node that the first one missed.
        self.raise(shard, Watermarks { dropped: date, ..marks }).await.map(drop)
    }

    /// Counts up to `limit` events with timestamps between `after` and `until`, newest first. Uses the highest count in a read quorum.
    async fn count(
        &self,
        shard: Shard,
        after: u64,
        until: u64,
        limit: u64,
    ) -> Result<EventCount, DomainError> {
        let mut total = EventCount { next: Some(until), ..EventCount::default() };
        while let Some(until) = total.next {
            let request = CountEvents { shard, after, until, limit: limit - total.count };
            let replies = self.store.feeds().count_events(request).await?;
            let highest =
                replies.iter().max_by_key(|reply| (reply.count, reply.next)).copied().unwrap_or_default();
            total = EventCount {
                count: total.count.saturating_add(highest.count).min(limit),
                next: highest.next,
                oldest: replies.iter().filter_map(|reply| reply.oldest).min(),
                marks: replies.iter().fold(total.marks, |marks, reply| marks.merged(reply.marks)),
            };
            if total.count == limit || highest.count == 0 {
                break;
            }
        }
        Ok(total)
    }
}
