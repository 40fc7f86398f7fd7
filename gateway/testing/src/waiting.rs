//! Polling for a condition, so that tests also pass on slow machines.

use std::time::Duration;

/// Waits until `condition` holds. Panics after 30 seconds.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(30), wait).await.is_ok(),
        "timed out waiting until {what}"
    );
}
