//! The HTTP server of every port: HTTP/1.1 and HTTP/2, plain or TLS, over `Env`'s network.
//!
//! It enforces limits (connections, requests, header bytes, and idle, stall and handshake timeouts), adds `x-amz-request-id` and a date to each
//! response, gives each request a span and one report to the [`Observer`], and shuts down gracefully. The [`Handler`] interprets requests.

use super::access_log::{self, AccessLog, Details, Record};
use super::attribution;
use super::backpressure::Backpressure;
use super::body::{self, ReadProgress, RequestBody, ResponseBody};
use super::connection_limit::{CLOSE_GRACE_PERIOD, ConnectionLimiter, ConnectionPermit};
use super::date;
use super::io::{Active, ConnectionIo, Limits};
use super::observe::{Endpoint, Finished, Observer};
use super::proxies;
use super::request_limit::{RequestLimiter, RequestPermit};
use super::response::set_header;
use super::tls::{ACME_ALPN, Tls};
use bytes::Bytes;
use futures::future::BoxFuture;
use hayloft_common::boxed;
use hayloft_common::env::{Accepted, BoxStream, Env, Listener, Socket};
use hayloft_common::network::Network;
use hayloft_common::telemetry;
use hayloft_common::telemetry::lazy_span::LazySpan;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::field::Empty;

/// A proxy takes megabytes of a response at once, and then nothing until its client has read them. At 32 kbit/s, that takes 20 times the
/// default stall timeout.
const PROXY_STALL_FACTOR: u32 = 20;

/// The header that identifies a request in responses and logs.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-amz-request-id");

/// At shutdown, a new connection has this long to send its request. Clients do not retry a failure on a new connection.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits of one port.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Name of the interface in metrics and spans: `s3`, `k2v`, `web`, `admin`.
    pub api: &'static str,
    /// The limit on open connections. Further ones wait in the listener's queue.
    pub max_connections: usize,
    /// Connections per client address. Trusted proxies are exempt.
    pub max_per_address: usize,
    /// Trusted reverse proxies.
    pub proxies: Vec<Network>,
    /// Concurrent requests; more are refused with `SlowDown`, except from addresses that have few.
    pub max_requests: usize,
    /// The size limit of request headers.
    pub max_header_bytes: usize,
    /// The timeout for request headers, and for the TLS handshake.
    pub header_timeout: Duration,
    /// How long a connection without a request stays open.
    pub idle_timeout: Duration,
    /// The timeout for transferring the next 64 KiB of a body, in either direction.
    pub stall_timeout: Duration,
    /// How long requests may continue after shutdown began.
    pub shutdown_grace: Duration,
    pub access_log: Option<Arc<AccessLog>>,
    /// Set before shutdown. Each response then closes its connection, because closing an idle one races with the client's next request.
    pub is_draining: Arc<AtomicBool>,
}

impl ServerConfig {
    /// The default limits for `api`.
    pub fn new(api: &'static str) -> Self {
        Self {
            api,
            max_connections: 4096,
            max_per_address: 1024,
            proxies: Vec::new(),
            max_requests: 1024,
            max_header_bytes: 32 << 10,
            header_timeout: Duration::from_secs(20),
            idle_timeout: Duration::from_mins(2),
            stall_timeout: Duration::from_mins(1),
            shutdown_grace: Duration::from_secs(30),
            access_log: None,
            is_draining: Arc::default(),
        }
    }
}

/// The context that a handler gets with a request.
#[derive(Debug, Clone)]
pub struct RequestInfo {
    /// 16 hex digits.
    pub id: String,
    /// The client's address, for logs.
    pub peer: String,
    /// Whether the client used TLS.
    pub tls: bool,
    /// `1.2` or `1.3`, if the client's TLS connection is terminated by this gateway.
    pub tls_version: Option<&'static str>,
    pub slot: Slot,
}

/// A request's permit under the concurrency limit.
#[derive(Debug, Clone, Default)]
pub struct Slot(Arc<Mutex<Option<RequestPermit>>>);

impl Slot {
    /// Releases the permit early, before a long wait that is covered by a separate concurrency limit.
    pub fn release(&self) {
        self.0.lock().take();
    }
}

/// Why the server itself refuses a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// Too many requests are in progress.
    Overloaded,
    HeadersTooLarge,
}

impl Refusal {
    /// The HTTP status and message that the admin API and the console return. The S3 API uses its own error codes.
    pub fn status_and_message(self) -> (StatusCode, &'static str) {
        match self {
            Self::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "too many requests at once"),
            Self::HeadersTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the headers are too large")
            }
        }
    }
}

pub type ResponseFuture<'a> = BoxFuture<'a, Response<ResponseBody>>;

/// Handles the requests of a port. The future is dropped if the client disconnects.
///
/// Not an `async_trait`: its added lifetimes make the compiler prove again that every nested future is `Send`, which takes seconds per API in
/// every build.
pub trait Handler: Send + Sync + 'static {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> ResponseFuture<'_>;

    /// The response to a request that the server refuses.
    fn refuse(&self, request: &Parts, info: &RequestInfo, reason: Refusal) -> Response<ResponseBody>;
}

/// A bound port.
pub struct Server {
    shared: Arc<Shared>,
    listener: Box<dyn Listener>,
    tls: Option<Arc<Tls>>,
}

struct Shared {
    env: Env,
    config: ServerConfig,
    handler: Arc<dyn Handler>,
    observer: Arc<dyn Observer>,
    requests: Arc<RequestLimiter>,
}

impl Server {
    /// Listens on `addr` (`host:port`; port 0 picks a free one).
    pub async fn bind(
        env: Env,
        addr: &str,
        config: ServerConfig,
        tls: Option<Arc<Tls>>,
        handler: Arc<dyn Handler>,
        observer: Arc<dyn Observer>,
    ) -> io::Result<Self> {
        let listener = env.net.listen(addr).await?;
        let requests = RequestLimiter::new(config.max_requests);
        Ok(Self { shared: Arc::new(Shared { env, config, handler, observer, requests }), listener, tls })
    }

    /// The address listened on, with the real port.
    pub fn local_addr(&self) -> String {
        self.listener.local_addr()
    }

    /// Serves until `stop`, then lets requests finish for at most the grace time.
    #[boxed]
    pub async fn run(self, stop: CancellationToken) {
        let Self { shared, listener, tls } = self;
        let ServerConfig { max_connections, max_per_address, proxies, .. } = &shared.config;
        let limiter = ConnectionLimiter::new(*max_connections, *max_per_address, proxies.clone());
        let connections = TaskTracker::new();
        // Aborts the remaining connections after the grace period.
        let kill = CancellationToken::new();
        // A flood must not keep a stopping port open.
        let mut accepted_late = 0;
        while accepted_late < *max_connections {
            accepted_late += usize::from(stop.is_cancelled());
            let accepted = tokio::select! {
                biased; // Closing the port resets the connections in its queue, so they come first.
                accepted = next_connection(listener.as_ref(), &limiter) => accepted,
                () = stop.cancelled() => break,
            };
            match accepted {
                Ok((Accepted { from: peer, .. }, None)) => {
                    tracing::debug!(%peer, "connection refused: the client's address has reached its connection limit");
                }
                Ok((accepted, Some(admission))) => {
                    let tls = tls.as_ref().map(|t| t.current());
                    // Each poll of a connection locks its tokens. Child tokens keep connections from contending for one lock.
                    let (state, stop, kill) = (Arc::clone(&shared), stop.child_token(), kill.child_token());
                    let task = connections.track_future(async move {
                        let serve = serve_connection(state, accepted, tls, (&admission, stop));
                        tokio::select! {
                            biased; // Aborting has priority; it happens once.
                            () = kill.cancelled() => {}
                            () = serve => {}
                        }
                        drop(admission);
                    });
                    shared.env.spawn("http connection", task);
                }
                Err(_) if stop.is_cancelled() => break,
                Err(error) => {
                    // Out of file descriptors, most likely: let some connections end first.
                    tracing::warn!(%error, api = shared.config.api, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        // Refuses new connections, and frees the port for another process.
        drop(listener);
        connections.close();
        if tokio::time::timeout(shared.config.shutdown_grace, connections.wait()).await.is_err() {
            tracing::warn!(
                left = connections.len(),
                "aborting the remaining requests: the shutdown grace period has expired"
            );
            kill.cancel();
            connections.wait().await;
        }
    }
}

async fn next_connection(
    listener: &dyn Listener,
    limiter: &Arc<ConnectionLimiter>,
) -> io::Result<(Accepted, Option<ConnectionPermit>)> {
    let accepted = listener.accept().await?;
    let admission = limiter.acquire(&accepted.from).await;
    Ok((accepted, admission))
}

/// Spawns hyper's tasks through `Env`.
#[derive(Clone)]
struct EnvExecutor(Env);

impl<F> hyper::rt::Executor<F> for EnvExecutor
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        self.0.spawn("http stream", async move {
            future.await;
        });
    }
}

async fn serve_connection(
    shared: Arc<Shared>,
    Accepted { stream, from: peer, socket }: Accepted,
    tls: Option<Arc<rustls::ServerConfig>>,
    (admission, stop): (&ConnectionPermit, CancellationToken),
) {
    let config = &shared.config;
    let is_tls = tls.is_some();
    socket.limit_unsent_bytes();
    let mut tls_version = None;
    let stream = match tls {
        None => stream,
        Some(tls) => {
            let handshake = tokio_rustls::TlsAcceptor::from(tls).accept(stream);
            match tokio::time::timeout(config.header_timeout, handshake).await {
                Ok(Ok(mut stream)) if stream.get_ref().1.alpn_protocol() == Some(ACME_ALPN) => {
                    // A CA's ACME validation needs only the handshake, so a failure to close cleanly does not matter.
                    let _ = tokio::time::timeout(CLOSE_GRACE_PERIOD, stream.shutdown()).await;
                    return;
                }
                Ok(Ok(stream)) => {
                    let is_tls_1_3 =
                        stream.get_ref().1.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_3);
                    tls_version = Some(if is_tls_1_3 { "1.3" } else { "1.2" });
                    Box::new(stream) as BoxStream
                }
                Ok(Err(error)) => return tracing::debug!(%peer, %error, "TLS handshake failed"),
                Err(_) => return tracing::debug!(%peer, "TLS handshake timed out"),
            }
        }
    };
    let activity = admission.activity.clone();
    let closing = activity.closing.clone();
    let factor = if proxies::is_trusted_proxy(&config.proxies, &peer) { PROXY_STALL_FACTOR } else { 1 };
    let (idle, head, stall) = (config.idle_timeout, config.header_timeout, factor * config.stall_timeout);
    let io = ConnectionIo::new(stream, Arc::clone(&activity), Limits { idle, head, stall });
    let builder = connection_builder(&shared.env, config);
    let first_request_due = tokio::time::Instant::now() + FIRST_REQUEST_TIMEOUT;
    let is_used = Arc::new(AtomicBool::new(false));
    let stopped = async {
        stop.cancelled().await;
        if !is_used.load(Ordering::Relaxed) {
            tokio::time::sleep_until(first_request_due).await;
        }
    };
    let service = {
        let (shared, peer, is_used) = (Arc::clone(&shared), peer.clone(), is_used.clone());
        hyper::service::service_fn(move |request| {
            is_used.store(true, Ordering::Relaxed);
            let (shared, active) = (Arc::clone(&shared), activity.begin());
            if expects_continue(&request) && request.body().is_end_stream() {
                activity.send_continue();
            }
            let info = RequestInfo {
                id: hex::encode_upper(shared.env.random_bytes::<8>()),
                peer: peer.clone(),
                tls: is_tls,
                tls_version,
                slot: Slot::default(),
            };
            let socket = socket.clone();
            async move { Ok::<_, Infallible>(serve_request(shared, request, info, (active, socket)).await) }
        })
    };
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
    let result = tokio::select! {
        biased; // Shutdown has priority; it happens once.
        () = stopped => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        () = closing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(CLOSE_GRACE_PERIOD, connection).await.unwrap_or(Ok(()))
        }
        result = connection.as_mut() => result,
    };
    if let Err(error) = result {
        tracing::debug!(%peer, %error, "connection closed with an error");
    }
}

/// Whether the client waits for `100 Continue`.
fn expects_continue(request: &Request<Incoming>) -> bool {
    let expect = request.headers().get(header::EXPECT).map(HeaderValue::as_bytes);
    request.version() == http::Version::HTTP_11
        && expect.is_some_and(|expect| expect.eq_ignore_ascii_case(b"100-continue"))
}

fn connection_builder(env: &Env, config: &ServerConfig) -> auto::Builder<EnvExecutor> {
    let mut builder = auto::Builder::new(EnvExecutor(env.clone()));
    builder
        .http1()
        .timer(TokioTimer::new())
        // `ConnectionIo` has its own header timeout, which does not run between requests.
        .header_read_timeout(None)
        // hyper returns 431 if the headers exceed this. It is also the size of one body read.
        .max_buf_size((2 * config.max_header_bytes).max(64 << 10))
        .max_headers(256)
        .auto_date_header(false);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(u32::try_from(2 * config.max_header_bytes).unwrap_or(u32::MAX))
        .max_concurrent_streams(128)
        // Adapt the flow control window to the link, because data buffered from a client is not covered by any memory budget.
        .adaptive_window(true)
        .max_send_buf_size(256 << 10)
        .keep_alive_interval(Duration::from_secs(20))
        .keep_alive_timeout(Duration::from_secs(20))
        .auto_date_header(false);
    builder
}

async fn serve_request(
    shared: Arc<Shared>,
    request: Request<Incoming>,
    mut info: RequestInfo,
    (active, socket): (Active, Socket),
) -> Response<TrackedBody> {
    let config = &shared.config;
    let (connection, accepts_interim) = (active.connection(), expects_continue(&request));
    let (mut parts, body) = request.into_parts();
    let tls_peer = info.tls_version.map(|_| info.peer.clone());
    proxies::apply_forwarded(&config.proxies, &mut parts, &mut info.peer, &mut info.tls);
    if tls_peer.is_some_and(|peer| peer != info.peer) {
        // The TLS version describes the proxy's connection, not the client's.
        info.tls_version = None;
    }
    let began = shared.env.now();
    let mut report = Report {
        shared: Arc::clone(&shared),
        began,
        finished: Finished {
            api: config.api,
            endpoint: "Unknown",
            // nginx's status for a client that disconnected before the response.
            status: 499,
            latency: Duration::ZERO,
            duration: Duration::ZERO,
            bytes_sent: 0,
            bytes_received: 0,
        },
        record: config.access_log.as_ref().map(|log| access_record(&parts, &info, (log.clone(), config.api))),
        attribution: Arc::default(),
        read: ReadProgress::default(),
        _slot: info.slot.clone(),
        _active: active,
    };
    let lazy_span = request_span(&parts, &info);
    let span = lazy_span.span.clone();
    if telemetry::traces_enabled() {
        if let Some(parent) = parts.headers.get(telemetry::span::HEADER).and_then(|value| value.to_str().ok())
        {
            telemetry::span::set_parent(&span, parent);
        }
        span.record("api", config.api).record("otel.kind", "server").record("client.address", &*info.peer);
    }
    let id = info.id.clone();
    let is_http_1 = parts.version <= http::Version::HTTP_11;
    let (body, progress) = body::incoming(body, config.stall_timeout);
    report.read = progress.clone();
    if !is_http_1 && !progress.has_ended() && !parts.headers.contains_key(header::CONTENT_LENGTH) {
        // Handlers rely on the rule of HTTP/1 that a request with a body has one of the two headers.
        parts.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let mut response = if head_bytes(&parts) > config.max_header_bytes {
        shared.handler.refuse(&parts, &info, Refusal::HeadersTooLarge)
    } else if let Some(permit) = shared.requests.try_acquire(&info.peer) {
        *info.slot.0.lock() = Some(permit);
        let request = Request::from_parts(parts, body);
        let has_body = is_http_1 && !progress.has_ended();
        let handled = attribution::scope(report.attribution.clone(), shared.handler.handle(request, info));
        tokio::select! {
            biased; // The handler has priority; `Backpressure::watch` only runs timers.
            response = lazy_span.scope(access_log::with_record(report.record.clone(), handled)) => response,
            never = Backpressure::new(&connection, accepts_interim).watch(&progress, &socket), if has_body => match never {},
        }
    } else {
        shared.handler.refuse(&parts, &info, Refusal::Overloaded)
    };
    let headers = response.headers_mut();
    if is_http_1 && (!progress.has_ended() || config.is_draining.load(Ordering::Relaxed)) {
        // If the request body was not read to its end, the next bytes would be ambiguous: the rest of this body or,
        // after `Expect: 100-continue`, a new request.
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    set_header(headers, REQUEST_ID, &id);
    headers.insert(header::SERVER, HeaderValue::from_static("Hayloft"));
    set_header(headers, header::DATE, &date::http(shared.env.wall_millis()));
    if let Some(Endpoint(name)) = response.extensions().get::<Endpoint>() {
        report.finished.endpoint = name;
    }
    report.finished.status = response.status().as_u16();
    report.finished.latency = shared.env.now().saturating_sub(began);
    if telemetry::traces_enabled() {
        telemetry::span::rename(&span, report.finished.endpoint);
        span.record("http.response.status_code", report.finished.status);
        if report.finished.status >= 500 {
            span.record("otel.status_code", "ERROR");
        }
    }
    response.map(|inner| TrackedBody { inner, report, span })
}

/// The fields that are set here prefix log lines. The empty ones are recorded only for traces.
fn request_span(parts: &Parts, info: &RequestInfo) -> LazySpan {
    let (id, method, uri) = (info.id.clone(), parts.method.clone(), parts.uri.clone());
    LazySpan::new(move || {
        tracing::info_span!(
            "request",
            %id,
            http.request.method = method.as_str(),
            url.path = uri.path(),
            api = Empty,
            otel.kind = Empty,
            otel.status_code = Empty,
            client.address = Empty,
            http.response.status_code = Empty,
        )
    })
}

fn access_record(parts: &Parts, info: &RequestInfo, log: (Arc<AccessLog>, &'static str)) -> Record {
    let user_agent = parts
        .headers
        .get(header::USER_AGENT)
        .map(|agent| String::from_utf8_lossy(agent.as_bytes()).into_owned());
    let (request_id, client) = (info.id.clone(), info.peer.clone());
    let (method, path) = (parts.method.to_string(), parts.uri.path().to_owned());
    Record::new(
        Details { request_id, client, method, path, user_agent, log: Some(log), ..Details::default() }.into(),
    )
}

/// The approximate size of the request headers in HTTP/1.1.
fn head_bytes(parts: &Parts) -> usize {
    let uri = parts.uri.path_and_query().map_or(0, |p| p.as_str().len());
    parts.headers.iter().fold(uri, |sum, (name, value)| sum + name.as_str().len() + value.len() + 4)
}

/// Reports the request when dropped, and holds its permit until then.
struct Report {
    shared: Arc<Shared>,
    began: Duration,
    finished: Finished,
    record: Option<Record>,
    attribution: attribution::Shared,
    read: ReadProgress,
    _slot: Slot, // Held until the response is sent, unless the handler releases it.
    _active: Active,
}

impl Drop for Report {
    fn drop(&mut self) {
        self.finished.bytes_received = self.read.bytes();
        self.finished.duration = self.shared.env.now().saturating_sub(self.began);
        self.shared.observer.finished(&self.finished);
        self.shared.observer.attribute(&self.finished, std::mem::take(&mut self.attribution.lock()));
        if let Some((log, record)) = self.shared.config.access_log.as_ref().zip(self.record.as_ref()) {
            log.add(self.shared.env.wall_millis(), &self.finished, &mut record.lock());
        }
    }
}

/// A response body that counts its bytes and carries the report.
pub struct TrackedBody {
    inner: ResponseBody,
    report: Report,
    /// The request's span, so that its trace includes the reads of later blocks.
    span: tracing::Span,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let Self { inner, span, .. } = &mut *self;
        let polled = span.in_scope(|| Pin::new(inner).poll_frame(cx));
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.report.finished.bytes_sent += frame.data_ref().map_or(0, |d| d.len() as u64);
            }
            Poll::Ready(Some(Err(error))) => {
                tracing::warn!(
                    endpoint = self.report.finished.endpoint,
                    %error,
                    "a response was aborted in the middle of its body"
                );
            }
            _ => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
