//! How peers talk: identity, TLS, greeting, framing, many calls on one connection, a pool of peers and
//! the server side; and on top of them the messages, and calls to several nodes at once.
//!
//! The transport (everything but [`message`], [`cluster`], [`fanout`], [`mod@cas`], [`agree`] and [`membership`]) knows nothing of
//! message types: a call is a method number, a head and a body; so is its answer.
//! Pure (bytes in, bytes out): [`frame`], [`conn`], [`hello`]. I/O around them: [`client`], [`server`].
//!
//! Protocol versions, one line each:
//! - 1: the first.

/// Oldest and newest protocol version this release speaks; the newest both peers know is used.
pub const PROTOCOL_MIN: u16 = 1;
pub const PROTOCOL_MAX: u16 = 2;

pub mod admin;
pub mod agree;
mod answerer;
pub mod bandwidth;
pub mod body;
pub mod bridge;
mod caller;
mod calls;
pub mod cas;
pub mod client;
pub mod cluster;
pub mod conn;
mod connections;
mod counted;
pub mod distance;
pub mod error;
pub mod fanout;
pub mod feed;
pub mod fetch;
pub mod flow;
mod forced;
pub mod frame;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod gate;
pub mod gateways;
pub mod greet;
mod greetings;
mod handler;
pub mod hello;
pub mod identity;
pub mod join;
pub mod k2v;
pub mod late;
pub mod limits;
mod link;
mod liveness;
pub mod membership;
pub mod message;
pub mod one_way;
mod preamble;
pub mod reachable;
pub mod refer;
pub mod relay;
pub mod releases;
pub mod roster;
pub mod roster_file;
pub mod sealing;
pub mod secure;
pub mod server;
pub mod stats;
pub mod trace;
pub mod trust;
pub mod usage_report;
pub mod watched;
mod widen;
