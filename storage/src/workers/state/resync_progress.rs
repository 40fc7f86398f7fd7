//! The number of blocks that this node still has to fetch, and the current rate, for `hayloft status`.

use crate::meta::{Direction, Space, Step, View};
use crate::tables::TablesError;
use crate::tables::queue::{self, Kind};
use hayloft_common::hash::Hash;
use hayloft_proto_rpc::message::membership::ToFetch;
use parking_lot::Mutex;
use std::time::Duration;

/// Queue entries that are sampled. The result is extrapolated to the rest.
const SAMPLE: u64 = 10_000;
/// The maximum number of queue entries counted. A longer count could exceed the three-second timeout of a status request, and the node would appear
/// down.
const MAX_COUNTED: u64 = 100_000;
/// The rate covers the current time slot and the previous one.
const SLOT_SECONDS: u64 = 30;

/// Counts of recently fetched blocks by time slot, the current one first.
#[derive(Debug, Default)]
pub struct FetchRate(Mutex<[Slot; 2]>);

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// When its first block arrived.
    first: Duration,
    count: u64,
}

fn slot_of(time: Duration) -> u64 {
    time.as_secs() / SLOT_SECONDS
}

impl FetchRate {
    /// Records a block fetched at `now` (monotonic clock).
    pub fn record(&self, now: Duration) {
        let mut slots = self.0.lock();
        if slots[0].count == 0 || slot_of(slots[0].first) != slot_of(now) {
            *slots = [Slot { first: now, count: 0 }, slots[0]];
        }
        slots[0].count += 1;
    }

    /// Estimates the time to fetch this many blocks; `None` if too few were fetched recently. The rate is measured from the earliest recent fetch, so
    /// that idle time before a refill does not lower it.
    fn time_for(&self, blocks: u64, now: Duration) -> Option<Duration> {
        let slots = *self.0.lock();
        let recent = || slots.iter().filter(|slot| slot.count > 0 && slot_of(slot.first) + 1 >= slot_of(now));
        let elapsed_secs = now.saturating_sub(recent().map(|slot| slot.first).min()?).as_secs_f64();
        let since_first = recent().map(|slot| slot.count).sum::<u64>() - 1;
        (since_first > 0).then(|| Duration::from_secs_f64(elapsed_secs * blocks as f64 / since_first as f64))
    }

    /// Estimates how many of the queued blocks are missing; `None` if none is.
    pub(crate) fn estimate_remaining(
        &self,
        view: &dyn View,
        now: Duration,
        is_missing: impl Fn(&Hash) -> Result<bool, TablesError>,
    ) -> Result<Option<ToFetch>, TablesError> {
        let (mut queued, mut sample) = (0, Vec::new());
        let (mut partitions, mut counted_partitions, mut last) = (0, 1, None);
        view.scan(Space::Queue, &Kind::CheckBlock.range(), Direction::Forward, &mut |key, _| {
            let Some(partition) = queue::partition_of(key) else { return Step::Next };
            partitions += u64::from(last.replace(partition) != Some(partition));
            if queued == MAX_COUNTED {
                return Kind::CheckBlock.in_partition(partition).to.map_or(Step::Stop, Step::Seek);
            }
            if queued < SAMPLE {
                sample.extend(key.last_chunk::<32>().copied().map(Hash));
            }
            (queued, counted_partitions) = (queued + 1, partitions);
            Step::Next
        })?;
        // Assume that the uncounted partitions have as many entries as the counted ones.
        let queued = queued * partitions / counted_partitions;
        let mut missing = 0;
        for block in &sample {
            missing += u64::from(is_missing(block)?);
        }
        let blocks = missing * queued / queued.clamp(1, SAMPLE);
        let secs = self.time_for(blocks, now).map(|time| time.as_secs());
        Ok((blocks > 0).then_some(ToFetch { blocks, secs, stuck: None }))
    }
}

pub(crate) fn is_indexed(view: &dyn View, block: &Hash) -> Result<bool, TablesError> {
    Ok(view.get(Space::BlockIndex, block.as_bytes())?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Engine as _;
    use crate::meta::memory::MemoryDisk;
    use crate::tables::queue::Work;

    #[test]
    fn missing_blocks_are_counted_and_timed_at_the_recent_rate() {
        let engine = MemoryDisk::new().open().unwrap();
        let (fetched, now) = (FetchRate::default(), Duration::from_secs(95));
        let estimate_remaining =
            || fetched.estimate_remaining(&engine, now, |block| Ok(!is_indexed(&engine, block)?)).unwrap();
        assert_eq!(estimate_remaining(), None);
        let blocks = (0..20u8).map(|n| Hash([n; 32]));
        let mut batch = queue::entries(blocks.clone().map(|block| (7, Work::CheckBlock { block })), 1);
        for stored in blocks.take(5) {
            batch.put(Space::BlockIndex, stored.as_bytes().to_vec(), vec![1]);
        }
        engine.commit(batch, true).unwrap();
        assert_eq!(estimate_remaining(), Some(ToFetch { blocks: 15, secs: None, stuck: None }));
        assert_eq!(
            fetched.estimate_remaining(&engine, now, |_| Ok(false)).unwrap(),
            None,
            "queued, but not needed"
        );
        // One block every five seconds. Old fetches and the pause after them do not count.
        for second in [2, 3, 4, 75, 80, 85, 90, 95] {
            fetched.record(Duration::from_secs(second));
        }
        assert_eq!(estimate_remaining(), Some(ToFetch { blocks: 15, secs: Some(75), stuck: None }));
    }

    #[test]
    fn a_queue_that_is_too_long_to_count_is_extrapolated() {
        let engine = MemoryDisk::new().open().unwrap();
        let entry = |n: u32| (3 * (n / 2500) as u16, Work::CheckBlock { block: Hash::of(&n.to_le_bytes()) });
        engine.commit(queue::entries((0..125_000).map(entry), 1), true).unwrap();
        let estimate = FetchRate::default().estimate_remaining(&engine, Duration::ZERO, |_| Ok(true));
        assert_eq!(estimate.unwrap().unwrap().blocks, 125_000);
    }
}
