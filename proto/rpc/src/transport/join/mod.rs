//! The join protocol: a new machine (the *applicant*) presents an invitation token to the node that the invitation names (the *registrar*), which
//! adds it to the cluster (`common/docs/membership.md`, "Joining").
//!
//! A join connection carries one request and its reply, and never reaches the RPC handler. Requests are idempotent:
//! the same keys get the same answer, even after the token has expired.

mod applicant;
mod registrar;
mod wire;

pub use applicant::{Applicant, Application, JoinError, Joined, Offer};
pub use registrar::Registrar;
pub(crate) use registrar::serve;
pub(crate) use wire::JOIN_TIMEOUT;
pub use wire::{JoinRefusal, Probe};
