//! The CLI's HTTP client: wraps [`hayloft_proto::http`] with timeouts and with error messages that name command-line options.
//!
//! Each request gets its own connection and is never retried. A failure before the connection is established therefore
//! proves that the server did not see the request ([`HttpError::may_have_been_sent`]), which `hayloft lock` relies on.

mod error;

pub use error::{HttpError, SetupError};

use bytes::Bytes;
use hayloft_common::config::size::format_duration;
use hayloft_common::env::Env;
use hayloft_common::percent;
use hayloft_proto::http::body::Body;
use hayloft_proto::http::client::{CONNECT_TIMEOUT, Client, ConnectError, Connection, Remote};
use hayloft_proto::http::signer::{Coverage, Credentials};
use http_body_util::{BodyExt as _, Limited};
use hyper::header::HOST;
use hyper::http::request::Builder;
use hyper::{Request, Response, Uri};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Bounds on one request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The time limit from the start of connecting to the end of the response.
    pub timeout: Duration,
    pub max_response_bytes: usize,
}

/// A client of one server.
#[derive(Clone)]
pub struct HttpClient {
    env: Env,
    url: String,
    remote: Remote,
    client: Client,
    /// The key and the service name with which requests are signed.
    signing: Option<(Credentials, &'static str)>,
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
        let tls = uri.scheme_str() == Some("https");
        let remote = Remote { tls, host: authority.to_string(), path: String::new() };
        let is_valid = if tls { remote.server_name().is_ok() } else { uri.scheme_str() == Some("http") };
        if !is_valid {
            return Err(invalid());
        }
        let client = match ca_cert.filter(|_| tls) {
            None => Client::new(env.clone()),
            Some(path) => {
                let unusable = |reason| SetupError::CaCert { path: path.to_owned(), reason };
                let pem = hayloft_common::text::read_bytes(path, hayloft_common::text::MAX_BYTES)
                    .map_err(|error| unusable(error.to_string()))?;
                Client::also_trusting(env.clone(), &pem).map_err(|error| unusable(error.reason))?
            }
        };
        Ok(Self { env, url: url.to_owned(), remote, client, signing: None })
    }

    /// Makes [`HttpClient::build`] sign requests for `service`, which is `s3` or `k2v`.
    pub fn signing(self, credentials: Credentials, service: &'static str) -> Self {
        Self { signing: Some((credentials, service)), ..self }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts a request to this server. `path` must be encoded already. The query is encoded and sorted.
    pub fn request(&self, method: &str, path: &str, query: &[(&str, &str)]) -> Builder {
        let mut pairs: Vec<_> = query.iter().map(|(name, value)| (encode(name), encode(value))).collect();
        pairs.sort();
        let pairs: Vec<_> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let uri = if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) };
        Request::builder().method(method).uri(uri).header(HOST, &self.remote.host)
    }

    /// Completes a request, and signs it if the client has a key.
    pub fn build(&self, request: Builder, body: Bytes) -> Result<Request<Bytes>, HttpError> {
        let mut request = request.body(body.clone())?;
        if let Some((credentials, service)) = &self.signing {
            let now_secs = self.env.wall_millis() / 1000;
            credentials.sign(&mut request, &self.remote.host, service, Coverage::Full(&body), now_secs)?;
        }
        Ok(request)
    }

    /// Sends a request and reads the whole response, whatever its status.
    pub async fn send(&self, request: Request<Bytes>, limits: Limits) -> Result<Response<Bytes>, HttpError> {
        let start = Instant::now();
        let connect_limit = CONNECT_TIMEOUT.min(limits.timeout);
        let connection = timeout(connect_limit, self.connect()).await.map_err(|_| {
            self.unreachable(format!("no connection within {}", format_duration(connect_limit)))
        })??;
        let exchange = async {
            let (head, body) = self.exchange(connection, request).await?.into_parts();
            let body = Limited::new(body, limits.max_response_bytes).collect().await;
            let body = body.map_err(|error| self.interrupted(root_cause(&*error)))?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        let remaining = limits.timeout.saturating_sub(start.elapsed());
        timeout(remaining, exchange).await.map_err(|_| self.timed_out(limits.timeout))?
    }

    /// Sends a request whose response may never end, and returns when its head has arrived. Dropping the body closes the connection.
    pub async fn open(&self, request: Request<Bytes>, limit: Duration) -> Result<Response<Body>, HttpError> {
        let open = async { self.exchange(self.connect().await?, request).await };
        timeout(limit, open).await.map_err(|_| self.timed_out(limit))?
    }

    /// The next chunk of a body from [`HttpClient::open`], or `None` at its end.
    pub async fn next_chunk(&self, body: &mut Body, limit: Duration) -> Result<Option<Bytes>, HttpError> {
        let frame = timeout(limit, body.frame()).await.map_err(|_| self.timed_out(limit))?;
        let frame = frame.transpose().map_err(|error| self.interrupted(root_cause(&error)))?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    fn timed_out(&self, limit: Duration) -> HttpError {
        HttpError::Timeout { url: self.url.clone(), limit }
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
        let hint = if self.remote.tls { "" } else { " (if this port has TLS, use https://)" };
        self.interrupted(root_cause(error) + hint)
    }

    async fn connect(&self) -> Result<Connection, HttpError> {
        self.client.connect(&self.remote).await.map_err(|error| match error {
            ConnectError::Dial(reason) => self.unreachable(reason),
            ConnectError::Tls(error) => error::handshake_error(self.url.clone(), &error),
        })
    }

    async fn exchange(
        &self,
        connection: Connection,
        request: Request<Bytes>,
    ) -> Result<Response<Body>, HttpError> {
        connection.send_once(request.map(Body::from)).await.map_err(|error| self.no_response(&error))
    }
}

/// Percent-encodes a path segment, or a name or value of a query.
pub fn encode(text: &str) -> String {
    percent::encode(text, true)
}

/// A header of a response, if it is present and ASCII.
pub fn header(response: &Response<Bytes>, name: &str) -> Option<String> {
    response.headers().get(name)?.to_str().ok().map(str::to_owned)
}

/// Returns the message of the innermost error, because hyper's own message is only "connection error".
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
        let address =
            |url| HttpClient::new(Env::real(), url, None).ok().map(|client| client.remote.address());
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

    /// The signature of a GET with the key, host and date of AWS's examples.
    fn signature(path: &str, query: &[(&str, &str)]) -> String {
        let credentials =
            Credentials::new("us-east-1", "AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        let client = HttpClient::new(Env::real(), "http://examplebucket.s3.amazonaws.com", None).unwrap();
        let mut request = client.request("GET", path, query).body(Bytes::new()).unwrap();
        credentials
            .sign(&mut request, &client.remote.host, "s3", Coverage::Full(b""), 1_369_353_600)
            .unwrap();
        request.headers()["authorization"].to_str().unwrap().rsplit('=').next().unwrap().to_owned()
    }

    #[test]
    fn signatures_match_those_of_aws() {
        assert_eq!(
            signature("/test.txt", &[]),
            "df548e2ce037944d03f3e68682813b093763996d597cf890ca3d9037fd231eb4"
        );
        assert_eq!(
            signature("/", &[("prefix", "J"), ("max-keys", "2")]),
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
        );
    }
}
