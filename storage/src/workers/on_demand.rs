//! Dispatches the repairs that an operator requests (`hayloft repair`) to the workers that perform them.

use super::repair::{block_scan, recount, scrub, table_sync, verify};
use crate::workers::disks::missing_disk;
use crate::workers::disks::{compaction, metadata_compaction, rebalance, staged_rows};
use crate::workers::gc::reference_scan;
use crate::workers::layout::layout_sync;
use crate::workers::{Background, WorkerError};
use hayloft_proto_rpc::message::operate::Repair;
use std::sync::Arc;

/// Starts a repair.
pub async fn start(background: &Arc<Background>, repair: Repair) -> Result<(), WorkerError> {
    match repair {
        Repair::Tables => table_sync::compare_now(background),
        Repair::Blocks => block_scan::start(background).await?,
        Repair::Refs => reference_scan::start(&background.node),
        Repair::Counters => recount::start(background),
        Repair::Rebalance => rebalance::start(background).await?,
        Repair::Compact => {
            compaction::start(background).await?;
            metadata_compaction::start(background);
        }
        Repair::ScrubStart => scrub::start(background).await?,
        Repair::ScrubPause => scrub::pause(background, true).await?,
        Repair::ScrubResume => scrub::pause(background, false).await?,
        Repair::ScrubCancel => scrub::cancel(background).await?,
        Repair::TrustLost => {
            let lost = background.node.control.layout_store.lost();
            tracing::warn!(partitions = lost.len(), "an operator accepted this node's metadata as complete");
            missing_disk::stop_waiting(&background.node).await?;
            staged_rows::trust(&background.node).await?;
            if !lost.is_empty() {
                // Verify the node, because the accepted rows may include deleted objects whose blocks are gone.
                verify::request(background).await?;
            }
            for partition in lost {
                background.node.control.layout_store.refilled(partition).await?;
            }
            background.workers.wake(layout_sync::NAME);
        }
        Repair::Verify => verify::start(background),
    }
    Ok(())
}
