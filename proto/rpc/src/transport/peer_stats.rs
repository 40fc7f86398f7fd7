//! Statistics of a peer: round-trip time, call latency and last contact. Pure, except for a briefly held lock.

use crate::transport::flow_control::Direction;
use crate::transport::flow_control::backlog::Backlog;
use crate::transport::flow_control::progress::Progress;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Round-trip times below this count as equally near.
pub(crate) const NEAR_RTT: Duration = Duration::from_millis(3);
/// The minimum round trip is taken over this many pings, which covers a few minutes.
const MIN_RTT_SAMPLES: usize = 64;

/// A snapshot of a peer's statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerStats {
    /// Whether a connection is up. With connections on demand, a peer that has not been dialled counts as connected too.
    pub connected: bool,
    /// Smoothed round-trip time of pings (RFC 6298's weights).
    pub srtt: Option<Duration>,
    /// The minimum round-trip time of recent pings, which approximates the path's latency without queueing.
    pub min_rtt: Option<Duration>,
    /// The approximate 95th percentile of the latency of recent small calls, including the peer's processing time.
    pub p95: Option<Duration>,
    /// When data was last received, on the clock of [`hayloft_common::env::Env::now`].
    pub last_received: Option<Duration>,
    /// When the peer last answered a small call. This is tracked separately because a node whose disk hangs still answers pings.
    pub last_answer: Option<Duration>,
    /// Whether the peer was last reached over a local socket, which implies the same machine and user.
    pub is_colocated: bool,
    /// When the pending ping was sent, if nothing was received since. An age far above `srtt` means that the peer is unresponsive.
    pub silent_since: Option<Duration>,
}

#[derive(Debug, Default)]
struct State {
    stats: PeerStats,
    connections: u32,
    mean: f64,
    deviation: f64,
    round_trips: VecDeque<Duration>,
}

/// Collects a peer's statistics.
#[derive(Debug, Default)]
pub(crate) struct PeerMeter {
    /// When the peer last refused a write for lack of space.
    pub(crate) last_no_space: Progress,
    state: Mutex<State>,
    /// Tracks the last progress on the bulk connection.
    pub(crate) progress: Arc<Progress>,
    backlogs: [Arc<Backlog>; 2],
}

impl PeerMeter {
    pub(crate) fn connection_opened(&self, now: Duration) {
        let mut state = self.state.lock();
        state.connections += 1;
        state.stats.connected = true;
        state.stats.last_received = Some(now);
        state.stats.silent_since = None;
    }

    pub(crate) fn connection_closed(&self) {
        let mut state = self.state.lock();
        state.connections = state.connections.saturating_sub(1);
        state.stats.connected = state.connections > 0;
        state.stats.silent_since = None;
    }

    pub(crate) fn record_received(&self, now: Duration) {
        let mut state = self.state.lock();
        state.stats.last_received = Some(now);
        state.stats.silent_since = None;
    }

    pub(crate) fn record_ping_sent(&self, now: Duration) {
        self.state.lock().stats.silent_since.get_or_insert(now);
    }

    pub(crate) fn set_colocated(&self, is_colocated: bool) {
        self.state.lock().stats.is_colocated = is_colocated;
    }

    pub(crate) fn record_round_trip(&self, sample: Duration) {
        let mut state = self.state.lock();
        state.stats.srtt = Some(state.stats.srtt.map_or(sample, |srtt| (srtt * 7 + sample) / 8));
        if state.round_trips.len() == MIN_RTT_SAMPLES {
            state.round_trips.pop_front();
        }
        state.round_trips.push_back(sample);
        state.stats.min_rtt = state.round_trips.iter().min().copied();
    }

    pub(crate) fn backlog(&self, direction: Direction) -> &Arc<Backlog> {
        &self.backlogs[direction as usize]
    }

    /// Updates the smoothed mean and mean deviation. Mean + 2.5 deviations is close to the 95th percentile of typical latency distributions
    /// (normal: 2.06, exponential: 2.7).
    pub(crate) fn record_latency(&self, sample: Duration, now: Duration) {
        let mut state = self.state.lock();
        state.stats.last_answer = Some(now);
        let sample = sample.as_secs_f64();
        if state.stats.p95.is_none() {
            state.mean = sample;
            state.deviation = sample / 2.0;
        } else {
            let error = sample - state.mean;
            state.mean += error / 16.0;
            state.deviation += (error.abs() - state.deviation) / 16.0;
        }
        let p95 = state.mean + 2.5 * state.deviation;
        state.stats.p95 = Duration::try_from_secs_f64(p95).ok();
    }

    pub(crate) fn stats(&self) -> PeerStats {
        self.state.lock().stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p95_is_close_for_uniform_latencies() {
        let meter = PeerMeter::default();
        for i in 0..2000_u64 {
            // 10 to 30 ms in a scattered order: the true 95th percentile is 29 ms.
            meter.record_latency(Duration::from_micros(10_000 + (i * 7919) % 20_000), Duration::ZERO);
        }
        let p95 = meter.stats().p95.unwrap();
        assert!((25..40).contains(&p95.as_millis()), "{p95:?}");
    }

    #[test]
    fn the_shortest_round_trip_ignores_queues_and_follows_a_longer_route() {
        let (meter, ms) = (PeerMeter::default(), Duration::from_millis);
        meter.record_round_trip(ms(20));
        for _ in 1..MIN_RTT_SAMPLES {
            meter.record_round_trip(ms(90));
        }
        assert_eq!(meter.stats().min_rtt, Some(ms(20)));
        meter.record_round_trip(ms(95));
        assert_eq!(meter.stats().min_rtt, Some(ms(90)));
    }

    #[test]
    fn silence_starts_with_the_first_unanswered_ping_and_ends_with_any_data() {
        let meter = PeerMeter::default();
        let at = Duration::from_secs;
        meter.connection_opened(at(1));
        meter.record_ping_sent(at(2));
        meter.record_ping_sent(at(5));
        assert_eq!(meter.stats().silent_since, Some(at(2)));
        meter.record_received(at(6));
        assert_eq!(meter.stats().silent_since, None);
        assert_eq!(meter.stats().last_received, Some(at(6)));
    }

    #[test]
    fn a_peer_is_connected_while_any_connection_is_open() {
        let meter = PeerMeter::default();
        meter.connection_opened(Duration::ZERO);
        meter.connection_opened(Duration::ZERO);
        meter.connection_closed();
        assert!(meter.stats().connected);
        meter.connection_closed();
        assert!(!meter.stats().connected);
    }
}
