//! The fetches of distant blocks that are running, so that other reads of the same bytes can wait for them.

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use futures::future::Shared;
use hayloft_common::hash::Hash;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use tokio::sync::oneshot;

/// Stored bytes of a block, from the offset `at`.
#[derive(Clone)]
pub(super) struct Extent {
    pub(super) at: usize,
    pub(super) bytes: Bytes,
}

impl Extent {
    pub(super) fn range(&self) -> Range<usize> {
        self.at..self.at + self.bytes.len()
    }

    /// Guards against faulty memory, in which the bytes may stay for a long time.
    pub(super) fn checksum(&self) -> u64 {
        checksum(CrcAlgorithm::Crc32Iscsi, &self.bytes)
    }
}

/// Resolves to the bytes of a fetch, to `None` if it failed, or to an error if it was cancelled.
type Outcome = Shared<oneshot::Receiver<Option<Extent>>>;

/// A stored range that is being fetched.
type RunningFetch = (Range<usize>, Outcome);

/// The fetches that are running, by their block's key in the cache.
#[derive(Default)]
pub(super) struct InFlight(pub(super) Mutex<BTreeMap<Hash, Vec<RunningFetch>>>);

/// A fetch that other reads can wait for, until it is dropped.
pub(super) struct OwnFetch<'a> {
    pub(super) in_flight: &'a InFlight,
    pub(super) key: Hash,
    pub(super) range: Range<usize>,
    pub(super) outcome: Outcome,
    pub(super) done: Option<oneshot::Sender<Option<Extent>>>,
}

impl Drop for OwnFetch<'_> {
    fn drop(&mut self) {
        let mut all = self.in_flight.0.lock();
        if let Some(fetches) = all.get_mut(&self.key) {
            fetches.retain(|(_, outcome)| !outcome.ptr_eq(&self.outcome));
            if fetches.is_empty() {
                all.remove(&self.key);
            }
        }
    }
}
