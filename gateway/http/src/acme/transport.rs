//! Sends the ACME library's requests through the gateway's HTTP client.
//!
//! It also filters two inputs on which the library panics: an invalid `newNonce` URL and a huge `Retry-After`.

use super::error::{AcmeError, printable};
use crate::body::ResponseBody;
use crate::client::{Client, Remote, read_all};
use crate::date::parse_retry_after;
use bytes::Bytes;
use futures::future::BoxFuture;
use hayloft_common::config::S3ApiConfig;
use hayloft_common::env::Env;
use http::uri::Scheme;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

const MAX_RESPONSE: usize = 1 << 20;
const TRUST_ADVICE: &str = "For a private CA, set `s3_api.acme_ca_file`";

/// What a request is for, which decides how its response is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Directory,
    RenewalInfo,
    Other,
}

#[derive(Clone)]
pub(super) struct Transport {
    env: Env,
    client: Client,
    /// The `Retry-After` delay of the latest response. Stored here because the ACME library omits it from errors.
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl Transport {
    pub(super) async fn open(env: &Env, config: &S3ApiConfig) -> Result<Self, AcmeError> {
        if config.acme_directory.parse().ok().as_ref().and_then(split_url).is_none() {
            let reason = format!("{:?} is not a valid HTTPS URL", config.acme_directory);
            return Err(AcmeError::Config { key: "acme_directory", reason });
        }
        let client = match config.acme_ca_file.clone() {
            None => Client::new(env.clone()),
            Some(path) => {
                let invalid = |reason| AcmeError::Config { key: "acme_ca_file", reason };
                let read = move || {
                    hayloft_common::text::read_file(&path)
                        .map_err(|error| format!("cannot read {}: {error}", path.display()))
                };
                let pem = env.run_blocking(read).await?.map_err(invalid)?;
                Client::trusting(env.clone(), &pem).map_err(|error| invalid(error.to_string()))?
            }
        };
        Ok(Self {
            env: env.clone(),
            client: client.with_trust_advice(TRUST_ADVICE),
            retry_after: Arc::default(),
        })
    }

    /// How long the latest response asked the client to wait.
    pub(super) fn take_retry_after(&self) -> Option<Duration> {
        self.retry_after.lock().take()
    }

    /// Reads a JSON resource that needs no account.
    pub(super) async fn get(&self, url: &str, resource: Resource) -> Result<Value, AcmeError> {
        let invalid = |what| AcmeError::Protocol(format!("{} {what}", printable(url)));
        let request =
            Request::get(url).header(header::USER_AGENT, concat!("hayloft/", env!("CARGO_PKG_VERSION")));
        let request = request.body(ResponseBody::Empty).map_err(|_| invalid("is not a URL"))?;
        let (_, body) = self.exchange(request, resource).await?;
        serde_json::from_slice(&body).map_err(|_| invalid("did not return JSON"))
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, AcmeError> {
        let (head, body) = request.into_parts();
        // The library reads every other resource with POST.
        let resource = if head.method == Method::GET { Resource::Directory } else { Resource::Other };
        let Ok(body) = body.collect().await;
        let body = if head.method == Method::POST {
            ResponseBody::Full(body.to_bytes())
        } else {
            ResponseBody::Empty
        };
        let (parts, body) = self.exchange(Request::from_parts(head, body), resource).await?;
        Ok(BytesResponse { parts, body: Box::new(Bytes::from(body)) })
    }

    async fn exchange(
        &self,
        request: Request<ResponseBody>,
        resource: Resource,
    ) -> Result<(http::response::Parts, Vec<u8>), AcmeError> {
        *self.retry_after.lock() = None;
        let (mut head, body) = request.into_parts();
        let url = printable(&head.uri.to_string());
        let (remote, path) =
            split_url(&head.uri).ok_or_else(|| AcmeError::Protocol(format!("{url} is not an HTTPS URL")))?;
        head.uri = path;
        let response = self.client.send(&remote, Request::from_parts(head, body)).await;
        let response = response.map_err(|error| AcmeError::Unavailable(printable(&error.to_string())))?;
        let (mut parts, body) = response.into_parts();
        let retry_after = parts.headers.remove(header::RETRY_AFTER);
        *self.retry_after.lock() = retry_after
            .and_then(|value| parse_retry_after(value.to_str().ok()?, self.env.wall_millis() / 1000));
        let body = read_all(body, MAX_RESPONSE).await;
        let body = body.map_err(|error| AcmeError::Unavailable(format!("cannot read {url}: {error}")))?;
        check_response(&url, resource, parts.status, &body)?;
        Ok((parts, body))
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let this = self.clone();
        Box::pin(
            async move { this.send(request).await.map_err(|error| instant_acme::Error::Other(error.into())) },
        )
    }
}

/// Splits an HTTPS URL into server and path.
fn split_url(url: &Uri) -> Option<(Remote, Uri)> {
    let authority = url.authority().filter(|_| url.scheme() == Some(&Scheme::HTTPS))?;
    Some((Remote::parse(&format!("https://{authority}"))?, url.path_and_query()?.clone().into()))
}

/// Explains the responses that the library would report only as invalid JSON, such as a load balancer's error page.
fn check_response(url: &str, resource: Resource, status: StatusCode, body: &[u8]) -> Result<(), AcmeError> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    if status.is_success() {
        if resource == Resource::Directory
            && json["newNonce"].as_str().is_none_or(|url| url.parse::<Uri>().is_err())
        {
            return Err(AcmeError::Protocol(format!("{url} is not an ACME directory")));
        }
        return Ok(());
    }
    if status.is_client_error() && resource == Resource::Other && json["type"].is_string() {
        return Ok(());
    }
    let detail = json["detail"].as_str().map(|detail| format!(": {}", printable(detail)));
    let text = format!("{url} returned {status}{}", detail.unwrap_or_default());
    Err(match status {
        StatusCode::TOO_MANY_REQUESTS => AcmeError::RateLimited(text),
        _ if status.is_server_error() => AcmeError::Unavailable(text),
        _ => AcmeError::Protocol(text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_urls_are_followed() {
        let split = |url: &str| {
            split_url(&url.parse().unwrap()).map(|(remote, path)| format!("{} {path}", remote.host))
        };
        assert_eq!(split("https://ca.example:14000/dir/?a=b").unwrap(), "ca.example:14000 /dir/?a=b");
        assert_eq!(split("https://ca.example").unwrap(), "ca.example /");
        for url in ["http://ca.example/dir", "/dir", "https://user@ca.example/dir"] {
            assert_eq!(split(url), None, "{url}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let secs = |value| parse_retry_after(value, 86_400).map(|wait| wait.as_secs());
        assert_eq!(secs("120"), Some(120));
        assert_eq!(secs("Fri, 02 Jan 1970 01:00:00 GMT"), Some(3600));
        assert_eq!(secs("Thu, 01 Jan 1970 01:00:00 GMT"), Some(0));
        assert_eq!(secs("soon"), None);
    }
}
