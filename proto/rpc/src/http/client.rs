//! The HTTP/1.1 client for other servers: plain or TLS, over `Env`'s network.
//!
//! [`Client::send`] uses a connection pool, and may retry a request. [`Client::connect`] and [`Connection::send_once`] neither pool nor retry.

use super::body::Body;
use super::trust::{self, ExactMatch, InvalidCertificates};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use futures::{FutureExt as _, TryStreamExt as _};
use hayloft_common::boxed;
use hayloft_common::env::{BoxStream as Stream, Env};
use http::{HeaderValue, Request, Response, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{self, SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Limit for the TCP and TLS handshakes together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request fails after this long without progress in either direction. Stores may take long before they answer.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// A request's body is handed to the connection in chunks of at most this size, so that progress shows on a slow link too.
const MAX_CHUNK: usize = 64 << 10;
/// The limits on idle connections per server and on their age. Most servers close theirs after a minute.
const MAX_IDLE: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// How long to wait for a pooled connection to become ready. It may still be sending a body that the server has refused.
const READY_TIMEOUT: Duration = Duration::from_millis(250);

/// An HTTP(S) server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remote {
    pub tls: bool,
    /// The value of the `Host` header.
    pub host: String,
    /// The base path, without a trailing slash.
    pub path: String,
}

impl Remote {
    /// Parses `https://example.org:9000/path`.
    pub fn parse(url: &str) -> Option<Self> {
        let url = url.trim();
        let (scheme, rest) = url.split_once("://")?;
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let (host, path) = rest.split_once('/').map_or((rest, ""), |(host, path)| (host, path));
        let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let path = path.trim_end_matches('/');
        (!host.is_empty() && host.chars().all(is_host_char) && !path.contains(['?', '#'])).then(|| Self {
            tls,
            host: host.to_owned(),
            path: if path.is_empty() { String::new() } else { format!("/{path}") },
        })
    }

    /// The name that the server's certificate must list.
    pub fn server_name(&self) -> Result<ServerName<'static>, InvalidDnsNameError> {
        without_port(&self.host).trim_matches(['[', ']']).to_owned().try_into()
    }

    /// `HOST:PORT`, with the scheme's default port filled in.
    pub fn address(&self) -> String {
        if without_port(&self.host).len() < self.host.len() {
            return self.host.clone();
        }
        format!("{}:{}", self.host, if self.tls { 443 } else { 80 })
    }
}

/// A host without its port; an IPv6 address keeps its brackets.
pub fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    }
}

/// Why no connection was established. The server has not seen a request.
#[derive(Debug)]
pub enum ConnectError {
    Dial(String),
    Tls(io::Error),
}

/// Why no response arrived.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    #[error("cannot connect to {host}: {reason}")]
    Unreachable { host: String, reason: String },
    #[error("{host} did not respond within {} s", STALL_TIMEOUT.as_secs())]
    Stalled { host: String },
    #[error("the connection to {host} failed: {reason}")]
    Broken { host: String, reason: String },
}

/// A response body. It ends with an error if truncated.
pub type ResponseStream = BoxStream<'static, io::Result<Bytes>>;

type Sender = SendRequest<Body>;
type IdleConnections = Mutex<BTreeMap<Remote, Vec<(Duration, Sender)>>>;

/// Sends requests. Cheap to clone; clones share their connections.
#[derive(Clone)]
pub struct Client {
    env: Env,
    idle: Arc<IdleConnections>,
    /// `None` trusts the system's CAs.
    tls: Option<Arc<ClientConfig>>,
    trust_advice: &'static str,
}

/// An established connection that has carried no request yet.
pub struct Connection {
    sender: Sender,
    driver: http1::Connection<TokioIo<Stream>, Body>,
}

impl Connection {
    /// Sends one request, without a timeout. No task is spawned, so dropping this future or the response closes the socket, and
    /// nothing more is sent afterwards.
    #[boxed]
    pub async fn send_once(mut self, request: Request<Body>) -> hyper::Result<Response<Body>> {
        // A connection error also reaches the response or its body, which reports it.
        let mut driver = self.driver.then(|_| std::future::pending::<Infallible>()).boxed();
        let response = tokio::select! {
            biased;
            response = self.sender.send_request(request) => response?,
            never = &mut driver => match never {},
        };
        Ok(response.map(|body| {
            // The driver never completes: `take_until` only polls it along with the body.
            let stream = body.into_data_stream().map_err(io::Error::other).take_until(driver).boxed();
            Body::Stream { stream, left: None }
        }))
    }
}

/// Clones a request, unless its body is a stream.
fn try_clone(request: &Request<Body>) -> Option<Request<Body>> {
    let body = match request.body() {
        Body::Empty => Body::Empty,
        Body::Full(bytes) => Body::Full(bytes.clone()),
        Body::Stream { .. } => return None,
    };
    let mut copy = Request::new(body);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

fn tls_failure(error: &io::Error, advice: &str) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(cause)) => {
            // rustls has no text for some reasons, and prints their fields instead.
            let cause = cause.to_string();
            let cause = cause.split_once(" {").map_or(cause.as_str(), |(name, _)| name);
            let cause = match cause
                .strip_prefix("Other(OtherError(")
                .map_or(cause, |name| name.trim_end_matches(')'))
            {
                "CaUsedAsEndEntity" => "it is a CA certificate, which a server cannot use as its own",
                cause => cause,
            };
            format!("its certificate is not trusted ({cause}). {advice}")
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            "it does not use TLS: use http://, or the port that has a certificate".into()
        }
        _ => error.to_string(),
    }
}

/// Wraps a body to set `has_progressed` whenever the connection takes a chunk.
fn track_progress(body: Body, has_progressed: Arc<AtomicBool>) -> Body {
    let Body::Stream { stream, left } = body else { return body };
    let split = |chunk: io::Result<Bytes>| {
        stream::iter(match chunk {
            Ok(bytes) => bytes.chunks(MAX_CHUNK).map(|chunk| Ok(bytes.slice_ref(chunk))).collect(),
            Err(error) => vec![Err(error)],
        })
    };
    let stream = stream.flat_map(split).inspect(move |_| has_progressed.store(true, Ordering::Relaxed));
    Body::Stream { stream: stream.boxed(), left }
}

impl Client {
    pub fn new(env: Env) -> Self {
        let trust_advice = "For a store with a private or self-signed certificate, use --ca-file";
        Self { env, idle: Arc::default(), tls: None, trust_advice }
    }

    /// Sets what the error for an untrusted server certificate tells the operator to do.
    pub fn with_trust_advice(self, trust_advice: &'static str) -> Self {
        Self { trust_advice, ..self }
    }

    /// A client that trusts these PEM certificates and no others.
    pub fn trusting(env: Env, pem: &str) -> Result<Self, InvalidCertificates> {
        let config = trust::client_config(RootCertStore::empty(), pem.as_bytes(), ExactMatch::Pinned)?;
        Ok(Self { tls: Some(config), ..Self::new(env) })
    }

    /// A client that trusts these PEM certificates and the system's CAs, and always checks names and dates.
    pub fn also_trusting(env: Env, pem: &[u8]) -> Result<Self, InvalidCertificates> {
        let config = trust::client_config(trust::system_roots(), pem, ExactMatch::NameAndDates)?;
        Ok(Self { tls: Some(config), ..Self::new(env) })
    }

    /// Sends a request whose URI is a path and query. The server may have just closed a pooled connection, so a replayable request is retried.
    /// The caller must retry one whose body is a stream.
    #[boxed]
    pub async fn send(
        &self,
        remote: &Remote,
        mut request: Request<Body>,
    ) -> Result<Response<ResponseStream>, ClientError> {
        if !request.headers().contains_key(header::HOST)
            && let Ok(host) = HeaderValue::from_bytes(remote.host.as_bytes())
        {
            request.headers_mut().insert(header::HOST, host);
        }
        while let Some(mut sender) = self.take_idle(remote) {
            if !matches!(timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(()))) {
                continue;
            }
            let retry = try_clone(&request);
            let response = self.send_on(sender, remote, request).await;
            if response.is_err() {
                // What broke this connection has probably broken the older ones too.
                self.idle.lock().remove(remote);
            }
            match (response, retry) {
                (Err(ClientError::Broken { .. }), Some(retry)) => request = retry,
                (response, _) => return response,
            }
        }
        self.send_on(self.connect_pooled(remote).await?, remote, request).await
    }

    async fn send_on(
        &self,
        mut sender: Sender,
        remote: &Remote,
        request: Request<Body>,
    ) -> Result<Response<ResponseStream>, ClientError> {
        let has_progressed = Arc::new(AtomicBool::new(false));
        let request = request.map(|body| track_progress(body, has_progressed.clone()));
        let mut response = Box::pin(sender.send_request(request));
        let host = remote.host.clone();
        loop {
            match timeout(STALL_TIMEOUT, &mut response).await {
                Ok(Ok(response)) => return Ok(self.release_after_body(remote, sender, response)),
                Ok(Err(error)) => return Err(ClientError::Broken { host, reason: error.to_string() }),
                Err(_) if has_progressed.swap(false, Ordering::Relaxed) => {}
                Err(_) => return Err(ClientError::Stalled { host }),
            }
        }
    }

    fn take_idle(&self, remote: &Remote) -> Option<Sender> {
        let (mut idle, now) = (self.idle.lock(), self.env.now());
        let senders = idle.get_mut(remote)?;
        senders.retain(|(since, _)| now.saturating_sub(*since) < IDLE_TIMEOUT);
        senders.pop().map(|(_, sender)| sender)
    }

    /// Opens a connection outside the pool, without a timeout.
    pub async fn connect(&self, remote: &Remote) -> Result<Connection, ConnectError> {
        let failed = |error: &dyn std::error::Error| ConnectError::Dial(error.to_string());
        let mut stream = self.env.net.dial(&remote.address()).await.map_err(|e| failed(&e))?;
        if remote.tls {
            let name = remote.server_name().map_err(|e| failed(&e))?;
            let connector = TlsConnector::from(self.tls.clone().unwrap_or_else(|| trust::SYSTEM.clone()));
            stream = Box::new(connector.connect(name, stream).await.map_err(ConnectError::Tls)?);
        }
        let (sender, driver) = handshake(TokioIo::new(stream)).await.map_err(|e| failed(&e))?;
        Ok(Connection { sender, driver })
    }

    /// Opens a connection that a task drives, so that it outlives its first request.
    async fn connect_pooled(&self, remote: &Remote) -> Result<Sender, ClientError> {
        let unreachable = |reason: String| ClientError::Unreachable { host: remote.host.clone(), reason };
        let connected = timeout(CONNECT_TIMEOUT, self.connect(remote)).await;
        let connected = connected.map_err(|_| unreachable("the connection attempt timed out".into()))?;
        let Connection { sender, driver } = connected.map_err(|error| match error {
            ConnectError::Dial(reason) => unreachable(reason),
            ConnectError::Tls(error) => unreachable(tls_failure(&error, self.trust_advice)),
        })?;
        self.env.spawn("http client", async move {
            if let Err(error) = driver.await {
                tracing::debug!(%error, "an outgoing HTTP connection failed");
            }
        });
        Ok(sender)
    }

    fn release(&self, remote: Remote, sender: Sender) {
        let mut idle = self.idle.lock();
        let senders = idle.entry(remote).or_default();
        if senders.len() < MAX_IDLE {
            senders.push((self.env.now(), sender));
        }
    }

    /// Returns the connection to the pool once the body has been read.
    fn release_after_body(
        &self,
        remote: &Remote,
        sender: Sender,
        response: Response<Incoming>,
    ) -> Response<ResponseStream> {
        let (client, remote) = (self.clone(), remote.clone());
        // Callers do not read an empty body, such as that of a response to HEAD.
        if response.body().is_end_stream() {
            self.release(remote, sender);
            return response.map(|_| stream::empty().boxed());
        }
        response.map(|body| {
            let chunks = stream::unfold(Some((body, sender)), move |state| {
                let (client, remote) = (client.clone(), remote.clone());
                async move {
                    let (mut body, sender) = state?;
                    match timeout(STALL_TIMEOUT, body.frame()).await {
                        Ok(None) => {
                            client.release(remote, sender);
                            None
                        }
                        Ok(Some(Ok(frame))) => {
                            Some((Ok(frame.into_data().unwrap_or_default()), Some((body, sender))))
                        }
                        Ok(Some(Err(error))) => Some((Err(io::Error::other(error)), None)),
                        Err(_) => Some((Err(io::ErrorKind::TimedOut.into()), None)),
                    }
                }
            });
            chunks.boxed()
        })
    }
}

/// Reads a short body.
pub async fn read_all(mut body: ResponseStream, limit: usize) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    while let Some(chunk) = body.next().await {
        all.extend_from_slice(&chunk?);
        if all.len() > limit {
            return Err(io::Error::other(format!("the response is longer than {limit} bytes")));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn urls_are_parsed_and_validated() {
        let address = |url: &str| Remote::parse(url).map(|remote| (remote.address(), remote.path));
        assert_eq!(address("https://s3.example.org"), Some(("s3.example.org:443".into(), String::new())));
        assert_eq!(address(" HTTP://10.0.0.1:9000/a/ "), Some(("10.0.0.1:9000".into(), "/a".into())));
        assert_eq!(address("http://[::1]"), Some(("[::1]:80".into(), String::new())));
        for invalid in
            ["example.org", "ftp://example.org", "https://", "https://a b", "https://a@b", "http://a/?b"]
        {
            assert_eq!(address(invalid), None, "{invalid}");
        }
    }

    #[tokio::test]
    async fn connections_are_reused_unless_closed_by_the_server() {
        let env = Env::real();
        let listener = env.net.listen("127.0.0.1:0").await.unwrap();
        let remote = Remote::parse(&format!("http://{}", listener.local_addr())).unwrap();
        let accepted = Arc::new(Mutex::new(0));
        let count = accepted.clone();
        env.spawn("server", async move {
            loop {
                let mut stream = listener.accept().await.unwrap().stream;
                *count.lock() += 1;
                // Two responses, then it closes without notice.
                for _ in 0..2 {
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        head.push(stream.read_u8().await.unwrap());
                    }
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await.unwrap();
                }
            }
        });
        let client = Client::new(env);
        for _ in 0..6 {
            let response = client.send(&remote, Request::new(Body::Empty)).await.unwrap();
            assert_eq!(read_all(response.into_body(), 9).await.unwrap(), b"hi");
        }
        assert_eq!(*accepted.lock(), 3);
    }

    #[test]
    fn a_certificate_error_is_named_without_its_fields() {
        let cause = rustls::CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: vec![6],
            public_key_algorithm_id: vec![8],
        };
        let text = tls_failure(&io::Error::other(rustls::Error::InvalidCertificate(cause)), "Set a CA");
        assert!(text.ends_with("). Set a CA") && !text.contains('{'), "{text}");
    }
}
