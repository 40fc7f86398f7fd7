//! The gateway: S3, K2V and admin requests in, quorum operations on the storage nodes out. It keeps no state on disk.
//!
//! Each layer is a crate, and imports only those before it: [`data`], [`http`], [`api`], [`remote`], [`jobs`], [`admin`]. This crate
//! exports them, and joins them in [`daemon`]. The README lists their modules and invariants.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod command;
mod credentials;
pub mod daemon;

pub use hayloft_gateway_admin as admin;
pub use hayloft_gateway_api as api;
pub use hayloft_gateway_data as data;
pub use hayloft_gateway_data::limits;
pub use hayloft_gateway_http as http;
pub use hayloft_gateway_jobs as jobs;
pub use hayloft_gateway_remote as remote;
