//! Waiting for what a test wants to see, however slow the machine is.

use std::time::Duration;

/// Waits until `condition` says yes; fails the test after half a minute.
pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(30), wait).await.is_ok(), "in vain: {what}");
}
