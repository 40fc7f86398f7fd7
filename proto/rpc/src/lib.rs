//! How members talk to each other. Each layer imports only those before it:
//!
//! 1. [`message`]: every request and reply.
//! 2. [`roster`]: which keys are members, and their identities.
//! 3. [`transport`]: authenticated, multiplexed connections, the connection pool and the server.
//! 4. [`cluster`]: the active layout, and one typed call to one node.
//! 5. [`quorum`]: operations on several replicas.
//! 6. [`membership`]: gossip, and consensus on the next layout.
//!
//! [`http`] has the HTTP client and request signer of the gateway and the CLI.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

/// The oldest protocol version that this release speaks: that of the previous release. The crate's README lists the versions.
pub const PROTOCOL_MIN: u16 = 3;
/// The newest protocol version that this release speaks. Two peers negotiate the highest common version.
pub const PROTOCOL_MAX: u16 = 4;

pub mod cluster;
pub mod error;
pub mod http;
pub mod limits;
pub mod membership;
pub mod message;
pub mod quorum;
pub mod release_order;
pub mod resources;
pub mod roster;
pub mod transport;
pub mod watched;
