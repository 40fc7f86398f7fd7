//! The HTTP/1.1 client for other servers: plain or TLS, over `Env`'s network, with a pool of reusable connections.

use super::body::ResponseBody;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use hayloft_common::env::{BoxStream as Stream, Env};
use hayloft_proto::server_trust::{self, ExactMatch, InvalidCertificates};
use http::{HeaderValue, Request, Response, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const CONNECTING: Duration = Duration::from_secs(10);
/// A request fails after this long without progress in either direction. Stores may take long before they answer.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// A request's body is handed to the connection in chunks of at most this size, so that progress shows on a slow link too.
const PIECE: usize = 64 << 10;
/// The limits on idle connections per server and on their age. Most servers close theirs after a minute.
const KEPT: usize = 64;
const KEPT_FOR: Duration = Duration::from_secs(25);

/// An HTTP(S) server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remote {
    tls: bool,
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
        let is_possible = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let path = path.trim_end_matches('/');
        (!host.is_empty() && host.chars().all(is_possible) && !path.contains(['?', '#'])).then(|| Self {
            tls,
            host: host.to_owned(),
            path: if path.is_empty() { String::new() } else { format!("/{path}") },
        })
    }

    /// Its name without a port.
    fn name(&self) -> &str {
        super::vhost::without_port(&self.host)
    }

    fn address(&self) -> String {
        if self.name().len() < self.host.len() {
            return self.host.clone();
        }
        format!("{}:{}", self.host, if self.tls { 443 } else { 80 })
    }
}

/// Why no response arrived.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    #[error("cannot connect to {host}: {reason}")]
    Unreachable { host: String, reason: String },
    #[error("{host} did not respond within {} s", STALL_TIMEOUT.as_secs())]
    Silent { host: String },
    #[error("the connection to {host} failed: {reason}")]
    Broken { host: String, reason: String },
}

/// A response body. It ends with an error if truncated.
pub type Received = BoxStream<'static, io::Result<Bytes>>;

type Sender = SendRequest<ResponseBody>;
type Idle = Mutex<BTreeMap<Remote, Vec<(Duration, Sender)>>>;

/// Sends requests. Cheap to clone; clones share their connections.
#[derive(Clone)]
pub struct Client {
    env: Env,
    idle: Arc<Idle>,
    /// `None` trusts the system's CAs.
    tls: Option<Arc<ClientConfig>>,
    trust_advice: &'static str,
}

/// Trusts the system's CA certificates.
static TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let mut roots = rustls::RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "cannot load some of the system's CA certificates");
    }
    roots.add_parsable_certificates(found.certs);
    Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth())
});

/// Clones a request, unless its body is a stream.
fn copy(request: &Request<ResponseBody>) -> Option<Request<ResponseBody>> {
    let body = match request.body() {
        ResponseBody::Empty => ResponseBody::Empty,
        ResponseBody::Full(bytes) => ResponseBody::Full(bytes.clone()),
        ResponseBody::Stream { .. } => return None,
    };
    let mut copy = Request::new(body);
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

fn tls_failure(error: &io::Error, advice: &str) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(why)) => {
            // rustls has no text for some reasons, and prints their fields instead.
            let why = why.to_string();
            let why = why.split_once(" {").map_or(why.as_str(), |(name, _)| name);
            let why =
                match why.strip_prefix("Other(OtherError(").map_or(why, |name| name.trim_end_matches(')')) {
                    "CaUsedAsEndEntity" => "it is a CA certificate, which a server cannot use as its own",
                    why => why,
                };
            format!("its certificate is not trusted ({why}). {advice}")
        }
        _ => error.to_string(),
    }
}

/// Wraps a body to set `has_progressed` whenever the connection takes a chunk.
fn watched(body: ResponseBody, has_progressed: Arc<AtomicBool>) -> ResponseBody {
    let ResponseBody::Stream { stream, left } = body else { return body };
    let split = |piece: io::Result<Bytes>| {
        stream::iter(match piece {
            Ok(bytes) => bytes.chunks(PIECE).map(|chunk| Ok(bytes.slice_ref(chunk))).collect(),
            Err(error) => vec![Err(error)],
        })
    };
    let stream = stream.flat_map(split).inspect(move |_| has_progressed.store(true, Ordering::Relaxed));
    ResponseBody::Stream { stream: stream.boxed(), left }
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
        let config = server_trust::client_config(Vec::new(), Some(pem.as_bytes()), ExactMatch::Pinned)?;
        Ok(Self { tls: Some(Arc::new(config)), ..Self::new(env) })
    }

    /// Sends a request whose URI is a path and query. The server may have just closed a pooled connection, so a replayable request is retried.
    pub async fn send(
        &self,
        remote: &Remote,
        mut request: Request<ResponseBody>,
    ) -> Result<Response<Received>, ClientError> {
        if !request.headers().contains_key(header::HOST)
            && let Ok(host) = HeaderValue::from_str(&remote.host)
        {
            request.headers_mut().insert(header::HOST, host);
        }
        while let Some(mut sender) = self.kept(remote) {
            if sender.ready().await.is_err() {
                continue;
            }
            let Some(again) = copy(&request) else {
                // A stream cannot be replayed, so it needs a new connection.
                break;
            };
            match timeout(STALL_TIMEOUT, sender.send_request(request)).await {
                Ok(Ok(response)) => return Ok(self.received(remote, sender, response)),
                Ok(Err(_)) => request = again,
                Err(_) => return Err(ClientError::Silent { host: remote.host.clone() }),
            }
        }
        let mut sender = self.connect(remote).await?;
        let has_progressed = Arc::new(AtomicBool::new(false));
        let request = request.map(|body| watched(body, has_progressed.clone()));
        let mut response = Box::pin(sender.send_request(request));
        let host = remote.host.clone();
        loop {
            match timeout(STALL_TIMEOUT, &mut response).await {
                Ok(Ok(response)) => return Ok(self.received(remote, sender, response)),
                Ok(Err(error)) => return Err(ClientError::Broken { host, reason: error.to_string() }),
                Err(_) if has_progressed.swap(false, Ordering::Relaxed) => {}
                Err(_) => return Err(ClientError::Silent { host }),
            }
        }
    }

    fn kept(&self, remote: &Remote) -> Option<Sender> {
        let (mut idle, now) = (self.idle.lock(), self.env.now());
        let senders = idle.get_mut(remote)?;
        senders.retain(|(since, _)| now.saturating_sub(*since) < KEPT_FOR);
        senders.pop().map(|(_, sender)| sender)
    }

    async fn connect(&self, remote: &Remote) -> Result<Sender, ClientError> {
        let unreachable = |reason: String| ClientError::Unreachable { host: remote.host.clone(), reason };
        let connecting = async {
            let stream = self.env.net.dial(&remote.address()).await.map_err(|e| e.to_string())?;
            let stream: Stream = if remote.tls {
                let name = remote.name().trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(name).map_err(|e| e.to_string())?;
                let connected = TlsConnector::from(self.tls.clone().unwrap_or_else(|| TLS.clone()))
                    .connect(name, stream)
                    .await;
                Box::new(connected.map_err(|e| tls_failure(&e, self.trust_advice))?)
            } else {
                stream
            };
            handshake(TokioIo::new(stream)).await.map_err(|e| e.to_string())
        };
        let connected = timeout(CONNECTING, connecting).await;
        let connected = connected.map_err(|_| unreachable("the connection attempt timed out".into()))?;
        let (sender, connection) = connected.map_err(unreachable)?;
        self.env.spawn("http client", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "an outgoing HTTP connection failed");
            }
        });
        Ok(sender)
    }

    /// Returns the connection to the pool once the body has been read.
    fn received(&self, remote: &Remote, sender: Sender, response: Response<Incoming>) -> Response<Received> {
        let (env, idle, remote) = (self.env.clone(), self.idle.clone(), remote.clone());
        response.map(|body| {
            let pieces = stream::unfold(Some((body, sender)), move |state| {
                let (env, idle, remote) = (env.clone(), idle.clone(), remote.clone());
                async move {
                    let (mut body, sender) = state?;
                    match timeout(STALL_TIMEOUT, body.frame()).await {
                        Ok(None) => {
                            let mut idle = idle.lock();
                            let kept = idle.entry(remote).or_default();
                            if kept.len() < KEPT {
                                kept.push((env.now(), sender));
                            }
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
            pieces.boxed()
        })
    }
}

/// Reads a short body.
pub async fn read_all(mut body: Received, most: usize) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    while let Some(piece) = body.next().await {
        all.extend_from_slice(&piece?);
        if all.len() > most {
            return Err(io::Error::other(format!("the response is longer than {most} bytes")));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn addresses_are_read_as_people_write_them() {
        let address = |url: &str| Remote::parse(url).map(|remote| (remote.address(), remote.path));
        assert_eq!(address("https://s3.example.org"), Some(("s3.example.org:443".into(), String::new())));
        assert_eq!(address(" HTTP://10.0.0.1:9000/a/ "), Some(("10.0.0.1:9000".into(), "/a".into())));
        assert_eq!(address("http://[::1]"), Some(("[::1]:80".into(), String::new())));
        for wrong in
            ["example.org", "ftp://example.org", "https://", "https://a b", "https://a@b", "http://a/?b"]
        {
            assert_eq!(address(wrong), None, "{wrong}");
        }
    }

    #[tokio::test]
    async fn connections_are_used_again_and_those_that_the_server_closed_are_not() {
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
            let response = client.send(&remote, Request::new(ResponseBody::Empty)).await.unwrap();
            assert_eq!(read_all(response.into_body(), 9).await.unwrap(), b"hi");
        }
        assert_eq!(*accepted.lock(), 3);
    }

    #[test]
    fn a_certificate_error_is_named_without_its_fields() {
        let why = rustls::CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: vec![6],
            public_key_algorithm_id: vec![8],
        };
        let text = tls_failure(&io::Error::other(rustls::Error::InvalidCertificate(why)), "Set a CA");
        assert!(text.ends_with("). Set a CA") && !text.contains('{'), "{text}");
    }
}
