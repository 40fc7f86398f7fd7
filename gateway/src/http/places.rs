//! Connection limits of a listening port: one for all connections, and a lower one per client address.
//!
//! At a limit, the connection that has been idle for longest is closed to admit the new one. A connection with a request in progress is
//! never evicted: it either finishes or is disconnected for being too slow.

use super::io::Activity;
use super::proxies;
use hayloft_common::map::HashMap;
use hayloft_common::network::{Network, origin_of};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The grace period for a connection that was asked to close. It keeps its slot until it has closed.
pub(super) const CLOSING: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Held {
    next: u64,
    all: HashMap<u64, (Option<u128>, Arc<Activity>)>,
    of: HashMap<u128, usize>,
}

impl Held {
    /// The connections that have not been asked to close, restricted to the address `of` if one is given.
    fn staying(&self, of: Option<u128>) -> impl Iterator<Item = &Arc<Activity>> {
        let is_meant = move |origin: Option<u128>| of.is_none() || of == origin;
        let all =
            self.all.values().filter(move |(origin, _)| is_meant(*origin)).map(|(_, activity)| activity);
        all.filter(|activity| !activity.closing.is_cancelled())
    }

    /// Asks the connection that has been idle for longest to close. Returns false if none is idle.
    fn close_one(&self, of: Option<u128>) -> bool {
        let idle = self.staying(of).filter_map(|activity| Some((activity.idle_since()?, activity)));
        let longest = idle.min_by_key(|(since, _)| *since);
        longest.inspect(|(_, activity)| activity.closing.cancel()).is_some()
    }

    /// Whether one more connection fits within the limit `most`. If necessary, this evicts an idle connection.
    fn has_room(&self, most: usize, held: usize, of: Option<u128>) -> bool {
        held < most || self.staying(of).count() < most || self.close_one(of)
    }
}

/// The connection limiter of one port.
pub(super) struct Places {
    most: usize,
    most_of_one: usize,
    /// Trusted proxies are exempt from the per-address limit, because all their clients share one address.
    proxies: Vec<Network>,
    held: Mutex<Held>,
    free: Notify,
}

/// A connection's slot, which is released on drop.
pub(super) struct Place {
    places: Arc<Places>,
    number: u64,
    pub(super) activity: Arc<Activity>,
}

impl Places {
    pub(super) fn new(most: usize, most_of_one: usize, proxies: Vec<Network>) -> Arc<Self> {
        Arc::new(Self { most, most_of_one, proxies, held: Mutex::default(), free: Notify::new() })
    }

    /// Acquires a slot for a connection from `peer`, waiting if the port is at its limit and no connection is idle. Returns `None` if
    /// the peer's address is at its own limit and all its connections are busy.
    pub(super) async fn take(self: &Arc<Self>, peer: &str) -> Option<Place> {
        let origin = if proxies::is_one(&self.proxies, peer) { None } else { origin_of(peer) };
        loop {
            let free = self.free.notified();
            {
                let mut held = self.held.lock();
                let of_one = origin.and_then(|origin| held.of.get(&origin).copied()).unwrap_or_default();
                if origin.is_some() && !held.has_room(self.most_of_one, of_one, origin) {
                    return None;
                }
                // An evicted connection closes soon, so its replacement is admitted at once. Twice the limit is the hard cap.
                if held.all.len() < 2 * self.most && held.has_room(self.most, held.all.len(), None) {
                    let (number, activity) = (held.next, Arc::new(Activity::default()));
                    held.next += 1;
                    held.all.insert(number, (origin, activity.clone()));
                    if let Some(origin) = origin {
                        *held.of.entry(origin).or_default() += 1;
                    }
                    return Some(Place { places: self.clone(), number, activity });
                }
            }
            free.await;
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.held.lock().all.len()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut held = self.places.held.lock();
        if let Some((Some(origin), _)) = held.all.remove(&self.number)
            && let Some(count) = held.of.get_mut(&origin)
        {
            *count -= 1;
            if *count == 0 {
                held.of.remove(&origin);
            }
        }
        drop(held);
        self.places.free.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    const SOON: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_makes_room_and_busy_ones_stay() {
        let places = Places::new(4, 2, Vec::new());
        let one = places.take("192.0.2.1:1").await.unwrap();
        let busy = one.activity.begin();
        sleep(SOON).await;
        let two = places.take("192.0.2.1:2").await.unwrap();
        sleep(SOON).await;
        let three = places.take("192.0.2.1:3").await.unwrap();
        assert!(two.activity.closing.is_cancelled() && !one.activity.closing.is_cancelled());
        let also_busy = three.activity.begin();
        drop(two);
        assert!(places.take("192.0.2.1:4").await.is_none(), "all of this address are busy");
        let other = places.take("[2001:db8::1]:1").await.unwrap();
        let last = places.take("[2001:db8:0:1::1]:1").await.unwrap();
        drop((busy, also_busy));
        let (a, b) = (other.activity.begin(), last.activity.begin());
        let (c, d) = (one.activity.begin(), three.activity.begin());
        assert!(timeout(SOON, places.take("192.0.2.9:1")).await.is_err(), "all are busy");
        drop((a, b, c, d));
        drop(one);
        assert!(places.take("192.0.2.9:1").await.is_some());
        drop((three, other, last));
        assert_eq!(places.len(), 0);
    }

    #[tokio::test]
    async fn proxies_bring_as_many_as_there_are() {
        let places = Places::new(10, 1, vec![Network::parse("10.0.0.0/8").unwrap()]);
        let mut taken = Vec::new();
        for port in 1..=10 {
            let place = places.take(&format!("10.1.2.3:{port}")).await.unwrap();
            assert!(!place.activity.closing.is_cancelled());
            taken.push(place);
        }
    }
}
