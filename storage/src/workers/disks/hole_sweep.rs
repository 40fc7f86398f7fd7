//! Punches the holes that deletions have failed to punch.
//!
//! At a btrfs quota, even a hole needs space, and a crash may come between a block's release and its hole. Compaction reclaims those bytes,
//! but only while a segment's live blocks fit in the free space. On a full disk, nothing else would ever free them.

use crate::blocks::DiskId;
use crate::node::Node;
use crate::workers::WorkerError;
use crate::workers::support::block_copies::{close_segment, free};
use crate::workers::support::pull::read_blocking;
use crate::workers::support::scan_batch::ScanBatch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The pause before a segment is swept again. It grows fourfold each time, because the file system may be unable to punch holes at all.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
/// Fewer reclaimable bytes are not worth reading a segment.
const MIN_DEAD_BYTES: u64 = 1 << 20;
const BATCH_BYTES: u64 = 8 << 20;

#[derive(Clone, Copy)]
struct Swept {
    /// The segment's reclaimable bytes before that sweep.
    bytes: u64,
    at: Duration,
    pause: Duration,
}

#[derive(Default)]
pub(super) struct HoleSweep(Mutex<BTreeMap<(DiskId, u32), Swept>>);

impl HoleSweep {
    /// Sweeps one segment that is too large to be compacted. Returns false if none is due.
    pub(super) async fn step(&self, node: &Arc<Node>) -> Result<bool, WorkerError> {
        let Some((disk, segment)) = self.choose(node) else { return Ok(false) };
        close_segment(node, disk, segment).await?;
        let mut next = Some(0);
        while let Some(offset) = next {
            let records = node.blocks.store.scan_segment(disk, segment, offset)?;
            let read = move |node: &Node| {
                let batch = ScanBatch::read(node, records, BATCH_BYTES)?;
                // The releases must be durable before their blocks are gone, and so must the rows in the redo records.
                if !batch.dead.is_empty() {
                    node.rows.engine.sync()?;
                }
                Ok(batch)
            };
            let batch = read_blocking(node, read).await?;
            for (block, location) in &batch.dead {
                free(node, block, location).await;
            }
            next = batch.next;
        }
        Ok(true)
    }

    fn choose(&self, node: &Node) -> Option<(DiskId, u32)> {
        let (store, now, mut swept) = (&node.blocks.store, node.env.now(), self.0.lock());
        let mut stuck = BTreeMap::new();
        for disk in store.disks().into_iter().filter(|disk| disk.writable && disk.is_low_on_space) {
            let allowance = store.compaction_allowance(disk.disk);
            for (segment, usage) in store.segments(disk.disk) {
                if usage.live_bytes > allowance && usage.reclaimable_bytes() >= MIN_DEAD_BYTES {
                    stuck.insert((disk.disk, segment), usage.reclaimable_bytes());
                }
            }
        }
        // Further deletions earn a segment a new start.
        swept.retain(|segment, last| {
            stuck.get(segment).is_some_and(|bytes| *bytes < last.bytes + MIN_DEAD_BYTES)
        });
        let is_due =
            |segment: &_| swept.get(segment).is_none_or(|last| now.saturating_sub(last.at) >= last.pause);
        let (segment, bytes) =
            stuck.into_iter().filter(|(segment, _)| is_due(segment)).max_by_key(|(_, bytes)| *bytes)?;
        let pause = swept.get(&segment).map_or(FIRST_PAUSE, |last| last.pause.saturating_mul(4));
        swept.insert(segment, Swept { bytes, at: now, pause });
        Some(segment)
    }
}
