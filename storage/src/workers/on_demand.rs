//! Dispatches the repairs that an operator requests (`hayloft repair`) to the workers that perform them.

use super::repair::{block_scan, complete_copy, recount, scrub, table_sync, verify};
use crate::workers::disks::missing_disk;
use crate::workers::disks::{compaction, metadata_compaction, rebalance, staged_rows};
use crate::workers::gc::reference_scan;
use crate::workers::layout::layout_sync;
use crate::workers::{Background, WorkerError};
use hayloft_proto_rpc::message::completeness::LossCause;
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
        Repair::TrustLost => trust(background, LossCause::TrustedMetadata).await?,
        Repair::Verify => verify::start(background),
    }
    Ok(())
}

/// Serves the node's metadata without waiting for a refill or a missing disk, and records what that may lose.
pub(crate) async fn trust(background: &Arc<Background>, cause: LossCause) -> Result<(), WorkerError> {
    let node = &background.node;
    let lost = node.control.layout_store.lost();
    tracing::warn!(partitions = lost.len(), "an operator accepted this node's metadata as complete");
    let may_lack_writes = !lost.is_empty() || node.control.pending_replay.load().is_some();
    if may_lack_writes {
        complete_copy::record_trust(background, cause).await?;
    }
    missing_disk::stop_waiting(node).await?;
    staged_rows::trust(node).await?;
    if !lost.is_empty() {
        // Verify the node, because the accepted rows may include deleted objects whose blocks are gone.
        verify::request(background).await?;
    }
    for partition in lost {
        node.control.layout_store.refilled(partition).await?;
    }
    if may_lack_writes {
        table_sync::compare_now(background);
    }
    background.workers.wake(layout_sync::NAME);
    Ok(())
}
