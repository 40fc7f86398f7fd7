//! S3 errors: their codes, statuses and XML, and the mapping from `data` and authentication errors.

use super::xml::XmlWriter;
use crate::auth::proxy::MISMATCH_ADVICE;
use crate::auth::{AuthError, names_customer_key};
use crate::cors::CorsError;
use crate::pipeline::{ErrorContext, PipelineError};
use hayloft_common::schema::setting::Refusal as SettingRefusal;
use hayloft_gateway_data::{BodyFault, DomainError, NotEncrypted};
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::date;
use hayloft_gateway_http::response::{set_header, typed_response};
use hayloft_proto::message::recovery::{DISK_FULL, FULL_DISK_REMEDY, HOST_LIMIT_REACHED};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

pub(super) const DELETE_MARKER: HeaderName = HeaderName::from_static("x-amz-delete-marker");
pub(super) const VERSION_ID: HeaderName = HeaderName::from_static("x-amz-version-id");

macro_rules! codes {
    ($($name:ident = $status:literal,)*) => {
        /// The error codes of S3 that we use.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code { $($name,)* }

        impl Code {
            /// As it appears in the XML.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            pub fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }
        }
    };
}

codes! {
    AccessControlListNotSupported = 400,
    AccessDenied = 403,
    AccessForbidden = 403,
    AuthorizationHeaderMalformed = 400,
    AuthorizationQueryParametersError = 400,
    BadDigest = 400,
    BadRequest = 400,
    BucketAlreadyExists = 409,
    BucketAlreadyOwnedByYou = 409,
    BucketNotEmpty = 409,
    ConditionalRequestConflict = 409,
    EntityTooLarge = 400,
    EntityTooSmall = 400,
    ExpiredToken = 400,
    ExpiredTokenException = 400,
    IDPCommunicationError = 400,
    IncompleteBody = 400,
    InsufficientStorage = 507,
    InternalError = 500,
    InvalidAccessKeyId = 403,
    InvalidArgument = 400,
    InvalidBucketAclWithObjectOwnership = 400,
    InvalidBucketName = 400,
    InvalidBucketState = 409,
    InvalidDigest = 400,
    InvalidEncryptionAlgorithmError = 400,
    InvalidIdentityToken = 400,
    InvalidObjectState = 403,
    InvalidPart = 400,
    InvalidPartNumber = 416,
    InvalidPartOrder = 400,
    InvalidPolicyDocument = 400,
    InvalidRange = 416,
    InvalidRedirectLocation = 400,
    InvalidRequest = 400,
    InvalidRetentionPeriod = 400,
    InvalidStorageClass = 400,
    InvalidTag = 400,
    InvalidToken = 400,
    InvalidURI = 400,
    KeyTooLongError = 400,
    MalformedACLError = 400,
    MalformedPOSTRequest = 400,
    MalformedPolicy = 400,
    MalformedTrailerError = 400,
    MalformedXML = 400,
    MaxPostPreDataLengthExceeded = 400,
    MetadataTooLarge = 400,
    MethodNotAllowed = 405,
    MissingContentLength = 411,
    NoSuchBucket = 404,
    NoSuchBucketPolicy = 404,
    NoSuchCORSConfiguration = 404,
    NoSuchKey = 404,
    NoSuchLifecycleConfiguration = 404,
    NoSuchPublicAccessBlockConfiguration = 404,
    NoSuchObjectLockConfiguration = 404,
    NoSuchTagSet = 404,
    NoSuchUpload = 404,
    NoSuchVersion = 404,
    NoSuchWebsiteConfiguration = 404,
    NotImplemented = 501,
    ObjectLockConfigurationNotFoundError = 404,
    OperationAborted = 409,
    OwnershipControlsNotFoundError = 404,
    PreconditionFailed = 412,
    QuotaExceeded = 403,
    ReplicationConfigurationNotFoundError = 404,
    RequestHeaderSectionTooLarge = 400,
    RequestTimeTooSkewed = 403,
    RequestTimeout = 400,
    ServerSideEncryptionConfigurationNotFoundError = 404,
    ServiceUnavailable = 503,
    SignatureDoesNotMatch = 403,
    SlowDown = 503,
    UnresolvableGrantByEmailAddress = 400,
    ValidationError = 400,
    XAmzContentSHA256Mismatch = 400,
}

/// An S3 error response.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}: {message}", code.name())]
pub struct S3Error {
    pub code: Code,
    pub message: String,
    /// More elements of the XML, such as `Key`.
    pub fields: Vec<(&'static str, String)>,
    /// Extra response headers.
    pub headers: Vec<(HeaderName, String)>,
}

/// The result of most of this API's functions.
pub type S3Result<T> = Result<T, S3Error>;

impl S3Error {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), fields: Vec::new(), headers: Vec::new() }
    }

    /// Adds an element to the XML.
    pub fn with(mut self, field: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((field, value.into()));
        self
    }

    /// Adds a response header.
    pub fn with_header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// 501 for an unsupported or unknown feature. The message names the feature, so that the user can retry without it.
    pub fn not_implemented(what: impl std::fmt::Display) -> Self {
        Self::new(Code::NotImplemented, format!("This server does not implement {what}; nothing was done."))
    }

    pub fn invalid_request(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidRequest, message)
    }

    pub fn access_denied(message: impl Into<String>) -> Self {
        Self::new(Code::AccessDenied, message)
    }

    /// 503 for a write that some nodes had no space for, and that others may have stored.
    pub(super) fn partly_refused() -> Self {
        Self::new(Code::ServiceUnavailable, format!("{}. {OUTCOME_UNKNOWN}", DomainError::OUT_OF_SPACE))
    }

    pub fn method_not_allowed() -> Self {
        Self::new(Code::MethodNotAllowed, "The specified method is not allowed against this resource.")
    }

    /// 400 for the parameter or header `name`. The value of an SSE-C key is left out.
    pub fn argument(name: &str, value: &str, message: impl Into<String>) -> Self {
        let value = if names_customer_key(name) { "" } else { value };
        Self::new(Code::InvalidArgument, message).with("ArgumentName", name).with("ArgumentValue", value)
    }

    /// 400 for a body that is not the XML the operation needs.
    pub fn malformed_xml(why: impl std::fmt::Display) -> Self {
        let text =
            "The XML you provided was not well-formed or did not validate against our published schema";
        Self::new(Code::MalformedXML, format!("{text}: {why}."))
    }

    pub(super) fn document(&self, context: ErrorContext<'_>) -> XmlWriter {
        let mut xml = XmlWriter::document();
        xml.open("Error").text("Code", self.code.name()).text("Message", &self.message);
        for (name, value) in &self.fields {
            xml.text(name, value);
        }
        xml.text("Resource", context.path)
            .text("RequestId", context.request_id)
            .text("Region", context.region)
            .close("Error");
        xml
    }

    pub fn response(&self, context: ErrorContext<'_>) -> Response<ResponseBody> {
        let mut response = if context.is_head {
            Response::new(ResponseBody::Empty)
        } else {
            typed_response("application/xml", self.document(context).finish())
        };
        *response.status_mut() =
            StatusCode::from_u16(self.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        if self.code.status() == 503 {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        for (name, value) in &self.headers {
            set_header(headers, name, value);
        }
        // A HEAD response has no body to carry the region, and SDKs look for this header.
        if context.is_head {
            set_header(headers, "x-amz-bucket-region", context.region);
        }
        response
    }
}

fn no_reachable_copy(detail: &str) -> S3Error {
    tracing::warn!(detail, "offline read failed: no reachable storage node has a whole copy");
    let text = "The object exists, but no reachable storage node has a whole copy of its data: it is erasure-coded, this site is a \
                witness, or the data had not arrived here. Try again when another site is reachable.";
    S3Error::new(Code::ServiceUnavailable, text)
}

fn no_space(detail: &str) -> S3Error {
    tracing::warn!(detail, "request failed: the storage nodes have no space left; add capacity");
    let mut sentences = vec!["The storage nodes have no space left."];
    sentences.extend(
        [DISK_FULL, HOST_LIMIT_REACHED, FULL_DISK_REMEDY].into_iter().filter(|text| detail.contains(text)),
    );
    sentences.push("`hayloft status` shows what uses the space.");
    S3Error::new(Code::InsufficientStorage, sentences.join(" "))
}

impl From<DomainError> for S3Error {
    fn from(error: DomainError) -> Self {
        use DomainError as D;
        let text = error.to_string();
        match error {
            D::NoSuchKeyId { id } => Self::new(Code::InvalidAccessKeyId, text).with("AWSAccessKeyId", id),
            D::AccessDenied { .. } | D::CreateBucketDenied | D::Locked { .. } => {
                Self::new(Code::AccessDenied, text)
            }
            D::QuotaExceeded { .. } => Self::new(Code::QuotaExceeded, text),
            D::NoSuchBucket { name } => {
                Self::new(Code::NoSuchBucket, "The specified bucket does not exist").with("BucketName", name)
            }
            D::BucketAlreadyExists { name } => {
                Self::new(Code::BucketAlreadyExists, text).with("BucketName", name)
            }
            D::BucketAlreadyOwnedByYou { name } => {
                Self::new(Code::BucketAlreadyOwnedByYou, text).with("BucketName", name)
            }
            D::BucketNotEmpty { name } => Self::new(Code::BucketNotEmpty, text).with("BucketName", name),
            D::InvalidBucketName { name, .. } => {
                Self::new(Code::InvalidBucketName, text).with("BucketName", name)
            }
            D::NoSuchKey { key } => {
                Self::new(Code::NoSuchKey, "The specified key does not exist.").with("Key", key)
            }
            D::NoSuchVersion { key, version } => {
                Self::new(Code::NoSuchVersion, "The specified version does not exist.")
                    .with("Key", key)
                    .with("VersionId", version)
            }
            D::DeleteMarker { version, modified_ms, .. } => delete_marker(version, modified_ms),
            D::KeyLength { len: 1.. } => {
                Self::new(Code::KeyTooLongError, text).with("MaxSizeAllowed", "1024")
            }
            D::NoSuchUpload { upload } => Self::new(Code::NoSuchUpload, text).with("UploadId", upload),
            D::NoSuchPart { .. } => Self::new(Code::InvalidPartNumber, text),
            D::PartNumber { number } => Self::argument("partNumber", &number.to_string(), text),
            D::BadChecksum { expected, found, .. } => Self::new(Code::BadDigest, text)
                .with("ExpectedDigest", expected)
                .with("CalculatedDigest", found),
            D::CustomerKeyMissing => Self::new(Code::InvalidRequest, KEY_MISSING),
            D::CustomerKeyWrong => Self::new(Code::AccessDenied, KEY_WRONG),
            D::CustomerKeyUnexpected => Self::new(Code::InvalidRequest, KEY_UNEXPECTED),
            D::BadDigest => Self::new(Code::BadDigest, text),
            D::MissingTrailer => Self::new(Code::MalformedTrailerError, text),
            D::WrongObjectSize { .. } | D::UnverifiableChecksum { .. } | D::ChecksumMismatch { .. } => {
                Self::new(Code::InvalidRequest, text)
            }
            D::IncompleteBody { .. } => Self::new(Code::IncompleteBody, text),
            D::Body(body) => Self::new(body_code(body.fault), text),
            D::EntityTooLarge { size, max } => Self::new(Code::EntityTooLarge, text)
                .with("ProposedSize", size.to_string())
                .with("MaxSizeAllowed", max.to_string()),
            D::EntityTooSmall { number, size, min } => Self::new(Code::EntityTooSmall, text)
                .with("PartNumber", number.to_string())
                .with("ProposedSize", size.to_string())
                .with("MinSizeAllowed", min.to_string()),
            D::InvalidPart { number } => {
                Self::new(Code::InvalidPart, text).with("PartNumber", number.to_string())
            }
            D::InvalidPartOrder => Self::new(Code::InvalidPartOrder, text),
            D::NoParts => Self::malformed_xml(text),
            D::BucketState { .. } => Self::new(Code::InvalidBucketState, text),
            D::UpgradeRequired(_) | D::CodingDisabled => Self::new(Code::NotImplemented, text),
            D::KeyLength { len: 0 } | D::InvalidSourceRange { .. } | D::InvalidArgument { .. } => {
                Self::new(Code::InvalidArgument, text)
            }
            D::Overloaded { .. } => {
                Self::new(Code::SlowDown, format!("Please reduce your request rate: {text}."))
            }
            D::Unavailable { detail, .. } if detail.starts_with(D::OUT_OF_SPACE) => {
                tracing::warn!(detail, "request failed: some storage nodes ran out of space; add capacity");
                Self::partly_refused()
            }
            D::Unavailable { detail, is_unknown } => {
                // The detail names nodes, so it is only logged. The request id links the response to the log line.
                tracing::warn!(detail, "request failed: too few storage nodes are responding");
                let end = if is_unknown { OUTCOME_UNKNOWN } else { "Please try again." };
                Self::new(Code::ServiceUnavailable, format!("Too few storage nodes are responding. {end}"))
            }
            D::NoReachableCopy { detail } => no_reachable_copy(&detail),
            D::NoSpace { detail } => no_space(&detail),
            D::SpoolFull { why } => {
                tracing::warn!(why, "request failed: the witness's spool is full");
                Self::new(Code::InsufficientStorage, format!("A second copy cannot be stored: {why}."))
            }
            D::AmbiguousConflict => Self::new(Code::ServiceUnavailable, text),
            D::Origin { .. } => {
                tracing::warn!(error = %text, "a request failed because of the bucket's origin");
                let text = "The bucket is being migrated, and the old store cannot serve this request now. Please try again.";
                Self::new(Code::ServiceUnavailable, text)
            }
            D::Archived { .. } => Self::new(Code::InvalidObjectState, text),
            D::PreconditionFailed { condition } => precondition_failed(condition),
            D::Conflict => Self::new(Code::ConditionalRequestConflict, text),
            // Use SlowDown rather than AWS's OperationAborted: an unconditional write is safe to retry, and SDKs retry SlowDown.
            D::Contention => Self::new(Code::SlowDown, text),
            D::Damaged { .. } | D::Internal(_) | D::KeyExists { .. } | D::LastAlias { .. } => {
                tracing::error!(error = %text, "a request failed with an internal error");
                Self::new(Code::InternalError, "We encountered an internal error. Please try again.")
            }
        }
    }
}

// These begin with S3's exact words, which clients look for.
const KEY_MISSING: &str = "The object was stored using a form of Server Side Encryption. The correct parameters must be provided to \
                           retrieve the object. Read it with an S3 client that sends its customer-provided key (SSE-C).";
const KEY_WRONG: &str = "Requests specifying Server Side Encryption with Customer provided keys must provide the correct secret key.";
const KEY_UNEXPECTED: &str =
    "The encryption parameters are not applicable to this object. It has no customer-provided key (SSE-C).";

/// The advice for a write whose outcome is unknown.
const OUTCOME_UNKNOWN: &str =
    "It is not known whether the write took effect: check the current state before you retry.";

/// 405 for a request that names a delete marker by its version.
fn delete_marker(version: String, modified_ms: u64) -> S3Error {
    S3Error::method_not_allowed()
        .with("Method", "GET")
        .with("ResourceType", "DeleteMarker")
        .with_header(header::ALLOW, "DELETE")
        .with_header(header::LAST_MODIFIED, date::http(modified_ms))
        .with_header(DELETE_MARKER, "true")
        .with_header(VERSION_ID, version)
}

/// 412 for the condition `name`.
pub(super) fn precondition_failed(name: &str) -> S3Error {
    let text = "At least one of the pre-conditions you specified did not hold";
    S3Error::new(Code::PreconditionFailed, text).with("Condition", name)
}

fn body_code(fault: BodyFault) -> Code {
    match fault {
        BodyFault::Incomplete | BodyFault::TooLarge => Code::IncompleteBody,
        BodyFault::AboveLimit => Code::EntityTooLarge,
        BodyFault::BelowLimit => Code::EntityTooSmall,
        BodyFault::TooSlow => Code::RequestTimeout,
        BodyFault::BadSignature => Code::SignatureDoesNotMatch,
        BodyFault::BadPayloadHash => Code::XAmzContentSHA256Mismatch,
        BodyFault::Malformed => Code::InvalidRequest,
        BodyFault::BadTrailer => Code::MalformedTrailerError,
        BodyFault::Revoked => Code::AccessDenied,
    }
}

impl From<SettingRefusal> for S3Error {
    fn from(why: SettingRefusal) -> Self {
        let text = why.to_string();
        match why {
            SettingRefusal::Tag(_) => Self::new(Code::InvalidTag, text),
            SettingRefusal::Malformed(_) => Self::malformed_xml(text),
            SettingRefusal::Period { .. } => Self::new(Code::InvalidRetentionPeriod, text),
            SettingRefusal::NotSupported(what) => Self::not_implemented(what),
            SettingRefusal::Argument(_) => Self::new(Code::InvalidArgument, text),
            SettingRefusal::Policy(_) => Self::new(Code::MalformedPolicy, text),
            SettingRefusal::Request(_) | SettingRefusal::TooLarge { .. } => {
                Self::new(Code::InvalidRequest, text)
            }
        }
    }
}

impl From<NotEncrypted> for S3Error {
    fn from(error: NotEncrypted) -> Self {
        Self::new(Code::NotImplemented, error.to_string())
    }
}

impl From<PipelineError> for S3Error {
    fn from(error: PipelineError) -> Self {
        let text = error.to_string();
        match error {
            PipelineError::Uri(_) => Self::new(Code::InvalidURI, text),
            PipelineError::Auth(error) => error.into(),
            PipelineError::NoHost | PipelineError::Cors(CorsError::NoOrigin | CorsError::NoMethod) => {
                Self::new(Code::BadRequest, text)
            }
            PipelineError::Cors(CorsError::NotEnabled | CorsError::NotAllowed) => {
                Self::new(Code::AccessForbidden, text)
            }
            PipelineError::Cors(CorsError::Lookup(error)) => error.into(),
            PipelineError::Overloaded => Self::new(Code::SlowDown, text),
            PipelineError::HeadersTooLarge => Self::new(Code::RequestHeaderSectionTooLarge, text),
        }
    }
}

impl From<AuthError> for S3Error {
    fn from(error: AuthError) -> Self {
        use AuthError as A;
        let text = error.to_string();
        let iso = |secs: u64| date::iso(secs.saturating_mul(1000));
        match error {
            A::Anonymous | A::MissingDate => Self::new(Code::AccessDenied, text),
            A::HeadersNotSigned(names) => Self::new(Code::AccessDenied, text).with("HeadersNotSigned", names),
            A::TwoMechanisms | A::InvalidContentSha256 => Self::new(Code::InvalidArgument, text),
            A::UnsupportedMechanism | A::MissingContentSha256 => Self::new(Code::InvalidRequest, text),
            A::MalformedHeader(_) => Self::new(Code::AuthorizationHeaderMalformed, text),
            A::MalformedQuery(_) => Self::new(Code::AuthorizationQueryParametersError, text),
            A::UnsupportedPayload(_) => Self::new(Code::NotImplemented, text),
            A::Skewed { request_secs, server_secs, max_secs } => Self::new(Code::RequestTimeTooSkewed, text)
                .with("RequestTime", date::amz(request_secs))
                .with("ServerTime", iso(server_secs))
                .with("MaxAllowedSkewMilliseconds", (max_secs * 1000).to_string()),
            A::Expired { expires_secs, server_secs } => Self::new(Code::AccessDenied, text)
                .with("Expires", iso(expires_secs))
                .with("ServerTime", iso(server_secs)),
            A::NotYetValid { starts_secs, server_secs } => Self::new(Code::AccessDenied, text)
                .with("StartsAt", iso(starts_secs))
                .with("ServerTime", iso(server_secs)),
            A::SignedHeaderMissing(_) | A::ChangedByProxy(_) => Self::new(Code::SignatureDoesNotMatch, text),
            A::SecurityToken => Self::new(Code::InvalidToken, text),
            A::SessionExpired => Self::new(Code::ExpiredToken, text),
            A::BadSignatureWithoutDetails { access_key } => {
                Self::new(Code::SignatureDoesNotMatch, text).with("AWSAccessKeyId", access_key)
            }
            A::UnknownKey { id } => Self::new(Code::InvalidAccessKeyId, text).with("AWSAccessKeyId", id),
            A::BadSignature(mismatch) => {
                let canonical = String::from_utf8_lossy(&mismatch.signed.canonical_request).into_owned();
                let canonical = if names_customer_key(&canonical) {
                    "(omitted: it holds an SSE-C key)"
                } else {
                    &canonical
                };
                let text = if mismatch.is_proxied { format!("{text} {MISMATCH_ADVICE}") } else { text };
                Self::new(Code::SignatureDoesNotMatch, text)
                    .with("AWSAccessKeyId", mismatch.access_key)
                    .with("StringToSign", mismatch.signed.string_to_sign)
                    .with("SignatureProvided", mismatch.provided)
                    .with("CanonicalRequest", canonical)
            }
            A::Lookup(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt as _;

    #[tokio::test]
    async fn an_error_is_xml_with_code_message_resource_request_id_and_region() {
        let context = ErrorContext { path: "/b/<k>", request_id: "ID", region: "hayloft", is_head: false };
        let error = S3Error::from(DomainError::NoSuchKey { key: "<k>".into() });
        let response = error.response(context);
        assert_eq!(response.status(), 404);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(
            body,
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>NoSuchKey</Code><Message>The specified key does not exist.</Message><Key>&lt;k&gt;</Key><Resource>/b/&lt;k&gt;</Resource><RequestId>ID</RequestId><Region>hayloft</Region></Error>"
        );
        assert!(error.response(ErrorContext { is_head: true, ..context }).into_body().is_empty());
    }

    #[test]
    fn overload_and_unavailability_are_503_with_a_retry_hint() {
        let context = ErrorContext { path: "/", request_id: "", region: "", is_head: false };
        for error in [DomainError::Overloaded { what: "x" }, DomainError::unavailable("")] {
            let response = S3Error::from(error).response(context);
            assert_eq!(response.status(), 503);
            assert!(response.headers().contains_key("retry-after"));
        }
    }
}
