//! Authentication: identifies the sender of a request and verifies that the body is the signed one. Supports AWS signature
//! version 4 in headers, presigned URLs and chunked bodies, and version 2 unless it is disabled. Shared by S3 and K2V, which
//! differ in the service name.
//!
//! Parsing, canonical forms and signing are pure; only [`verify::authenticate`] waits, to look up the key. The caller supplies
//! the time. No part of a request is trusted before its signature is verified.

mod attempt;
pub mod chunked;
pub mod error;
pub mod form;
mod lookup;
pub mod payload;
pub mod presigned;
pub mod proxy;
mod public_url;
pub mod session;
pub mod sigv2;
pub mod sigv4;
pub mod verify;

pub use attempt::note_authenticated;
pub(crate) use attempt::{Attempt, note_claimed_key};
pub use error::{AuthError, names_customer_key};
pub use hayloft_proto::http::canonical;
pub use payload::Payload;
pub use public_url::PublicUrl;
pub use verify::{AuthConfig, AuthSource, Caller, KeyLookup, RequestHead, SignatureVersion, authenticate};
