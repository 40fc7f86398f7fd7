//! Assigns dots (a writer and a time, as in dotted version vectors) to a gateway's K2V writes.
//!
//! The gateway assigns the dot before it sends a write to the replicas. The write is therefore one value, however often and wherever it arrives,
//! and a later write supersedes all its copies.
//!
//! A causal context (the client's causality token) has one time for each writer, and covers all dots of that writer up to it. A client that reads a
//! dot must therefore also read every earlier live dot of that writer. A replica may have a write and lack the previous one. That is harmless if
//! the earlier write reached its quorum before the read began, because the quorums intersect. So only this gateway's writes to the same item within
//! [`RETENTION`] matter, and for each of them one of these holds:
//! - the client has seen it, and supersedes it;
//! - it is sent again with the new write;
//! - it is too large for that, and the new write gets a new writer ID.
//!
//! A write that was refused is not sent again. If a concurrent one has already done so, its outcome is unknown instead.

use bytes::Bytes;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, Item, MAX_TIME, WriterId, WriterState};
use hayloft_common::stamp::RestoreMark;
use hayloft_common::times::MESSAGE_LIFETIME;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Longer than the combined lifetime of a write and a read that overlaps it.
const RETENTION: Duration = MESSAGE_LIFETIME.saturating_mul(2);
/// The limit on remembered items. Beyond it, the gateway switches to a new writer ID, which has no history.
const MAX_RECENT: usize = 1 << 20;
/// The limits on bytes kept to be sent again with later writes, per item and in total. Each value counts [`OVERHEAD`] bytes extra.
const MAX_RETAINED_PER_ITEM: usize = 16 << 10;
const MAX_RETAINED_BYTES: usize = 32 << 20;
const OVERHEAD: usize = 32;

/// A truncated hash of an item's bucket, partition key and sort key.
pub(super) type Key = [u8; 16];

pub(super) fn key(bucket: &BucketId, partition_key: &str, sort_key: &str) -> Key {
    let length = partition_key.len() as u64;
    let name = [bucket.as_bytes(), &length.to_le_bytes(), partition_key.as_bytes(), sort_key.as_bytes()];
    let mut key = Key::default();
    let hash = Hash::of(&name.concat());
    key.copy_from_slice(&hash.as_bytes()[..size_of::<Key>()]);
    key
}

/// The writes of one request.
#[derive(Default)]
pub(super) struct Batch {
    is_sent_again: AtomicBool,
}

impl Batch {
    /// Whether another request carries one of these writes. The answer is final once [`Dots::refused`] was called for all their items.
    pub(super) fn is_sent_again(&self) -> bool {
        self.is_sent_again.load(Relaxed)
    }
}

/// This writer's recent writes to one item.
struct Recent {
    latest: u64,
    /// The batch of the latest write. That write has carried all earlier `values`, so their batches are marked already.
    batch: Arc<Batch>,
    /// This writer's values that are not known to be superseded. `None` if they are too large to keep, or a write was refused.
    values: Option<Vec<(u64, Option<Bytes>)>>,
}

impl Recent {
    fn bytes(&self) -> usize {
        self.values.as_deref().map_or(0, size)
    }
}

fn size(values: &[(u64, Option<Bytes>)]) -> usize {
    values.iter().map(|(_, value)| OVERHEAD + value.as_ref().map_or(0, Bytes::len)).sum()
}

/// One gateway's writer ID and recent writes.
pub struct Dots {
    env: Env,
    state: Mutex<State>,
}

struct State {
    writer: WriterId,
    /// The time of the latest dot, of any writer.
    last: u64,
    /// The time of this writer's latest dot in the items that `recent` no longer has.
    forgotten: u64,
    recent: BTreeMap<Key, Recent>,
    /// When each dot was assigned, oldest first. It includes dots that are no longer their item's latest.
    assigned: VecDeque<(Duration, Key, u64)>,
    /// Bytes of all values kept.
    retained_bytes: usize,
}

fn new_writer(env: &Env) -> WriterId {
    WriterId(RestoreMark::avoid(env.random_u64()))
}

impl Dots {
    pub fn new(env: Env) -> Self {
        let state = Mutex::new(State::new(new_writer(&env)));
        Self { env, state }
    }

    /// Assigns a dot, and returns the write with the earlier values that must accompany it. `None` if the token allows no later dot.
    pub(super) fn write(
        &self,
        batch: &Arc<Batch>,
        key: Key,
        seen: &Context,
        value: Option<Bytes>,
    ) -> Option<Item> {
        let (now, wall) = (self.env.now(), self.env.wall_millis());
        self.state.lock().write(now, wall, || new_writer(&self.env), (batch, key), seen, value)
    }

    /// Records that a write was refused, so that it is not sent again with later ones.
    pub(super) fn refused(&self, key: &Key) {
        let mut state = self.state.lock();
        if let Some(recent) = state.recent.get_mut(key) {
            let bytes = recent.bytes();
            recent.values = None;
            state.retained_bytes -= bytes;
        }
    }
}

impl State {
    fn new(writer: WriterId) -> Self {
        Self {
            writer,
            last: 0,
            forgotten: 0,
            recent: BTreeMap::new(),
            assigned: VecDeque::new(),
            retained_bytes: 0,
        }
    }

    fn write(
        &mut self,
        now: Duration,
        wall_millis: u64,
        random: impl Fn() -> WriterId,
        (batch, key): (&Arc<Batch>, Key),
        seen: &Context,
        value: Option<Bytes>,
    ) -> Option<Item> {
        self.expire(now);
        // A token with a time that this writer has not reached is forged.
        let is_forged = seen.get(self.writer) > self.last;
        // After a clock was set back, only a new writer can return to the true time.
        let is_ahead = self.forgotten > wall_millis.saturating_add(RETENTION.as_millis() as u64);
        if self.recent.len() >= MAX_RECENT || is_forged || is_ahead {
            *self = Self { last: self.last, ..Self::new(random()) };
        }
        // Times only have to increase within an item, so a wrong clock is harmless. Restores read them as dates, so writes of other items must not
        // push them ahead of the clock.
        let earlier = self.recent.get(&key).map_or(0, |recent| recent.latest).max(self.forgotten);
        let time = wall_millis.min(MAX_TIME / 2).max(earlier.max(seen.get(self.writer)) + 1);
        let unseen = self.recent.get(&key).filter(|recent| seen.get(self.writer) < recent.latest);
        let (writer, mut item) = match unseen {
            None => (self.writer, Item::new()),
            Some(Recent { batch: earlier, values: Some(values), .. }) => {
                earlier.is_sent_again.fetch_or(!Arc::ptr_eq(earlier, batch), Relaxed);
                let state = WriterState { up_to: 0, values: values.clone() };
                (self.writer, Item::of_writer(self.writer, state))
            }
            Some(Recent { values: None, .. }) => (random(), Item::new()),
        };
        if !item.insert(writer, time, seen, value) {
            return None;
        }
        self.last = self.last.max(time);
        if writer == self.writer {
            self.record(now, batch.clone(), key, time, &item);
        }
        Some(item)
    }

    /// Records this writer's values in an item.
    fn record(&mut self, now: Duration, batch: Arc<Batch>, key: Key, latest: u64, item: &Item) {
        let values = item.writers().get(&self.writer).map_or_default(|state| &state.values[..]);
        let bytes = size(values);
        let before = self.recent.get(&key).map_or(0, Recent::bytes);
        let fits =
            bytes <= MAX_RETAINED_PER_ITEM && self.retained_bytes - before + bytes <= MAX_RETAINED_BYTES;
        // Copied, because a small value could otherwise keep a large request buffer alive.
        let copy =
            |(time, value): &(u64, Option<Bytes>)| (*time, value.as_deref().map(Bytes::copy_from_slice));
        let recent = Recent { latest, batch, values: fits.then(|| values.iter().map(copy).collect()) };
        self.retained_bytes = self.retained_bytes - before + recent.bytes();
        self.recent.insert(key, recent);
        self.assigned.push_back((now, key, latest));
    }

    /// Drops the items that were not written within [`RETENTION`].
    fn expire(&mut self, now: Duration) {
        while let Some((_, key, latest)) =
            self.assigned.pop_front_if(|(assigned, ..)| *assigned + RETENTION < now)
        {
            if self.recent.get(&key).is_some_and(|recent| recent.latest == latest)
                && let Some(expired) = self.recent.remove(&key)
            {
                self.retained_bytes -= expired.bytes();
                self.forgotten = self.forgotten.max(latest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    const KEY: Key = [1; 16];

    struct Gateway {
        state: State,
        now: Duration,
        random: Cell<u64>,
    }

    impl Gateway {
        fn new() -> Self {
            Self { state: State::new(WriterId(1)), now: Duration::from_secs(1), random: Cell::new(1) }
        }

        fn write(&mut self, seen: &Context, value: &[u8]) -> Item {
            let random = || WriterId(self.random.replace(self.random.get() + 1) + 1);
            self.state
                .write(self.now, 0, random, (&Arc::default(), KEY), seen, Some(Bytes::copy_from_slice(value)))
                .unwrap()
        }
    }

    fn values(item: &Item) -> Vec<&[u8]> {
        item.values().into_iter().flatten().map(|value| &value[..]).collect()
    }

    #[test]
    fn a_write_carries_only_the_earlier_values_that_its_client_has_not_seen() {
        let mut gateway = Gateway::new();
        let first = gateway.write(&Context::new(), b"1");
        let second = gateway.write(&first.context(), b"2");
        assert_eq!((values(&second), second.writers().len()), (vec![&b"2"[..]], 1));
        let blind = gateway.write(&Context::new(), b"3");
        assert_eq!((values(&blind), blind.writers().len()), (vec![&b"2"[..], b"3"], 1));
        gateway.now += 2 * RETENTION;
        assert_eq!(values(&gateway.write(&Context::new(), b"4")), [b"4"]);
        assert_eq!(gateway.state.recent.len(), 1);
    }

    #[test]
    fn a_write_after_an_unseen_large_value_gets_a_new_writer() {
        let mut gateway = Gateway::new();
        let large = gateway.write(&Context::new(), &[0; MAX_RETAINED_PER_ITEM]);
        let small = gateway.write(&Context::new(), b"2");
        assert_eq!(values(&small), [b"2"]);
        assert_ne!(large.writers().keys().next(), small.writers().keys().next());
        let again = gateway.write(&large.context(), b"3");
        assert_eq!(large.writers().keys().next(), again.writers().keys().next());
        assert!(gateway.state.retained_bytes > 0);
        gateway.now += 2 * RETENTION;
        gateway.state.expire(gateway.now);
        assert_eq!(
            (gateway.state.retained_bytes, gateway.state.recent.len(), gateway.state.assigned.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn times_stay_at_the_clock_however_many_items_are_written() {
        let (mut state, now) = (State::new(WriterId(1)), Duration::from_secs(1));
        let mut write = |now, wall_millis, number: u128| {
            let item = state
                .write(
                    now,
                    wall_millis,
                    || WriterId(2),
                    (&Arc::default(), number.to_le_bytes()),
                    &Context::new(),
                    None,
                )
                .unwrap();
            item.dots().map(|(writer, time, _)| (writer.0, time)).max().unwrap()
        };
        assert!((0..5000).all(|number| write(now, 1_000_000, number) == (1, 1_000_000)));
        assert_eq!(write(now, 1_000_000, 7), (1, 1_000_001));
        assert_eq!(write(now + 2 * RETENTION, 999_999, 8), (1, 1_000_002), "the clock is slightly behind");
        assert_eq!(write(now + 4 * RETENTION, 5, 8), (2, 5), "the clock was set back");
    }

    #[test]
    fn a_forged_token_does_not_cover_later_writes() {
        let mut gateway = Gateway::new();
        let first = gateway.write(&Context::new(), b"1");
        let writer = *first.writers().keys().next().unwrap();
        let forged: Context = [(writer, MAX_TIME)].into_iter().collect();
        let item = gateway.write(&forged, b"2");
        assert_eq!(values(&item), [b"2"]);
        assert!(item.is_newer_than(&forged));
    }

    /// Replicas miss writes and receive them late, in any order, and reads use two of three. A write must supersede only the values that its
    /// client has read.
    #[test]
    fn a_write_supersedes_only_values_that_its_client_has_read() {
        for seed in 0..300 {
            let mut random_bytes =
                hayloft_common::hash::Hash::of(&u64::to_le_bytes(seed)).0.into_iter().cycle();
            let mut gateway = Gateway::new();
            let mut replicas = [Item::new(), Item::new(), Item::new()];
            let mut late: Vec<(usize, Item)> = Vec::new();
            let mut alive: Vec<Vec<u8>> = Vec::new();
            for step in 0..30u8 {
                let skipped = usize::from(random_bytes.next().unwrap_or_default()) % 3;
                let mut merged = Item::new();
                replicas.iter().enumerate().filter(|(n, _)| *n != skipped).for_each(|(_, r)| merged.merge(r));
                let mut visible: Vec<Vec<u8>> = values(&merged).into_iter().map(<[u8]>::to_vec).collect();
                visible.sort();
                assert_eq!(visible, alive, "seed {seed} step {step}");
                let reads_first = random_bytes.next().unwrap_or_default().is_multiple_of(2);
                let seen = if reads_first { merged.context() } else { Context::new() };
                // Some values are too large to be sent again with the next write.
                let large = if random_bytes.next().unwrap_or_default().is_multiple_of(4) {
                    MAX_RETAINED_PER_ITEM
                } else {
                    0
                };
                let value = [vec![step], vec![0; large]].concat();
                let item = gateway.write(&seen, &value);
                if reads_first {
                    alive.clear();
                }
                alive.push(value);
                alive.sort();
                let lagging_replica = usize::from(random_bytes.next().unwrap_or_default()) % 3;
                for (n, replica) in replicas.iter_mut().enumerate() {
                    if n == lagging_replica { late.push((n, item.clone())) } else { replica.merge(&item) }
                }
                if random_bytes.next().unwrap_or_default().is_multiple_of(3) && !late.is_empty() {
                    let (n, item) = late.remove(usize::from(step) % late.len());
                    replicas[n].merge(&item);
                }
            }
        }
    }
}
