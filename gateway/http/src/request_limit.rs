//! The limit on a port's concurrent requests.
//!
//! A client decides how long its transfers take, so one client can fill the limit for hours. A reserve above the limit keeps the port open
//! for addresses that have few requests in progress.

use hayloft_common::map::HashMap;
use hayloft_common::network::rate_limit_key;
use parking_lot::Mutex;
use std::sync::Arc;

/// The reserve, and the requests up to which an address may use it, as fractions of the limit.
const RESERVE_DIVISOR: usize = 8;
const PER_ADDRESS_DIVISOR: usize = 64;

#[derive(Debug, Default)]
struct Requests {
    total: usize,
    per_address: HashMap<Option<u128>, usize>,
}

#[derive(Debug)]
pub(super) struct RequestLimiter {
    limit: usize,
    running: Mutex<Requests>,
}

/// Counts a request until it is dropped.
#[derive(Debug)]
pub(super) struct RequestPermit {
    limiter: Arc<RequestLimiter>,
    address: Option<u128>,
}

impl RequestLimiter {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, running: Mutex::default() })
    }

    pub(super) fn try_acquire(self: &Arc<Self>, peer: &str) -> Option<RequestPermit> {
        let address = rate_limit_key(peer);
        let mut running = self.running.lock();
        if running.total >= self.limit {
            let own = running.per_address.get(&address).copied().unwrap_or_default();
            if running.total - self.limit >= self.limit / RESERVE_DIVISOR
                || own >= self.limit.div_ceil(PER_ADDRESS_DIVISOR)
            {
                return None;
            }
        }
        running.total += 1;
        *running.per_address.entry(address).or_default() += 1;
        Some(RequestPermit { limiter: self.clone(), address })
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut running = self.limiter.running.lock();
        running.total -= 1;
        match running.per_address.get_mut(&self.address) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(running.per_address.remove(&self.address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_fills_the_limit_leaves_a_bounded_reserve_for_others() {
        let limiter = RequestLimiter::new(128);
        let fill = |n: u8| -> Vec<_> {
            std::iter::from_fn(|| limiter.try_acquire(&format!("192.0.2.{n}:1"))).collect()
        };
        let permits: Vec<_> = (0..10).map(fill).collect();
        assert_eq!(permits.iter().map(Vec::len).collect::<Vec<_>>(), [128, 2, 2, 2, 2, 2, 2, 2, 2, 0]);
        drop(permits);
        assert!(limiter.running.lock().per_address.is_empty());
        assert_eq!(fill(1).len(), 128);
    }
}
