//! Transfer windows: how many blocks an upload, a download or a repair keeps in flight (`common/docs/windows.md`).
//!
//! A transfer may always have its minimum, which covers the time that a block spends on the wire and on a disk. Over distance, twice the
//! bandwidth-delay product is added, and shared among the transfers that can use it. The bandwidth is the rate at which blocks have been
//! delivered. The delay is the round trip of pings, so queued blocks cannot enlarge their own window.
//!
//! Nothing here waits or reads a clock. A transfer that is refused has blocks in flight, and asks again when one has arrived.

use crate::times::CALL_DEADLINE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The largest window. It fills 1 Gbit/s up to a round trip of about 150 ms.
pub const MAX_BYTES: usize = 20 << 20;
/// The most blocks in a window, however small they are. Each is a call to a node.
const MAX_BLOCKS: usize = 32;
/// Multiples of the bandwidth-delay product in a window. A window that limits the rate doubles with each round trip.
const GAIN: f64 = 2.0;
/// Below this round trip, transfers keep their minimum and are not measured.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(3);
/// A longer round trip is mostly a router's queue, which a larger window would only lengthen.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);
/// A block that takes more round trips than this has waited at a bottleneck, so its rate is all that the path carries.
const QUEUED_ROUND_TRIPS: u32 = 3;
/// Each such block leaves at least this part of the estimate, so that one straggler does not close the window.
const DECAY: f64 = 0.75;
/// An estimate is forgotten after this long without a delivery.
const ESTIMATE_LIFETIME: Duration = Duration::from_mins(10);

// A full window must still arrive in time when its path drops to 10 Mbit/s, of which 1.15 MB/s are payload.
const _: () = assert!(MAX_BYTES as u64 <= 1_150_000 * CALL_DEADLINE.as_secs());

/// The bytes that a window has beyond its minimum, at `rate` bytes per second.
fn allowance(rate: f64, round_trip: Duration) -> usize {
    if round_trip < MIN_ROUND_TRIP {
        return 0;
    }
    ((GAIN * rate * round_trip.min(MAX_ROUND_TRIP).as_secs_f64()) as usize).min(MAX_BYTES)
}

/// The window of one process in one direction. It outlives transfers, so a new one starts at the rate of the last.
#[derive(Default)]
pub struct Window {
    next_transfer: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Bytes per second.
    rate: f64,
    /// All bytes delivered so far, and when the last were.
    delivered: u64,
    delivered_at: Duration,
    /// What each transfer has in flight to distant nodes.
    loads: BTreeMap<u64, Load>,
}

#[derive(Default)]
struct Load {
    blocks: usize,
    bytes: usize,
}

impl State {
    fn rate_at(&self, now: Duration) -> f64 {
        if now.saturating_sub(self.delivered_at) > ESTIMATE_LIFETIME { 0.0 } else { self.rate }
    }
}

/// One transfer's use of a [`Window`].
pub struct Transfer {
    window: Arc<Window>,
    id: u64,
    min_blocks: usize,
    /// The longest round trip of its blocks so far.
    round_trip: Duration,
}

impl Transfer {
    /// A transfer that may always have `min_blocks` blocks, and at least one.
    pub fn new(window: &Arc<Window>, min_blocks: usize) -> Self {
        let id = window.next_transfer.fetch_add(1, Ordering::Relaxed);
        Self { window: window.clone(), id, min_blocks: min_blocks.max(1), round_trip: Duration::ZERO }
    }

    /// The bytes beyond the minimum that this transfer could have if it were alone.
    pub fn allowance(&self, now: Duration) -> usize {
        allowance(self.window.state.lock().rate_at(now), self.round_trip)
    }

    /// Whether a block of `bytes` may start while the transfer has `held` others.
    pub fn admits(&self, held: usize, bytes: usize, now: Duration) -> bool {
        if held < self.min_blocks {
            return true;
        }
        if self.round_trip < MIN_ROUND_TRIP {
            return false;
        }
        let state = self.window.state.lock();
        let size = (self.min_blocks * bytes + allowance(state.rate_at(now), self.round_trip)).min(MAX_BYTES);
        let all_blocks: usize = state.loads.values().map(|load| load.blocks).sum();
        let all_bytes: usize = state.loads.values().map(|load| load.bytes).sum();
        // A transfer that does not use its minimum has no use for a share.
        let rivals =
            state.loads.iter().filter(|(id, load)| **id != self.id && load.blocks >= self.min_blocks);
        let shares = rivals.count() + 1;
        let has_room = all_blocks < MAX_BLOCKS && all_bytes + bytes <= size;
        has_room && held < MAX_BLOCKS / shares && (held + 1) * bytes <= size / shares
    }

    /// Counts a block as in flight to or from nodes that are `round_trip` away. `None` if they are near.
    pub fn begin(&mut self, bytes: usize, round_trip: Duration, now: Duration) -> Option<InFlight> {
        if round_trip < MIN_ROUND_TRIP {
            return None;
        }
        self.round_trip = self.round_trip.max(round_trip);
        let mut state = self.window.state.lock();
        let load = state.loads.entry(self.id).or_default();
        load.blocks += 1;
        load.bytes += bytes;
        Some(InFlight {
            window: self.window.clone(),
            transfer: self.id,
            bytes,
            round_trip,
            began: now,
            delivered_before: state.delivered,
        })
    }
}

/// A block that takes room in a window until it is dropped.
pub struct InFlight {
    window: Arc<Window>,
    transfer: u64,
    bytes: usize,
    round_trip: Duration,
    began: Duration,
    delivered_before: u64,
}

impl InFlight {
    /// The block has arrived, and had `bytes`. All that arrived while it was in flight is a sample of the rate.
    pub fn delivered(self, bytes: usize, now: Duration) {
        let took = now.saturating_sub(self.began);
        if took < self.round_trip / 2 {
            // A nearer node had it, so it says nothing about the distant path.
            return;
        }
        let mut state = self.window.state.lock();
        state.delivered += bytes as u64;
        let sample = (state.delivered - self.delivered_before) as f64 / took.as_secs_f64();
        // Without a queue, a low sample only shows that there was little to send.
        let has_queued = took > self.round_trip.min(MAX_ROUND_TRIP) * QUEUED_ROUND_TRIPS;
        state.rate = sample.max(state.rate_at(now) * if has_queued { DECAY } else { 1.0 });
        state.delivered_at = now;
    }

    /// The block did not arrive in time. The window's own queue may be the cause, so it returns to its minimum.
    pub fn timed_out(self) {
        self.window.state.lock().rate = 0.0;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        let Some(load) = state.loads.get_mut(&self.transfer) else { return };
        load.blocks -= 1;
        load.bytes -= self.bytes;
        if load.blocks == 0 {
            state.loads.remove(&self.transfer);
        }
    }
}

/// The bytes beyond its minimum that a download's reader has use for. Fetched blocks stay in memory until they are read, so a slow
/// reader must not get the window of a fast link.
#[derive(Default)]
pub struct ReadAhead {
    bytes: usize,
}

impl ReadAhead {
    /// The reader needed `took` to consume `bytes`. Growth is limited to what was read, because socket buffers make any reader look
    /// fast at first.
    pub fn consumed(&mut self, transfer: &Transfer, bytes: usize, took: Duration) {
        let rate = bytes as f64 / took.as_secs_f64().max(1e-6);
        self.bytes = (self.bytes + bytes).min(allowance(rate, transfer.round_trip));
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests;
