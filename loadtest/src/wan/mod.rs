//! Emulates a wide-area network at packet level on one machine, to benchmark real daemons under latency, loss and rate limits.
//!
//! `model`, `pipe`, `topology`, `script` and `wire` describe and model the network. `netns` creates a network namespace and a TUN device for each
//! host, which needs root. `emulator` moves packets between the devices.

mod accuracy;
mod args;
mod coding;
mod command;
mod emulator;
mod garage;
mod hayloft;
mod loads;
mod model;
mod netns;
mod operator;
mod page;
mod pipe;
mod priority;
mod probe;
mod proxy;
mod result;
mod script;
mod session;
mod store;
mod topology;
mod transfers;
mod wire;

pub use accuracy::{Path, paths, throughput};
pub use args::WanArgs;
pub(crate) use coding::measure as measure_coding;
pub use command::{WanPageArgs, WanSinkArgs, run, run_page, run_sink};
pub use emulator::{Emulator, Lateness};
pub use model::{Arrival, Counter, Network, Node, PacketInfo, PathProperties};
pub use netns::unsupported_reason;
pub use page::page;
pub use pipe::{Pipe, QueueFull};
pub use probe::{RoundTrip, round_trips};
pub use result::{Link, ProcessUse, Transfer, WanReport};
pub use script::{Action, Event, parse as parse_events};
pub use topology::{Host, HostRole, Topology};
