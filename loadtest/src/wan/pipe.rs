//! A rate-limited link with a bounded queue: a host's uplink or downlink.
//!
//! Bytes leave in order at the link's rate. A packet that would wait too long is dropped (tail drop). An unlimited link adds no delay.

use std::time::Duration;

/// One direction of a host's access link.
#[derive(Clone, Copy, Debug)]
pub struct Pipe {
    bytes_per_second: Option<u64>,
    /// The maximum queueing delay. A packet that would wait longer is dropped.
    queue: Duration,
    /// Until when the link is busy.
    busy_until: Duration,
}

/// The queue was full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueFull;

impl Pipe {
    /// A link with this rate (`None`: unlimited) and a maximum queueing delay of `queue`.
    pub fn new(bytes_per_second: Option<u64>, queue: Duration) -> Self {
        Self {
            bytes_per_second: bytes_per_second.filter(|rate| *rate > 0),
            queue,
            busy_until: Duration::ZERO,
        }
    }

    /// Queues `bytes` at `now`, and returns when the last of them is sent.
    pub fn enqueue(&mut self, now: Duration, bytes: u64) -> Result<Duration, QueueFull> {
        let Some(rate) = self.bytes_per_second else { return Ok(now) };
        let start = self.busy_until.max(now);
        if start.saturating_sub(now) > self.queue {
            return Err(QueueFull);
        }
        self.busy_until = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        Ok(self.busy_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn bytes_leave_one_after_another_at_the_rate() {
        let mut pipe = Pipe::new(Some(1_000_000), MS(1000));
        assert_eq!(pipe.enqueue(MS(0), 1000), Ok(MS(1)));
        assert_eq!(pipe.enqueue(MS(0), 1000), Ok(MS(2)));
        assert_eq!(pipe.enqueue(MS(10), 1000), Ok(MS(11)), "an idle link must not accumulate burst credit");
    }

    #[test]
    fn a_full_queue_drops_packets() {
        let mut pipe = Pipe::new(Some(1_000_000), MS(5));
        for _ in 0..6 {
            assert!(pipe.enqueue(MS(0), 1000).is_ok());
        }
        assert_eq!(pipe.enqueue(MS(0), 1000), Err(QueueFull), "6 ms are waiting");
        assert!(pipe.enqueue(MS(1), 1000).is_ok());
    }

    #[test]
    fn an_unlimited_link_adds_no_delay() {
        let mut pipe = Pipe::new(None, Duration::ZERO);
        assert_eq!(pipe.enqueue(MS(3), u64::MAX), Ok(MS(3)));
    }

    proptest! {
        #[test]
        fn throughput_never_exceeds_the_rate(
            gaps in proptest::collection::vec((0u64..3000, 1u64..64_000), 1..200),
            rate in 10_000u64..100_000_000,
        ) {
            let mut pipe = Pipe::new(Some(rate), MS(50));
            let (mut now, mut last, mut passed) = (Duration::ZERO, Duration::ZERO, 0);
            for (gap, bytes) in gaps {
                now += Duration::from_micros(gap);
                if let Ok(at) = pipe.enqueue(now, bytes) {
                    prop_assert!(at >= last && at >= now);
                    last = at;
                    passed += bytes;
                }
            }
            let allowed = last.as_secs_f64() * rate as f64;
            prop_assert!(passed as f64 <= allowed * 1.000_001 + 1.0, "{passed} of {allowed}");
        }
    }
}
