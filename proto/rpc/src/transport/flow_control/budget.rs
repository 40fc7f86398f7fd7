//! The rate limiter for one direction of the WAN link. It enforces the configured limit, throttles repair traffic while clients are waiting, and
//! counts usage.
//!
//! Bytes are charged after they are transferred, and the connection is told when it may continue. Connections therefore take turns in the order
//! in which they were charged, and none needs to be woken by another.

use crate::message::flow::Usage;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The lowest rate limit, in bytes per second. At this rate a window of blocks still transfers within `TRANSFER_LIFETIME`.
pub const MIN_LIMIT: u64 = 32_000;
/// Unused budget is kept for this long. It must exceed the interval at which gateways report their usage.
const BURST: Duration = Duration::from_millis(250);
/// Small calls may continue this much earlier than the rate limit allows, so that they never wait behind blocks.
const SMALL_CALL_LEAD: Duration = Duration::from_millis(400);
/// The longest pause that another process can impose. Peers close a connection that is silent for much longer.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A paced connection transfers one second's bytes in this many turns, each of at least [`MIN_TURN_BYTES`].
const TURNS_PER_SECOND: u64 = 50;
const MIN_TURN_BYTES: u64 = 2048;
/// While clients queue for the link, repair is limited to the clients' rate divided by this. Repair never stops entirely, because redundancy
/// depends on it.
const REPAIR_DIVISOR: u64 = 8;
/// The averaging period for saturation: the link is saturated if client traffic was blocked for at least half of it.
const SATURATION_SECONDS: u64 = 2;
const RATE_SECONDS: u64 = 10;

/// The priority class of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Calls without blocks.
    Small,
    /// Blocks of client requests, and their relayed copies.
    Client,
    /// What storage nodes fetch from each other, and uploads to other S3 stores.
    Repair,
}

/// When a connection may continue, and how many bytes it may then move at once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) at: Instant,
    pub(super) bytes: usize,
}

/// Per-second sums, for the current second and the preceding ones.
#[derive(Debug, Default)]
struct Series([(u64, u64); RATE_SECONDS as usize + 1]);

impl Series {
    fn add(&mut self, second: u64, amount: u64) {
        let slot = &mut self.0[(second % (RATE_SECONDS + 1)) as usize];
        *slot = (second, if slot.0 == second { slot.1.saturating_add(amount) } else { amount });
    }

    /// The mean of the `seconds` whole seconds before `second`.
    fn mean(&self, second: u64, seconds: u64) -> u64 {
        let recent = self.0.iter().filter(|(at, _)| (second.saturating_sub(seconds)..second).contains(at));
        recent.fold(0_u64, |sum, (_, amount)| sum.saturating_add(*amount)) / seconds
    }
}

#[derive(Debug)]
pub(super) struct Budget(Mutex<State>);

#[derive(Debug)]
struct State {
    origin: Instant,
    limit: Option<u64>,
    /// When the bytes charged so far will have been transferred at the limit. `repair_free_at` is the same for repair's share.
    free_at: Instant,
    repair_free_at: Instant,
    bytes: Series,
    client_bytes: Series,
    blocked_micros: Series,
    unreported: Usage,
}

impl Default for Budget {
    fn default() -> Self {
        let now = Instant::now();
        Self(Mutex::new(State {
            origin: now,
            limit: None,
            free_at: now,
            repair_free_at: now,
            bytes: Series::default(),
            client_bytes: Series::default(),
            blocked_micros: Series::default(),
            unreported: Usage::default(),
        }))
    }
}

/// Reserves time for `bytes` at `rate` after the existing reservations, and returns the next turn.
fn reserve(free_at: &mut Instant, bytes: u64, rate: u64, now: Instant) -> Turn {
    let start = now.checked_sub(BURST).unwrap_or(now).max(*free_at);
    *free_at = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
    Turn { at: *free_at, bytes: turn_bytes(rate) }
}

pub(super) fn turn_bytes(rate: u64) -> usize {
    (rate / TURNS_PER_SECOND).max(MIN_TURN_BYTES) as usize
}

impl State {
    fn second(&self, now: Instant) -> u64 {
        now.duration_since(self.origin).as_secs()
    }

    fn is_saturated(&self, now: Instant) -> bool {
        self.blocked_micros.mean(self.second(now), SATURATION_SECONDS) >= 500_000
    }

    fn charge(&mut self, usage: Usage, priority: Priority, now: Instant) -> Option<Turn> {
        let second = self.second(now);
        self.bytes.add(second, usage.bytes);
        self.unreported.bytes = self.unreported.bytes.saturating_add(usage.bytes);
        let turn = self.limit.map(|limit| reserve(&mut self.free_at, usage.bytes, limit, now));
        match priority {
            Priority::Small => {
                turn.map(|turn| Turn { at: turn.at.checked_sub(SMALL_CALL_LEAD).unwrap_or(now), ..turn })
            }
            Priority::Client => {
                self.client_bytes.add(second, usage.bytes);
                self.blocked_micros.add(second, usage.blocked_micros);
                self.unreported.blocked_micros =
                    self.unreported.blocked_micros.saturating_add(usage.blocked_micros);
                turn
            }
            Priority::Repair if self.is_saturated(now) => {
                let rate =
                    (self.client_bytes.mean(second, SATURATION_SECONDS) / REPAIR_DIVISOR).max(MIN_LIMIT / 2);
                let share = reserve(&mut self.repair_free_at, usage.bytes, rate, now);
                Some(turn.map_or(share, |turn| Turn { at: turn.at.max(share.at), ..share }))
            }
            Priority::Repair => turn,
        }
    }
}

impl Budget {
    pub(super) fn set_limit(&self, limit: Option<u64>) {
        self.0.lock().limit = limit;
    }

    pub(super) fn limit(&self) -> Option<u64> {
        self.0.lock().limit
    }

    pub(super) fn rate(&self) -> u64 {
        let state = self.0.lock();
        state.bytes.mean(state.second(Instant::now()), RATE_SECONDS)
    }

    pub(super) fn is_saturated(&self) -> bool {
        self.0.lock().is_saturated(Instant::now())
    }

    /// Charges usage to the budget and returns the connection's next turn, or `None` if it is not throttled.
    pub(super) fn charge(&self, usage: Usage, priority: Priority, now: Instant) -> Option<Turn> {
        self.0.lock().charge(usage, priority, now)
    }

    pub(super) fn take_usage(&self) -> Usage {
        std::mem::take(&mut self.0.lock().unreported)
    }

    /// Charges another process's usage, and returns how long that process must pause to stay within the limit.
    pub(super) fn add_usage(&self, usage: Usage) -> Duration {
        let (mut state, now) = (self.0.lock(), Instant::now());
        // Cap the resulting pause. The other process may report a large burst from before it loaded the limit.
        let latest = state.free_at.max(now + MAX_PAUSE);
        let usage = Usage { bytes: usage.bytes.min(u64::from(u32::MAX)), ..usage };
        state.charge(usage, Priority::Client, now);
        state.free_at = state.free_at.min(latest);
        state.free_at.duration_since(now)
    }

    pub(super) fn pause(&self, pause: Duration) {
        if !pause.is_zero() {
            let mut state = self.0.lock();
            state.free_at = state.free_at.max(Instant::now() + pause.min(MAX_PAUSE));
        }
    }
}
