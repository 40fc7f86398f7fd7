//! Limits concurrent handshakes and the logging of failed ones, so that unauthenticated peers can neither lock out members nor flood the log.

use hayloft_common::map::HashMap;
use hayloft_common::network::rate_limit_key;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The most concurrent handshakes: in total, and per address. A member's handshake takes two round trips.
const MAX_HANDSHAKES: usize = 256;
const MAX_PER_ADDRESS: usize = 16;
/// The minimum interval between log lines about failed connections.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Default)]
struct State {
    total: usize,
    by_origin: HashMap<u128, usize>,
    logged_at: Option<Duration>,
    suppressed: u64,
}

#[derive(Default)]
pub(crate) struct HandshakeLimiter(Mutex<State>);

/// Counts as a handshake in progress until it is dropped.
pub(crate) struct HandshakePermit {
    handshakes: Arc<HandshakeLimiter>,
    origin: Option<u128>,
}

/// Loopback has no per-address limit: many local processes share it, and a hostile one could do greater harm anyway.
fn is_loopback(from: &str) -> bool {
    from.parse::<SocketAddr>().is_ok_and(|from| from.ip().to_canonical().is_loopback())
}

impl HandshakeLimiter {
    /// `None` if too many handshakes are in progress, in total or from this address.
    pub(crate) fn begin(self: &Arc<Self>, from: &str) -> Option<HandshakePermit> {
        let origin = rate_limit_key(from).filter(|_| !is_loopback(from));
        let mut state = self.0.lock();
        let from_origin = origin.and_then(|origin| state.by_origin.get(&origin).copied()).unwrap_or_default();
        if state.total >= MAX_HANDSHAKES || from_origin >= MAX_PER_ADDRESS {
            return None;
        }
        state.total += 1;
        if let Some(origin) = origin {
            state.by_origin.insert(origin, from_origin + 1);
        }
        Some(HandshakePermit { handshakes: self.clone(), origin })
    }

    /// Records a failed connection. If it should be logged, returns the number of failures suppressed since the last log line.
    pub(crate) fn failed(&self, now: Duration) -> Option<u64> {
        let mut state = self.0.lock();
        if state.logged_at.is_some_and(|logged_at| now.saturating_sub(logged_at) < LOG_INTERVAL) {
            state.suppressed += 1;
            return None;
        }
        state.logged_at = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut state = self.handshakes.0.lock();
        state.total -= 1;
        if let Some(origin) = self.origin
            && let Some(count) = state.by_origin.get_mut(&origin)
        {
            *count -= 1;
            if *count == 0 {
                state.by_origin.remove(&origin);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_permits() {
        let handshakes = Arc::new(HandshakeLimiter::default());
        let mut held: Vec<HandshakePermit> =
            (0..100).map_while(|_| handshakes.begin("192.0.2.1:9")).collect();
        assert_eq!(held.len(), MAX_PER_ADDRESS);
        assert!(handshakes.begin("192.0.2.2:9").is_some());
        held.pop();
        assert!(handshakes.begin("192.0.2.1:9").is_some());
        held.extend((0..1000).map_while(|_| handshakes.begin("127.0.0.1:9")));
        assert_eq!(held.len(), MAX_HANDSHAKES, "loopback has no per-address limit");
        assert!(handshakes.begin("192.0.2.2:9").is_none());
        drop(held);
        assert!(handshakes.0.lock().by_origin.is_empty());
    }

    #[test]
    fn failures_are_logged_at_most_once_a_minute() {
        let handshakes = HandshakeLimiter::default();
        let at = Duration::from_secs;
        assert_eq!([handshakes.failed(at(1)), handshakes.failed(at(2))], [Some(0), None]);
        assert_eq!([handshakes.failed(at(50)), handshakes.failed(at(61))], [None, Some(2)]);
    }
}
