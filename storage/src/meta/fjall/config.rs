//! The engine's memory limits, and the options of its keyspaces.
//!
//! fjall stores a keyspace's options when it creates the keyspace, so a change to them or to `memtable_bytes` applies only to new directories.

use super::files::FILE_BYTES;
use crate::meta::Space;
use fjall::compaction::Leveled;
use fjall::config::PartitioningPolicy;
use fjall::{KeyspaceCreateOptions, KvSeparationOptions};
use hayloft_common::id::NodeId;
use std::path::PathBuf;
use std::sync::Arc;

/// Values of the `Detail` keyspace that are smaller than this many bytes stay in the LSM tree, because a blob costs a second read.
const BLOB_MIN: u32 = 2048;

/// How much memory and disk the engine may use.
#[derive(Clone, Debug)]
pub struct Config {
    pub path: PathBuf,
    /// The size of the LSM block cache, in bytes.
    pub cache_bytes: u64,
    /// The total size of all keyspaces' memtables, in bytes. Under heavy writes, memtables that await a flush can take up to four times as much.
    pub memtable_bytes: u64,
    /// The journal size, in bytes, above which memtables are flushed early; at least 64 MiB.
    pub journal_bytes: u64,
    /// How many table and blob files are kept open.
    pub open_files: usize,
    /// Threads that flush and compact. fjall keeps the first for flushing.
    pub workers: usize,
}

impl Config {
    /// Sizes for a storage node that stays under 64 MiB when idle.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            cache_bytes: 16 << 20,
            memtable_bytes: 32 << 20,
            journal_bytes: 128 << 20,
            open_files: 900,
            workers: 3,
        }
    }

    /// Derives a node-specific memtable size, of at least half the configured one.
    ///
    /// When the engine adds a table to a keyspace, it syncs the table list under a lock that blocks all reads and writes of that keyspace, for
    /// seconds on a busy disk. Replicas receive the same rows, so with equal memtables they would all flush and stall at the same time.
    #[must_use]
    pub fn for_node(mut self, node: &NodeId) -> Self {
        let share = u64::from(u16::from_be_bytes([node.0[0], node.0[1]]));
        self.memtable_bytes = self.memtable_bytes / 2 + self.memtable_bytes / 2 * share / u64::from(u16::MAX);
        self
    }

    /// The memtable size of a keyspace. Write-heavy keyspaces share 7/8 of the budget, so that they flush less often. Even a small flush takes a
    /// dozen syncs, or 200 ms on a hard disk, and locks the keyspace for half of that time.
    pub(super) fn memtable_of(&self, space: Space) -> u64 {
        let busy = Space::ALL.iter().filter(|s| s.is_busy()).count() as u64;
        let others = Space::COUNT as u64 - busy;
        let share = if space.is_busy() {
            self.memtable_bytes * 7 / 8 / busy
        } else {
            self.memtable_bytes / 8 / others
        };
        share.max(64 << 10)
    }

    pub(super) fn options_of(&self, space: Space) -> KeyspaceCreateOptions {
        let blobs =
            KvSeparationOptions::default().separation_threshold(BLOB_MIN).file_target_size(FILE_BYTES);
        // With millions of blocks, the filters and indexes from level 2 on exceed the cache. With partitioning, a cache miss reads 4 KiB instead of
        // a table's whole filter or index.
        let from_level_2 = || PartitioningPolicy::new([false, false, true]);
        KeyspaceCreateOptions::default()
            .max_memtable_size(self.memtable_of(space))
            .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(FILE_BYTES)))
            .filter_block_partitioning_policy(from_level_2())
            .index_block_partitioning_policy(from_level_2())
            .with_kv_separation((space == Space::Detail).then_some(blobs))
    }
}
