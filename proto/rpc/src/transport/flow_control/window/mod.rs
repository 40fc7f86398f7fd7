//! The flow control window for one direction of the WAN link. It limits the bytes of blocks that all transfers together have in flight.
//!
//! The window is sized to the bytes that the link delivers in `QUEUE_TIME`. Further blocks wait in FIFO order before their calls start. A
//! [`Transfer`] limits one upload or download to its minimum number of blocks plus twice the bandwidth-delay product, or to one block while the
//! window is full. The delay is measured with pings, so that queued blocks cannot inflate the window.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The window holds what the link delivers in this time, within the bounds below.
const QUEUE_TIME: Duration = Duration::from_secs(1);
/// The smallest window. It fits four default-sized blocks with their overhead, so that two peers can each have two in flight.
const MIN_BYTES: usize = (4 << 20) + (64 << 10);
const MAX_BYTES: usize = 256 << 20;
/// Blocks up to this size have a queue of their own, so that a thumbnail does not wait behind a backup.
const SMALL_BYTES: usize = 128 << 10;
/// The maximum number of bytes that one transfer has in flight. It fills 1 Gbit/s up to a round trip of about 150 ms.
const MAX_TRANSFER_BYTES: usize = 20 << 20;
/// The maximum number of blocks in flight per transfer, however small they are. Each is a call to a node.
const MAX_TRANSFER_BLOCKS: usize = 32;
/// A transfer's allowance, in bandwidth-delay products. As in TCP slow start, the allowance doubles each round trip until the link is full.
const GAIN: f64 = 2.0;
/// Below this round-trip time, a transfer is limited to its minimum number of blocks.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(3);
/// Caps the round-trip time used for sizing. Any excess is mostly router queueing, which more blocks would worsen.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);
/// A block that takes more round trips than this has waited at a bottleneck, so its rate is the path's capacity.
const QUEUED_ROUND_TRIPS: u32 = 3;
/// One delayed block cannot lower the rate estimate below this fraction of its value, so a straggler does not collapse the window.
const DECAY: f64 = 0.75;
/// An estimate is forgotten after this long without a delivery.
const ESTIMATE_LIFETIME: Duration = Duration::from_mins(10);

/// The extra bytes that a transfer may have in flight above its minimum, at `rate` bytes per second.
fn allowance(rate: f64, round_trip: Duration) -> usize {
    if round_trip < MIN_ROUND_TRIP {
        return 0;
    }
    ((GAIN * rate * round_trip.min(MAX_ROUND_TRIP).as_secs_f64()) as usize).min(MAX_TRANSFER_BYTES)
}

/// The queue for a block, and the permits that it needs. Two blocks always fit, whatever their size.
fn queue_and_permits(bytes: usize) -> (usize, usize) {
    (usize::from(bytes > SMALL_BYTES), bytes.min(MIN_BYTES / 2))
}

/// Limits the bytes in flight in one direction. It outlives transfers, so a new one starts with the previous rate estimate.
#[derive(Debug)]
pub struct Window {
    /// For small blocks and for large ones. A permit is a byte.
    queues: [Semaphore; 2],
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The permits that exist in each queue, taken or not.
    sizes: [usize; 2],
    /// Bytes per second.
    rate: f64,
    /// The total bytes delivered.
    delivered: u64,
    delivered_at: Instant,
}

impl State {
    fn rate(&self) -> f64 {
        if self.delivered_at.elapsed() > ESTIMATE_LIFETIME { 0.0 } else { self.rate }
    }
}

impl Default for Window {
    fn default() -> Self {
        let state = State { sizes: [MIN_BYTES; 2], rate: 0.0, delivered: 0, delivered_at: Instant::now() };
        Self { queues: [MIN_BYTES; 2].map(Semaphore::new), state: Mutex::new(state) }
    }
}

impl Window {
    /// Waits until the window has space for a block of about this size. `round_trip` is the round-trip time to the nodes that must reply.
    pub async fn admit(&self, bytes: usize, round_trip: Duration) -> InFlight<'_> {
        let (queue, permits) = queue_and_permits(bytes);
        self.resize(queue, 0);
        // The semaphores are never closed.
        if let Ok(permit) = self.queues[queue].acquire_many(permits as u32).await {
            permit.forget();
        }
        let delivered_before = self.state.lock().delivered;
        InFlight { window: self, queue, permits, round_trip, began: Instant::now(), delivered_before }
    }

    /// Whether a block of `bytes` would be admitted at once.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        let (queue, permits) = queue_and_permits(bytes);
        self.queues[queue].available_permits() >= permits
    }

    /// How long the link needs for `bytes`. `None` if its rate is unknown.
    pub(crate) fn time_for(&self, bytes: usize) -> Option<Duration> {
        Duration::try_from_secs_f64(bytes as f64 / self.state.lock().rate()).ok()
    }

    /// The bytes beyond its minimum that a transfer needs to fill the link over `round_trip`.
    pub fn allowance(&self, round_trip: Duration) -> usize {
        allowance(self.state.lock().rate(), round_trip)
    }

    /// Releases `returned` permits, and resizes a queue for the current rate, as far as its free permits allow.
    fn resize(&self, queue: usize, returned: usize) {
        let mut state = self.state.lock();
        let wanted = ((state.rate() * QUEUE_TIME.as_secs_f64()) as usize).clamp(MIN_BYTES, MAX_BYTES);
        let size = state.sizes[queue] - returned;
        state.sizes[queue] = if wanted >= size {
            self.queues[queue].add_permits(wanted - size);
            wanted
        } else {
            size - self.queues[queue].forget_permits(size - wanted)
        };
    }
}

/// A block that counts against a window until it is dropped.
pub struct InFlight<'a> {
    window: &'a Window,
    queue: usize,
    permits: usize,
    round_trip: Duration,
    began: Instant,
    delivered_before: u64,
}

impl InFlight<'_> {
    /// Records that the block arrived with a size of `bytes`. All bytes delivered while it was in flight form a rate sample.
    pub fn delivered(self, bytes: usize) {
        let took = self.began.elapsed();
        if took < self.round_trip / 2 {
            // A nearer node must have served the block, so its timing says nothing about the WAN link.
            return;
        }
        let mut state = self.window.state.lock();
        state.delivered += bytes as u64;
        let sample = (state.delivered - self.delivered_before) as f64 / took.as_secs_f64().max(1e-6);
        // Without a queue, a low sample only shows that there was little to send.
        let has_queued = took > self.round_trip.min(MAX_ROUND_TRIP) * QUEUED_ROUND_TRIPS;
        state.rate = sample.max(state.rate() * if has_queued { DECAY } else { 1.0 });
        state.delivered_at = Instant::now();
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.window.resize(self.queue, self.permits);
    }
}

/// Limits how many blocks one upload or download offers to a [`Window`]. A transfer is only refused while it has blocks in flight, and tries
/// again when one of those blocks is delivered.
pub struct Transfer {
    window: Arc<Window>,
    min_blocks: usize,
    /// The longest round trip of its blocks so far. `None` while none has crossed the link.
    round_trip: Option<Duration>,
}

impl Transfer {
    /// A transfer that has `min_blocks` blocks in flight unless the window is full.
    pub fn new(window: &Arc<Window>, min_blocks: usize) -> Self {
        Self { window: window.clone(), min_blocks, round_trip: None }
    }

    /// Records the round-trip time to the next block's nodes, from [`crate::quorum::distance::round_trip`].
    pub fn record_round_trip(&mut self, round_trip: Option<Duration>) {
        self.round_trip = self.round_trip.max(round_trip);
    }

    /// Whether a block of `bytes` may start while the transfer has `in_flight` others.
    pub fn admits(&self, in_flight: usize, bytes: usize) -> bool {
        let Some(round_trip) = self.round_trip.filter(|_| in_flight > 0) else {
            return in_flight < self.min_blocks;
        };
        let size = (self.min_blocks * bytes + self.window.allowance(round_trip)).min(MAX_TRANSFER_BYTES);
        let fits = in_flight < MAX_TRANSFER_BLOCKS && (in_flight + 1) * bytes <= size;
        (in_flight < self.min_blocks || fits) && self.window.has_capacity(bytes)
    }
}

/// A download's read-ahead, in bytes beyond its minimum. Fetched blocks stay in memory until they are read, so a slow reader must not get the
/// window of a fast link.
#[derive(Default)]
pub struct ReadAhead {
    bytes: usize,
}

impl ReadAhead {
    /// The reader needed `took` to consume `bytes`. Growth is limited to what was read, because socket buffers make any reader look
    /// fast at first.
    pub fn consumed(&mut self, transfer: &Transfer, bytes: usize, took: Duration) {
        let rate = bytes as f64 / took.as_secs_f64().max(1e-6);
        self.bytes = (self.bytes + bytes).min(allowance(rate, transfer.round_trip.unwrap_or_default()));
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests;
