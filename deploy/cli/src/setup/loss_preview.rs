//! The preview of what a last survivor loses, with the time up to which it was a complete copy.

use super::local_api;
use crate::client::{Client, ClientError};
use hayloft_common::config::StorageConfig;
use hayloft_common::env::Env;
use hayloft_storage::hosting::status::HostStatus;
use hayloft_storage::layout_store::ForcedLoss;

/// `loss` comes from the metadata mirror, which an idle node does not update. A `running` node is therefore asked for the time.
pub(super) async fn lines(loss: &ForcedLoss, running: Option<&StorageConfig>) -> Vec<String> {
    let mut loss = loss.clone();
    let mut lines = loss.lines();
    if let Some(config) = running
        && let Some(bind) = &config.admin.api_bind_addr
    {
        match status(bind, config).await {
            Ok(status) => loss.complete_ms = status.complete_ms,
            Err(error) => lines.push(format!(
                "The node may be more complete than its disks show. It did not answer: {error}."
            )),
        }
    }
    lines.extend(loss.completeness_line(Env::real().wall_millis()));
    lines
}

async fn status(bind: &str, config: &StorageConfig) -> Result<HostStatus, ClientError> {
    Client::new(&local_api::url(bind), config.admin.metrics_token(), None)?.node_status().await
}
