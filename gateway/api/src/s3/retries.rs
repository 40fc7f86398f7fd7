//! Keeps an unknown outcome unknown when an SDK retries the request.
//!
//! A write that ran out of space on some nodes gets 503, which SDKs retry. The retry is refused outright, and its 507 would tell the
//! application that nothing was written.

use super::error::{Code, S3Error};
use hayloft_common::hash::Hash;
use http::{HeaderMap, HeaderValue};
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;

/// Only the writes that are in flight when the nodes fill up have such an outcome.
const CAPACITY: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// The SDK invocations of which an attempt ran out of space with an unknown outcome.
pub(super) struct UnknownOutcomes(Mutex<LruCache<Hash, ()>>);

/// Identifies a request across its attempts.
pub(super) fn invocation(headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get("amz-sdk-invocation-id").cloned()
}

impl UnknownOutcomes {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(CAPACITY)))
    }

    /// Remembers an attempt's error, or replaces it with that of an earlier attempt.
    pub(super) fn adjust(&self, invocation: &HeaderValue, error: &mut S3Error) {
        if !matches!(error.code, Code::ServiceUnavailable | Code::InsufficientStorage) {
            return;
        }
        let (id, unknown) = (Hash::of(invocation.as_bytes()), S3Error::partly_refused());
        if error.message == unknown.message {
            self.0.lock().put(id, ());
        } else if error.code == Code::InsufficientStorage && self.0.lock().contains(&id) {
            *error = unknown;
        }
    }
}
