//! Tells slow clients from fast ones, by the time that the gateway waits for them. Time that they wait for the gateway does not count.

use super::budget::{Budget, SlowTransfer};
use crate::limits::SLOW_CLIENT_WAIT;
use std::time::Duration;

/// The speed of one transfer's client. It is fast at first, and again after a block's worth of bytes with little waiting.
pub(super) struct ClientSpeed {
    block_size: usize,
    /// The bytes and the waits of the current measurement, which ends after `block_size` bytes.
    bytes: usize,
    waited: Duration,
    slow: Option<SlowTransfer>,
}

impl ClientSpeed {
    pub(super) fn new(block_size: usize) -> Self {
        Self { block_size, bytes: 0, waited: Duration::ZERO, slow: None }
    }

    pub(super) fn record_wait(&mut self, time: Duration, budget: &Budget) {
        self.waited += time;
        if self.waited >= SLOW_CLIENT_WAIT && self.slow.is_none() {
            self.slow = Some(budget.slow_transfer());
        }
    }

    pub(super) fn record_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= self.block_size {
            if self.waited < SLOW_CLIENT_WAIT {
                self.slow = None;
            }
            (self.bytes, self.waited) = (0, Duration::ZERO);
        }
    }

    /// How much longer the gateway can wait before the client counts as slow.
    pub(super) fn time_left(&self) -> Duration {
        SLOW_CLIENT_WAIT.saturating_sub(self.waited)
    }

    /// The bytes that the transfer may hold, if its client is slow.
    pub(super) fn allowance(&self) -> Option<usize> {
        self.slow.as_ref().map(SlowTransfer::allowance)
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow.is_some()
    }
}
