//! Read-ahead across requests: while a client reads consecutive ranges of a distant object, the next ones are fetched into the cache.
//!
//! The distance grows with the bytes that the client has read in sequence. Two adjacent ranges, as of a Parquet file, therefore cost little,
//! while a long sequence soon finds each range in the cache. Each request extends the fetches by about its own size, which keeps the link's
//! queue short.

use super::Blocks;
use super::cached::Reader;
use super::read::Plan;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::id::VersionId;
use hayloft_common::schema::ObjectVersion;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

const MAX_SEQUENCES: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// The farthest read-ahead. A larger range keeps the link busy by itself.
const MAX_AHEAD: u64 = 4 << 20;
/// One sequence may fill at most this fraction of the cache with bytes that nobody has read yet.
const CACHE_DIVISOR: u64 = 16;
/// Read-ahead ends at a multiple of this, so that tiny ranges do not cause tiny fetches.
const STEP: u64 = 32 << 10;

/// The bytes that were read in sequence, by the version and the offset at which the sequence has arrived.
pub(super) struct Sequences(Mutex<LruCache<(VersionId, u64), u64>>);

impl Default for Sequences {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_SEQUENCES)))
    }
}

impl Sequences {
    /// Records a read, and returns the bytes of the sequence that it continues.
    fn extend(&self, version: VersionId, range: &Range<u64>) -> u64 {
        let mut sequences = self.0.lock();
        let earlier = sequences.pop(&(version, range.start)).unwrap_or(0);
        sequences.put((version, range.end), earlier + (range.end - range.start));
        earlier
    }
}

impl Blocks {
    /// Starts to fetch what follows `range`, if it continues an earlier read.
    pub(crate) fn read_ahead(self: &Arc<Self>, version: &ObjectVersion, range: &Range<u64>) {
        if range.is_empty() || range.end >= version.size || range.end - range.start > MAX_AHEAD {
            return;
        }
        let earlier = self.sequences.extend(version.blocks_id(), range);
        let Some(detail) = version.detail.as_ref().filter(|_| earlier > 0) else { return };
        let ahead =
            earlier.saturating_mul(2).min(MAX_AHEAD).min(self.cache.capacity() as u64 / CACHE_DIVISOR);
        let end = ((range.end + ahead) / STEP * STEP).min(version.size);
        let (blocks, mut plan) = (self.clone(), Plan::new(version.blocks_id(), &detail.data, range.end..end));
        if plan.first_block().is_some_and(|entry| !self.is_distant(entry)) {
            return;
        }
        self.rows.env.spawn("read-ahead", async move {
            let (blocks, budget) = (&blocks, &blocks.memory.downloads);
            let fetches = FuturesUnordered::new();
            // Errors are left to the request that needs these bytes.
            while let Ok(Some(piece)) = plan.next(blocks).await {
                let stored = piece.stored();
                if !blocks.is_distant(&piece.entry)
                    || blocks.is_cached(&piece.entry, &(stored.from..stored.to))
                {
                    continue;
                }
                let bytes = piece.block_memory();
                let Some(claim) = budget.can_spare(bytes).then(|| budget.try_claim(bytes)).flatten() else {
                    break;
                };
                fetches.push(
                    async move { blocks.fetch_cached(&piece, claim, Reader::ReadAhead).await.map(drop) },
                );
            }
            fetches.count().await;
        });
    }
}
