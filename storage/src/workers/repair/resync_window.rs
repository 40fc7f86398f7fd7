//! The window of block resync: how many bytes of blocks are being fetched at once (`common/docs/windows.md`).
//!
//! Blocks of very different sizes wait for it in order, so it is a semaphore whose size follows the measured window.

use hayloft_common::window::{InFlight, Transfer, Window};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Fetches are weighed in units of this many bytes.
pub(super) const UNIT_BYTES: usize = 16 << 10;

pub(super) struct FetchWindow {
    permits: Semaphore,
    min_units: usize,
    state: Mutex<State>,
}

struct State {
    transfer: Transfer,
    /// Permits that exist, taken or not. Never below `min_units`.
    units: usize,
}

/// One fetch's room in the window.
pub(super) struct Slot<'a> {
    window: &'a FetchWindow,
    permit: SemaphorePermit<'a>,
    in_flight: Option<InFlight>,
}

impl FetchWindow {
    /// No fetch may weigh more than `min_units`.
    pub(super) fn new(window: &Arc<Window>, min_units: usize) -> Self {
        let state = State { transfer: Transfer::new(window, 1), units: min_units };
        Self { permits: Semaphore::new(min_units), min_units, state: Mutex::new(state) }
    }

    pub(super) async fn acquire(&self, units: u32) -> Option<Slot<'_>> {
        let permit = self.permits.acquire_many(units).await.ok()?;
        Some(Slot { window: self, permit, in_flight: None })
    }
}

impl Slot<'_> {
    /// The fetch starts, from a node that is `round_trip` away.
    pub(super) fn begin(&mut self, round_trip: Duration, now: Duration) {
        let bytes = self.permit.num_permits() * UNIT_BYTES;
        self.in_flight = self.window.state.lock().transfer.begin(bytes, round_trip, now);
    }

    /// The block has arrived. Frees its room, and resizes the window.
    pub(super) fn delivered(self, bytes: usize, now: Duration) {
        let Self { window, permit, in_flight } = self;
        if let Some(in_flight) = in_flight {
            in_flight.delivered(bytes, now);
        }
        let mut state = window.state.lock();
        let wanted = window.min_units + state.transfer.allowance(now) / UNIT_BYTES;
        if wanted > state.units {
            window.permits.add_permits(wanted - state.units);
            state.units = wanted;
        } else if state.units - wanted >= permit.num_permits() {
            state.units -= permit.num_permits();
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_UNITS: u32 = 64;

    #[tokio::test]
    async fn the_window_opens_over_distance_and_returns_to_its_minimum() {
        let window = FetchWindow::new(&Arc::default(), BLOCK_UNITS as usize);
        let mut now = Duration::ZERO;
        // The round trip and the time that a block takes, in milliseconds, and the blocks that then fit.
        for (round_trip, took, blocks) in [(1, 2, 1), (100, 110, 2), (100, 5000, 1)] {
            for _ in 0..20 {
                let mut slot = window.acquire(BLOCK_UNITS).await.unwrap();
                slot.begin(Duration::from_millis(round_trip), now);
                now += Duration::from_millis(took);
                slot.delivered(1 << 20, now);
            }
            assert_eq!(window.permits.available_permits() / BLOCK_UNITS as usize, blocks, "{took}");
        }
    }
}
