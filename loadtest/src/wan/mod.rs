//! Emulates a wide-area network at packet level on one machine, to benchmark real daemons under latency, loss and rate limits.
//!
//! `model`, `pipe`, `topology`, `route`, `script` and `wire` describe and model the network. `netns` creates a network namespace and a TUN device for each
//! host, which needs root or `isolation`. `emulator` moves packets between the devices.

mod accuracy;
mod args;
mod coding;
mod command;
mod emulator;
mod exec;
mod hayloft;
mod idle;
mod isolation;
mod loads;
mod model;
mod nat;
mod netns;
mod operator;
mod outage;
mod peers;
mod pipe;
mod priority;
mod probe;
mod proxy;
mod rehearsal;
mod route;
mod route_check;
mod script;
mod session;
mod soak;
mod store;
mod topology;
mod transfers;
mod wire;

pub use crate::report::document::{ProcessUse, Transfer, WanReport};
pub use crate::report::network::{Counter, Lateness, Link, Path, RoundTrip};
pub use crate::report::page::page;
pub use accuracy::{paths, throughput};
pub use args::WanArgs;
pub(crate) use coding::measure as measure_coding;
pub use command::{WanPageArgs, WanSinkArgs, isolate_unless_root, run, run_page, run_sink};
pub use emulator::Emulator;
pub use exec::ProgramFailed;
pub use isolation::isolate;
pub use model::{Arrival, Network, Node, PacketInfo, PathProperties};
pub use netns::unsupported_reason;
pub use pipe::{Pipe, QueueFull};
pub use probe::round_trips;
pub use rehearsal::{RehearseArgs, rehearse};
pub use script::{Action, Event, parse as parse_events};
pub use soak::{SoakArgs, soak};
pub use topology::{Host, HostRole, Topology};
