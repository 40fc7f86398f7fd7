//! Detects requests that read consecutive ranges of a version.

use hayloft_common::id::VersionId;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

const MAX_SEQUENCES: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// Consecutive ranges of one version. The fields are offsets in it.
pub(super) struct Sequence {
    /// Where the sequence began, or where its pause ends.
    pub(super) start: u64,
    /// Read-ahead has fetched everything up to here.
    pub(super) fetched_to: u64,
}

type SharedSequence = Arc<Mutex<Sequence>>;

/// The sequences, by their version and the offset at which they have arrived.
pub(super) struct Sequences(Mutex<LruCache<(VersionId, u64), SharedSequence>>);

impl Default for Sequences {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_SEQUENCES)))
    }
}

impl Sequences {
    /// Records a read, and returns the sequence that it continues or begins.
    pub(super) fn extend(&self, version: VersionId, range: &Range<u64>) -> SharedSequence {
        let mut sequences = self.0.lock();
        let sequence = sequences.pop(&(version, range.start));
        let sequence =
            sequence.unwrap_or_else(|| Arc::new(Mutex::new(Sequence { start: range.start, fetched_to: 0 })));
        sequences.put((version, range.end), sequence.clone());
        sequence
    }
}
