//! The stall timeout: disconnects a client that sends or reads too little data.
//!
//! Only time spent waiting for the client counts, so a slow gateway never causes a disconnect.

use hayloft_common::limits::MIN_PROGRESS_BYTES;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// Expires when the client takes longer than `limit` to transfer [`MIN_PROGRESS_BYTES`].
pub(super) struct StallTimer {
    limit: Duration,
    /// Allocated lazily, because most transfers never block.
    sleep: Option<Pin<Box<Sleep>>>,
    /// The start of the current wait.
    since: Option<Instant>,
    /// Earlier waits since the last reset.
    waited: Duration,
    transferred: usize,
}

impl StallTimer {
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, sleep: None, since: None, waited: Duration::ZERO, transferred: 0 }
    }

    /// Records transferred bytes.
    pub(super) fn record_progress(&mut self, bytes: usize) {
        if let Some(since) = self.since.take() {
            self.waited += since.elapsed();
        }
        self.transferred += bytes;
        if self.transferred >= MIN_PROGRESS_BYTES {
            self.reset();
        }
    }

    /// Restarts the timeout.
    pub(super) fn reset(&mut self) {
        (self.since, self.waited, self.transferred) = (None, Duration::ZERO, 0);
    }

    /// Poll this while the transfer is blocked. Ready when the timeout has expired.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.limit)));
        if self.since.is_none() {
            let now = Instant::now();
            self.since = Some(now);
            sleep.as_mut().reset(now + self.limit.saturating_sub(self.waited));
        }
        sleep.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::time::{sleep, timeout};

    const LIMIT: Duration = Duration::from_mins(1);

    #[tokio::test(start_paused = true)]
    async fn trickling_client_times_out_but_gateway_delays_do_not_count() {
        let mut timer = StallTimer::new(LIMIT);
        let mut bytes_sent = 0;
        // One byte every ten seconds.
        while timeout(LIMIT / 6, poll_fn(|cx| timer.poll(cx))).await.is_err() {
            timer.record_progress(1);
            bytes_sent += 1;
        }
        assert!((5..=6).contains(&bytes_sent), "{bytes_sent}");

        let mut timer = StallTimer::new(LIMIT);
        for _ in 0..10 {
            timer.record_progress(1);
            sleep(LIMIT).await;
        }
        assert!(
            timeout(LIMIT / 2, poll_fn(|cx| timer.poll(cx))).await.is_err(),
            "gateway delays do not count"
        );
        timer.record_progress(MIN_PROGRESS_BYTES);
        assert!(
            timeout(LIMIT / 3 * 2, poll_fn(|cx| timer.poll(cx))).await.is_err(),
            "progress resets the timer"
        );
    }
}
