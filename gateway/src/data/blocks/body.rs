//! The body of a request, and what is checked of it. No HTTP: an API makes these.

use super::checksum::ChecksumAlgorithm;
use bytes::Bytes;
use futures::stream::BoxStream;
use hayloft_common::crypt::CustomerKey;
use std::sync::{Arc, OnceLock};

/// What a client sends, piece by piece. It ends after the last byte; an error ends it too.
pub type Body = BoxStream<'static, Result<Bytes, BodyError>>;

/// What went wrong with a client's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFault {
    /// The client went away or sent less than it announced.
    Incomplete,
    /// The client stopped sending for too long.
    TooSlow,
    /// A signature of a chunk, or the announced SHA-256 of the payload, does not hold.
    BadSignature,
    /// The SHA-256 of the payload (`x-amz-content-sha256`) is another.
    BadPayloadHash,
    /// The chunk encoding is malformed.
    Malformed,
    /// Its trailers are, or are others than were announced.
    BadTrailer,
    /// The sender's permission was revoked during the upload.
    Revoked,
    /// More than was announced or allowed.
    TooLarge,
    /// More or less than a form's policy allows.
    AboveLimit,
    BelowLimit,
}

/// A client's body failed. Nothing is stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct BodyError {
    pub fault: BodyFault,
    pub reason: String,
}

/// What the extra checksum of a body is compared with.
#[derive(Clone, Debug)]
pub enum Expected {
    /// Nothing: computed, stored and answered.
    Unknown,
    /// The raw digest, known from the headers.
    Value(Vec<u8>),
    /// The raw digest, set by the body stream before it ends (a trailer). Not set by then: `MissingTrailer`.
    Trailer(Arc<OnceLock<Vec<u8>>>),
}

/// An extra checksum that a client wants.
#[derive(Clone, Debug)]
pub struct ChecksumRequest {
    pub algorithm: ChecksumAlgorithm,
    pub expected: Expected,
}

/// What is checked of a body before anything becomes visible.
#[derive(Clone, Debug, Default)]
pub struct BodyChecks {
    /// Announced number of bytes (of the payload, without chunk encoding). Known: memory is claimed tightly.
    pub length: Option<u64>,
    /// `Content-MD5`.
    pub md5: Option<[u8; 16]>,
    /// At most one extra checksum.
    pub checksum: Option<ChecksumRequest>,
    /// The key to encrypt the body with (SSE-C). It must be the one of the object's or the upload's metadata.
    pub customer_key: Option<CustomerKey>,
}
