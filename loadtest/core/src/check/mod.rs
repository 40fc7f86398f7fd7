//! Consistency checkers: pure functions from a history to its violations.
//!
//! Histories are checked for read-after-write (`register`), monotonic reads ([`monotonic`]), linearizable conditional writes ([`linear`]), listings
//! ([`listing`]), K2V causality ([`causal`]) and versioning ([`versions()`]). A quiescent cluster ([`ClusterView`]) must have equal replicas
//! ([`replicas`]), every needed block in place ([`copies`]), and no garbage ([`leaks`]). At any moment, erasure-coded blocks must survive the loss of
//! a zone ([`shares()`]). A checker accepts everything that a correct store could have done.

mod causal;
mod cluster;
mod copies;
mod leaks;
pub mod linear;
mod listing;
mod monotonic;
mod register;
mod replicas;
mod shares;
#[cfg(test)]
mod testing;
mod versions;
mod violation;

pub use causal::{CausalFault, CausalRead, CausalWrite, Ended, causal, missed};
pub use cluster::{ClusterView, NodeView, RowName, RowState};
pub use copies::copies;
pub use leaks::leaks;
pub use listing::{ListedSize, listing};
pub use monotonic::monotonic;
pub use register::{allowed, prune, reads, states_at};
pub use replicas::replicas;
pub use shares::{Holder, shares};
pub use versions::{Event, VersionOp, versions};
pub use violation::{Fault, Violation};
