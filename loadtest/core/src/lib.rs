//! What runs against real clusters share with the simulator: the contents that clients write, the history of their operations, its
//! checkers, and the measurement of resource usage.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod check;
pub mod content;
pub mod history;
pub mod tasks;
pub mod usage;
