//! Read-ahead across requests: while a client reads consecutive ranges of a distant object, the next ones are fetched into the cache.
//!
//! The distance grows with the bytes that the client has read in sequence. Two adjacent ranges, as of a Parquet file, therefore cost little,
//! while a long sequence soon finds each range in the cache. Each request extends the fetches by about its own size, which keeps the link's
//! queue short.
//!
//! A cache that is too small for all its readers evicts those bytes before they are read, and they would cross the link twice. A sequence
//! that notices this stops reading ahead for many times the distance that it lost.

use super::Blocks;
use super::cached::Reader;
use super::piece::Piece;
use super::read::Plan;
use super::sequences::Sequence;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::schema::ObjectVersion;
use std::ops::Range;
use std::sync::Arc;

/// The farthest read-ahead. A larger range keeps the link busy by itself.
const MAX_AHEAD: u64 = 4 << 20;
/// One sequence may fill at most this fraction of the cache with bytes that nobody has read yet.
const CACHE_DIVISOR: u64 = 16;
/// Read-ahead ends at a multiple of this, so that tiny ranges do not cause tiny fetches.
const STEP: u64 = 32 << 10;
/// The pause after an eviction, as a multiple of the distance. It bounds the wasted share of the traffic.
const PAUSE_FACTOR: u64 = 32;

impl Blocks {
    /// Starts to fetch what follows `range`, if it continues an earlier read.
    pub(crate) fn read_ahead(self: &Arc<Self>, version: &ObjectVersion, range: &Range<u64>) {
        if range.is_empty() || range.end >= version.size || range.end - range.start > MAX_AHEAD {
            return;
        }
        let sequence = self.sequences.extend(version.blocks_id(), range);
        let Sequence { start, fetched_to } = *sequence.lock();
        let Some(detail) = version.detail.as_ref().filter(|_| start < range.start) else { return };
        let max_ahead = MAX_AHEAD.min(self.cache.capacity() as u64 / CACHE_DIVISOR);
        let ahead = (range.start - start).saturating_mul(2).min(max_ahead);
        let (next, from) = (range.end, fetched_to.max(range.end));
        let to = ((next + ahead) / STEP * STEP).min(version.size).max(from);
        let [earlier, new] =
            [next..from, from..to].map(|range| Plan::new(version.blocks_id(), &detail.data, range));
        if new.first_block().is_some_and(|entry| !self.is_distant(entry)) {
            return;
        }
        let blocks = self.clone();
        self.rows.env.spawn("read-ahead", async move {
            if blocks.has_evicted(earlier).await {
                *sequence.lock() = Sequence { start: next + PAUSE_FACTOR * ahead, fetched_to: 0 };
            } else {
                blocks.fetch_ahead(new, || sequence.lock().fetched_to = to).await;
            }
        });
    }

    async fn has_evicted(self: &Arc<Self>, mut plan: Plan) -> bool {
        while let Ok(Some(piece)) = plan.next(self).await {
            if self.is_missing(&piece) {
                return true;
            }
        }
        false
    }

    fn is_missing(&self, piece: &Piece) -> bool {
        let stored = piece.stored();
        self.is_distant(&piece.entry) && !self.is_cached(&piece.entry, &(stored.from..stored.to))
    }

    /// Fetches into the cache, as far as memory can be spared. Calls `on_started` if that is all of `plan`. Errors are left to the requests
    /// that need these bytes.
    async fn fetch_ahead(self: &Arc<Self>, mut plan: Plan, on_started: impl FnOnce()) {
        let (budget, mut fetches, mut is_complete) = (&self.memory.downloads, FuturesUnordered::new(), true);
        while is_complete && let Some(piece) = plan.next(self).await.ok().flatten() {
            // A large part of a block would be fetched as the whole block, which is more than the sequence has earned.
            let step = (piece.to - piece.from).div_ceil(if piece.is_whole() || piece.stored().is_small() {
                1
            } else {
                3
            });
            let parts = (piece.from..piece.to).step_by(step).map(|from| Piece {
                from,
                to: piece.to.min(from + step),
                ..piece
            });
            for part in parts.filter(|part| self.is_missing(part)) {
                let bytes = part.block_memory();
                let Some(claim) = budget.can_spare(bytes).then(|| budget.try_claim(bytes)).flatten() else {
                    is_complete = false;
                    break;
                };
                fetches
                    .push(async move { self.fetch_cached(&part, claim, Reader::ReadAhead).await.map(drop) });
            }
        }
        // The first poll registers the fetches, so that the next request does not take them for evicted.
        while let std::task::Poll::Ready(Some(_)) = futures::poll!(fetches.next()) {}
        if is_complete {
            on_started();
        }
        fetches.count().await;
    }
}
