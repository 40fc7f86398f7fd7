//! Shared test setup: in-process nodes and clusters, sample rows, direct engine access, and polling.

mod cluster;
mod engine;
mod machine;
mod sample_rows;
mod traffic;
mod workload;

pub(crate) use {cluster::*, engine::*, machine::*, sample_rows::*, workload::put_block};

use std::time::{Duration, Instant};

/// The longest wait for background work.
const TIMEOUT: Duration = Duration::from_mins(2);
const FAST_POLL: Duration = Duration::from_millis(20);
pub(crate) const SLOW_POLL: Duration = Duration::from_millis(100);

/// Returns whether `done` became true within `timeout`.
pub(crate) async fn poll_until(
    timeout: Duration,
    interval: Duration,
    mut done: impl AsyncFnMut() -> bool,
) -> bool {
    let wait = async {
        while !done().await {
            tokio::time::sleep(interval).await;
        }
    };
    tokio::time::timeout(timeout, wait).await.is_ok()
}

/// Waits for a condition that is cheap to check.
pub(crate) async fn until(what: &str, done: impl Fn() -> bool) {
    assert!(poll_until(TIMEOUT, FAST_POLL, async || done()).await, "timed out: {what}");
}

/// Repeats a request or an expensive check until it succeeds.
pub(crate) async fn retry(what: &str, attempt: impl AsyncFnMut() -> bool) {
    assert!(poll_until(TIMEOUT, SLOW_POLL, attempt).await, "timed out: {what}");
}

/// Runs `work` on a new runtime, whose tasks end with it.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

#[expect(clippy::disallowed_methods, reason = "a measurement")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
