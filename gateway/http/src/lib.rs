//! The HTTP layer of every port: the server, bodies, and the parts of HTTP that S3 builds on (ranges, conditions, dates, query strings, host
//! names).
//!
//! It knows nothing of signatures, bucket contents or quorums. The parts that S3 builds on are pure functions.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod access_log;
pub mod acme;
pub mod attribution;
mod backpressure;
pub mod body;
pub mod conditional;
mod connection_limit;
pub mod date;
pub mod io;
pub mod observe;
pub mod proxies;
pub mod range;
mod request_limit;
pub mod response;
pub mod server;
mod stall;
pub mod tls;
pub mod vhost;

pub use hayloft_common::percent;
pub use hayloft_proto::http::{client, query};
