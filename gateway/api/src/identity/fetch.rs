//! Requests to an OpenID Connect provider. They use TLS, unless the provider is on loopback.

use hayloft_common::schema::setting::key_trust;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::client::{Client, ClientError, Remote, read_all};
use hayloft_gateway_http::percent::encode;
use http::request::Builder;
use http::{Request, StatusCode, Uri, header};
use serde::de::DeserializeOwned;
use std::error::Error;

const MAX_RESPONSE: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("`{0}` is not an HTTP or HTTPS URL")]
    InvalidUrl(String),
    #[error("`{0}` uses plain HTTP, which is allowed only on loopback; use the provider's https:// address")]
    PlainHttp(String),
    #[error(transparent)]
    Unreachable(#[from] ClientError),
    #[error("{url} answered {status}: {body}")]
    Status { url: String, status: StatusCode, body: String },
    #[error("the exchange with {url} failed: {reason}")]
    Protocol { url: String, reason: String },
}

/// Formats an error with its chain of causes.
pub fn describe(error: impl Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

pub fn is_loopback(url: &Uri) -> bool {
    key_trust::is_loopback(url.host().unwrap_or_default())
}

/// Parses a provider URL, and rejects it if traffic to it could be intercepted.
pub fn secure_url(text: &str) -> Result<Uri, FetchError> {
    // The name of a realm may have spaces and accents.
    let escape = |c: char| if c.is_ascii_graphic() { c.to_string() } else { encode(&c.to_string(), true) };
    let escaped: String = text.trim().chars().map(escape).collect();
    let url: Uri = escaped.parse().map_err(|_| FetchError::InvalidUrl(text.to_owned()))?;
    match url.scheme_str() {
        Some("https") => Ok(url),
        Some("http") if is_loopback(&url) => Ok(url),
        Some("http") => Err(FetchError::PlainHttp(text.to_owned())),
        _ => Err(FetchError::InvalidUrl(text.to_owned())),
    }
}

pub async fn send(
    http: &Client,
    url: &str,
    request: Builder,
    body: ResponseBody,
) -> Result<Vec<u8>, FetchError> {
    let parsed = secure_url(url)?;
    let origin = parsed.scheme().zip(parsed.authority());
    let remote = origin.and_then(|(scheme, authority)| Remote::parse(&format!("{scheme}://{authority}")));
    let remote = remote.ok_or_else(|| FetchError::InvalidUrl(url.to_owned()))?;
    // Path and query stay as they are: Authentik's endpoints need their trailing slash.
    let request = request.uri(parsed.path_and_query().map_or_default(ToString::to_string));
    let request = request.header(header::ACCEPT, "application/json, application/jwk-set+json").body(body);
    let response = http.send(&remote, request.map_err(|e| protocol_error(url, e))?).await?;
    let status = response.status();
    let body = read_all(response.into_body(), MAX_RESPONSE).await.map_err(|e| protocol_error(url, e))?;
    if !status.is_success() {
        let body = String::from_utf8_lossy(&body).chars().take(200).collect();
        return Err(FetchError::Status { url: url.to_owned(), status, body });
    }
    Ok(body)
}

pub async fn get<T: DeserializeOwned>(http: &Client, url: &str) -> Result<T, FetchError> {
    let body = send(http, url, Request::builder(), ResponseBody::Empty).await?;
    serde_json::from_slice(&body).map_err(|e| protocol_error(url, e))
}

pub fn protocol_error(url: &str, error: impl Error) -> FetchError {
    FetchError::Protocol { url: url.to_owned(), reason: describe(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_allowed_only_on_loopback() {
        for url in ["https://login.example", "http://127.0.0.1:9/a/", "http://localhost", "http://[::1]:9"] {
            assert!(secure_url(url).is_ok(), "{url}");
        }
        for url in ["http://login.example", "http://127.0.0.1.example", "http://localhost@login.example"] {
            assert!(matches!(secure_url(url), Err(FetchError::PlainHttp(_))), "{url}");
        }
    }

    #[test]
    fn spaces_and_accents_in_a_url_are_escaped_once() {
        assert_eq!(
            secure_url("HTTPS://login.example/realms/chez léa/a%20b").unwrap().path(),
            "/realms/chez%20l%C3%A9a/a%20b"
        );
    }
}
