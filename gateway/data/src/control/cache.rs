//! A cache with a maximum age. An entry with a [`Proof`] stays young for as long as the nodes confirm it. Losing an entry only costs extra
//! round trips.

use crate::invalidation::{Proof, Validity};
use hayloft_proto::message::invalidation::Topic;
use lru::LruCache;
use parking_lot::Mutex;
use std::borrow::Borrow;
use std::hash::Hash;
use std::num::NonZeroUsize;
use std::time::Duration;

/// Entries that were used within this time are refreshed in the background. The proof of any other is checked when it is next used.
const ACTIVE_WINDOW: Duration = Duration::from_secs(30);

struct Entry<V> {
    value: V,
    /// When the value was last known to be current.
    loaded: Duration,
    used: Duration,
    proof: Option<Box<(Proof, Topic)>>,
}

impl<V> Entry<V> {
    fn check_proof(&mut self) -> Option<Validity> {
        let validity = self.proof.as_deref().map(|(proof, topic)| proof.validity(topic));
        if let Some(Validity::Confirmed(at)) = validity {
            self.loaded = self.loaded.max(at);
        }
        validity
    }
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

    pub(crate) fn get<Q: Hash + Eq + ?Sized>(&self, now: Duration, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(key)?;
        let is_doubtful = now.saturating_sub(entry.used) > ACTIVE_WINDOW
            && matches!(entry.check_proof(), Some(Validity::Changed | Validity::Unknown));
        if is_doubtful || now.saturating_sub(entry.loaded) > self.max_age {
            entries.pop(key);
            return None;
        }
        entry.used = now;
        Some(entry.value.clone())
    }

    /// Like `get`, but does not mark the entry as used.
    pub(crate) fn peek<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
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
        self.put_entry(key, Entry { value, loaded: read_at, used: read_at, proof: None });
    }

    /// As `put`, for a value that holds until `topic` changes.
    pub(crate) fn put_proved(&self, proof: Proof, topic: Topic, key: K, value: V) {
        let read_at = proof.read_at;
        self.put_entry(
            key,
            Entry { value, loaded: read_at, used: read_at, proof: Some(Box::new((proof, topic))) },
        );
    }

    fn put_entry(&self, key: K, entry: Entry<V>) {
        let mut entries = self.entries.lock();
        // Update in place, because `to_refresh` relies on the entries being in order of use.
        match entries.peek_mut(&key) {
            Some(existing) if existing.loaded > entry.loaded => {}
            Some(existing) => *existing = Entry { used: existing.used, ..entry },
            None => _ = entries.put(key, entry),
        }
    }

    pub(crate) fn remove<Q: Hash + Eq + ?Sized>(&self, key: &Q)
    where
        K: Borrow<Q>,
    {
        self.entries.lock().pop(key);
    }

    /// At most `limit` keys in use that have to be read again: first those that have changed, then the oldest. Without a confirmation, that
    /// is after `min_age`.
    pub(crate) fn to_refresh(&self, now: Duration, min_age: Duration, limit: usize) -> Vec<K> {
        let (mut entries, mut found) = (self.entries.lock(), Vec::new());
        for (key, entry) in
            entries.iter_mut().take_while(|(_, e)| now.saturating_sub(e.used) <= ACTIVE_WINDOW)
        {
            let due_after = match entry.check_proof() {
                Some(Validity::Changed) => Duration::ZERO,
                // A node that has gone silent must not let the entry expire.
                Some(Validity::Confirmed(_)) => self.max_age / 2,
                Some(Validity::Unknown) | None => min_age,
            };
            if now.saturating_sub(entry.loaded) >= due_after {
                found.push(((!due_after.is_zero(), entry.loaded), key.clone()));
            }
        }
        found.sort_by_key(|(order, _)| *order);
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
        assert_eq!(cache.to_refresh(s(101), s(1), 10), vec!["used"]);
    }

    #[test]
    fn rereading_an_idle_entry_does_not_hide_active_ones_from_refresh() {
        let s = Duration::from_secs;
        let cache = TtlCache::new((10, s(300)));
        cache.put(s(0), "idle", 1);
        cache.put(s(100), "active", 1);
        cache.put(s(101), "idle", 2);
        assert_eq!(cache.to_refresh(s(110), s(5), 10), ["active"]);
    }
}
