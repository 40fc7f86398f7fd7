//! The storage daemon: metadata tables over an embedded engine, and blocks on several disks.
//!
//! See the README of this crate for the map of modules and the invariants they keep.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

mod account;
mod activity;
pub mod adoption;
pub mod arrivals;
pub mod blocks;
mod budget;
pub mod command;
pub mod commit;
mod completeness;
pub mod daemon;
pub mod data_disks;
pub mod disk;
pub mod disk_changes;
pub mod extract;
mod forecast;
#[cfg(test)]
mod golden;
pub mod hosting;
pub mod k2v;
pub mod layout_store;
mod leases;
pub mod limits;
pub mod meta;
pub mod node;
pub mod observe;
pub mod preflight;
mod process;
pub mod recovery;
pub mod reserve;
mod restart;
pub mod rounds;
#[cfg(test)]
mod samples;
pub mod serve;
pub mod snapshot;
pub mod space;
pub mod tables;
pub mod workers;
pub mod write_ahead;
