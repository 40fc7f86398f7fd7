//! What the tests of the gateway's layers share: in-memory storage nodes, and a data layer over them.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

pub mod fixtures;
pub mod replicas;
pub mod versions;
pub mod waiting;
