//! Code shared by the gateway, storage node and tools: identifiers, hashes, CRDTs, the rows of every table and how they merge, data
//! placement, configuration, telemetry, and replaceable interfaces to the clock, tasks and network.
//!
//! This crate makes no RPCs and stores no data. Its network and file primitives are in [`mod@env`] and [`mod@file`].
//!
//! The modules form layers, listed here from the lowest, and none imports from a higher layer: `id hash map codec env` ←
//! `crypt stamp crdt capability` ← `policy k2v schema layout` ← `cas sealing` ← `config` ← `telemetry service`. Any module may use
//! `limits`, `times`, `date` and `planted`.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod block;
pub mod buffers;
pub mod cache;
pub mod capability;
pub mod cas;
pub mod codec;
pub mod config;
pub mod crdt;
pub mod crypt;
pub mod date;
pub mod env;
pub mod file;
pub mod fragment;
pub mod frames;
pub mod guesses;
pub mod hash;
pub mod id;
pub mod installation;
mod json_schema;
pub mod k2v;
pub mod layout;
pub mod limits;
pub mod map;
pub mod md5;
pub mod network;
pub mod percent;
pub mod plan;
pub mod policy;
pub mod process;
pub mod sample;
pub mod schema;
pub mod sealing;
pub mod service;
pub mod sha256;
pub mod slice;
pub mod stamp;
pub mod telemetry;
pub mod terminal;
pub mod text;
pub mod throttle;
pub mod times;
pub mod warnings;
pub mod watch;
pub mod worker;
pub mod xml;

pub use hayloft_planted as planted;

/// Makes an `async fn` return a boxed future. Use it on large operations that other crates call.
///
/// An unboxed future is compiled again, with all that it awaits, in each crate that awaits it, at that crate's optimisation level. A boxed one
/// is compiled once, unless the function is generic, and costs one allocation for each call.
pub use async_recursion::async_recursion as boxed;
