//! A gateway reports its traffic to the storage node on its machine, so that one rate limit covers both and repair yields to clients.
//!
//! The gateway also enforces the limit itself. Without a local node, or when a report fails, it can use the whole limit.

use crate::cluster::Cluster;
use crate::message::flow::ReportUsage;
use crate::transport::flow_control::RateLimits;
use hayloft_common::boxed;
use std::sync::Arc;
use std::time::Duration;

/// The interval between reports while a rate limit is set.
const LIMITED_INTERVAL: Duration = Duration::from_millis(100);
const INTERVAL: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(1);

/// Reports traffic periodically, and applies the pauses that the node requests. Never returns.
#[boxed]
pub async fn run(cluster: Arc<Cluster>) {
    let flow = cluster.pool().flow();
    loop {
        let is_limited = flow.limits() != RateLimits::default();
        tokio::time::sleep(if is_limited { LIMITED_INTERVAL } else { INTERVAL }).await;
        let [upload, download] = flow.take_usage();
        if upload.bytes + download.bytes == 0 {
            continue;
        }
        let Some(node) = cluster.colocated_node() else { continue };
        match cluster.request(node, &ReportUsage { upload, download }, DEADLINE).await {
            Ok(pause) => {
                flow.pause([pause.upload_micros, pause.download_micros].map(Duration::from_micros));
            }
            Err(error) => {
                tracing::debug!(node = %node.short(), %error, "cannot report this gateway's traffic");
            }
        }
    }
}
