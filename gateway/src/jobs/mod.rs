//! Background jobs that any gateway may run. Each is a [`hayloft_common::worker::Worker`] of the [`crate::data::Gateway`]; [`snapshots`] is
//! the shortest example.

mod buckets;
pub mod delivery;
pub mod event_log;
pub mod layout;
pub(crate) mod lease;
pub mod lifecycle;
pub mod migration;
pub mod reseal;
pub mod snapshots;

pub use buckets::JobError;
