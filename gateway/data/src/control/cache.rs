//! A cache with a maximum age for control records: access keys, admin tokens, bucket names, buckets and settings. Losing an entry
//! only costs extra round trips.

use lru::LruCache;
use parking_lot::Mutex;
use std::borrow::Borrow;
use std::hash::Hash;
use std::num::NonZeroUsize;
use std::time::Duration;

struct Entry<V> {
    value: V,
    loaded: Duration,
    used: Duration,
}

/// An LRU cache whose entries expire. Times are from `Env::now`.
pub(crate) struct TtlCache<K, V> {
    entries: Mutex<LruCache<K, Entry<V>>>,
    max_age: Duration,
}

impl<K: Hash + Eq + Clone, V: Clone> TtlCache<K, V> {
    /// Takes the capacity and the maximum age.
    pub(crate) fn new((entries, max_age): (usize, Duration)) -> Self {
        let entries = NonZeroUsize::new(entries).unwrap_or(NonZeroUsize::MIN);
        // Allocates lazily, because most gateways use little of the capacity.
        let mut cache = LruCache::unbounded();
        cache.resize(entries);
        Self { entries: Mutex::new(cache), max_age }
    }

    pub(crate) fn get(&self, now: Duration, key: &K) -> Option<V> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(key)?;
        if now.saturating_sub(entry.loaded) > self.max_age {
            entries.pop(key);
            return None;
        }
        entry.used = now;
        Some(entry.value.clone())
    }

    /// Like `get`, but does not mark the entry as used.
    pub(crate) fn peek(&self, key: &K) -> Option<V> {
        self.entries.lock().peek(key).map(|entry| entry.value.clone())
    }

    /// Like `peek`, but returns `None` for an expired entry.
    pub(crate) fn peek_valid<Q>(&self, now: Duration, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        let entries = self.entries.lock();
        let entry = entries.peek(key).filter(|entry| now.saturating_sub(entry.loaded) <= self.max_age);
        entry.map(|entry| entry.value.clone())
    }

    /// Inserts the result of a read that began at `read_at`, unless the entry is newer.
    pub(crate) fn put(&self, read_at: Duration, key: K, value: V) {
        let mut entries = self.entries.lock();
        // Update in place, because `to_refresh` relies on the entries being in order of use.
        match entries.peek_mut(&key) {
            Some(existing) if existing.loaded > read_at => {}
            Some(existing) => (existing.value, existing.loaded) = (value, read_at),
            None => _ = entries.put(key, Entry { value, loaded: read_at, used: read_at }),
        }
    }

    pub(crate) fn remove(&self, key: &K) {
        self.entries.lock().pop(key);
    }

    /// Keys used within `active` whose values are older than `refresh`, at most `limit`, oldest first.
    pub(crate) fn to_refresh(
        &self,
        now: Duration,
        refresh: Duration,
        active: Duration,
        limit: usize,
    ) -> Vec<K> {
        let entries = self.entries.lock();
        let mut found: Vec<_> = entries
            .iter()
            .take_while(|(_, e)| now.saturating_sub(e.used) <= active)
            .filter(|(_, e)| now.saturating_sub(e.loaded) >= refresh)
            .map(|(key, e)| (e.loaded, key.clone()))
            .collect();
        found.sort_by_key(|(loaded, _)| *loaded);
        found.into_iter().take(limit).map(|(_, key)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_expire_and_are_never_replaced_by_older_ones() {
        let s = Duration::from_secs;
        let cache = TtlCache::new((10, s(30)));
        cache.put(s(10), "k", 1);
        cache.put(s(9), "k", 0);
        assert_eq!(cache.peek_valid(s(40), &"k"), Some(1));
        assert_eq!(cache.peek_valid(s(41), &"k"), None);
        assert_eq!(cache.get(s(40), &"k"), Some(1));
        assert_eq!(cache.get(s(41), &"k"), None);
    }

    #[test]
    fn only_values_in_use_are_refreshed() {
        let s = Duration::from_secs;
        let cache = TtlCache::new((10, s(600)));
        cache.put(s(0), "idle", 1);
        cache.put(s(0), "used", 1);
        assert_eq!(cache.get(s(100), &"used"), Some(1));
        assert_eq!(cache.to_refresh(s(101), s(1), s(60), 10), vec!["used"]);
    }

    #[test]
    fn rereading_an_idle_entry_does_not_hide_active_ones_from_refresh() {
        let s = Duration::from_secs;
        let cache = TtlCache::new((10, s(300)));
        cache.put(s(0), "idle", 1);
        cache.put(s(100), "active", 1);
        cache.put(s(101), "idle", 2);
        assert_eq!(cache.to_refresh(s(110), s(5), s(60), 10), ["active"]);
    }
}
