//! Polling with a timeout.

use anyhow::Result;
use hayloft_common::env::Env;
use std::time::Duration;

/// Calls `attempt` with 0, 1, 2, … until it succeeds. After `timeout`, its next error is returned.
pub(crate) async fn retry<T>(
    env: &Env,
    timeout: Duration,
    interval: Duration,
    mut attempt: impl AsyncFnMut(usize) -> Result<T>,
) -> Result<T> {
    let (start, mut number) = (env.now(), 0);
    loop {
        let result = attempt(number).await;
        if result.is_ok() || env.now().saturating_sub(start) > timeout {
            return result;
        }
        tokio::time::sleep(interval).await;
        number += 1;
    }
}
