//! Runs short metadata reads inline on the async runtime, within a time budget.
//!
//! A row is usually cached and takes microseconds to read. Switching to a blocking thread and back costs several times as much: about half of a
//! node's work for a get. However, a slow disk, or an engine lock held during a sync, can stall a runtime thread. Slow inline reads are therefore
//! limited to a tenth of the time. One slow read does not disable inline reads, because its thread may only have waited for a CPU.
//!
//! If all runtime threads stall, the node appears hung and callers skip it. This is acceptable, because it could not serve reads then anyway.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Only reads that take longer than this (*long* reads) are charged to the budget.
const SHORT_READ: Duration = Duration::from_micros(200);
/// A long read is charged this multiple of its duration.
const LONG_READ_FACTOR: u32 = 10;
/// The burst allowance: how far the charged time may run ahead of the clock.
const BURST_ALLOWANCE: Duration = Duration::from_secs(1);

/// The time up to which the budget is spent, in microseconds on the node's monotonic clock.
#[derive(Default)]
pub(super) struct InlineReads(AtomicU64);

impl InlineReads {
    /// Runs `work` inline, or returns it if the budget is spent and it must run on a blocking thread.
    pub(super) fn run<T, W: FnOnce() -> T>(&self, clock: impl Fn() -> Duration, work: W) -> Result<T, W> {
        let start = clock();
        if self.0.load(Ordering::Relaxed) > micros(start + BURST_ALLOWANCE) {
            return Err(work);
        }
        let result = work();
        let end = clock();
        let elapsed = end.saturating_sub(start);
        if elapsed > SHORT_READ {
            self.0.fetch_max(micros(end), Ordering::Relaxed);
            self.0.fetch_add(micros(elapsed * LONG_READ_FACTOR), Ordering::Relaxed);
        }
        Ok(result)
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn long_reads_are_limited_to_a_tenth_of_the_time() {
        let (reads, time) = (InlineReads::default(), Cell::new(Duration::ZERO));
        let run = |duration: Duration| reads.run(|| time.get(), || time.set(time.get() + duration)).is_ok();
        assert!((0..10_000).all(|_| run(SHORT_READ)));
        let long = Duration::from_millis(10);
        // A burst of one second's budget is allowed. The budget then refills over time.
        let burst_reads = (0..100).filter(|_| run(long)).count();
        assert!((10..=13).contains(&burst_reads), "{burst_reads}");
        assert!(!run(SHORT_READ));
        let start = time.get();
        let sustained_reads = (0..10_000).filter(|_| {
            time.set(time.get() + Duration::from_millis(1));
            run(long)
        });
        let (sustained_reads, elapsed_secs) =
            (sustained_reads.count() as f64, time.get().saturating_sub(start).as_secs_f64());
        assert!(
            (9.0..11.0).contains(&(sustained_reads / elapsed_secs)),
            "{sustained_reads} in {elapsed_secs} s"
        );
    }
}
