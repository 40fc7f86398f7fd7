//! The space budget of a file system: which writes may use its last free bytes.
//!
//! Each file system has a *reserve* that new data may not use. Other writes may use a part of it that depends on their [`Priority`]. Writes that free
//! space therefore still work after all others have stopped.

use crate::limits::DEFAULT_DISK_RESERVE;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

const MIN_RESERVE: u64 = 8 << 20;
/// The factor by which a row's size is charged, because it is written to the journal, the database and at least one metadata mirror.
pub(crate) const ROW_COPIES: u64 = 3;

/// The kinds of writes, in the order in which they stop as a disk fills up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Blocks, small objects, parts, K2V values, metadata snapshots, and delete markers that hide nothing.
    NewData,
    /// The metadata mirror, the event log, and tombstones of rows that this replica does not have.
    Maintenance,
    /// A copy that replaces a larger original.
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

#[derive(Debug, Default)]
pub(crate) struct Budget {
    reserve: u64,
    /// The metadata engine's memtables, if it is on this file system. It flushes them without asking for space.
    unflushed: AtomicU64,
}

impl Budget {
    pub(crate) fn new(reserve: u64) -> Self {
        Self { reserve, unflushed: 0.into() }
    }

    pub(crate) fn set_unflushed(&self, bytes: u64) {
        self.unflushed.store(bytes, Relaxed);
    }

    /// The bytes that writes of this priority must leave free.
    pub(crate) fn floor(&self, priority: Priority) -> u64 {
        // If another program has taken the space of a flush, only deleting can bring it back.
        let unflushed = if priority == Priority::Deletion { 0 } else { self.unflushed.load(Relaxed) };
        priority.floor(self.reserve).saturating_add(unflushed)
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
            budget.set_unflushed(unflushed);
            for priority in [Priority::NewData, Priority::Maintenance, Priority::Compaction, Priority::Deletion] {
                prop_assert!(free > unflushed && budget.allowance(priority, free) >= 1 << 20);
                free -= budget.allowance(priority, free);
            }
            prop_assert!(free > 0);
        }
    }
}
