//! The customer keys (SSE-C) of the API client's objects.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::request::Builder;
use md5::{Digest as _, Md5};

/// Every third object has a customer key (SSE-C).
pub(crate) fn customer_key_of(key: &str) -> Option<[u8; 32]> {
    key.bytes().next_back().filter(|digit| digit % 3 == 1).map(|digit| [digit; 32])
}

pub(super) fn with_customer_key(request: Builder, key: Option<[u8; 32]>) -> Builder {
    let Some(key) = key else { return request };
    request
        .header("x-amz-server-side-encryption-customer-algorithm", "AES256")
        .header("x-amz-server-side-encryption-customer-key", STANDARD.encode(key))
        .header("x-amz-server-side-encryption-customer-key-md5", STANDARD.encode(Md5::digest(key)))
}
