//! Layout changes: moves partitions between nodes while the cluster serves requests (`common/docs/layout-phases.md`).
//!
//! [`layout_driver`] advances a change through its phases. [`layout_sync`] copies the partitions that this node gains.
//! [`partition_drop`] deletes those that it loses, and refills those whose metadata can no longer be trusted.

pub mod layout_driver;
pub mod layout_sync;
pub mod partition_drop;
