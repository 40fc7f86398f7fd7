//! The space budget of a file system: which writes may use its last free bytes.
//!
//! Each file system has a *reserve* that new data may not use. Other writes may use a part of it that depends on their [`Priority`]. Writes that free
//! space therefore still work after all others have stopped.
//!
//! Backup programs free space by first writing locks and indexes, so small objects may use the first part of the reserve: their *allowance*.
//!
//! Metadata frees space only by being rewritten. The reserve therefore grows by the *working space* of the engine's largest compaction and of a merge
//! of the metadata mirror.

use crate::limits::DEFAULT_DISK_RESERVE;
use hayloft_proto_rpc::message::table::RowBytes;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

const MIN_RESERVE: u64 = 8 << 20;
/// Objects up to this size, such as locks, may use the whole allowance.
const SMALL_OBJECT: u64 = 256 << 10;
/// On a large disk, objects up to this size may use two thirds of it. restic's indexes are below, and its packs above.
const MEDIUM_OBJECT: u64 = 8 << 20;
const MIN_COMPACTION_GAIN: u64 = 64 << 10;
/// The factor by which a row's size is charged, because it is written to the journal, the database and at least one metadata mirror.
pub(crate) const ROW_COPIES: u64 = 3;

/// The kinds of writes, in the order in which they stop as a disk fills up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Blocks, small objects, parts, K2V values, metadata snapshots, and delete markers that hide nothing.
    NewData,
    /// The metadata mirror, the event log, and tombstones of rows that this replica does not have.
    Maintenance,
    /// A copy that replaces a larger original, or a row that a read must store to decide it.
    Compaction,
    /// Deletions, and the records that they and an operator need: block references, promises, keys and settings.
    Deletion,
}

impl Priority {
    /// The part of `reserve` that these writes must leave free.
    pub(crate) fn floor(self, reserve: u64) -> u64 {
        match self {
            Self::NewData => reserve,
            Self::Maintenance => reserve / 2,
            Self::Compaction => reserve / 4,
            // The metadata engine stops after a failed write, so nothing may take the last byte.
            Self::Deletion => reserve / 8,
        }
    }
}

/// The reserve of a file system, or of a host's limit, of `total` bytes.
pub(crate) fn reserve_of(total: u64) -> u64 {
    (total / 50).clamp(MIN_RESERVE, DEFAULT_DISK_RESERVE)
}

/// How much of `reserve` an object of this size may use, beyond the space for large data.
pub(crate) fn small_object_allowance(reserve: u64, object_bytes: u64) -> u64 {
    if object_bytes <= SMALL_OBJECT.min(reserve / 16) {
        reserve / 8 * 3
    } else if object_bytes <= MEDIUM_OBJECT.min(reserve / 8) {
        // It must fit entirely, so that the last third remains.
        reserve / 4 - object_bytes
    } else {
        0
    }
}

/// As [`small_object_allowance`], for the rows of one write.
pub(crate) fn small_rows_allowance(reserve: u64, priority: Priority, bytes: u64) -> u64 {
    if priority == Priority::NewData {
        small_object_allowance(reserve, bytes.saturating_mul(ROW_COPIES))
    } else {
        0
    }
}

pub(crate) fn total_bytes<'a>(rows: impl IntoIterator<Item = &'a RowBytes>) -> u64 {
    rows.into_iter().map(|row| row.bytes.len() as u64).sum()
}

/// Whether a shortage of space justifies rewriting `bytes` of metadata, in which `changed` of `entries` are new and may have replaced others.
///
/// The threshold falls with the `usable` space, down to a thirty-second, which bounds the write amplification on a full disk.
pub(crate) fn is_worth_compacting(bytes: u64, changed: u64, entries: u64, usable: u64) -> bool {
    let gain = u128::from(bytes) * u128::from(changed.min(entries)) / u128::from(entries.max(1));
    gain >= (usable / 4).max(bytes / 32).max(MIN_COMPACTION_GAIN).into()
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    reserve: u64,
    /// What the metadata engine has buffered, if it is on this file system. It flushes that without asking for space.
    unflushed: AtomicU64,
    /// The working space of the engine, and of the mirror.
    compaction: AtomicU64,
    mirror: AtomicU64,
    /// What the reserve file holds for the records of deletions, and whether a hidden limit has left no more than that (`reserve`).
    records: AtomicU64,
    has_hidden_limit: AtomicBool,
}

impl Budget {
    pub(crate) fn new(reserve: u64) -> Self {
        Self { reserve, records: u64::MAX.into(), ..Self::default() }
    }

    pub(crate) fn set_reserve_file(&self, records: u64, has_hidden_limit: bool) {
        self.records.store(records, Relaxed);
        self.has_hidden_limit.store(has_hidden_limit, Relaxed);
    }

    pub(crate) fn has_hidden_limit(&self) -> bool {
        self.has_hidden_limit.load(Relaxed)
    }

    pub(crate) fn reserve(&self) -> u64 {
        if self.has_hidden_limit() { self.records.load(Relaxed) } else { self.reserve }
    }

    pub(crate) fn set_engine(&self, unflushed: u64, compaction: u64) {
        self.unflushed.store(unflushed, Relaxed);
        self.compaction.store(compaction, Relaxed);
    }

    pub(crate) fn mirror(&self) -> u64 {
        self.mirror.load(Relaxed)
    }

    pub(crate) fn set_mirror(&self, bytes: u64) {
        self.mirror.store(bytes, Relaxed);
    }

    /// The bytes that writes of this priority must leave free.
    pub(crate) fn floor(&self, priority: Priority) -> u64 {
        match priority {
            Priority::NewData | Priority::Maintenance => {
                self.for_engine() + priority.floor(self.reserve().saturating_add(self.mirror()))
            }
            // A compaction can run out of space before it has freed any. Deletions must then still work, also below a hidden limit.
            Priority::Compaction => {
                self.unflushed.load(Relaxed)
                    + priority.floor(self.reserve()).max(self.floor(Priority::Deletion) / 2 * 3)
            }
            // If another program has taken the space of a flush, only deleting can bring it back. It may have taken all but the reserve file.
            Priority::Deletion => priority.floor(self.reserve).min(self.records.load(Relaxed) / 4),
        }
    }

    /// The bytes that the mirror must leave free when it rewrites itself. The engine may be compacting at the same time.
    pub(crate) fn mirror_rewrite_floor(&self) -> u64 {
        self.for_engine() + Priority::Maintenance.floor(self.reserve())
    }

    fn for_engine(&self) -> u64 {
        self.unflushed.load(Relaxed) + self.compaction.load(Relaxed)
    }

    /// How many of `free` bytes the writes of this priority may use.
    pub(crate) fn allowance(&self, priority: Priority, free: u64) -> u64 {
        free.saturating_sub(self.floor(priority))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn each_priority_leaves_space_for_the_next(total in 100u64 << 20..1 << 44, unflushed in 0u64..64 << 20) {
            let (budget, mut free) = (Budget::new(reserve_of(total)), total);
            budget.set_engine(unflushed, 0);
            for priority in [Priority::NewData, Priority::Maintenance, Priority::Compaction, Priority::Deletion] {
                prop_assert!(free > unflushed && budget.allowance(priority, free) >= 1 << 20);
                free -= budget.allowance(priority, free);
            }
            prop_assert!(free > 0);
        }

        #[test]
        fn below_a_hidden_limit_each_priority_leaves_space_for_the_next(total in 0u64..1 << 44, records in 256u64 << 10..64 << 20) {
            let budget = Budget::new(reserve_of(total));
            budget.set_reserve_file(records, true);
            let floors = [Priority::NewData, Priority::Maintenance, Priority::Compaction, Priority::Deletion].map(|priority| budget.floor(priority));
            prop_assert!(floors.is_sorted_by(|earlier, later| earlier.saturating_sub(*later) >= records / 16), "{floors:?}");
        }

        #[test]
        fn larger_objects_stop_first_and_none_takes_the_space_of_maintenance(total in 0u64..1 << 44, bytes in 0u64..20 << 20) {
            let reserve = reserve_of(total);
            let allowance = |bytes| small_object_allowance(reserve, bytes);
            prop_assert!(allowance(bytes) >= allowance(bytes + 1) && allowance(16 << 20) == 0);
            prop_assert!(allowance(1000) >= 3 << 20 && reserve - allowance(0) > Priority::Maintenance.floor(reserve));
            prop_assert!(bytes <= SMALL_OBJECT || allowance(bytes) + (1 << 20) <= allowance(1000));
        }

        #[test]
        fn a_full_disk_can_rewrite_its_database_and_its_mirror_at_once(compaction in 0u64..1 << 40, mirror in 0u64..1 << 40) {
            let budget = Budget::new(MIN_RESERVE);
            budget.set_engine(1 << 20, compaction);
            budget.set_mirror(mirror);
            let left = budget.floor(Priority::NewData) - mirror;
            prop_assert!(left > budget.mirror_rewrite_floor() && budget.allowance(Priority::Compaction, left) > compaction);
        }
    }
}
