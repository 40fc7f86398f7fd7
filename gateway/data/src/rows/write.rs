//! Plain writes: rows are sent to a write quorum without being read first.

use super::Rows;
use crate::error::{DomainError, DomainResult};
use crate::limits::MAX_WRITE_ATTEMPTS;
use crate::store::{WriteOutcome, row_bytes};
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{Row, placement_hash_of};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::{RowBytes, WriteMode};
use std::time::Duration;

/// The backoff between attempts after a write conflict.
const CONFLICT_BACKOFF: BackOff =
    BackOff { first: Duration::from_millis(10), longest: Duration::from_millis(640) };

impl Rows {
    /// Writes a row that replicas merge with their own, so it cannot be outdated. One round trip.
    pub(crate) async fn write_merge<R: Row>(&self, row: &R) -> DomainResult<()> {
        let placement = placement_hash_of(&row.partition_key());
        self.store.write_rows(placement, WriteMode::Merge, vec![row_bytes(row)]).await?;
        Ok(())
    }

    /// Writes the rows that `make` builds for a stamp, all of one partition. While replicas refuse the write as
    /// outdated, it is retried with a stamp above the newest that they report. One round trip, unless this gateway's
    /// clock is behind.
    pub(crate) async fn write_put(
        &self,
        placement: Hash,
        floor: Stamp,
        mut make: impl FnMut(Stamp) -> Vec<RowBytes> + Send,
    ) -> DomainResult<Stamp> {
        let mut attempts = self.plain_attempts(floor);
        loop {
            let stamp = attempts.stamp();
            match self.store.write_rows(placement, WriteMode::Put, make(stamp)).await? {
                WriteOutcome::Done => return Ok(stamp),
                WriteOutcome::Outdated(newest) => attempts.retry_above(newest).await?,
            }
        }
    }

    /// Starts the attempts of a plain write whose stamp must be above `floor`.
    pub(crate) fn plain_attempts(&self, floor: Stamp) -> PlainAttempts<'_> {
        PlainAttempts { rows: self, floor, refused: 0 }
    }
}

/// The stamps, backoff and limit for the attempts of a plain write. Nodes refuse a write whose stamp is not above the row's, which is how a
/// gateway with a slow clock learns what stamp it needs.
pub(crate) struct PlainAttempts<'a> {
    rows: &'a Rows,
    floor: Stamp,
    refused: usize,
}

impl PlainAttempts<'_> {
    pub(crate) fn stamp(&self) -> Stamp {
        self.rows.clock.above(self.floor)
    }

    pub(crate) fn is_retry(&self) -> bool {
        self.refused > 0
    }

    /// Records a refusal and backs off; fails once the attempts are used up. The first refusal usually means only that
    /// the clock is behind, so it is retried without a pause.
    pub(crate) async fn retry_above(&mut self, newest: Stamp) -> DomainResult<()> {
        self.floor = self.floor.max(newest);
        if self.is_retry() {
            tokio::time::sleep(CONFLICT_BACKOFF.random(self.refused as u32, self.rows.env.random_u64()))
                .await;
        }
        self.refused += 1;
        if self.refused < MAX_WRITE_ATTEMPTS { Ok(()) } else { Err(DomainError::Contention) }
    }
}
