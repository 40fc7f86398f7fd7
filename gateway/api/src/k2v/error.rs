//! K2V errors: a status, a code and a message as JSON, and the mapping from other errors.
//!
//! Errors in common with S3 (authentication, access, buckets, overload) use S3's codes and statuses.

use crate::pipeline::PipelineError;
use crate::s3::error::S3Error;
use hayloft_common::k2v::{MarkerError, TokenError};
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::ItemError;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::response::{set_header, typed_response};
use hayloft_proto::admin::ErrorBody;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};

/// The header of causality tokens.
pub const TOKEN: HeaderName = HeaderName::from_static("x-garage-causality-token");

/// Why a request fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct K2vFailure {
    pub status: u16,
    pub code: &'static str,
    pub message: String,
    /// The item's causality token, if the item was read.
    pub token: Option<String>,
}

pub type K2vResult<T> = Result<T, K2vFailure>;

impl K2vFailure {
    pub fn new(status: u16, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), token: None }
    }

    /// 400: a malformed request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(400, "InvalidRequest", message)
    }

    /// 501: an unknown or unsupported feature.
    pub fn not_implemented(what: impl std::fmt::Display) -> Self {
        let text = format!("This server does not implement {what}; nothing was done.");
        Self::new(501, "NotImplemented", text)
    }

    /// The error response for `path`.
    pub fn response(self, path: &str, region: &str) -> Response<ResponseBody> {
        let body = ErrorBody {
            code: self.code.into(),
            message: self.message,
            region: region.into(),
            path: path.into(),
            location: None,
        };
        let json = serde_json::to_vec(&body).unwrap_or_default();
        let mut response = typed_response("application/json", json);
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        if let Some(token) = &self.token {
            set_header(headers, TOKEN, token);
        }
        if self.status == 503 {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl From<S3Error> for K2vFailure {
    fn from(error: S3Error) -> Self {
        Self::new(error.code.status(), error.code.name(), error.message)
    }
}

impl From<DomainError> for K2vFailure {
    fn from(error: DomainError) -> Self {
        S3Error::from(error).into()
    }
}

impl From<PipelineError> for K2vFailure {
    fn from(error: PipelineError) -> Self {
        S3Error::from(error).into()
    }
}

impl From<TokenError> for K2vFailure {
    fn from(error: TokenError) -> Self {
        Self::new(400, "InvalidCausalityToken", error.to_string())
    }
}

impl From<ItemError> for K2vFailure {
    fn from(error: ItemError) -> Self {
        let text = error.to_string();
        match error {
            ItemError::Domain(error) => error.into(),
            ItemError::NoSuchItem => Self::new(404, "NoSuchKey", text),
            ItemError::KeyLength { .. } => Self::new(400, "KeyTooLongError", text),
            ItemError::ValueTooLarge { .. }
            | ItemError::BatchTooLong { .. }
            | ItemError::RangeTooLarge { .. }
            | ItemError::BodyTooLarge { .. } => Self::new(400, "EntityTooLarge", text),
            ItemError::Refused { .. } => Self::invalid(text),
            ItemError::Marker(MarkerError::Expired) => Self::new(400, "ExpiredMarker", text),
            ItemError::Marker(_) => Self::new(400, "InvalidMarker", text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt as _;

    #[tokio::test]
    async fn an_error_is_json_with_code_message_region_and_path() {
        let response = K2vFailure::from(ItemError::NoSuchItem).response("/b/p", "hayloft");
        assert_eq!(
            (response.status(), &response.headers()["content-type"]),
            (StatusCode::NOT_FOUND, &HeaderValue::from_static("application/json"))
        );
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let json: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let expected = serde_json::json!({
            "code": "NoSuchKey", "message": "the item does not exist", "region": "hayloft", "path": "/b/p"
        });
        assert_eq!(json, expected);
    }

    #[test]
    fn overload_is_503_with_a_retry_hint() {
        let error = K2vFailure::from(ItemError::from(DomainError::Overloaded { what: "x" }));
        let response = error.response("/", "");
        assert_eq!(response.status(), 503);
        assert!(response.headers().contains_key("retry-after"));
    }
}
