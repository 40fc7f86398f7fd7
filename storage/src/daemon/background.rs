//! Starts the workers and the background tasks of a node.

use crate::workers::disks::compaction::Compaction;
use crate::workers::disks::metadata_compaction::MetadataCompaction;
use crate::workers::disks::metadata_mirror::MetadataMirror;
use crate::workers::disks::rebalance::Rebalance;
use crate::workers::disks::retained_blocks::RetainedBlocks;
use crate::workers::disks::trim::Trim;
use crate::workers::disks::{scheduled_snapshot, staged_rows};
use crate::workers::gc::check_references::CheckRefs;
use crate::workers::gc::drop_events::DropEvents;
use crate::workers::gc::drop_versions::DropVersions;
use crate::workers::gc::promises::{self, Promises};
use crate::workers::gc::tombstones::Tombstones;
use crate::workers::layout::layout_driver;
use crate::workers::layout::layout_sync::{self, LayoutSync};
use crate::workers::layout::partition_drop::{self, PartitionDrop};
use crate::workers::repair::block_scan::BlockScan;
use crate::workers::repair::recount::Recount;
use crate::workers::repair::resync::Resync;
use crate::workers::repair::scrub::Scrub;
use crate::workers::repair::table_sync::{self, TableSync};
use crate::workers::repair::verify::Verify;
use crate::workers::{self, Background};
use std::sync::Arc;

pub(super) fn start_workers(background: &Arc<Background>) {
    workers::start(background, Verify::default());
    workers::start(background, DropVersions::default());
    workers::start(background, DropEvents::default());
    workers::start(background, CheckRefs::default());
    workers::start(background, Tombstones::default());
    workers::start(background, Resync::default());
    workers::start(background, BlockScan::default());
    workers::start(background, Compaction::default());
    workers::start(background, MetadataCompaction);
    workers::start(background, Rebalance::default());
    workers::start(background, MetadataMirror);
    workers::start(background, RetainedBlocks::default());
    workers::start(background, Trim::new(&*background.node.rows.engine));
    workers::start(background, Scrub::default());
    workers::start(background, TableSync::default());
    workers::start(background, LayoutSync::default());
    workers::start(background, PartitionDrop::default());
    workers::start(background, Promises::new(&background.node.env));
    workers::start(background, Recount::default());
    layout_driver::start(background);
    wake_on_layout_change(background);
    staged_rows::compare_when_decided(background);
    if let (Some(snapshots), Some(interval)) =
        (background.snapshots.clone(), background.settings.snapshot_interval)
    {
        workers::start(background, scheduled_snapshot::ScheduledSnapshot::new(snapshots, interval));
    }
}

/// On each new layout epoch, wakes the workers that depend on the layout and ends the K2V poll sessions of older epochs.
fn wake_on_layout_change(background: &Arc<Background>) {
    let background = background.clone();
    let env = background.node.env.clone();
    env.spawn("layout watch", async move {
        let node = &background.node;
        let mut epochs = node.control.cluster.epochs();
        while epochs.changed().await.is_ok() {
            if let Some(plane) = node.rows.started_plane() {
                plane.commit.k2v().hub.end_before(node.control.cluster.layout().epoch);
            }
            for worker in [table_sync::NAME, layout_sync::NAME, partition_drop::NAME, promises::NAME] {
                background.workers.wake(worker);
            }
        }
    });
}
