//! Operations that workers of several groups need.

pub(crate) mod block_copies;
pub(crate) mod block_fragments;
pub(crate) mod disk_records;
pub mod pull;
pub(super) mod scan_batch;
