//! Outgoing HTTP for the gateway and the CLI: one [`client`], one certificate verifier ([`trust`]) and one request [`signer`].
//!
//! The gateway's server uses [`body`], [`query`], [`canonical`] and [`sigv4`] too, so signing and verification share their code.

pub mod body;
pub mod canonical;
pub mod client;
pub mod query;
pub mod signer;
pub mod sigv4;
pub mod trust;
