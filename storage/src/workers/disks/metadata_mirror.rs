//! The "metadata mirror" worker: writes the node's metadata to its data disks, and takes and expires recovery points (`crate::recovery`).

use crate::recovery::RecoveryError;
use crate::workers::{Background, Next, Report, Worker};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub struct MetadataMirror;

impl Worker<Background> for MetadataMirror {
    type Error = RecoveryError;

    fn name(&self) -> &'static str {
        "metadata mirror"
    }

    async fn wakeup(&self, background: &Background) {
        background.recovery.filled().await;
    }

    async fn step(&self, background: &Arc<Background>, _: &Report) -> Result<Next, RecoveryError> {
        background.recovery.step().await?;
        Ok(Next::After(POLL_INTERVAL))
    }
}
