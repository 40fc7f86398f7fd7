//! Controls for the *host*, the person who runs this machine for the cluster's owner: a space limit, a request to leave, and a local status report.
//!
//! These settings are local to the machine. Gateways read them from the nodes' reports, and only gateways change the layout.

mod drain;
mod machine;
mod state;
pub mod status;

pub(crate) use machine::Machine;
pub use machine::apply_limit;
pub(crate) use state::cluster_state;
