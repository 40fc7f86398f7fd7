//! Who may greet. Strangers can open connections too, and must neither keep out the members nor fill the log.

use hayloft_common::map::HashMap;
use hayloft_common::network::origin_of;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Greetings under way: in all, and of one address. A member's takes two round trips.
const MOST: usize = 256;
const MOST_OF_ONE: usize = 16;
/// Between two lines of the log about connections that came to nothing.
const QUIET: Duration = Duration::from_mins(1);

#[derive(Default)]
struct State {
    all: usize,
    of: HashMap<u128, usize>,
    said: Option<Duration>,
    unsaid: u64,
}

#[derive(Default)]
pub(crate) struct Greetings(Mutex<State>);

/// A greeting under way, until it is dropped.
pub(crate) struct Greeting {
    greetings: Arc<Greetings>,
    origin: Option<u128>,
}

/// Whoever is on this machine could do worse, and may be many.
fn is_here(from: &str) -> bool {
    from.parse::<SocketAddr>().is_ok_and(|from| from.ip().to_canonical().is_loopback())
}

impl Greetings {
    /// `None`: too many greet, in all or from this address.
    pub(crate) fn begin(self: &Arc<Self>, from: &str) -> Option<Greeting> {
        let origin = origin_of(from).filter(|_| !is_here(from));
        let mut state = self.0.lock();
        let of_one = origin.and_then(|origin| state.of.get(&origin).copied()).unwrap_or_default();
        if state.all >= MOST || of_one >= MOST_OF_ONE {
            return None;
        }
        state.all += 1;
        if let Some(origin) = origin {
            state.of.insert(origin, of_one + 1);
        }
        Some(Greeting { greetings: self.clone(), origin })
    }

    /// Whether to say that a connection came to nothing, and how many others did since that was said last.
    pub(crate) fn failed(&self, now: Duration) -> Option<u64> {
        let mut state = self.0.lock();
        if state.said.is_some_and(|said| now.saturating_sub(said) < QUIET) {
            state.unsaid += 1;
            return None;
        }
        state.said = Some(now);
        Some(std::mem::take(&mut state.unsaid))
    }
}

impl Drop for Greeting {
    fn drop(&mut self) {
        let mut state = self.greetings.0.lock();
        state.all -= 1;
        if let Some(origin) = self.origin
            && let Some(count) = state.of.get_mut(&origin)
        {
            *count -= 1;
            if *count == 0 {
                state.of.remove(&origin);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_places() {
        let greetings = Arc::new(Greetings::default());
        let mut held: Vec<Greeting> = (0..100).map_while(|_| greetings.begin("192.0.2.1:9")).collect();
        assert_eq!(held.len(), MOST_OF_ONE);
        assert!(greetings.begin("192.0.2.2:9").is_some());
        held.pop();
        assert!(greetings.begin("192.0.2.1:9").is_some());
        held.extend((0..1000).map_while(|_| greetings.begin("127.0.0.1:9")));
        assert_eq!(held.len(), MOST, "those of this machine have no limit of their own");
        assert!(greetings.begin("192.0.2.2:9").is_none());
        drop(held);
        assert!(greetings.0.lock().of.is_empty());
    }

    #[test]
    fn the_log_has_one_line_a_minute() {
        let greetings = Greetings::default();
        let at = Duration::from_secs;
        assert_eq!([greetings.failed(at(1)), greetings.failed(at(2))], [Some(0), None]);
        assert_eq!([greetings.failed(at(50)), greetings.failed(at(61))], [None, Some(2)]);
    }
}
