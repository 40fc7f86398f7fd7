//! Limits the bytes of resync fetches that are submitted to the link's flow control window at once (`common/docs/flow-control.md`).
//!
//! The limit is a weighted semaphore, so that blocks of very different sizes are admitted in order. It grows beyond its minimum on high-latency
//! links.

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Fetches are weighted in units of this many bytes.
pub(super) const UNIT_BYTES: usize = 16 << 10;

pub(super) struct FetchWindow {
    permits: Semaphore,
    min_units: usize,
    /// Permits that exist, taken or not. Never below `min_units`.
    units: Mutex<usize>,
}

/// One fetch's reservation in the window.
pub(super) struct Slot<'a> {
    window: &'a FetchWindow,
    permit: SemaphorePermit<'a>,
}

impl FetchWindow {
    /// Creates a window with a minimum size of `min_units`. No single fetch may acquire more than that.
    pub(super) fn new(min_units: usize) -> Self {
        Self { permits: Semaphore::new(min_units), min_units, units: Mutex::new(min_units) }
    }

    pub(super) async fn acquire(&self, units: u32) -> Option<Slot<'_>> {
        Some(Slot { window: self, permit: self.permits.acquire_many(units).await.ok()? })
    }
}

impl Slot<'_> {
    pub(super) fn bytes(&self) -> usize {
        self.permit.num_permits() * UNIT_BYTES
    }

    /// The block has arrived. Frees its slot, and resizes the window towards `allowance` bytes beyond its minimum.
    pub(super) fn delivered(self, allowance: usize) {
        let Self { window, permit } = self;
        let (mut units, target_units) = (window.units.lock(), window.min_units + allowance / UNIT_BYTES);
        if target_units > *units {
            window.permits.add_permits(target_units - *units);
            *units = target_units;
        } else if *units - target_units >= permit.num_permits() {
            *units -= permit.num_permits();
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_UNITS: u32 = 64;

    #[tokio::test]
    async fn window_grows_with_latency_and_shrinks_to_its_minimum() {
        let window = FetchWindow::new(BLOCK_UNITS as usize);
        for (allowance, blocks) in [(0, 1), (3 << 20, 4), (0, 1)] {
            for _ in 0..20 {
                window.acquire(BLOCK_UNITS).await.unwrap().delivered(allowance);
            }
            assert_eq!(window.permits.available_permits() / BLOCK_UNITS as usize, blocks, "{allowance}");
        }
    }
}
