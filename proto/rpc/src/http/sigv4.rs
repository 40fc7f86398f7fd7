//! Signature Version 4: the credential scope, the string to sign and the signing key. Pure functions; the names follow AWS's documents.

use aws_lc_rs::hmac::{self, HMAC_SHA256};
use hayloft_common::sha256::Sha256;
use jiff::Timestamp;
use jiff::tz::Offset;
use std::sync::Arc;

/// The only algorithm.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// `AKID/20130524/us-east-1/s3/aws4_request`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Credential {
    pub access_key: String,
    /// `yyyymmdd`.
    pub date: String,
    pub region: String,
    pub service: String,
}

impl Credential {
    /// Parses a credential. The access key may hold slashes, and the region may be empty, as MinIO's SDKs leave it for STS.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(5, '/');
        let (end, service, region, date, access_key) =
            (parts.next()?, parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        let well_formed = end == "aws4_request"
            && date.len() == 8
            && date.bytes().all(|b| b.is_ascii_digit())
            && !access_key.is_empty();
        well_formed.then(|| Self {
            access_key: access_key.into(),
            date: date.into(),
            region: region.into(),
            service: service.into(),
        })
    }

    /// `20130524/us-east-1/s3/aws4_request`.
    pub fn scope(&self) -> String {
        [&self.date, &self.region, &self.service, "aws4_request"].join("/")
    }
}

/// HMAC-SHA256.
pub fn hmac(key: &[u8], data: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), data);
    std::array::from_fn(|at| tag.as_ref()[at])
}

/// SHA-256 in hex.
pub fn sha256_hex(data: &[u8]) -> String {
    hex::encode(Sha256::digest(data))
}

/// A key that signs for one day, region and service. It keeps the HMAC's initial state, which saves a third of each signature's hashing.
#[derive(Clone)]
pub struct SigningKey(Arc<hmac::Key>);

impl SigningKey {
    pub fn derive(secret: &str, credential: &Credential) -> Self {
        let day = hmac(format!("AWS4{secret}").as_bytes(), credential.date.as_bytes());
        let region = hmac(&day, credential.region.as_bytes());
        let service = hmac(&region, credential.service.as_bytes());
        Self(Arc::new(hmac::Key::new(HMAC_SHA256, &hmac(&service, b"aws4_request"))))
    }

    /// The signature of a string to sign, in hex.
    pub fn sign(&self, string_to_sign: &str) -> String {
        hex::encode(hmac::sign(&self.0, string_to_sign.as_bytes()))
    }
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SigningKey")
    }
}

/// The input of a signature. The error for a mismatch shows both fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signed {
    pub canonical_request: Vec<u8>,
    pub string_to_sign: String,
}

impl Signed {
    /// The string to sign for a canonical request.
    pub fn new(canonical_request: Vec<u8>, request_secs: u64, credential: &Credential) -> Self {
        let string_to_sign =
            [ALGORITHM, &amz_date(request_secs), &credential.scope(), &sha256_hex(&canonical_request)]
                .join("\n");
        Self { canonical_request, string_to_sign }
    }
}

/// `19941106T084937Z`, as in `x-amz-date`.
pub fn amz_date(secs: u64) -> String {
    let at = i64::try_from(secs).ok().and_then(|secs| Timestamp::from_second(secs).ok());
    let at = Offset::UTC.to_datetime(at.unwrap_or(Timestamp::MAX));
    let digits =
        |high: i16, middle: i8, low: i8| i32::from(high) * 10_000 + i32::from(middle) * 100 + i32::from(low);
    let (day, time) =
        (digits(at.year(), at.month(), at.day()), digits(at.hour().into(), at.minute(), at.second()));
    format!("{day:08}T{time:06}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_access_key_may_hold_slashes() {
        let credential = Credential::parse("a/b/20130524/eu/s3/aws4_request").unwrap();
        assert_eq!(credential.access_key, "a/b");
    }

    /// AWS, "Examples of how to derive a signing key".
    #[test]
    fn the_documented_signing_key_is_derived() {
        let credential = Credential::parse("AKID/20150830/us-east-1/iam/aws4_request").unwrap();
        let key = SigningKey::derive("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY", &credential);
        let expected =
            hex::decode("c4afb1cc5771d871763a393e44b703571b55cc28424d1a5e86da6ed3c154a4b9").unwrap();
        assert_eq!(key.sign("text"), hex::encode(hmac(&expected, b"text")));
    }
}
