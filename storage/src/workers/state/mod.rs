//! The parts of [`super::Background`]: state that several workers, or workers and request handlers, share.

pub(super) mod block_state;
pub(super) mod clock_monitor;
pub(super) mod comparisons;
pub(super) mod drain_status;
pub(super) mod findings;
pub(super) mod host_state;
pub(super) mod resync_progress;
pub(super) mod sync_state;
