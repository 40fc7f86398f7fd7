//! Validation of the server-side encryption headers.
//!
//! Hayloft refuses most of them as not implemented. A request that S3 would reject as well gets S3's 400 instead, so that the
//! client does not take its own mistake for a missing feature.

use super::error::{S3Error, S3Result};
use super::headers::{AES256, text_of};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::HeaderMap;
use md5::{Digest as _, Md5};

/// Names the method, and is the prefix of all other encryption headers.
pub(super) const METHOD: &str = "x-amz-server-side-encryption";
const KMS_KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CUSTOMER_ALGORITHM: &str = "x-amz-server-side-encryption-customer-algorithm";
const CUSTOMER_KEY: &str = "x-amz-server-side-encryption-customer-key";
const CUSTOMER_KEY_MD5: &str = "x-amz-server-side-encryption-customer-key-md5";
const KMS_METHODS: [&str; 2] = ["aws:kms", "aws:kms:dsse"];
const KEY_BYTES: usize = 32;

/// Refuses encryption headers that are malformed or contradict each other.
pub(super) fn validate(headers: &HeaderMap) -> S3Result<()> {
    let method = text_of(headers, METHOD)?;
    let is_kms = method.is_some_and(|method| KMS_METHODS.contains(&method));
    if let Some(method) = method.filter(|method| !is_kms && ![AES256, "aws:fsx"].contains(method)) {
        return Err(S3Error::argument(METHOD, method, "The encryption method specified is not supported."));
    }
    if headers.contains_key(KMS_KEY) && !is_kms {
        let text = "A KMS key requires the header x-amz-server-side-encryption: aws:kms.";
        return Err(S3Error::argument(METHOD, method.unwrap_or_default(), text));
    }
    if ![CUSTOMER_ALGORITHM, CUSTOMER_KEY, CUSTOMER_KEY_MD5].iter().any(|name| headers.contains_key(*name)) {
        return Ok(());
    }
    if let Some(method) = method {
        let text = "A customer-provided key cannot be combined with another encryption method.";
        return Err(S3Error::argument(METHOD, method, text));
    }
    validate_customer_key(headers)
}

/// The errors never repeat the key: it is a secret.
fn validate_customer_key(headers: &HeaderMap) -> S3Result<()> {
    let algorithm = text_of(headers, CUSTOMER_ALGORITHM)?.unwrap_or_default();
    if algorithm != AES256 {
        let text = "A customer-provided key requires the algorithm AES256.";
        return Err(S3Error::argument(CUSTOMER_ALGORITHM, algorithm, text));
    }
    let key = text_of(headers, CUSTOMER_KEY)?.and_then(|key| BASE64.decode(key).ok());
    let Some(key) = key.filter(|key| key.len() == KEY_BYTES) else {
        return Err(S3Error::argument(CUSTOMER_KEY, "", "Expecting a 256-bit key in base64."));
    };
    if text_of(headers, CUSTOMER_KEY_MD5)? != Some(&BASE64.encode(Md5::digest(&key))) {
        return Err(S3Error::argument(
            CUSTOMER_KEY_MD5,
            "",
            "Expecting the MD5 digest of the key in base64.",
        ));
    }
    Ok(())
}

/// The error for a GetObject or HeadObject request that names an encryption method, which only writes can choose.
pub(super) fn refused_on_read() -> S3Error {
    S3Error::argument(METHOD, "", "The header x-amz-server-side-encryption is not valid on a read.")
}
