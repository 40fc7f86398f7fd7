//! The protocols of a cluster: how members talk to each other (the crate `hayloft-proto-rpc`, all of which is exported here), and the JSON
//! types of the [`admin`] API.
//!
//! Storage nodes depend only on the former, so a change of the admin API does not recompile them.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod machines;

pub use hayloft_proto_admin as admin;
pub use hayloft_proto_rpc::*;
