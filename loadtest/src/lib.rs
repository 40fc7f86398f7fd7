//! Hayloft's test harness: an independent S3 client, workloads, consistency checkers, benchmarks of any S3 endpoint, fault injection on
//! real clusters, and a deterministic simulation of the whole stack.
//!
//! The modules are layered. In each line, modules may import only those to the left of an arrow:
//!
//! - `client history` ← `check` ← `workload`
//! - `client report workload` ← `load`
//! - `cluster load` ← `bench measure`
//! - `cluster workload` ← `testbed` ← `faults` ← `crash scenario chaos race`
//! - `faults peer` ← `feed` ← `wan`
//! - `bench testbed peer` ← `beside` (benchmarks against other stores)
//! - `bench wan` ← `coding`
//!
//! The simulator is a crate of its own behind the default feature `sim`, because it alone links the daemons.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod bench;
pub mod beside;
pub mod chaos;
pub mod client;
pub mod cluster;
pub mod coding;
pub mod crash;
mod faults;
pub mod feed;
pub mod interrupt;
pub mod load;
pub mod measure;
mod peer;
pub mod race;
pub mod report;
pub mod scenario;
pub mod testbed;
pub mod wan;
pub mod workload;

pub use hayloft_loadtest_core::{check, history};
#[cfg(feature = "sim")]
pub use hayloft_loadtest_sim as sim;
