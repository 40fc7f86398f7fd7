//! Code shared by the gateway, storage node and tools: identifiers, hashes, clocks, CRDTs, the rows of every
//! table and how they merge, the layout algebra, configuration, telemetry and the seams to the outside
//! world.
//!
//! Nothing here talks to a peer or to a disk (the real versions of the seams in [`mod@env`], and [`mod@file`], excepted). Imports go downwards only
//! (`limits`, `times`, `date` and `planted` may be used anywhere): `id hash map codec env` ← `crypt stamp crdt capability` ← `policy k2v schema
//! layout` ← `cas sealing` ← `config` ← `telemetry service`.

pub mod block;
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
pub mod hash;
pub mod id;
mod json_schema;
pub mod k2v;
pub mod layout;
pub mod limits;
pub mod map;
pub mod md5;
pub mod network;
pub mod percent;
pub mod plan;
pub mod planted;
pub mod policy;
#[cfg(feature = "testing")]
pub mod sample;
pub mod schema;
pub mod sealing;
pub mod service;
pub mod slice;
pub mod stamp;
pub mod telemetry;
pub mod throttle;
pub mod times;
pub mod watch;
pub mod worker;
