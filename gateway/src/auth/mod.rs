//! Who sent a request, and is its body what was signed: AWS signature version 4 in headers, in presigned
//! URLs and in chunked bodies; version 2 unless it is switched off. Shared by S3 and K2V (they differ in the service name).
//!
//! Parsing, canonical forms and signing are pure; only [`verify::authenticate`] waits, for the lookup of
//! the key. Time is the caller's. Nothing of a request is believed before its signature holds.

pub mod canonical;
pub mod chunked;
pub mod error;
pub mod form;
pub mod outgoing;
pub mod payload;
pub mod presigned;
mod public_url;
pub mod session;
pub mod sigv2;
pub mod sigv4;
pub mod verify;

pub use error::AuthError;
pub use payload::Payload;
pub use public_url::PublicUrl;
pub use verify::{AuthConfig, Caller, KeyLookup, Proof, RequestHead, SignatureVersion, authenticate};
