//! The server-side encryption headers of requests and responses.
//!
//! Errors never echo a customer's key, and no type here can print one.

use super::error::{Code, S3Error, S3Result};
use super::headers::text_of;
use super::operation::Operation;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::crypt::CustomerKey;
use hayloft_common::schema::setting::{DefaultEncryption, EncryptionRule, SseAlgorithm};
use hayloft_common::schema::{Encryption, KmsLabel};
use hayloft_gateway_data::{DomainError, EncryptionStatus};
use hayloft_gateway_http::response::set_header;
use http::HeaderMap;
use md5::{Digest as _, Md5};
use std::collections::BTreeMap;

/// Names the algorithm, and is the prefix of the other headers.
const METHOD: &str = "x-amz-server-side-encryption";
const KMS_KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CONTEXT: &str = "x-amz-server-side-encryption-context";
const BUCKET_KEY: &str = "x-amz-server-side-encryption-bucket-key-enabled";
/// The names of the three SSE-C headers: algorithm, key, and MD5 digest of the key.
type KeyHeaders = [&'static str; 3];
const CUSTOMER_KEY_HEADERS: KeyHeaders = [
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-server-side-encryption-customer-key",
    "x-amz-server-side-encryption-customer-key-md5",
];
const SOURCE_KEY_HEADERS: KeyHeaders = [
    "x-amz-copy-source-server-side-encryption-customer-algorithm",
    "x-amz-copy-source-server-side-encryption-customer-key",
    "x-amz-copy-source-server-side-encryption-customer-key-md5",
];
const AES256: &str = "AES256";
/// The key that S3 uses for `aws:kms` if neither the request nor the bucket names one.
const DEFAULT_KMS_KEY: &str = "alias/aws/s3";
/// Longest encryption context, in base64. It is stored with the object.
const MAX_CONTEXT: usize = 2048;

/// Whether [`Requested::of`] handles a header. Other server-side encryption headers are refused as not implemented.
pub(super) fn is_known(header: &str) -> bool {
    [METHOD, KMS_KEY, CONTEXT, BUCKET_KEY]
        .iter()
        .chain(&CUSTOMER_KEY_HEADERS)
        .chain(&SOURCE_KEY_HEADERS)
        .any(|known| *known == header)
}

/// An SSE-C key, with the digest that responses echo.
#[derive(Clone)]
struct ProvidedKey {
    key: CustomerKey,
    md5: String,
}

/// The validated encryption headers of a request. Headers that do not apply to the operation are ignored, as in S3.
#[derive(Clone, Default)]
pub(super) struct Requested {
    method: Option<DefaultEncryption>,
    context: Option<String>,
    bucket_key: Option<bool>,
    customer: Option<ProvidedKey>,
    source: Option<ProvidedKey>,
}

impl Requested {
    /// Parses and validates the headers. An SSE-C key is accepted only if `is_confidential` is true: the request came over TLS or
    /// loopback.
    pub(super) fn of(operation: &Operation, headers: &HeaderMap, is_confidential: bool) -> S3Result<Self> {
        let mut requested = Self::default();
        let is_relevant = |name: &str| name.starts_with(METHOD) || SOURCE_KEY_HEADERS.contains(&name);
        if !headers.keys().any(|name| is_relevant(name.as_str())) {
            return Ok(requested);
        }
        match operation.name {
            "PutObject" | "CopyObject" | "CreateMultipartUpload" => {
                requested.method = method(headers)?;
                requested.context = context(headers)?;
                requested.bucket_key = bucket_key(headers)?;
            }
            "GetObject" | "HeadObject" if headers.contains_key(METHOD) => {
                let text = format!("The header {METHOD} is not valid on a read.");
                return Err(S3Error::argument(METHOD, "", text));
            }
            "GetObject" | "HeadObject" | "GetObjectAttributes" | "ListParts" => {}
            _ if operation.creates().is_some() => {}
            _ => return Ok(requested),
        }
        requested.customer = parse_customer_key(headers, CUSTOMER_KEY_HEADERS)?;
        if matches!(operation.name, "CopyObject" | "UploadPartCopy") {
            requested.source = parse_customer_key(headers, SOURCE_KEY_HEADERS)?;
        }
        if let (Some(method), Some(_)) = (&requested.method, &requested.customer) {
            let text = "A customer-provided key cannot be combined with another encryption method.";
            return Err(S3Error::argument(METHOD, method.algorithm.name(), text));
        }
        if !is_confidential && (requested.customer.is_some() || requested.source.is_some()) {
            let text = "Requests with a customer-provided key (SSE-C) must be made over a secure connection. Use HTTPS, and \
                        replace the key: it was sent in plaintext. A reverse proxy must be listed in trusted_proxies and send \
                        X-Forwarded-Proto.";
            return Err(S3Error::argument(CUSTOMER_KEY_HEADERS[1], "", text));
        }
        Ok(requested)
    }

    /// The algorithm that the request names.
    pub(super) fn algorithm(&self) -> Option<SseAlgorithm> {
        self.method.as_ref().map(|method| method.algorithm)
    }

    /// The SSE-C key of the object that is read or written.
    pub(super) fn customer_key(&self) -> Option<&CustomerKey> {
        self.customer.as_ref().map(|provided| &provided.key)
    }

    /// The SSE-C key of a copy's source.
    pub(super) fn source_key(&self) -> Option<&CustomerKey> {
        self.source.as_ref().map(|provided| &provided.key)
    }

    /// The encryption mode of a new object; the bucket's `rule` supplies defaults. `None` if no mode is set, or for SSE-C.
    pub(super) fn managed_mode(&self, rule: &EncryptionRule) -> S3Result<Option<Encryption>> {
        let default = rule.default.as_ref().filter(|_| self.customer.is_none());
        let algorithm = self.method.as_ref().or(default).map(|method| method.algorithm);
        if algorithm != Some(SseAlgorithm::Kms) {
            if self.context.is_some() {
                let text = "An encryption context requires the algorithm aws:kms.";
                return Err(S3Error::argument(CONTEXT, "", text));
            }
            return Ok(algorithm.map(|_| Encryption::Aes256));
        }
        let mut key_ids = self.method.iter().chain(default).map(|method| method.key_id.as_str());
        Ok(Some(Encryption::Kms(KmsLabel {
            key_id: key_ids.find(|id| !id.is_empty()).unwrap_or(DEFAULT_KMS_KEY).to_owned(),
            context: self.context.clone(),
            bucket_key: self.bucket_key.unwrap_or(rule.bucket_key),
        })))
    }

    /// Whether the object has an SSE-C key that the request did not send. Its checksums are then withheld, because they
    /// could confirm a guess of the content.
    pub(super) fn lacks_key(&self, mode: Option<&Encryption>) -> bool {
        match mode {
            Some(Encryption::Customer(check)) => !self.customer_key().is_some_and(|key| key.matches(check)),
            _ => false,
        }
    }

    /// Fails if the request has an SSE-C key that is not the upload's. For operations that work without the key.
    pub(super) fn check_optional_key(&self, upload_mode: Option<&Encryption>) -> S3Result<()> {
        match (self.customer_key(), upload_mode) {
            (None, _) => Ok(()),
            (Some(key), Some(Encryption::Customer(check))) if key.matches(check) => Ok(()),
            (Some(_), Some(Encryption::Customer(_))) => Err(upload_error(DomainError::CustomerKeyWrong)),
            (Some(_), _) => Err(upload_error(DomainError::CustomerKeyUnexpected)),
        }
    }

    /// Sets the response headers that say how an object is encrypted.
    pub(super) fn report(
        &self,
        headers: &mut HeaderMap,
        status: &EncryptionStatus,
        disks_are_encrypted: bool,
    ) {
        let mut set = |name: &'static str, value: &str| set_header(headers, name, value);
        match &status.mode {
            Some(Encryption::Customer(check)) => {
                set(CUSTOMER_KEY_HEADERS[0], AES256);
                if let Some(provided) = self.customer.as_ref().filter(|provided| provided.key.matches(check))
                {
                    set(CUSTOMER_KEY_HEADERS[2], &provided.md5);
                }
            }
            Some(Encryption::Kms(label)) if status.is_encrypted => {
                set(METHOD, SseAlgorithm::Kms.name());
                set(KMS_KEY, &label.key_id);
                if label.bucket_key {
                    set(BUCKET_KEY, "true");
                }
                // As in S3, only the request that sets the context gets it back.
                if let Some(context) = &self.context {
                    set(CONTEXT, context);
                }
            }
            _ if status.is_encrypted || disks_are_encrypted => set(METHOD, AES256),
            _ => {}
        }
    }
}

/// The S3 error of a request that continues an upload. Unlike on a read, a wrong key is a 400 here.
pub(super) fn upload_error(error: DomainError) -> S3Error {
    let text = match error {
        DomainError::CustomerKeyMissing => {
            "The multipart upload was created with a customer-provided key (SSE-C). Send that key with every part."
        }
        DomainError::CustomerKeyWrong => {
            "The provided encryption parameters did not match the ones used originally."
        }
        DomainError::CustomerKeyUnexpected => {
            "The multipart upload was created without a customer-provided key (SSE-C). Send the request without one."
        }
        error => return error.into(),
    };
    S3Error::invalid_request(text)
}

/// An invalid-header error. The message includes the header name, because most clients show only the message.
fn invalid_header(header: &str, value: &str, expected: &str) -> S3Error {
    S3Error::argument(header, value, format!("The header {header} must be {expected}."))
}

fn method(headers: &HeaderMap) -> S3Result<Option<DefaultEncryption>> {
    let key_id = text_of(headers, KMS_KEY)?;
    let Some(name) = text_of(headers, METHOD)? else {
        let text = "A KMS key id requires the header x-amz-server-side-encryption: aws:kms.";
        return if key_id.is_some() { Err(S3Error::argument(METHOD, "", text)) } else { Ok(None) };
    };
    let algorithm = SseAlgorithm::ALL.into_iter().find(|algorithm| algorithm.name() == name);
    let unknown = || S3Error::argument(METHOD, name, "The encryption method specified is not supported.");
    let method = DefaultEncryption {
        algorithm: algorithm.ok_or_else(unknown)?,
        key_id: key_id.unwrap_or_default().to_owned(),
    };
    method.check()?;
    Ok(Some(method))
}

fn context(headers: &HeaderMap) -> S3Result<Option<String>> {
    let Some(text) = text_of(headers, CONTEXT)? else { return Ok(None) };
    let is_object = |json: Vec<u8>| serde_json::from_slice::<BTreeMap<String, String>>(&json).is_ok();
    if text.len() <= MAX_CONTEXT && BASE64.decode(text).is_ok_and(is_object) {
        return Ok(Some(text.to_owned()));
    }
    Err(invalid_header(
        CONTEXT,
        "",
        &format!("a JSON object of strings in base64, at most {MAX_CONTEXT} characters"),
    ))
}

fn bucket_key(headers: &HeaderMap) -> S3Result<Option<bool>> {
    let Some(text) = text_of(headers, BUCKET_KEY)? else { return Ok(None) };
    let invalid = |_| invalid_header(BUCKET_KEY, text, "true or false");
    text.to_ascii_lowercase().parse().map(Some).map_err(invalid)
}

fn parse_customer_key(headers: &HeaderMap, names: KeyHeaders) -> S3Result<Option<ProvidedKey>> {
    if !names.iter().any(|name| headers.contains_key(*name)) {
        return Ok(None);
    }
    let [algorithm_header, key_header, md5_header] = names;
    let text = "A customer-provided key requires the algorithm AES256.";
    match text_of(headers, algorithm_header)? {
        Some(AES256) => {}
        Some(_) => {
            return Err(S3Error::new(Code::InvalidEncryptionAlgorithmError, text)
                .with("ArgumentName", algorithm_header));
        }
        None => return Err(S3Error::argument(algorithm_header, "", text)),
    }
    let key = text_of(headers, key_header)?.and_then(|key| BASE64.decode(key).ok());
    let Some(key) = key.and_then(|key| <[u8; 32]>::try_from(key).ok()) else {
        return Err(invalid_header(key_header, "", "a 256-bit key in base64"));
    };
    let md5 = BASE64.encode(Md5::digest(key));
    if text_of(headers, md5_header)? != Some(md5.as_str()) {
        return Err(invalid_header(md5_header, "", "the MD5 digest of the key in base64"));
    }
    Ok(Some(ProvidedKey { key: CustomerKey::new(key), md5 }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::operations;
    use http::{HeaderName, HeaderValue};

    const KMS: (&str, &str) = (METHOD, "aws:kms");

    fn parse(
        operation: &str,
        headers: &[(&'static str, &str)],
        is_confidential: bool,
    ) -> Result<Requested, Code> {
        let headers: HeaderMap = headers
            .iter()
            .map(|(name, value)| {
                (HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).unwrap())
            })
            .collect();
        let operation = operations::all().find(|known| known.name == operation).unwrap();
        Requested::of(operation, &headers, is_confidential).map_err(|error| error.code)
    }

    fn reported(status: &EncryptionStatus, disks_are_encrypted: bool) -> Option<HeaderValue> {
        let mut headers = HeaderMap::new();
        Requested::default().report(&mut headers, status, disks_are_encrypted);
        headers.remove(METHOD)
    }

    #[test]
    fn a_customer_key_needs_all_its_headers_and_a_confidential_connection() {
        let (key, md5) = (BASE64.encode([7; 32]), BASE64.encode(Md5::digest([7; 32])));
        for (operation, names) in [
            ("GetObject", CUSTOMER_KEY_HEADERS),
            ("UploadPart", CUSTOMER_KEY_HEADERS),
            ("CopyObject", SOURCE_KEY_HEADERS),
        ] {
            let headers = [(names[0], AES256), (names[1], key.as_str()), (names[2], md5.as_str())];
            let requested = parse(operation, &headers, true).unwrap();
            assert_eq!(requested.customer_key().or(requested.source_key()), Some(&CustomerKey::new([7; 32])));
            assert_eq!(parse(operation, &headers, false).err(), Some(Code::InvalidArgument));
            assert_eq!(parse(operation, &headers[1..], true).err(), Some(Code::InvalidArgument));
            assert_eq!(parse(operation, &headers[..2], true).err(), Some(Code::InvalidArgument));
            assert!(parse("DeleteObject", &headers, false).is_ok());
        }
    }

    #[test]
    fn the_bucket_supplies_what_a_request_leaves_out() {
        let default = DefaultEncryption { algorithm: SseAlgorithm::Kms, key_id: "of-bucket".into() };
        let rule = EncryptionRule { default: Some(default), bucket_key: true, blocked: None };
        let mode = |headers: &[(&'static str, &str)], rule: &EncryptionRule| {
            parse("PutObject", headers, true).unwrap().managed_mode(rule).unwrap()
        };
        let kms = |id: &str, bucket_key| {
            Some(Encryption::Kms(KmsLabel { key_id: id.into(), context: None, bucket_key }))
        };
        assert_eq!(mode(&[], &rule), kms("of-bucket", true));
        assert_eq!(mode(&[KMS], &rule), kms("of-bucket", true));
        assert_eq!(mode(&[KMS, (KMS_KEY, "own"), (BUCKET_KEY, "False")], &rule), kms("own", false));
        assert_eq!(mode(&[(METHOD, AES256)], &rule), Some(Encryption::Aes256));
        assert_eq!(mode(&[KMS], &EncryptionRule::default()), kms(DEFAULT_KMS_KEY, false));
        assert_eq!(mode(&[], &EncryptionRule::default()), None);
    }

    #[test]
    fn plaintext_is_never_reported_as_encrypted() {
        for mode in [None, Some(Encryption::Aes256), Some(Encryption::Kms(KmsLabel::default()))] {
            let status = EncryptionStatus { mode, is_encrypted: false };
            assert_eq!(reported(&status, false), None);
            assert_eq!(reported(&status, true).unwrap(), AES256);
        }
        assert_eq!(reported(&EncryptionStatus { mode: None, is_encrypted: true }, false).unwrap(), AES256);
    }
}
