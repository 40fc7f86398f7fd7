//! How much a listing reads from each index shard.
//!
//! Keys are spread over the shards by hash, so each shard holds about an equal part of any page. The first round asks for that
//! part plus a margin, which almost always completes the page. Tombstones, common prefixes and skewed keys can exhaust a shard
//! early. Each further round then asks for four times as much, and includes the shards that are running low, which would otherwise
//! cost a round trip each.
//!
//! After its first read, a shard is asked to omit tombstones ([`crate::rows::omitted`]), four times as many with each read.
//! Tombstones can still be returned if replicas disagree or run an earlier release. The read size then grows instead, up to
//! [`ROUND_BYTES`].

use crate::error::{DomainError, DomainResult};
use crate::rows::omitted::{MergedRange, ReadSize};
use hayloft_common::schema::Row;
use hayloft_proto::message::table::MAX_OMITTED;

/// Up to this many shards, reads are not made smaller than [`SMALL_READ`], because that would save little.
const FEW_SHARDS: usize = 8;
const SMALL_READ: usize = 256;
/// The factor by which reads grow from round to round.
const GROWTH: usize = 4;
/// The bytes that one round requests from all shards together, for each replica. At 2 Mbit/s they take less than half of the RPC timeout.
const ROUND_BYTES: usize = 2 << 20;
/// The size of a listed row without its key.
const ROW_BYTES: usize = 200;
/// The initial limit on tombstones omitted per read. It applies to a shard's second read, and again after replicas disagree.
const FIRST_OMITTED: u32 = 16 << 10;

/// One round of concurrent reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Round {
    /// The entries to ask a shard for.
    pub(super) limit: usize,
    /// An unfinished shard is read if it has fewer entries buffered than this. At least 1.
    pub(super) refill_below: usize,
}

/// Sizes the rounds of one page.
pub(super) struct ShardReads {
    shards: usize,
    /// False if every shard is asked for the whole page.
    is_divided: bool,
    scale: usize,
}

impl ShardReads {
    pub(super) fn new(shards: usize, page: usize) -> Self {
        let is_divided = shards > FEW_SHARDS || (shards > 1 && page > SMALL_READ);
        Self { shards, is_divided, scale: 1 }
    }

    /// The next round, for a page that still needs `wanted` entries.
    pub(super) fn next_round(&mut self, wanted: usize) -> Round {
        if !self.is_divided {
            return Round { limit: wanted, refill_below: 1 };
        }
        let mean = wanted.div_ceil(self.shards);
        // The margin is four standard deviations, and four entries more for small means, whose distribution has a longer tail.
        let share = mean + (16 * mean).isqrt() + 4;
        let min_limit = if self.shards <= FEW_SHARDS { SMALL_READ } else { 1 };
        let limit = share.saturating_mul(self.scale).max(min_limit).min(wanted);
        self.scale = self.scale.saturating_mul(GROWTH);
        Round { limit, refill_below: share }
    }

    /// Makes the next round as small as the first.
    pub(super) fn restart(&mut self) {
        self.scale = 1;
    }
}

/// Sizes the reads of one shard by the tombstones that it has returned.
pub(super) struct TombstoneReads {
    has_read: bool,
    omit: u32,
    /// The read limit derived from the number of tombstones in the last reply.
    limit: usize,
    /// The number of upcoming reads that must include tombstones.
    full_reads: u32,
    /// The value of `full_reads` after the next disagreement. It doubles while reads that omit tombstones make no progress.
    backoff: u32,
}

impl TombstoneReads {
    pub(super) fn new() -> Self {
        // The first read omits nothing: it usually completes the page, even if replicas disagree.
        Self { has_read: false, omit: FIRST_OMITTED, limit: 0, full_reads: 1, backoff: 1 }
    }

    /// The next read, which starts at `from`, and shares the link and the nodes with `readers - 1` others.
    pub(super) fn size(&self, round: Round, from: &[u8], readers: usize) -> ReadSize {
        let readers = readers.max(1);
        let max_rows = ROUND_BYTES / readers / (from.len() + ROW_BYTES);
        let limit = round.limit.max(self.limit).min(max_rows.max(round.refill_below));
        let omit = if self.full_reads > 0 { 0 } else { self.omit.min(MAX_OMITTED / readers as u32) };
        ReadSize { limit, omit }
    }

    /// Records the page that was read at `from`. `rolled_up` counts its additional tombstones under common prefixes.
    pub(super) fn record<R: Row>(
        &mut self,
        from: &[u8],
        page: &MergedRange<R>,
        rolled_up: usize,
    ) -> DomainResult<()> {
        let has_advanced = page.next.as_deref().is_none_or(|next| next > from);
        if page.is_truncated {
            self.full_reads = if has_advanced { 1 } else { self.backoff };
            (self.omit, self.backoff) = (FIRST_OMITTED, self.full_reads.saturating_mul(2));
            return Ok(());
        }
        if !has_advanced {
            return Err(DomainError::Internal(
                "a storage node returned a listing page that does not advance".into(),
            ));
        }
        if std::mem::replace(&mut self.has_read, true) {
            let live = page.rows.values().filter(|merged| merged.row.is_live()).count();
            self.limit = (page.rows.len() - live + rolled_up).saturating_sub(live) * GROWTH;
        }
        if self.full_reads > 0 {
            self.full_reads -= 1;
        } else {
            (self.omit, self.backoff) = (self.omit.saturating_mul(GROWTH as u32), 1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_round_asks_for_a_share_of_the_page() {
        let first = |shards| ShardReads::new(shards, 1001).next_round(1001).limit;
        assert_eq!([1, 2, 8, 16, 64, 256].map(first), [1001, 594, 256, 98, 36, 16]);
    }

    #[test]
    fn reads_grow_up_to_the_remaining_page_size() {
        let mut reads = ShardReads::new(16, 1001);
        let limits: Vec<usize> = (0..100).map(|_| reads.next_round(1001).limit).collect();
        assert_eq!((limits[0], limits[1], limits[2], limits[99]), (98, 392, 1001, 1001));
        reads.restart();
        assert_eq!(reads.next_round(1001).limit, 98);
    }

    #[test]
    fn a_round_is_bounded_in_bytes_and_in_rows_scanned() {
        let reads =
            TombstoneReads { limit: usize::MAX, omit: u32::MAX, full_reads: 0, ..TombstoneReads::new() };
        for (shards, key_len) in [(1, 10), (1, 1024), (16, 1024), (256, 100)] {
            let size =
                reads.size(ShardReads::new(shards, 1001).next_round(1001), &vec![b'k'; key_len], shards);
            assert!(shards * size.limit * (key_len + ROW_BYTES) <= ROUND_BYTES, "{shards} shards: {size:?}");
            assert_eq!(shards as u32 * size.omit, MAX_OMITTED);
        }
    }

    #[test]
    fn a_small_page_of_few_shards_is_not_divided() {
        assert_eq!(ShardReads::new(8, 100).next_round(100), Round { limit: 100, refill_below: 1 });
    }
}
