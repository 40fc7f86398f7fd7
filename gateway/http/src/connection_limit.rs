//! Connection limits of a listening port: one for all connections, and a lower one per client address.
//!
//! At a limit, the connection that has been idle for longest is closed to admit the new one. A connection with a request in progress is
//! never evicted: it either finishes or is disconnected for being too slow.

use super::io::Activity;
use super::proxies;
use hayloft_common::map::HashMap;
use hayloft_common::network::{Network, rate_limit_key};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The grace period for a connection that was asked to close. It keeps its slot until it has closed.
pub(super) const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Connections {
    next_id: u64,
    all: HashMap<u64, (Option<u128>, Arc<Activity>)>,
    per_address: HashMap<u128, usize>,
}

impl Connections {
    /// The connections that have not been asked to close, restricted to the address `only_from` if one is given.
    fn not_closing(&self, only_from: Option<u128>) -> impl Iterator<Item = &Arc<Activity>> {
        let is_included = move |address: Option<u128>| only_from.is_none() || only_from == address;
        let all =
            self.all.values().filter(move |(address, _)| is_included(*address)).map(|(_, activity)| activity);
        all.filter(|activity| !activity.closing.is_cancelled())
    }

    /// Asks the connection that has been idle for longest to close. Returns false if none is idle.
    fn evict_idle(&self, only_from: Option<u128>) -> bool {
        let idle =
            self.not_closing(only_from).filter_map(|activity| Some((activity.idle_since()?, activity)));
        let longest = idle.min_by_key(|(since, _)| *since);
        longest.inspect(|(_, activity)| activity.closing.cancel()).is_some()
    }

    /// Whether one more connection fits within `limit`. If necessary, this evicts an idle connection.
    fn try_admit(&self, limit: usize, open: usize, only_from: Option<u128>) -> bool {
        open < limit || self.not_closing(only_from).count() < limit || self.evict_idle(only_from)
    }
}

/// The connection limiter of one port.
pub(super) struct ConnectionLimiter {
    limit: usize,
    per_address_limit: usize,
    /// Trusted proxies are exempt from the per-address limit, because all their clients share one address.
    proxies: Vec<Network>,
    open: Mutex<Connections>,
    /// Notified when a connection closes or becomes idle. Only the port's accept loop waits for it.
    changed: Arc<Notify>,
}

/// A connection's slot, which is released on drop.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    pub(super) activity: Arc<Activity>,
}

impl ConnectionLimiter {
    pub(super) fn new(limit: usize, per_address_limit: usize, proxies: Vec<Network>) -> Arc<Self> {
        Arc::new(Self { limit, per_address_limit, proxies, open: Mutex::default(), changed: Arc::default() })
    }

    /// Acquires a slot for a connection from `peer`, waiting if the port is at its limit and no connection is idle. Returns `None` if
    /// the peer's address is at its own limit and all its connections are busy.
    pub(super) async fn acquire(self: &Arc<Self>, peer: &str) -> Option<ConnectionPermit> {
        let address =
            if proxies::is_trusted_proxy(&self.proxies, peer) { None } else { rate_limit_key(peer) };
        loop {
            let changed = self.changed.notified();
            {
                let mut open = self.open.lock();
                let from_address =
                    address.and_then(|address| open.per_address.get(&address).copied()).unwrap_or_default();
                if address.is_some() && !open.try_admit(self.per_address_limit, from_address, address) {
                    return None;
                }
                // An evicted connection closes soon, so its replacement is admitted at once. Twice the limit is the hard cap.
                if open.all.len() < 2 * self.limit && open.try_admit(self.limit, open.all.len(), None) {
                    let (id, activity) = (open.next_id, Arc::new(Activity::new(self.changed.clone())));
                    open.next_id += 1;
                    open.all.insert(id, (address, activity.clone()));
                    if let Some(address) = address {
                        *open.per_address.entry(address).or_default() += 1;
                    }
                    return Some(ConnectionPermit { limiter: self.clone(), id, activity });
                }
            }
            changed.await;
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.open.lock().all.len()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.limiter.open.lock();
        if let Some((Some(address), _)) = open.all.remove(&self.id)
            && let Some(count) = open.per_address.get_mut(&address)
        {
            *count -= 1;
            if *count == 0 {
                open.per_address.remove(&address);
            }
        }
        drop(open);
        self.limiter.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    const SHORT_WAIT: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_connection_is_evicted_and_busy_ones_stay() {
        let limiter = ConnectionLimiter::new(4, 2, Vec::new());
        let one = limiter.acquire("192.0.2.1:1").await.unwrap();
        let busy = one.activity.begin();
        sleep(SHORT_WAIT).await;
        let two = limiter.acquire("192.0.2.1:2").await.unwrap();
        sleep(SHORT_WAIT).await;
        let three = limiter.acquire("192.0.2.1:3").await.unwrap();
        assert!(two.activity.closing.is_cancelled() && !one.activity.closing.is_cancelled());
        let also_busy = three.activity.begin();
        drop(two);
        assert!(limiter.acquire("192.0.2.1:4").await.is_none(), "all connections from this address are busy");
        let other = limiter.acquire("[2001:db8::1]:1").await.unwrap();
        let last = limiter.acquire("[2001:db8:0:1::1]:1").await.unwrap();
        drop((busy, also_busy));
        let (a, b) = (other.activity.begin(), last.activity.begin());
        let (c, d) = (one.activity.begin(), three.activity.begin());
        assert!(timeout(SHORT_WAIT, limiter.acquire("192.0.2.9:1")).await.is_err(), "all are busy");
        drop((a, b, c, d));
        drop(one);
        assert!(limiter.acquire("192.0.2.9:1").await.is_some());
        drop((three, other, last));
        assert_eq!(limiter.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_connection_is_admitted_when_another_becomes_idle() {
        let limiter = ConnectionLimiter::new(1, 1, Vec::new());
        let first = limiter.acquire("192.0.2.1:1").await.unwrap();
        let (request, other_request) = (first.activity.begin(), first.activity.begin());
        let mut waiting = std::pin::pin!(limiter.acquire("192.0.2.2:1"));
        drop(other_request);
        assert!(timeout(SHORT_WAIT, &mut waiting).await.is_err(), "one request is still in progress");
        drop(request);
        assert!(matches!(timeout(SHORT_WAIT, &mut waiting).await, Ok(Some(_))));
        assert!(first.activity.closing.is_cancelled());
    }

    #[tokio::test]
    async fn trusted_proxies_are_exempt_from_the_per_address_limit() {
        let limiter = ConnectionLimiter::new(10, 1, vec![Network::parse("10.0.0.0/8").unwrap()]);
        let mut permits = Vec::new();
        for port in 1..=10 {
            let permit = limiter.acquire(&format!("10.1.2.3:{port}")).await.unwrap();
            assert!(!permit.activity.closing.is_cancelled());
            permits.push(permit);
        }
    }
}
