//! The simulator: real gateways and storage nodes in one thread, on simulated time, network, clocks, randomness and disks, with faults drawn from a
//! seed. The same seed gives the same run, byte for byte.
//!
//! It checks: an acknowledged write is seen by every later read until it is overwritten, also when everything has crashed; contents are correct;
//! listings match the set of objects; conditional and plain writes of one object are linearizable; versions exist until they are deleted; nodes
//! restart after every crash; and once all faults are healed the cluster answers. It also checks joining, removal and roles (`members`), false gossip
//! and layouts (`lies`), secrecy, key changes and forgeries (`encryption`), the change feed with its consumers (`feed`), erasure coding and witnesses
//! (`shares`), recovery points (`points`), and full disks (`space`).
//! Requests enter at the gateways' domain layer: HTTP and signatures are not simulated.
//!
//! Module layers, lowest first: `options failure scan net seams secure log knobs intercept forge lies time_bounds` ← `world` ← `faults liveness
//! inspect admin` ← `journal` ← `clients` ← `members` ← `operator commands archive k2v control` ← `workload transfers slow_clients contend keep settle health encryption
//! feed` ← `shares` ← `accidents points space` ← `run` ← `meta scale` ← `command`.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

mod abandon;
mod accidents;
mod admin;
mod api;
mod archive;
#[cfg(test)]
mod background_cost;
#[cfg(test)]
mod bridged;
#[cfg(test)]
mod byte_budgets;
mod call;
mod clients;
mod command;
mod commands;
mod contend;
mod content;
mod control;
mod coverage;
mod detection;
mod encryption;
mod faults;
mod feed;
mod forge;
mod health;
#[cfg(test)]
mod idle;
mod inspect;
mod intercept;
mod journal;
mod k2v;
mod keep;
mod knobs;
#[cfg(test)]
mod late_calls;
mod lies;
mod liveness;
mod log;
#[cfg(test)]
mod lost_writes;
mod members;
mod meta;
mod net;
mod operator;
mod options;
mod points;
mod probe;
#[cfg(test)]
mod quiet;
#[cfg(test)]
mod recovery;
#[cfg(test)]
mod regressions;
mod report;
#[cfg(test)]
mod round_trips;
mod row_monitor;
mod run;
mod scale;
mod scan;
mod seams;
mod secure;
mod settle;
mod shares;
#[cfg(test)]
mod single_block;
mod slow_clients;
#[cfg(test)]
mod snapshots;
mod space;
#[cfg(test)]
mod sparse;
#[cfg(test)]
mod staged;
#[cfg(test)]
mod thin_links;
mod time_bounds;
mod transfers;
mod trials;
mod trusts;
mod uploads;
mod workload;
mod world;

pub use command::{MetaArgs, SimArgs, run, run_meta};
pub use detection::{BugsArgs, run_bugs};
pub use options::{Bug, Dishonesty, Encryption, Members, Options, Redundancy, Workload};
pub use report::Report;
pub use run::simulate;
pub use scale::{ScaleArgs, run_scale};

/// The product's allocator, which also makes the simulator faster. It is set here, because long runs leave the program's own crate unoptimised.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
