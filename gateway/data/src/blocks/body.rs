//! Request bodies and their integrity checks. Independent of HTTP: the API layer builds them.

use super::checksum::ChecksumAlgorithm;
use bytes::Bytes;
use futures::stream::BoxStream;
use hayloft_common::crypt::CustomerKey;
use std::sync::{Arc, OnceLock};

/// A request body as a stream of chunks. It ends after the last byte or the first error.
pub type Body = BoxStream<'static, Result<Bytes, BodyError>>;

/// What went wrong with a client's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFault {
    /// The client disconnected or sent less than it declared.
    Incomplete,
    /// The client stopped sending for too long.
    TooSlow,
    /// A chunk signature or the declared SHA-256 of the payload is invalid.
    BadSignature,
    /// The payload does not match `x-amz-content-sha256`.
    BadPayloadHash,
    /// The chunk encoding is malformed.
    Malformed,
    /// The trailers are malformed, or are not the declared ones.
    BadTrailer,
    /// The sender's permission was revoked during the upload.
    Revoked,
    /// Longer than declared or allowed.
    TooLarge,
    /// Outside the size range of a POST form's policy.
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
    /// No expected value: the checksum is only computed, stored and returned.
    Unknown,
    /// The raw digest, known from the headers.
    Value(Vec<u8>),
    /// The raw digest from a trailer. The body stream must set it before it ends, or the upload fails with `MissingTrailer`.
    Trailer(Arc<OnceLock<Vec<u8>>>),
}

/// An additional checksum that a client requests.
#[derive(Clone, Debug)]
pub struct ChecksumRequest {
    pub algorithm: ChecksumAlgorithm,
    pub expected: Expected,
}

/// The checks that a body must pass before anything becomes visible.
#[derive(Clone, Debug, Default)]
pub struct BodyChecks {
    /// The declared payload length, without chunk encoding. If known, no more than that is claimed.
    pub length: Option<u64>,
    /// `Content-MD5`.
    pub md5: Option<[u8; 16]>,
    pub checksum: Option<ChecksumRequest>,
    /// The key to encrypt the body with (SSE-C). It must match the key check in the object's or the upload's metadata.
    pub customer_key: Option<CustomerKey>,
    /// The gateway itself supplies the body, which may exceed the limit of one PUT.
    pub is_internal: bool,
    /// The client times out if the gateway holds the body back, because no interim response can reach it. Parts are then stored in order.
    pub lacks_keep_alive: bool,
}
