//! The console's own responses, including errors, as JSON.

use hayloft_gateway_data::DomainError;
use hayloft_gateway_http::body::ResponseBody;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::Value;

pub(super) type HttpResponse = Response<ResponseBody>;
pub(super) type HttpResult = Result<HttpResponse, HttpError>;

#[derive(Debug)]
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }
}

impl From<DomainError> for HttpError {
    fn from(error: DomainError) -> Self {
        let status = match &error {
            DomainError::AccessDenied { .. } => StatusCode::FORBIDDEN,
            DomainError::NoSuchBucket { .. } | DomainError::NoSuchKey { .. } => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

pub(super) fn json_response(status: StatusCode, value: &Value) -> HttpResponse {
    let mut response = Response::new(ResponseBody::from(value.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// A download that the browser saves as `name`.
pub(super) fn attachment(name: &str, content_type: &'static str, body: ResponseBody) -> HttpResponse {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let disposition =
        format!("attachment; filename*=UTF-8''{}", hayloft_gateway_http::percent::encode(name, true));
    headers.extend(
        HeaderValue::from_bytes(disposition.as_bytes())
            .ok()
            .map(|value| (header::CONTENT_DISPOSITION, value)),
    );
    response
}
