//! The one model of the cluster's health and capacity. `hayloft status`, `hayloft health`, the admin API, metrics and the
//! console all show its result unchanged.
//!
//! [`Monitor`] gathers [`Facts`] from the storage nodes; [`assess`] is a pure function of them.

mod capacity;
mod facts;
mod gauges;
mod links;
mod model;
mod monitor;
mod problems;
#[cfg(test)]
mod tests;
mod warnings;

pub use facts::{Facts, NodeFacts};
pub use gauges::set_gauges;
pub use model::assess;
pub use monitor::Monitor;
pub(super) use {capacity::usable_metadata, links::zone_links, warnings::layout_warnings};
