//! An idle timeout for transfers, counted from the connection's last progress.

use hayloft_common::times::TRANSFER_LIFETIME;
use parking_lot::Mutex;
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<Option<Instant>>);

impl Progress {
    pub(crate) fn touch(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

/// Awaits `work`. `None` if `timeout` passes without progress, or after [`TRANSFER_LIFETIME`]. `progress` returns the time of the last progress.
pub(crate) async fn with_stall_timeout<T>(
    timeout: Duration,
    progress: impl Fn() -> Option<Instant>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let (began, mut work) = (Instant::now(), pin!(work));
    let (mut deadline, latest) = (began + timeout, began + TRANSFER_LIFETIME.max(timeout));
    loop {
        if let Ok(result) = tokio::time::timeout_at(deadline, &mut work).await {
            return Some(result);
        }
        deadline = (progress()? + timeout).min(latest);
        if deadline <= Instant::now() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_counts_from_the_last_progress_up_to_the_lifetime() {
        let second = Duration::from_secs(1);
        for (progress_secs, fails_after) in [(0, 20 * second), (50, 70 * second), (5000, TRANSFER_LIFETIME)] {
            let (progress, began) = (Progress::default(), Instant::now());
            let work = async {
                for _ in 0..progress_secs {
                    tokio::time::sleep(second).await;
                    progress.touch();
                }
                std::future::pending::<()>().await;
            };
            assert_eq!(with_stall_timeout(20 * second, || progress.last(), work).await, None);
            assert_eq!(began.elapsed(), fails_after);
        }
    }
}
