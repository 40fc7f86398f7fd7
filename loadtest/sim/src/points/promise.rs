//! Checks the promise to clients while there are no faults: what has existed for an hour can be restored for a day, without knowing when it was
//! deleted. A *day* is the interval of the points.

use crate::admin::AdminClient;
use crate::archive::{BucketClient, Version};
use crate::clients::SimContext;
use hayloft_proto::admin::{Endpoint, RestoredObjects};
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

/// A node looks for changes only every two seconds, which is negligible beside a real hour.
const SLACK: Duration = Duration::from_secs(6);
const OBJECTS: usize = 2;

/// Returns the objects that it has restored.
pub(super) async fn check(ctx: &SimContext, client: &BucketClient) -> Vec<Version> {
    let (world, mut restored) = (&ctx.world, Vec::new());
    let day = world.knobs.workers.recovery_point_interval;
    let hour = day / 24 + SLACK;
    for number in (0..OBJECTS).filter(|_| 2 * hour < day.min(world.knobs.workers.recovery_point_retention)) {
        let key = format!("promise{number}");
        let Ok(original) = client.put(&key, None).await else { break };
        sleep(hour).await;
        if client.delete(&key, None).await.is_err() {
            break;
        }
        // Later points no longer have it.
        sleep(hour).await;
        let request = json!({"bucket": client.bucket.name, "key": key, "missing": true});
        match (AdminClient { world, gateway: 0 })
            .call::<RestoredObjects>(Endpoint::RestoreObjects, String::new(), request)
            .await
        {
            Ok(response) if response.restored == 1 => restored.push(original),
            Ok(response) if response.warnings.is_empty() => {
                ctx.record_violation(
                    &key,
                    format!("it has existed for an hour, but cannot be restored: {response:?}"),
                );
            }
            Ok(_) => break,
            Err(failure) => {
                ctx.record_violation(&key, format!("its restore fails without a fault: {failure:?}"));
            }
        }
        ctx.tally("restore: promise kept");
    }
    restored
}
