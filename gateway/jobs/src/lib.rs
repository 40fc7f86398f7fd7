//! Background jobs that any gateway may run. Each is a [`hayloft_common::worker::Worker`] of the [`hayloft_gateway_data::Gateway`]; [`snapshots`] is
//! the shortest example.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

mod buckets;
pub mod certificates;
pub mod delivery;
pub mod event_log;
pub mod layout;
pub mod lease;
pub mod lifecycle;
pub mod migration;
pub mod reseal;
pub mod snapshots;

pub use buckets::JobError;
