//! Tracks recent block puts that included their object's rows (`common/docs/single-block.md`), keyed by the digest of those rows.
//!
//! The registry has two uses. Another member can wait until this node has stored a block. A row write checks whether a redo record already
//! holds its rows, in which case it needs no fsync. Entries are only an optimization: without one, the rows are sent later and synced.

use crate::blocks::Location;
use hayloft_common::hash::Hash;
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The lifetime of an entry, and the maximum number of entries.
const LIFETIME: Duration = Duration::from_secs(10);
const MAX_ENTRIES: usize = 32 << 10;
/// The longest wait for a block on behalf of another member.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest that rows wait for their redo record. A slow data disk must not hold up the metadata.
const RECORD_TIMEOUT: Duration = Duration::from_millis(500);

/// The redo record in which an object's rows were saved (*staged*) together with its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The checkpoint round in which it was written.
    pub(crate) round: u64,
    /// The record can be replayed only while this block stays at this location.
    pub(crate) block: Hash,
    pub(crate) location: Location,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent,
    /// The block is being written together with the rows.
    Staging,
    /// The block and its reference are durable.
    Stored {
        epoch: u64,
        record: Option<Record>,
    },
}

#[derive(Default)]
struct Entries {
    by_digest: BTreeMap<Hash, Arc<watch::Sender<State>>>,
    by_age: VecDeque<(Duration, Hash)>,
}

impl Entries {
    fn expire(&mut self, now: Duration) {
        while let Some(&(since, digest)) = self.by_age.front()
            && (now.saturating_sub(since) > LIFETIME || self.by_age.len() >= MAX_ENTRIES)
        {
            self.by_age.pop_front();
            self.by_digest.remove(&digest);
        }
    }
}

/// Recent block puts, keyed by the digest of their rows.
#[derive(Default)]
pub struct Arrivals(Mutex<Entries>);

/// A put in progress. Dropping it reports a failure.
pub(crate) struct Arrival(Arc<watch::Sender<State>>);

impl Arrivals {
    fn entry(&self, digest: Hash, now: Duration) -> Arc<watch::Sender<State>> {
        let mut entries = self.0.lock();
        entries.expire(now);
        let Entries { by_digest, by_age } = &mut *entries;
        let create = || {
            by_age.push_back((now, digest));
            Arc::new(watch::Sender::new(State::Absent))
        };
        by_digest.entry(digest).or_insert_with(create).clone()
    }

    pub(crate) fn begin(&self, digest: Hash, is_staging: bool, now: Duration) -> Arrival {
        let state = self.entry(digest, now);
        if is_staging {
            replace(&state, State::Absent, State::Staging);
        }
        Arrival(state)
    }

    /// Waits for the block to be stored at `epoch`. False if that takes too long.
    pub(crate) async fn wait_for_block(&self, digest: Hash, epoch: u64, now: Duration) -> bool {
        let state = self.entry(digest, now);
        let stored = state.wait_for(
            |state| matches!(state, State::Stored { epoch: stored_epoch, .. } if *stored_epoch == epoch),
        );
        tokio::time::timeout(BLOCK_TIMEOUT, stored).await.is_ok()
    }

    /// The redo record that holds these rows for `epoch`. Waits for a record that is being written.
    pub(crate) async fn record_of(
        &self,
        digest: impl FnOnce() -> Hash,
        epoch: u64,
        now: Duration,
    ) -> Option<Record> {
        {
            let mut entries = self.0.lock();
            entries.expire(now);
            // Most writes have no block, so skip computing the digest if no puts are tracked.
            entries.by_age.front()?;
        }
        let digest = digest();
        let state = self.0.lock().by_digest.get(&digest)?.clone();
        let written = state.wait_for(|state| *state != State::Staging);
        let state = tokio::time::timeout(RECORD_TIMEOUT, written).await.ok()?;
        match state {
            State::Stored { epoch: stored_epoch, record } if stored_epoch == epoch => record,
            _ => None,
        }
    }
}

impl Arrival {
    pub(crate) fn stored(self, epoch: u64, record: Option<Record>) {
        self.0.set(State::Stored { epoch, record });
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        replace(&self.0, State::Staging, State::Absent);
    }
}

fn replace(state: &watch::Sender<State>, from: State, to: State) {
    state.modify(|state| {
        let is_match = *state == from;
        if is_match {
            *state = to;
        }
        is_match
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::{DiskAddress, DiskId};

    const ROWS: Hash = Hash([1; 32]);
    const NOW: Duration = Duration::ZERO;

    #[tokio::test(start_paused = true)]
    async fn block_wait_succeeds_only_when_stored_at_the_same_epoch() {
        let arrivals = Arrivals::default();
        drop(arrivals.begin(ROWS, true, NOW));
        assert!(!arrivals.wait_for_block(ROWS, 1, NOW).await);
        let put = async { arrivals.begin(ROWS, false, NOW).stored(1, None) };
        assert!(tokio::join!(arrivals.wait_for_block(ROWS, 1, NOW), put).0);
        assert!(!arrivals.wait_for_block(ROWS, 2, NOW).await);
    }

    #[tokio::test(start_paused = true)]
    async fn rows_wait_briefly_for_their_record() {
        let arrivals = Arrivals::default();
        let place = DiskAddress::Packed { segment: 1, offset: 0 };
        let location = Location { disk: DiskId(1), place, len: 1, fragment: None };
        let record = Record { round: 7, block: Hash([2; 32]), location };
        let arrival = arrivals.begin(ROWS, true, NOW);
        assert_eq!(arrivals.record_of(|| ROWS, 1, NOW).await, None);
        let put = async { arrival.stored(1, Some(record)) };
        assert_eq!(tokio::join!(arrivals.record_of(|| ROWS, 1, NOW), put).0, Some(record));
        assert_eq!(arrivals.record_of(|| ROWS, 2, NOW).await, None);
        assert_eq!(arrivals.record_of(|| ROWS, 1, 2 * LIFETIME).await, None);
    }
}
