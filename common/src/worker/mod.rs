//! Background workers of storage nodes and gateways: one job runner, and the registry through which operators inspect and control them.

mod registry;
mod runner;

pub use registry::{Report, Slot, Workers};
pub use runner::{Host, Next, Worker, run, start};
