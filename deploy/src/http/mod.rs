//! The HTTP client of every command: HTTP/1.1, plain or over TLS.
//!
//! Each request gets its own connection and is never retried. A failure before the connection is established therefore
//! proves that the server did not see the request ([`HttpError::may_have_been_sent`]), which `hayloft lock` relies on.

mod error;
mod streaming;
mod tls;

pub use error::{HttpError, SetupError};
pub use streaming::Streaming;

use bytes::Bytes;
use hayloft_common::config::size::format_duration;
use hayloft_common::env::{BoxStream, Env};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::path::Path;
use std::time::Duration;
use tls::Tls;
use tokio::time::{Instant, timeout};

/// Limit for the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Everything but the unreserved characters of RFC 3986, which is also what Signature Version 4 encodes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Bounds on one request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// From the start of connecting to the end of the response.
    pub timeout: Duration,
    pub max_response_bytes: usize,
}

/// A client of one server.
#[derive(Clone)]
pub struct HttpClient {
    env: Env,
    url: String,
    host_header: HeaderValue,
    /// `HOST:PORT`, with the scheme's default port filled in.
    address: String,
    tls: Option<Tls>,
}

impl HttpClient {
    /// `url` is `http[s]://HOST[:PORT]`. TLS trusts the system's CAs and the certificates in the PEM file `ca_cert`.
    pub fn new(env: Env, url: &str, ca_cert: Option<&Path>) -> Result<Self, SetupError> {
        let invalid = || SetupError::Url(url.to_owned());
        let url = url.trim_end_matches('/');
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let authority =
            uri.authority().filter(|_| uri.path() == "/" && uri.query().is_none()).ok_or_else(invalid)?;
        let host = authority.host();
        // `Authority` reports an invalid port as absent, which would silently select the default one.
        let has_only_host = authority.as_str() == host;
        if host.is_empty() || authority.as_str().contains('@') || authority.port().is_none() && !has_only_host
        {
            return Err(invalid());
        }
        let (tls, default_port) = match uri.scheme_str() {
            Some("http") => (None, 80),
            Some("https") => {
                let name = host.trim_matches(['[', ']']).to_owned().try_into().map_err(|_| invalid())?;
                (Some(Tls::new(name, ca_cert)?), 443)
            }
            _ => return Err(invalid()),
        };
        Ok(Self {
            env,
            url: url.to_owned(),
            host_header: HeaderValue::from_str(authority.as_str()).map_err(|_| invalid())?,
            address: format!("{host}:{}", authority.port_u16().unwrap_or(default_port)),
            tls,
        })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts a request to this server. `path` must be encoded already. The query is sorted, as signing requires.
    pub fn request(&self, method: &str, path: &str, query: &[(&str, &str)]) -> Builder {
        let mut pairs: Vec<_> = query.iter().map(|(name, value)| (encode(name), encode(value))).collect();
        pairs.sort();
        let pairs: Vec<_> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let uri = if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) };
        Request::builder().method(method).uri(uri).header(HOST, self.host_header.clone())
    }

    /// Sends a request and reads the whole response, whatever its status.
    pub async fn send(&self, request: Request<Bytes>, limits: Limits) -> Result<Response<Bytes>, HttpError> {
        let start = Instant::now();
        let connect_limit = CONNECT_TIMEOUT.min(limits.timeout);
        let stream = timeout(connect_limit, self.connect()).await.map_err(|_| {
            self.unreachable(format!("no connection within {}", format_duration(connect_limit)))
        })??;
        let exchange = self.exchange(stream, request, limits.max_response_bytes);
        timeout(limits.timeout.saturating_sub(start.elapsed()), exchange)
            .await
            .map_err(|_| HttpError::Timeout { url: self.url.clone(), limit: limits.timeout })?
    }

    fn unreachable(&self, reason: String) -> HttpError {
        HttpError::Unreachable { url: self.url.clone(), reason }
    }

    fn interrupted(&self, reason: String) -> HttpError {
        HttpError::Interrupted { url: self.url.clone(), reason }
    }

    fn no_response(&self, error: &hyper::Error) -> HttpError {
        if error.is_parse() {
            return HttpError::NotHttp { url: self.url.clone() };
        }
        // Some TLS servers close the connection without an alert when they receive plain text.
        let hint = if self.tls.is_none() { " (if this port has TLS, use https://)" } else { "" };
        self.interrupted(root_cause(error) + hint)
    }

    async fn connect(&self) -> Result<BoxStream, HttpError> {
        let stream = self.env.net.dial(&self.address).await;
        let stream = stream.map_err(|error| self.unreachable(error.to_string()))?;
        let Some(tls) = &self.tls else { return Ok(stream) };
        tls.connect(stream).await.map_err(|error| tls::handshake_error(self.url.clone(), &error))
    }

    async fn exchange(
        &self,
        stream: BoxStream,
        request: Request<Bytes>,
        max_response_bytes: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.unreachable(root_cause(&error)))?;
        let receive = async {
            let response = sender
                .send_request(request.map(Full::new))
                .await
                .map_err(|error| self.no_response(&error))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, max_response_bytes).collect().await;
            Ok(Response::from_parts(
                head,
                body.map_err(|error| self.interrupted(root_cause(&*error)))?.to_bytes(),
            ))
        };
        // Driven here and not in a task, so that a timeout closes the socket and nothing more is sent afterwards.
        let drive = async {
            // A connection error also reaches `receive`, which reports it.
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            response = receive => response,
            never = drive => never,
        }
    }
}

/// Percent-encodes a path segment, or a name or value of a query.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// A header of a response, if it is present and ASCII.
pub fn header(response: &Response<Bytes>, name: &str) -> Option<String> {
    response.headers().get(name)?.to_str().ok().map(str::to_owned)
}

/// The innermost error, because hyper's own text is only "connection error".
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    #[test]
    fn addresses_get_a_default_port_and_invalid_ones_are_rejected() {
        let address = |url| HttpClient::new(Env::real(), url, None).ok().map(|client| client.address);
        for (url, expected) in
            [("http://a/", "a:80"), ("http://[::1]", "[::1]:80"), ("https://[::1]:1", "[::1]:1")]
        {
            assert_eq!(address(url).as_deref(), Some(expected));
        }
        for url in
            ["", "a:1", "ftp://a", "http://a/b", "http://a?b", "http://a:99999", "http://u@a:1", "http://:1"]
        {
            assert_eq!(address(url), None, "{url}");
        }
    }

    /// Sends a request to a server that reads its first bytes and then stays silent until the timeout.
    async fn error_of_silent_server(scheme: &str) -> HttpError {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let client = HttpClient::new(Env::real(), &url, None).unwrap();
        let request = client.request("PUT", "/", &[]).body(Bytes::new()).unwrap();
        let limits = Limits { timeout: Duration::from_mins(1), max_response_bytes: 1 };
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            tokio::time::pause();
            stream
        };
        let (result, _stream) = tokio::join!(client.send(request, limits), serve);
        result.unwrap_err()
    }

    #[tokio::test]
    async fn a_timeout_during_the_handshake_proves_that_nothing_was_sent() {
        let error = error_of_silent_server("https").await;
        assert!(!error.may_have_been_sent() && error.is_transient(), "{error}");
    }

    #[tokio::test]
    async fn a_timeout_after_connecting_leaves_the_outcome_unknown() {
        let error = error_of_silent_server("http").await;
        assert!(matches!(error, HttpError::Timeout { .. }) && error.may_have_been_sent(), "{error}");
    }
}
