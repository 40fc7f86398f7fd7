//! The read cache of a gateway: blocks, block lists and long rows that have crossed the network, under one memory limit.
//!
//! A key must determine its value, or the value must be validated at each use, so nothing here is ever invalidated. A value that is used only
//! once passes through a quarter of the cache and displaces nothing else, so a scan leaves the popular values in place.

use crate::env::Env;
use crate::hash::Hash;
use parking_lot::Mutex;
use quick_cache::unsync::{self, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The memory of an entry, apart from its value.
const ENTRY_OVERHEAD: usize = 256;
/// The part of the cache that is reserved for values that were used again.
const HOT_SHARE: f64 = 0.75;
/// Determines how many evicted keys are remembered, so that their next use counts as a repeat.
const TYPICAL_ENTRY_BYTES: usize = 256 << 10;
/// Expired entries are freed this many times per maximum age.
const SWEEPS_PER_MAX_AGE: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLimits {
    /// Zero disables the cache.
    pub bytes: usize,
    pub max_age: Duration,
}

impl Default for CacheLimits {
    fn default() -> Self {
        Self { bytes: 16 << 20, max_age: Duration::from_hours(1) }
    }
}

/// What clients' reads of blocks from other sites have cost. A read of one block, or of a part of it, counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheTotals {
    /// Reads of bytes that had been read before, and were not fetched again.
    pub hits: u64,
    pub misses: u64,
    /// Bytes that were served again without being fetched again.
    pub saved_bytes: u64,
    /// Bytes that were fetched for misses and for read-ahead.
    pub fetched_bytes: u64,
}

impl CacheTotals {
    pub(crate) fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn combine(&self, other: &Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            hits: operation(self.hits, other.hits),
            misses: operation(self.misses, other.misses),
            saved_bytes: operation(self.saved_bytes, other.saved_bytes),
            fetched_bytes: operation(self.fetched_bytes, other.fetched_bytes),
        }
    }
}

struct Entry {
    value: Arc<dyn Any + Send + Sync>,
    bytes: usize,
    created: Instant,
}

#[derive(Clone)]
struct BySize;

impl Weighter<Hash, Entry> for BySize {
    fn weight(&self, _: &Hash, entry: &Entry) -> u64 {
        (entry.bytes + ENTRY_OVERHEAD) as u64
    }
}

/// The hasher is fixed for the simulator. Keys are hashes already, so clients cannot choose colliding ones.
type Entries = unsync::Cache<Hash, Entry, BySize, BuildHasherDefault<DefaultHasher>>;

struct State {
    entries: Entries,
    limits: CacheLimits,
    has_sweeper: bool,
    totals: CacheTotals,
}

impl State {
    #[expect(clippy::expect_used, reason = "the options are constants in their valid ranges")]
    fn empty_entries(limits: CacheLimits) -> Entries {
        let options = OptionsBuilder::new()
            .estimated_items_capacity(limits.bytes / TYPICAL_ENTRY_BYTES + 1)
            .weight_capacity(limits.bytes as u64)
            .hot_allocation(HOT_SHARE)
            .build()
            .expect("valid options");
        Entries::with_options(options, BySize, BuildHasherDefault::default(), DefaultLifecycle::default())
    }

    fn is_fresh(&self, entry: &Entry) -> bool {
        entry.created.elapsed() < self.limits.max_age
    }

    fn value_of<T: Any + Send + Sync>(&self, entry: &Entry) -> Option<Arc<T>> {
        self.is_fresh(entry).then(|| entry.value.clone().downcast().ok())?
    }
}

/// Values of any type, by key. Cheap to clone.
#[derive(Clone)]
pub struct ReadCache {
    env: Env,
    state: Arc<Mutex<State>>,
}

impl ReadCache {
    pub fn new(env: Env, limits: CacheLimits) -> Self {
        let entries = State::empty_entries(limits);
        let state = State { entries, limits, has_sweeper: false, totals: CacheTotals::default() };
        Self { env, state: Arc::new(Mutex::new(state)) }
    }

    /// The key of a value of this `kind`. Only the last of `parts` may vary in length.
    pub fn key(kind: &str, parts: &[&[u8]]) -> Hash {
        let mut hasher = blake3::Hasher::new();
        hasher.update(kind.as_bytes()).update(&[0]);
        for part in parts {
            hasher.update(part);
        }
        Hash(hasher.finalize().into())
    }

    /// Empties the cache, and applies new limits.
    pub fn reset(&self, limits: CacheLimits) {
        let mut state = self.state.lock();
        (state.entries, state.limits) = (State::empty_entries(limits), limits);
    }

    pub fn capacity(&self) -> usize {
        self.state.lock().limits.bytes
    }

    pub fn used_bytes(&self) -> u64 {
        self.state.lock().entries.weight()
    }

    pub fn totals(&self) -> CacheTotals {
        self.state.lock().totals
    }

    pub fn count(&self, added: CacheTotals) {
        let totals = &mut self.state.lock().totals;
        *totals = totals.combine(&added, u64::saturating_add);
    }

    /// Returns a value, and counts that as a repeated use.
    pub fn get<T: Any + Send + Sync>(&self, key: &Hash) -> Option<Arc<T>> {
        let state = self.state.lock();
        state.value_of(state.entries.get(key)?)
    }

    /// Returns a value without making it more likely to stay.
    pub fn peek<T: Any + Send + Sync>(&self, key: &Hash) -> Option<Arc<T>> {
        let state = self.state.lock();
        state.value_of(state.entries.peek(key)?)
    }

    /// Stores a value that takes `bytes` of memory. If it replaces another, it keeps the age and the popularity of that one.
    pub fn insert<T: Any + Send + Sync>(&self, key: Hash, value: Arc<T>, bytes: usize) {
        let mut state = self.state.lock();
        let earlier = state.entries.peek(&key).filter(|entry| state.is_fresh(entry));
        let entry = Entry { value, bytes, created: earlier.map_or_else(Instant::now, |entry| entry.created) };
        if let Err((key, entry)) = state.entries.replace(key, entry, true) {
            state.entries.insert(key, entry);
        }
        if !state.entries.is_empty() && !std::mem::replace(&mut state.has_sweeper, true) {
            let interval = state.limits.max_age / SWEEPS_PER_MAX_AGE;
            self.env.spawn("cache expiry", sweep(Arc::downgrade(&self.state), interval));
        }
    }

    pub fn remove(&self, key: &Hash) {
        self.state.lock().entries.remove(key);
    }
}

/// Frees expired entries until the cache is empty, so that deleted data does not stay in the memory of an idle gateway.
async fn sweep(state: Weak<Mutex<State>>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(state) = state.upgrade() else { return };
        let mut state = state.lock();
        let max_age = state.limits.max_age;
        state.entries.retain(|_, entry| entry.created.elapsed() < max_age);
        if state.entries.is_empty() {
            state.has_sweeper = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_AGE: Duration = Duration::from_mins(10);
    const MIB: usize = 1 << 20;

    fn cache(bytes: usize) -> ReadCache {
        ReadCache::new(Env::real(), CacheLimits { bytes, max_age: MAX_AGE })
    }

    fn key(number: u32) -> Hash {
        ReadCache::key("test", &[&number.to_be_bytes()])
    }

    #[tokio::test]
    async fn a_scan_stays_within_the_limit_and_leaves_popular_values_in_place() {
        let cache = cache(32 * MIB);
        let scan = |numbers: std::ops::Range<u32>| {
            for number in numbers {
                // A block is stored in several steps, and looked up between them.
                cache.insert(key(number), Arc::new(number), MIB / 2);
                assert_eq!(cache.peek::<u32>(&key(number)).as_deref(), Some(&number));
                cache.insert(key(number), Arc::new(number), MIB);
                assert!(cache.used_bytes() <= 32 * MIB as u64);
            }
        };
        scan(100..1000);
        for number in 0..10 {
            cache.insert(key(number), Arc::new(number), MIB);
            assert!(cache.get::<u32>(&key(number)).is_some());
        }
        scan(1000..5000);
        assert!((0..10).all(|number| cache.get::<u32>(&key(number)).is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_entry_expires_however_often_it_is_used_and_its_memory_is_freed() {
        let cache = cache(MIB);
        for _ in 0..2 {
            cache.insert(key(1), Arc::new(1_u32), 1000);
            tokio::time::sleep(MAX_AGE * 3 / 4).await;
            cache.insert(key(1), Arc::new(2_u32), 2000);
            assert_eq!(cache.get::<u32>(&key(1)).as_deref(), Some(&2));
            tokio::time::sleep(MAX_AGE / 2).await;
            assert_eq!((cache.used_bytes(), cache.get::<u32>(&key(1))), (0, None));
        }
    }

    #[tokio::test]
    async fn a_cache_without_memory_keeps_nothing() {
        let cache = cache(0);
        cache.insert(key(1), Arc::new(1_u32), 0);
        assert_eq!(cache.get::<u32>(&key(1)), None);
    }
}
