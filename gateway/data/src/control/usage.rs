//! A gateway's estimate of bucket usage, for quotas: the nodes' last count plus the writes admitted since.

use super::types::BucketCounters;
use crate::error::DomainResult;
use crate::limits::QUOTA_COUNT_AGE;
use crate::rows::all_shards;
use crate::store::Store;
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{BucketRow, index_partition_key};
use hayloft_proto::message::table::IndexCounters;
use lru::LruCache;
use parking_lot::Mutex;
use std::array::from_fn;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// The gateway admits up to `1 / HEADROOM_DIVISOR` of the remaining quota before it needs a new count.
const HEADROOM_DIVISOR: i64 = 8;
/// Usage as three counters: the number of objects and K2V items, their bytes, and the bytes of unfinished multipart uploads.
pub(crate) type UsageCounts = [i64; 3];

/// The quota, if any, for each counter of an `UsageCounts`.
pub(super) type Limits = [Option<i64>; 3];

pub(crate) fn plus(a: UsageCounts, b: UsageCounts) -> UsageCounts {
    from_fn(|n| a[n].saturating_add(b[n]))
}

pub(crate) fn minus(a: UsageCounts, b: UsageCounts) -> UsageCounts {
    from_fn(|n| a[n].saturating_sub(b[n]))
}

/// The index of the first limit that adding `added` to `used` would exceed.
fn first_exceeded(limit: &Limits, used: UsageCounts, added: UsageCounts) -> Option<usize> {
    (0..added.len())
        .find(|n| added[*n] > 0 && limit[*n].is_some_and(|limit| used[*n].saturating_add(added[*n]) > limit))
}

#[derive(Default)]
struct UsageState {
    /// The start time and result of the last count.
    counted: Option<(Duration, UsageCounts)>,
    /// Writes admitted since the last count began, or in progress at that time.
    admitted_since_count: UsageCounts,
    /// Admitted and still in progress.
    in_flight: UsageCounts,
}

/// This gateway's estimate of one bucket's usage.
#[derive(Default)]
pub(super) struct Usage {
    state: Mutex<UsageState>,
    pub(super) counting: Arc<AsyncMutex<()>>,
}

/// A write's reservation of quota, held until the write has ended.
pub(crate) struct Admitted {
    usage: Arc<Usage>,
    added: UsageCounts,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut state = self.usage.state.lock();
        state.in_flight = minus(state.in_flight, self.added);
    }
}

/// Whether a write fits the quota.
pub(super) enum QuotaCheck {
    Fits(Admitted),
    /// The write fits only if the writes in progress fail, or are already included in the count. Holds the counter's index and its
    /// usage.
    Undecided(usize, i64),
    Exceeded(usize, i64),
}

impl Usage {
    fn admit(self: &Arc<Self>, state: &mut UsageState, added: UsageCounts) -> Admitted {
        state.admitted_since_count = plus(state.admitted_since_count, added);
        state.in_flight = plus(state.in_flight, added);
        Admitted { usage: self.clone(), added }
    }

    /// Admits a write that fits the allowance from the last count. Also returns whether a new count is due.
    pub(super) fn admit_within_headroom(
        self: &Arc<Self>,
        now: Duration,
        limit: &Limits,
        added: UsageCounts,
    ) -> Option<(Admitted, bool)> {
        let mut state = self.state.lock();
        let (began, counted) = state.counted?;
        let admitted_since_count = plus(state.admitted_since_count, added);
        let is_within = |divisor: i64| {
            let remaining = minus(from_fn(|n| limit[n].unwrap_or(i64::MAX)), counted);
            (0..added.len())
                .all(|n| added[n] <= 0 || admitted_since_count[n].saturating_mul(divisor) <= remaining[n])
        };
        let is_due = now.saturating_sub(began) > QUOTA_COUNT_AGE || !is_within(2 * HEADROOM_DIVISOR);
        is_within(HEADROOM_DIVISOR).then(|| (self.admit(&mut state, added), is_due))
    }

    /// Checks a write against a count that was just made.
    pub(super) fn admit_by_count(self: &Arc<Self>, limit: &Limits, added: UsageCounts) -> QuotaCheck {
        let mut state = self.state.lock();
        let counted = state.counted.map_or_default(|(_, counted)| counted);
        let with_pending = plus(counted, state.admitted_since_count);
        if let Some(n) = first_exceeded(limit, counted, added) {
            QuotaCheck::Exceeded(n, counted[n])
        } else if let Some(n) = first_exceeded(limit, with_pending, added) {
            QuotaCheck::Undecided(n, with_pending[n])
        } else {
            QuotaCheck::Fits(self.admit(&mut state, added))
        }
    }

    /// Fetches the usage from the nodes, unless the last count began after `arrived`, the request's arrival time.
    pub(super) async fn count(
        &self,
        _guard: OwnedMutexGuard<()>,
        (env, store): (&Env, &dyn Store),
        row: &BucketRow,
        arrived: Duration,
    ) -> DomainResult<()> {
        let began = env.now();
        let completed_writes = {
            let state = self.state.lock();
            if state.counted.is_some_and(|(began, _)| began > arrived) {
                return Ok(());
            }
            minus(state.admitted_since_count, state.in_flight)
        };
        let counted = count(store, row).await?;
        let mut state = self.state.lock();
        state.counted = Some((began, counted));
        state.admitted_since_count = minus(state.admitted_since_count, completed_writes);
        Ok(())
    }
}

/// Sums the counters of the bucket's index shards.
pub(super) async fn count_objects(store: &dyn Store, row: &BucketRow) -> DomainResult<BucketCounters> {
    let read = |shard| store.read_counters(index_partition_key(&row.id, shard));
    let shards = all_shards((0..row.index_shards).map(read).collect()).await?;
    let mut sum = BucketCounters::default();
    for replies in shards {
        // Take the highest value among the replicas, because a lagging replica undercounts.
        let highest = |f: fn(&IndexCounters) -> u64| replies.iter().map(f).max().unwrap_or(0);
        sum.objects += highest(|c| c.objects);
        sum.bytes += highest(|c| c.bytes);
        sum.uploads += highest(|c| c.uploads);
        sum.parts += highest(|c| c.parts);
        sum.part_bytes += highest(|c| c.part_bytes);
    }
    Ok(sum)
}

/// Counts the bucket's usage. One round trip to the farthest node.
async fn count(store: &dyn Store, row: &BucketRow) -> DomainResult<UsageCounts> {
    let items = async { Ok(store.k2v().totals(row.id).await?) };
    let (objects, items) = tokio::try_join!(count_objects(store, row), items)?;
    let sum = |a: u64, b: u64| i64::try_from(a.saturating_add(b)).unwrap_or(i64::MAX);
    Ok([sum(objects.objects, items.entries), sum(objects.bytes, items.bytes), sum(objects.part_bytes, 0)])
}

/// An LRU cache of usage estimates for buckets with quotas. After a miss, the usage must be fetched from the nodes.
pub(super) struct Usages(Mutex<LruCache<BucketId, Arc<Usage>>>);

impl Usages {
    pub(crate) fn new(buckets: usize) -> Self {
        let mut cache = LruCache::unbounded();
        cache.resize(NonZeroUsize::new(buckets).unwrap_or(NonZeroUsize::MIN));
        Self(Mutex::new(cache))
    }

    pub(super) fn of(&self, bucket: BucketId) -> Arc<Usage> {
        self.0.lock().get_or_insert(bucket, Arc::default).clone()
    }
}
