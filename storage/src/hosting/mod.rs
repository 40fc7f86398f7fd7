//! The host's side of a machine: its limit for space, its request to leave, and the status that it can see without a gateway.
//!
//! All of it is local. Gateways learn of it from the nodes' reports, and only they change the layout.

mod drain;
mod machine;
mod state;
pub mod status;

pub(crate) use machine::Machine;
pub(crate) use state::cluster_state;
