//! A gateway's estimate of bucket usage, for quotas: the nodes' last count plus the writes admitted since.

use super::types::BucketCounters;
use crate::data::error::DomainResult;
use crate::data::rows::all_shards;
use crate::data::store::Store;
use crate::limits::QUOTA_COUNT_AGE;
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
use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

/// One count covers this fraction of the remaining quota.
const SHARE: i64 = 8;
/// Objects and items, their bytes, and bytes of parts of unfinished uploads.
pub(crate) type Amount = [i64; 3];

/// The limit on each, if any.
pub(super) type Limits = [Option<i64>; 3];

pub(crate) fn plus(a: Amount, b: Amount) -> Amount {
    from_fn(|n| a[n].saturating_add(b[n]))
}

pub(crate) fn minus(a: Amount, b: Amount) -> Amount {
    from_fn(|n| a[n].saturating_sub(b[n]))
}

/// The index of the first limit that adding `more` to `have` would exceed.
fn beyond(most: &Limits, have: Amount, more: Amount) -> Option<usize> {
    (0..more.len())
        .find(|n| more[*n] > 0 && most[*n].is_some_and(|most| have[*n].saturating_add(more[*n]) > most))
}

#[derive(Default)]
struct UsageState {
    /// The start time and result of the last count.
    counted: Option<(Duration, Amount)>,
    /// Admitted since then, or in progress then.
    since: Amount,
    /// Admitted and still in progress.
    in_flight: Amount,
}

/// This gateway's estimate of one bucket's usage.
#[derive(Default)]
pub(super) struct Usage {
    numbers: Mutex<UsageState>,
    pub(super) counting: Arc<Queue<()>>,
}

/// A write's reservation of quota, held until the write has ended.
pub(crate) struct Admitted {
    usage: Arc<Usage>,
    more: Amount,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut numbers = self.usage.numbers.lock();
        numbers.in_flight = minus(numbers.in_flight, self.more);
    }
}

/// Whether a write fits the quota.
pub(super) enum QuotaCheck {
    Fits(Admitted),
    /// It fits only if the writes in progress fail or are already counted.
    Undecided(usize, i64),
    Exceeded(usize, i64),
}

impl Usage {
    fn admit(self: &Arc<Self>, numbers: &mut UsageState, more: Amount) -> Admitted {
        numbers.since = plus(numbers.since, more);
        numbers.in_flight = plus(numbers.in_flight, more);
        Admitted { usage: self.clone(), more }
    }

    /// Admits a write that the last count covers. Also returns whether a new count is due.
    pub(super) fn admit_by_share(
        self: &Arc<Self>,
        now: Duration,
        most: &Limits,
        more: Amount,
    ) -> Option<(Admitted, bool)> {
        let mut numbers = self.numbers.lock();
        let (began, counted) = numbers.counted?;
        let since = plus(numbers.since, more);
        let is_within = |share: i64| {
            let remaining = minus(from_fn(|n| most[n].unwrap_or(i64::MAX)), counted);
            (0..more.len()).all(|n| more[n] <= 0 || since[n].saturating_mul(share) <= remaining[n])
        };
        let is_due = now.saturating_sub(began) > QUOTA_COUNT_AGE || !is_within(2 * SHARE);
        is_within(SHARE).then(|| (self.admit(&mut numbers, more), is_due))
    }

    /// Checks a write against a count that was just made.
    pub(super) fn admit_by_count(self: &Arc<Self>, most: &Limits, more: Amount) -> QuotaCheck {
        let mut numbers = self.numbers.lock();
        let counted = numbers.counted.map(|(_, counted)| counted).unwrap_or_default();
        let with_others = plus(counted, numbers.since);
        if let Some(n) = beyond(most, counted, more) {
            QuotaCheck::Exceeded(n, counted[n])
        } else if let Some(n) = beyond(most, with_others, more) {
            QuotaCheck::Undecided(n, with_others[n])
        } else {
            QuotaCheck::Fits(self.admit(&mut numbers, more))
        }
    }

    /// Fetches a count from the nodes, unless one began after `arrived`.
    pub(super) async fn count(
        &self,
        _turn: OwnedMutexGuard<()>,
        (env, store): (&Env, &dyn Store),
        row: &BucketRow,
        arrived: Duration,
    ) -> DomainResult<()> {
        let began = env.now();
        let ended = {
            let numbers = self.numbers.lock();
            if numbers.counted.is_some_and(|(began, _)| began > arrived) {
                return Ok(());
            }
            minus(numbers.since, numbers.in_flight)
        };
        let counted = count(store, row).await?;
        let mut numbers = self.numbers.lock();
        numbers.counted = Some((began, counted));
        numbers.since = minus(numbers.since, ended);
        Ok(())
    }
}

/// Sums the counters of the bucket's index shards.
pub(super) async fn count_objects(store: &dyn Store, row: &BucketRow) -> DomainResult<BucketCounters> {
    let read = |shard| store.read_counters(index_partition_key(&row.id, shard));
    let shards = all_shards((0..row.index_shards).map(read).collect()).await?;
    let mut sum = BucketCounters::default();
    for replies in shards {
        // A lagging node undercounts, and the others will catch up with the highest.
        let most = |f: fn(&IndexCounters) -> u64| replies.iter().map(f).max().unwrap_or(0);
        sum.objects += most(|c| c.objects);
        sum.bytes += most(|c| c.bytes);
        sum.uploads += most(|c| c.uploads);
        sum.parts += most(|c| c.parts);
        sum.part_bytes += most(|c| c.part_bytes);
    }
    Ok(sum)
}

/// One round trip to the farthest node.
async fn count(store: &dyn Store, row: &BucketRow) -> DomainResult<Amount> {
    let items = async { Ok(store.k2v().totals(row.id).await?) };
    let (objects, items) = tokio::try_join!(count_objects(store, row), items)?;
    let sum = |a: u64, b: u64| i64::try_from(a.saturating_add(b)).unwrap_or(i64::MAX);
    Ok([sum(objects.objects, items.entries), sum(objects.bytes, items.bytes), sum(objects.part_bytes, 0)])
}

/// An LRU cache of the usage of written buckets with quotas. A miss costs a count.
pub(super) struct Usages(Mutex<LruCache<BucketId, Arc<Usage>>>);

impl Usages {
    pub(crate) fn new(buckets: usize) -> Self {
        let mut known = LruCache::unbounded();
        known.resize(NonZeroUsize::new(buckets).unwrap_or(NonZeroUsize::MIN));
        Self(Mutex::new(known))
    }

    pub(super) fn of(&self, bucket: BucketId) -> Arc<Usage> {
        self.0.lock().get_or_insert(bucket, Arc::default).clone()
    }
}
