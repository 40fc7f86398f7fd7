//! An HTTP client for K2V, the gateway's Garage-compatible key-value API.

use crate::http::{self, HttpClient, HttpError, Limits, SetupError, encode};
use bytes::Bytes;
use hayloft_common::env::Env;
use hayloft_proto::admin::ErrorBody;
use hayloft_proto::http::signer::Credentials;
use hyper::{Request, StatusCode};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Timeout of a request, not counting the time that a poll waits.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The header of causality tokens.
const CAUSALITY_TOKEN_HEADER: &str = "x-garage-causality-token";

/// The endpoint, credentials and bucket to use.
#[derive(Clone, Debug)]
pub struct Access {
    /// `http[s]://HOST[:PORT]`.
    pub endpoint: String,
    pub credentials: Credentials,
    pub bucket: String,
}

/// A client of one bucket.
pub struct K2vClient {
    bucket: String,
    http: HttpClient,
}

/// A request before it is signed.
#[derive(Default)]
pub struct Call<'a> {
    pub method: &'a str,
    /// `None` addresses the whole bucket.
    pub partition_key: Option<&'a str>,
    pub query: Vec<(&'a str, &'a str)>,
    pub token: Option<&'a str>,
    pub body: Vec<u8>,
    /// How long the server may hold the request, for polls.
    pub wait: Duration,
}

/// A successful response.
pub struct K2vResponse {
    pub status: StatusCode,
    pub token: Option<String>,
    pub body: Bytes,
}

/// Why a call failed, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum K2vClientError {
    #[error("cannot reach the K2V API at {url}: {reason}. Is `[k2v_api]` in the gateway's configuration?")]
    Unreachable { url: String, reason: String },
    #[error("{0}; a write may still have been applied")]
    OutcomeUnknown(HttpError),
    #[error(transparent)]
    Http(HttpError),
    #[error("{message} ({code})")]
    Refused { status: StatusCode, code: String, message: String },
    #[error("{url} answered {status} with a response that is not from the K2V API: is it the right port?")]
    NotK2v { url: String, status: StatusCode },
}

impl From<HttpError> for K2vClientError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Unreachable { url, reason } => Self::Unreachable { url, reason },
            HttpError::Timeout { .. } | HttpError::Interrupted { .. } => Self::OutcomeUnknown(error),
            other => Self::Http(other),
        }
    }
}

impl K2vClientError {
    /// Whether there is no such item.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if code == "NoSuchKey")
    }
}

impl K2vResponse {
    pub fn json(&self, url: &str) -> Result<Value, K2vClientError> {
        serde_json::from_slice(&self.body)
            .map_err(|_| K2vClientError::NotK2v { url: url.to_owned(), status: self.status })
    }
}

impl K2vClient {
    /// See [`HttpClient::new`] for `ca_cert`.
    pub fn new(env: Env, access: Access, ca_cert: Option<&Path>) -> Result<Self, SetupError> {
        let http = HttpClient::new(env, &access.endpoint, ca_cert)?.signing(access.credentials, "k2v");
        Ok(Self { bucket: access.bucket, http })
    }

    pub fn url(&self) -> &str {
        self.http.url()
    }

    /// Sends a call. A status of 400 or more is an error.
    pub async fn send(&self, call: Call<'_>) -> Result<K2vResponse, K2vClientError> {
        let limits = Limits { timeout: TIMEOUT + call.wait, max_response_bytes: MAX_RESPONSE_BYTES };
        let response = self.http.send(self.request(call)?, limits).await?;
        let token = http::header(&response, CAUSALITY_TOKEN_HEADER);
        let reply = K2vResponse { status: response.status(), token, body: response.into_body() };
        if reply.status.as_u16() < 400 {
            return Ok(reply);
        }
        match serde_json::from_slice::<ErrorBody>(&reply.body) {
            Ok(ErrorBody { code, message, .. }) => {
                Err(K2vClientError::Refused { status: reply.status, code, message })
            }
            Err(_) => Err(K2vClientError::NotK2v { url: self.url().to_owned(), status: reply.status }),
        }
    }

    fn request(&self, call: Call<'_>) -> Result<Request<Bytes>, HttpError> {
        let key = call.partition_key.map_or_default(|key| format!("/{}", encode(key)));
        let path = format!("/{}{key}", encode(&self.bucket));
        let mut request = self.http.request(call.method, &path, &call.query);
        if let Some(token) = call.token {
            request = request.header(CAUSALITY_TOKEN_HEADER, token);
        }
        self.http.build(request, call.body.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::config::Secret;

    fn client(endpoint: &str) -> Result<K2vClient, SetupError> {
        let credentials =
            Credentials { region: "r".into(), access_key: "k".into(), secret_key: Secret::new("s") };
        K2vClient::new(
            Env::real(),
            Access { endpoint: endpoint.into(), credentials, bucket: "bucket".into() },
            None,
        )
    }

    #[test]
    fn keys_are_encoded_and_the_query_is_sorted() {
        let uri = |partition_key, query| {
            let call = Call { method: "GET", partition_key, query, ..Call::default() };
            client("http://a").unwrap().request(call).unwrap().uri().to_string()
        };
        assert_eq!(
            uri(Some("a/b ü"), vec![("sort_key", "x&y"), ("causality_token", "t")]),
            "/bucket/a%2Fb%20%C3%BC?causality_token=t&sort_key=x%26y"
        );
        assert_eq!(uri(None, vec![]), "/bucket");
        assert_eq!(uri(Some(""), vec![]), "/bucket/");
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for bad in ["", "a:1", "ftp://a", "http://a/b"] {
            assert!(matches!(client(bad), Err(SetupError::Url(_))), "{bad}");
        }
        assert!(client("http://127.0.0.1:3904/").is_ok());
    }
}
