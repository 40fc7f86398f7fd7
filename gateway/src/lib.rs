//! The gateway: S3, K2V and admin requests in, quorum operations on the storage nodes out. It keeps no state on disk.
//!
//! Each layer imports only those before it: [`data`], [`http`], [`api`], [`remote`], [`jobs`], [`admin`], [`daemon`]. The crate's README
//! lists their modules and invariants.

pub mod admin;
pub mod api;
pub mod command;
pub mod daemon;
pub mod data;
pub mod http;
pub mod jobs;
pub mod limits;
pub mod remote;
