//! A dotted version vector set: the concurrent values of one key, and what is known to be superseded.
//!
//! A *dot* identifies a write by its writer and a time. For each writer, the item stores the time up to which all values are superseded
//! ([`WriterState::up_to`]), and the live values after that time. A reader that sees a dot also sees that writer's earlier live dots
//! (`proto::quorum::k2v::dots` ensures this). A causal context therefore needs only one time per writer.
//!
//! Writers that have no value left are remembered so that a stale replica cannot resurrect superseded values, up to [`K2V_WRITERS`] in all. For the
//! cost, see `common/docs/k2v-causality.md`, "A writer is one run of a gateway".

use super::{Context, MAX_TIME, WriterId, sealed_value};
use crate::limits::{K2V_WRITERS, MAX_K2V_WRITERS};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The superseded writers that a token always has. They may still run, and would resend the values that a token does not cover.
const RECENT_WRITERS: usize = 4;

/// One writer's live values, and the time up to which its values are superseded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterState {
    /// The writer's values up to and including this time are superseded.
    pub up_to: u64,
    /// The live values, in ascending order of time, all above `up_to`; `None` is a deletion.
    pub values: Vec<(u64, Option<Bytes>)>,
}

impl WriterState {
    /// The time of this writer's latest known write.
    pub fn latest(&self) -> u64 {
        self.values.last().map_or(self.up_to, |(time, _)| *time)
    }

    fn discard(&mut self, up_to: u64) {
        if up_to > self.up_to {
            self.up_to = up_to;
            self.values.retain(|(time, _)| *time > up_to);
        }
    }

    fn merge(&mut self, other: &Self) {
        self.discard(other.up_to);
        for (time, value) in other.values.iter().filter(|(time, _)| *time > self.up_to) {
            match self.values.binary_search_by_key(time, |(time, _)| *time) {
                // A dot identifies one value. If its ciphertexts differ, the newest key generation wins.
                Ok(at) => {
                    let rank = |value: &Option<Bytes>| {
                        (value.as_deref().map(sealed_value::generation), value.clone())
                    };
                    if rank(value) > rank(&self.values[at].1) {
                        self.values[at].1.clone_from(value);
                    }
                }
                Err(at) => self.values.insert(at, (*time, value.clone())),
            }
        }
    }
}

/// The concurrent values and causal history of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    writers: BTreeMap<WriterId, WriterState>,
}

impl Item {
    pub fn new() -> Self {
        Self::default()
    }

    /// An item with the state of a single writer.
    pub fn of_writer(writer: WriterId, state: WriterState) -> Self {
        Self { writers: [(writer, state)].into() }
    }

    /// Whether nothing was ever written.
    pub fn is_empty(&self) -> bool {
        self.writers.is_empty()
    }

    pub fn writers(&self) -> &BTreeMap<WriterId, WriterState> {
        &self.writers
    }

    /// The causal context that covers the whole item. Clients receive it as the causality token.
    pub fn context(&self) -> Context {
        self.writers.iter().map(|(writer, state)| (*writer, state.latest())).collect()
    }

    /// The time of the latest known write by `writer`; 0 if none.
    pub fn latest(&self, writer: WriterId) -> u64 {
        self.writers.get(&writer).map_or(0, WriterState::latest)
    }

    /// The distinct concurrent values, in dot order. `None` is a deletion.
    pub fn values(&self) -> Vec<Option<&Bytes>> {
        let mut out: Vec<Option<&Bytes>> = Vec::new();
        for value in self.dots().map(|(_, _, value)| value) {
            if !out.contains(&value) {
                out.push(value);
            }
        }
        out
    }

    /// The dots with their values, including duplicate values.
    pub fn dots(&self) -> impl Iterator<Item = (WriterId, u64, Option<&Bytes>)> {
        self.writers.iter().flat_map(|(writer, state)| {
            state.values.iter().map(|(time, value)| (*writer, *time, value.as_ref()))
        })
    }

    /// The values that are not deletions, for encrypting or decrypting in place.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Bytes> {
        self.writers.values_mut().flat_map(|state| &mut state.values).filter_map(|(_, value)| value.as_mut())
    }

    /// Whether every value is a deletion (or there is none).
    pub fn is_tombstone(&self) -> bool {
        self.dots().all(|(_, _, value)| value.is_none())
    }

    /// Whether there is more than one distinct value, deletions counted as one.
    pub fn is_conflict(&self) -> bool {
        self.values().len() > 1
    }

    /// Whether the item has a value that `seen` does not cover.
    pub fn is_newer_than(&self, seen: &Context) -> bool {
        self.dots().any(|(writer, time, _)| time > seen.get(writer))
    }

    /// Merges another replica's state of the same key. Associative, commutative, idempotent (as long as no writer is evicted).
    pub fn merge(&mut self, other: &Self) {
        for (writer, state) in &other.writers {
            self.writers.entry(*writer).or_default().merge(state);
        }
        self.evict_writers();
    }

    /// Evicts the oldest writers without a value while there are too many writers. The choice is deterministic, so replicas agree.
    fn evict_writers(&mut self) {
        let surplus = self.writers.len().saturating_sub(K2V_WRITERS);
        if surplus == 0 {
            return;
        }
        for (_, writer) in self.idle_writers().into_iter().take(surplus) {
            self.writers.remove(&writer);
        }
    }

    /// The writers without a value, oldest first.
    fn idle_writers(&self) -> Vec<(u64, WriterId)> {
        let idle = self.writers.iter().filter(|(_, state)| state.values.is_empty());
        let mut idle: Vec<(u64, WriterId)> = idle.map(|(writer, state)| (state.up_to, *writer)).collect();
        idle.sort_unstable();
        idle
    }

    /// Shortens the causality token of an item that was read, by omitting old writers. `is_settled` tells whether a write quorum knows that
    /// a writer is superseded up to a time. Every read then learns that without the token.
    pub fn omit_settled_writers(&mut self, is_settled: impl Fn(WriterId, u64) -> bool) {
        for (up_to, writer) in self.idle_writers().into_iter().rev().skip(RECENT_WRITERS) {
            if is_settled(writer, up_to) {
                self.writers.remove(&writer);
            }
        }
    }

    /// Supersedes what `seen` covers, and nothing else.
    pub fn discard(&mut self, seen: &Context) {
        for (writer, time) in seen.iter() {
            self.writers.entry(writer).or_default().discard(time);
        }
    }

    /// Writes a value with the dot (`writer`, `time`). Values that `seen` covers are superseded; the others remain as siblings. Returns false and
    /// changes nothing unless `time` exceeds the writer's latest time in both the item and `seen`, and is at most [`MAX_TIME`].
    pub fn insert(&mut self, writer: WriterId, time: u64, seen: &Context, value: Option<Bytes>) -> bool {
        if time <= self.latest(writer).max(seen.get(writer)) || time > MAX_TIME {
            return false;
        }
        self.discard(seen);
        self.writers.entry(writer).or_default().values.push((time, value));
        self.evict_writers();
        true
    }

    /// The total size of all stored values, including duplicates.
    pub fn value_bytes(&self) -> usize {
        self.dots().filter_map(|(_, _, value)| value).map(|value| sealed_value::plain_len(value)).sum()
    }

    /// The item's contribution to counters: the number and total bytes of its distinct values, excluding deletions.
    pub fn size(&self) -> (u64, u64) {
        let values = self.values().into_iter().flatten();
        values
            .fold((0, 0), |(count, bytes), value| (count + 1, bytes + sealed_value::plain_len(value) as u64))
    }

    /// Whether the item is well-formed: times are ascending and in range, and the number of writers is within the limit.
    pub fn is_valid(&self) -> bool {
        let state_is_valid = |state: &WriterState| {
            let times = || state.values.iter().map(|(time, _)| *time);
            (state.up_to > 0 || !state.values.is_empty())
                && std::iter::once(state.up_to).chain(times()).is_sorted_by(|a, b| a < b)
                && state.latest() <= MAX_TIME
        };
        self.writers.len() <= MAX_K2V_WRITERS && self.writers.values().all(state_is_valid)
    }
}
