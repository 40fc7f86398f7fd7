//! Reads blocks from other sites through the gateway's cache, so that each byte crosses their uplinks once.
//!
//! The cache holds verified ranges of a block's stored bytes, under the block's hash. An encrypted block stays encrypted, so an entry is of no
//! use without the key from the object's row. A read takes what is cached, waits for what another read is fetching, and fetches the rest.
//!
//! A failed fetch fails only the read that started it. Those that waited for it try for themselves, all at once.

use super::Blocks;
use super::in_flight::{Extent, OwnFetch};
use super::piece::Piece;
use crate::error::{DomainError, DomainResult};
use bytes::Bytes;
use futures::future::{FutureExt as _, join_all};
use hayloft_common::cache::{CacheTotals, ReadCache};
use hayloft_common::hash::Hash;
use hayloft_common::schema::BlockEntry;
use hayloft_common::slice::LEAF;
use hayloft_proto::transport::flow_control::Direction;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// Cached bytes are checksummed in chunks of this size, so that a small read verifies little.
const CHUNK: usize = 64 << 10;
/// The memory of a chunk, apart from its bytes.
const CHUNK_OVERHEAD: usize = 96;

const MISS: CacheTotals = CacheTotals { hits: 0, misses: 1, saved_bytes: 0, fetched_bytes: 0 };

/// Whether a read may use the cache. One that must show that the storage nodes have the data may not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caching {
    Use,
    Bypass,
}

/// Who wants the bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Client,
    ReadAhead,
}

/// How the missing bytes are fetched.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Slice,
    Block,
}

/// A value of the cache.
#[derive(Default)]
struct CachedBlock {
    /// With their checksums.
    chunks: Vec<(Extent, u64)>,
    /// The highest offset that clients have read. Only a read below it is a repeat, so a scan in small ranges makes no block popular.
    read_to: AtomicUsize,
}

fn overlaps(a: &Range<usize>, b: &Range<usize>) -> bool {
    a.start < b.end && b.start < a.end
}

/// The smallest range that contains all of `wanted` that `present` lacks.
fn missing(wanted: &Range<usize>, present: impl Iterator<Item = Range<usize>>) -> Option<Range<usize>> {
    let (mut present, mut gap): (Vec<_>, _) = (present.collect(), wanted.clone());
    present.sort_by_key(|range| range.start);
    for range in &present {
        if range.contains(&gap.start) {
            gap.start = range.end;
        }
    }
    present.sort_by_key(|range| std::cmp::Reverse(range.end));
    for range in &present {
        if range.start < gap.end && gap.end <= range.end {
            gap.end = range.start;
        }
    }
    (gap.start < gap.end).then_some(gap)
}

/// Copies `range` from `extents`, which must cover it.
fn assemble(range: &Range<usize>, mut extents: Vec<Extent>) -> Bytes {
    extents.sort_by_key(|extent| extent.at);
    let mut out = Vec::with_capacity(range.len());
    for extent in extents {
        let next = range.start + out.len();
        if extent.range().contains(&next) {
            out.extend_from_slice(
                &extent.bytes[next - extent.at..extent.bytes.len().min(range.end - extent.at)],
            );
        }
    }
    out.into()
}

impl Blocks {
    /// Whether reading this block would use another site's uplink.
    pub(super) fn is_distant(&self, entry: &BlockEntry) -> bool {
        self.rows.store.round_trip(&entry.hash, Direction::Download).is_some()
    }

    /// Slices that only their decryption has verified are out of reach once that is no longer enough.
    fn cache_key(&self, entry: &BlockEntry) -> Hash {
        ReadCache::key("block", &[&entry.hash.0, &[u8::from(self.rows.store.needs_hash())]])
    }

    /// Whether all of a stored `range` is cached or being fetched.
    pub(super) fn is_cached(&self, entry: &BlockEntry, range: &Range<usize>) -> bool {
        let (key, in_flight) = (self.cache_key(entry), self.in_flight.0.lock());
        let block = self.cache.peek::<CachedBlock>(&key).unwrap_or_default();
        let fetches = in_flight.get(&key).into_iter().flatten().map(|(range, _)| range.clone());
        missing(range, block.chunks.iter().map(|(chunk, _)| chunk.range()).chain(fetches)).is_none()
    }

    /// The cached extents that overlap `range`.
    fn cached_extents(&self, key: &Hash, range: &Range<usize>) -> Vec<Extent> {
        let Some(block) = self.cache.peek::<CachedBlock>(key) else { return Vec::new() };
        let chunks = || block.chunks.iter().filter(|(chunk, _)| overlaps(&chunk.range(), range));
        if chunks().any(|(chunk, checksum)| chunk.checksum() != *checksum) {
            tracing::warn!(
                "a cached block has changed in memory, and is fetched again; test this machine's memory"
            );
            self.cache.remove(key);
            return Vec::new();
        }
        chunks().map(|(chunk, _)| chunk.clone()).collect()
    }

    fn add_to_cache(&self, key: Hash, fetched: &Extent, read_to: usize) {
        // Copies, because the fetched bytes may keep a larger buffer alive.
        let copy = |(number, bytes): (usize, &[u8])| {
            let chunk = Extent { at: fetched.at + number * CHUNK, bytes: Bytes::copy_from_slice(bytes) };
            let checksum = chunk.checksum();
            (chunk, checksum)
        };
        let mut chunks: Vec<_> = fetched.bytes.chunks(CHUNK).enumerate().map(copy).collect();
        // The lock orders the updates of an entry.
        let _in_flight = self.in_flight.0.lock();
        let earlier = self.cache.peek::<CachedBlock>(&key).unwrap_or_default();
        let is_needed =
            |(chunk, _): &&(Extent, u64)| missing(&chunk.range(), [fetched.range()].into_iter()).is_some();
        chunks.extend(earlier.chunks.iter().filter(is_needed).cloned());
        let bytes = chunks.iter().map(|(chunk, _)| chunk.bytes.len() + CHUNK_OVERHEAD).sum();
        let read_to = earlier.read_to.load(Ordering::Relaxed).max(read_to).into();
        self.cache.insert(key, Arc::new(CachedBlock { chunks, read_to }), bytes);
    }

    /// Counts a client's read that needed no fetch of its own. The first use of bytes that were read ahead is a miss, since it saves nothing.
    fn count_reuse(&self, key: &Hash, range: &Range<usize>) {
        let block = self.cache.peek::<CachedBlock>(key);
        let is_repeat =
            block.is_none_or(|block| block.read_to.fetch_max(range.end, Ordering::Relaxed) >= range.end);
        self.cache.count(if is_repeat {
            self.cache.get::<CachedBlock>(key);
            CacheTotals { hits: 1, saved_bytes: range.len() as u64, ..CacheTotals::default() }
        } else {
            MISS
        });
    }

    /// A `range` of a block's stored bytes. `None` if `unit` is a slice, and none can be had.
    pub(super) async fn read_cached(
        &self,
        entry: BlockEntry,
        range: Range<usize>,
        unit: Unit,
        reader: Reader,
    ) -> DomainResult<Option<Bytes>> {
        let key = self.cache_key(&entry);
        let mut extents = self.cached_extents(&key, &range);
        let (mut may_wait, mut has_fetched) = (true, false);
        while let Some(gap) = missing(&range, extents.iter().map(Extent::range)) {
            let (own, others) = {
                let mut in_flight = self.in_flight.0.lock();
                // A fetch that has ended since the last look has left its bytes in the cache.
                extents.extend(self.cached_extents(&key, &gap));
                let running = in_flight.get(&key).filter(|_| may_wait).into_iter().flatten();
                let others: Vec<_> = running.filter(|(other, _)| overlaps(other, &range)).cloned().collect();
                let present =
                    extents.iter().map(Extent::range).chain(others.iter().map(|(other, _)| other.clone()));
                let own = match missing(&range, present).map(|gap| to_fetch(&entry, &gap, unit)) {
                    Some(None) => return Ok(None),
                    gap => gap.flatten().map(|range| {
                        let (done, outcome) = oneshot::channel();
                        let outcome = outcome.shared();
                        in_flight.entry(key).or_default().push((range.clone(), outcome.clone()));
                        OwnFetch { in_flight: &self.in_flight, key, range, outcome, done: Some(done) }
                    }),
                };
                (own, others)
            };
            if let Some(own) = own {
                let read_to = if reader == Reader::Client { range.end } else { 0 };
                let Some(fetched) = self.fetch_extent(entry, own, unit, read_to).await? else {
                    return Ok(None);
                };
                extents.push(fetched);
                has_fetched = true;
            }
            // A fetch that was cancelled has no outcome, and the next round replaces it.
            for outcome in
                join_all(others.into_iter().map(|(_, outcome)| outcome)).await.into_iter().flatten()
            {
                may_wait &= outcome.is_some();
                extents.extend(outcome);
            }
        }
        match reader {
            Reader::ReadAhead => return Ok(Some(Bytes::new())),
            Reader::Client if has_fetched => self.cache.count(MISS),
            Reader::Client => self.count_reuse(&key, &range),
        }
        Ok(Some(assemble(&range, extents)))
    }

    /// Runs a fetch, and passes its bytes to the cache and to the reads that wait for them. `None` if a slice cannot be had.
    async fn fetch_extent(
        &self,
        entry: BlockEntry,
        mut own: OwnFetch<'_>,
        unit: Unit,
        read_to: usize,
    ) -> DomainResult<Option<Extent>> {
        let fetched = match unit {
            Unit::Slice => Ok(self.fetch_slice(entry, own.range.clone()).await),
            Unit::Block => self.fetch_block(Piece::whole(entry).stored().entry).await.map(Some),
        };
        let extent =
            fetched.as_ref().ok().cloned().flatten().map(|bytes| Extent { at: own.range.start, bytes });
        if extent.as_ref().is_some_and(|extent| extent.range() != own.range) {
            return Err(DomainError::Internal(format!(
                "a fetch of block {} has the wrong length",
                entry.hash
            )));
        }
        if let Some(extent) = &extent {
            self.cache
                .count(CacheTotals { fetched_bytes: extent.bytes.len() as u64, ..CacheTotals::default() });
            self.add_to_cache(own.key, extent, read_to);
        }
        if let Some(done) = own.done.take() {
            // `own` holds a receiver, so this cannot fail.
            let _ = done.send(extent.clone());
        }
        fetched.map(|_| extent)
    }
}

/// The stored range that is fetched to fill `gap`. `None` if it is too large for a slice.
fn to_fetch(entry: &BlockEntry, gap: &Range<usize>, unit: Unit) -> Option<Range<usize>> {
    let whole = Piece::whole(*entry).stored();
    if unit == Unit::Block {
        return Some(0..whole.to);
    }
    // The node sends whole leaves anyway.
    let (from, to) = (gap.start / LEAF * LEAF, gap.end.next_multiple_of(LEAF).min(whole.to));
    Piece { from: gap.start, to: gap.end, ..whole }.is_small().then_some(from..to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ranges() -> impl Strategy<Value = Range<usize>> {
        (0_usize..40, 1_usize..20).prop_map(|(start, len)| start..start + len)
    }

    proptest! {
        #[test]
        fn the_gap_spans_exactly_the_missing_bytes_and_completes_the_read(
            wanted in ranges(), present in prop::collection::vec(ranges(), 0..6),
        ) {
            let lacking: Vec<usize> = wanted.clone().filter(|at| !present.iter().any(|range| range.contains(at))).collect();
            let gap = missing(&wanted, present.iter().cloned());
            prop_assert_eq!(&gap, &lacking.first().zip(lacking.last()).map(|(first, last)| *first..last + 1));
            let bytes_of = |range: Range<usize>| range.map(|at| at as u8).collect::<Bytes>();
            let extents = present.into_iter().chain(gap).map(|range| Extent { at: range.start, bytes: bytes_of(range) });
            prop_assert_eq!(assemble(&wanted, extents.collect()), bytes_of(wanted));
        }
    }
}
