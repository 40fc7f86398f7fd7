//! OpenID Connect identities: their tokens, and the keys of their issuers. STS and the console's sign-on share this.

pub mod fetch;
mod issuers;
pub mod jwt;

pub use issuers::{Issuers, VerifyError, fetch_keys};
