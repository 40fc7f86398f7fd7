//! Gives health alerts priority over event notifications across gateways, when a webhook is rate-limited.
//!
//! Otherwise one gateway's event backlog could use up the rate limit while another gateway's alert waits. The gateway with the alert
//! publishes the affected targets in a lease's status, which rate-limited senders check. This is best effort: if the status cannot be
//! written or read, events and alerts compete.

use crate::lease::NodeLease;
use hayloft_common::schema::setting::{Destination, Targets};
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::{Gateway, Shard};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ANNOUNCEMENT_TTL_MS: u64 = 6000;
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default, Serialize, Deserialize)]
struct Waiting {
    announced_ms: u64,
    targets: Vec<String>,
}

fn lease(gateway: &Gateway) -> NodeLease<'_> {
    NodeLease { gateway, shard: Shard { bucket: Targets::BUCKET, index: 0 }, name: "waiting-alerts" }
}

/// Publishes the targets that have a waiting alert. Must be repeated every few seconds while the alerts wait.
pub async fn announce(gateway: &Gateway, targets: Vec<String>) {
    let waiting = Waiting { announced_ms: gateway.env().wall_millis(), targets };
    if !matches!(timeout(TIMEOUT, lease(gateway).publish(&waiting)).await, Ok(Ok(true))) {
        tracing::debug!("cannot tell other gateways that an alert waits for a rate limit");
    }
}

/// Returns when no alert waits for the server of `destination`.
pub(super) async fn yield_to_alerts(gateway: &Gateway, destination: &Destination) {
    while let Ok(Ok(waiting)) = timeout(TIMEOUT, lease(gateway).status::<Waiting>()).await
        && waiting.announced_ms.abs_diff(gateway.env().wall_millis()) < ANNOUNCEMENT_TTL_MS
    {
        let known = gateway.control.last_known_targets();
        let is_same_server = |name: &String| {
            known.0.get(name).is_some_and(|target| target.destination.address() == destination.address())
        };
        if !waiting.targets.iter().any(is_same_server) {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
