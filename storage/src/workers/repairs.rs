//! Repairs that an operator asks for. What each does is the business of the worker that does it.

use super::{
    Background, WorkerError, block_scan, compact, compact_metadata, late_disk, layout_sync, rebalance,
    recount, reference_scan, scrub, table_sync, verify,
};
use hayloft_proto::message::operate::Repair;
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
            compact::start(background).await?;
            compact_metadata::start(background);
        }
        Repair::ScrubStart => scrub::start(background).await?,
        Repair::ScrubPause => scrub::pause(background, true).await?,
        Repair::ScrubResume => scrub::pause(background, false).await?,
        Repair::ScrubCancel => scrub::cancel(background).await?,
        Repair::TrustLost => {
            let lost = background.node.control.layout_store.lost();
            tracing::warn!(partitions = lost.len(), "an operator accepted this node's metadata as complete");
            late_disk::forget_notes(&background.node).await?;
            for partition in lost {
                background.node.control.layout_store.refilled(partition).await?;
            }
            background.workers.wake(layout_sync::NAME);
        }
        Repair::Verify => verify::start(background),
    }
    Ok(())
}
