//! Quotas: limits on a bucket's bytes and number of objects.
//!
//! Objects and K2V items count alike. Parts of unfinished uploads have a separate counter with the same byte limit. Parts stay in that counter for a
//! few seconds after their upload completes, so a shared counter would briefly count the finished object twice.
//!
//! Far from the limit, a write needs no extra round trip: the gateway remembers the nodes' last usage count and adds the writes
//! that it has admitted since. After each count, it may admit an eighth (`HEADROOM_DIVISOR`) of the remaining quota. It counts
//! again in the background well before this allowance is used up, or when the count gets old. A write that exceeds the allowance
//! waits for a new count, so counts become more frequent near the limit.
//!
//! Before refusing a write, the gateway rereads the usage, the quotas and the object being replaced. A write that does not grow
//! the bucket is never refused. Writes in progress reserve their size, and a write that is blocked only by such reservations waits
//! briefly for them to end. A single gateway therefore exceeds a quota only by as much as the nodes' counts lag. With several
//! gateways, each of the others can add up to one allowance between two counts.

use super::Control;
use super::types::Bucket;
use super::usage::{Admitted, Limits, QuotaCheck, Usage, UsageCounts};
use crate::error::{DomainError, DomainResult};
use crate::limits::QUOTA_WAIT_TIMEOUT;
use futures::future::BoxFuture;
use hayloft_common::schema::{BucketRow, Quotas};
use std::sync::Arc;
use std::time::Duration;

/// The initial delay of the exponential backoff between usage counts for a write that does not fit yet.
const RECOUNT_DELAY: Duration = Duration::from_millis(20);

const COUNTER_NAMES: [&str; 3] = ["objects", "bytes", "bytes of unfinished uploads"];

fn limits_of(quotas: &Quotas) -> Limits {
    let signed = |limit: Option<u64>| limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
    let bytes = signed(quotas.max_bytes);
    [signed(quotas.max_objects), bytes, bytes]
}

impl Control {
    /// Admits a write or refuses it with `QuotaExceeded`. `added` is its size if it replaces nothing, and `growth` computes its net size. Hold the
    /// returned reservation until the write has ended. Needs no round trip without quotas, or far from the limit.
    pub(crate) async fn admit<'a>(
        &self,
        bucket: &Bucket,
        added: UsageCounts,
        growth: impl FnOnce() -> BoxFuture<'a, DomainResult<UsageCounts>> + Send,
    ) -> DomainResult<Option<Admitted>> {
        let limits = limits_of(&bucket.row.quotas.value);
        if (0..added.len()).all(|n| added[n] <= 0 || limits[n].is_none()) {
            return Ok(None);
        }
        let (usage, arrived) = (self.usages.of(bucket.id()), self.rows.env.now());
        if let Some((admitted, is_recount_due)) = usage.admit_within_headroom(arrived, &limits, added) {
            if is_recount_due {
                self.count_in_background(&usage, &bucket.row);
            }
            return Ok(Some(admitted));
        }
        self.count_now(&usage, &bucket.row, arrived).await?;
        if let QuotaCheck::Fits(admitted) = usage.admit_by_count(&limits, added) {
            return Ok(Some(admitted));
        }
        // Before refusing, reread the quotas, which may have been raised, and subtract the size of any data that the write
        // replaces.
        let (row, added) = tokio::try_join!(self.bucket_row(bucket.id()), growth())?;
        let (limits, mut pause) = (limits_of(&row.quotas.value), RECOUNT_DELAY);
        loop {
            let (should_recount, n, used) = match usage.admit_by_count(&limits, added) {
                QuotaCheck::Fits(admitted) => return Ok(Some(admitted)),
                QuotaCheck::Undecided(n, used) => {
                    (self.rows.env.now().saturating_sub(arrived) < QUOTA_WAIT_TIMEOUT, n, used)
                }
                // Retry briefly, because a lagging node may still count data that was just deleted.
                QuotaCheck::Exceeded(n, used) => (pause < 4 * RECOUNT_DELAY, n, used),
            };
            if should_recount {
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(QUOTA_WAIT_TIMEOUT);
                self.count_now(&usage, &row, self.rows.env.now()).await?;
                continue;
            }
            return Err(DomainError::QuotaExceeded {
                bucket: bucket.name.clone(),
                what: COUNTER_NAMES[n],
                used: used.unsigned_abs(),
                limit: limits[n].unwrap_or_default().unsigned_abs(),
                added: added[n].unsigned_abs(),
            });
        }
    }

    async fn count_now(&self, usage: &Arc<Usage>, row: &BucketRow, arrived: Duration) -> DomainResult<()> {
        let guard = usage.counting.clone().lock_owned().await;
        usage.count(guard, (&self.rows.env, &*self.rows.store), row, arrived).await
    }

    /// Starts a count in the background, unless one is running.
    fn count_in_background(&self, usage: &Arc<Usage>, row: &BucketRow) {
        let Ok(guard) = usage.counting.clone().try_lock_owned() else { return };
        let (env, store, usage, row) =
            (self.rows.env.clone(), self.rows.store.clone(), usage.clone(), row.clone());
        self.rows.env.spawn("count for quotas", async move {
            if let Err(error) = usage.count(guard, (&env, &*store), &row, env.now()).await {
                tracing::debug!(%error, bucket = %row.id, "cannot read the bucket's usage for its quota; will retry");
            }
        });
    }
}
