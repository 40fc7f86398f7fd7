//! A minimal S3 client for tests. It shares no code with the gateway, uses path-style addressing, and never retries.
//!
//! It sends each request once, and reports whether a failed one may have taken effect ([`Error::effect`]), which the checkers need to know. Bodies of
//! any size are streamed from [`Content`] and compared with it in bounded memory. Time, sockets and tasks come from [`Env`], so the client also runs
//! in a simulation.

mod body;
mod error;
mod k2v;
mod object;
mod pool;
pub(crate) mod scratch;
pub mod sign;
mod xml;

pub use body::Payload;
pub use error::{Effect, Error};
pub use hayloft_loadtest_core::content::{CHUNK, Content};
pub use k2v::{Item, K2v};
pub use object::{Download, Head, If};
pub use xml::{CommonPrefix, ListPage, ListedObject};

use body::SendBody;
use bytes::Bytes;
use futures::future::OptionFuture;
use hayloft_common::env::Env;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use pool::{Connection, Endpoint};
use sign::{Credentials, Signable, UNSIGNED_PAYLOAD, authorization, encode_path, encode_query};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Largest response body that is read into memory.
const MAX_RESPONSE_SIZE: usize = 16 << 20;

/// The endpoints, credentials and bucket of a client.
#[derive(Clone)]
pub struct Settings {
    /// `http[s]://host[:port]`, at least one; used round-robin.
    pub endpoints: Vec<String>,
    pub access_key: String,
    pub secret_key: String,
    pub region: String,
    pub bucket: String,
    /// Sign the payload's SHA-256 instead of UNSIGNED-PAYLOAD.
    pub sign_payload: bool,
    /// More certificates to trust (PEM), besides the system's.
    pub ca_file: Option<PathBuf>,
    /// Time that a request may take, plus one second per MiB transferred.
    pub timeout: Duration,
}

impl Settings {
    fn credentials(&self, service: &'static str) -> Credentials {
        let Self { access_key, secret_key, region, .. } = self.clone();
        Credentials { access_key, secret_key, region, service }
    }
}

/// A client bound to one bucket; cheap to clone.
#[derive(Clone)]
pub struct S3 {
    env: Env,
    endpoints: Arc<Vec<Arc<Endpoint>>>,
    credentials: Arc<Credentials>,
    bucket: Arc<str>,
    next: Arc<AtomicUsize>,
    pinned_endpoint: Option<usize>,
    sign_payload: bool,
    timeout: Duration,
    scope: Option<Arc<Scope>>,
}

/// Confines a run on a store that has other data.
struct Scope {
    prefix: String,
    /// Each request holds a permit until its response begins. Closing this stops all clones of the client.
    requests: tokio::sync::Semaphore,
}

/// One request, before it is signed.
#[derive(Default)]
struct Call {
    method: http::Method,
    /// The object key. `None` for a request to the bucket itself.
    key: Option<String>,
    /// Whether it addresses the service instead of a bucket.
    service: bool,
    query: Vec<(String, String)>,
    headers: Vec<(String, String)>,
    payload: Option<Payload>,
    /// Counts the bytes of the body that were handed to the connection.
    sent: Option<Arc<AtomicU64>>,
}

impl Call {
    /// A request for the object `key`.
    fn object(method: http::Method, key: &str) -> Self {
        Self { method, key: Some(key.into()), ..Self::default() }
    }
}

/// The head of a response, its body still to be read.
struct PendingResponse {
    response: Response<Incoming>,
    connection: Connection,
    endpoint: Arc<Endpoint>,
}

impl PendingResponse {
    fn header(&self, name: &str) -> Option<String> {
        self.response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
    }

    async fn collect(self) -> Result<Bytes, Error> {
        let body = Limited::new(self.response.into_body(), MAX_RESPONSE_SIZE).collect().await;
        let bytes =
            body.map_err(|error| Error::Malformed(format!("body of the response: {error}")))?.to_bytes();
        self.endpoint.release(self.connection);
        Ok(bytes)
    }
}

pub(crate) fn pair(name: &str, value: impl ToString) -> (String, String) {
    (name.to_owned(), value.to_string())
}

/// `YYYYMMDD'T'HHMMSS'Z'` of a time in microseconds since 1970, as signatures carry it.
fn amz_date(micros: i64) -> Result<String, Error> {
    let time = jiff::Timestamp::from_microsecond(micros)
        .map_err(|error| Error::Request(format!("clock out of range: {error}")))?;
    Ok(time.strftime("%Y%m%dT%H%M%SZ").to_string())
}

impl S3 {
    /// Creates a client that connects lazily.
    pub fn new(env: Env, settings: &Settings) -> Result<Self, Error> {
        let endpoints: Vec<_> = settings
            .endpoints
            .iter()
            .map(|url| Endpoint::new(env.clone(), url, settings.ca_file.as_deref()).map(Arc::new))
            .collect::<Result<_, _>>()?;
        if endpoints.is_empty() {
            return Err(Error::Request("no endpoint given".into()));
        }
        Ok(Self {
            env,
            endpoints: Arc::new(endpoints),
            credentials: Arc::new(settings.credentials("s3")),
            bucket: settings.bucket.as_str().into(),
            next: Arc::new(AtomicUsize::new(0)),
            pinned_endpoint: None,
            sign_payload: settings.sign_payload,
            timeout: settings.timeout,
            scope: None,
        })
    }

    /// How many endpoints there are.
    pub fn endpoints(&self) -> usize {
        self.endpoints.len()
    }

    /// The same client, pinned to endpoint `index` (modulo their number).
    pub fn pinned(&self, index: usize) -> Self {
        Self { pinned_endpoint: Some(index % self.endpoints.len()), ..self.clone() }
    }

    /// Returns the next round-robin index for choosing an endpoint.
    pub fn next_endpoint_index(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Like [`S3::pinned`], but a client that is already pinned keeps its endpoint.
    pub fn preferring(&self, index: usize) -> Self {
        if self.pinned_endpoint.is_some() { self.clone() } else { self.pinned(index) }
    }

    /// The same client with another time limit for a request.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The client's bucket.
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// A key prefix that nothing else uses.
    pub(crate) fn new_prefix(&self, name: &str) -> String {
        format!(
            "{}{name}-{:x}/",
            self.scope.as_ref().map_or("", |scope| &scope.prefix),
            self.env.random_u64()
        )
    }

    /// The shortest of a few TCP handshakes with the endpoint.
    pub(crate) async fn round_trip(&self) -> Result<Duration, Error> {
        let mut shortest = Duration::MAX;
        for _ in 0..5 {
            let began = self.env.now();
            self.with_deadline(0, self.endpoint().dial()).await?;
            shortest = shortest.min(self.env.now().saturating_sub(began));
        }
        Ok(shortest)
    }

    fn endpoint(&self) -> Arc<Endpoint> {
        let index = self.pinned_endpoint.unwrap_or_else(|| self.next.fetch_add(1, Ordering::Relaxed));
        Arc::clone(&self.endpoints[index % self.endpoints.len()])
    }

    fn build(&self, endpoint: &Endpoint, call: Call) -> Result<Request<SendBody>, Error> {
        let (method, payload) = (call.method, call.payload.unwrap_or_else(Payload::empty));
        let payload_hash = if self.sign_payload || payload.is_empty() {
            payload.sha256()
        } else {
            UNSIGNED_PAYLOAD.to_owned()
        };
        let now = i64::try_from(self.env.wall_micros()).unwrap_or(i64::MAX);
        let date = amz_date(now)?;
        let path = match &call.key {
            _ if call.service => "/".to_owned(),
            None => format!("/{}", self.bucket),
            Some(key) => encode_path(&format!("/{}/{key}", self.bucket)),
        };
        let mut headers = call.headers;
        headers.push(pair("host", &endpoint.host));
        headers.push(pair("x-amz-date", &date));
        headers.push(pair("x-amz-content-sha256", &payload_hash));
        let signable = Signable {
            method: method.as_str(),
            path: &path,
            query: &call.query,
            headers: &headers,
            payload_hash: &payload_hash,
        };
        let authorization = authorization(&signable, &self.credentials, &date);
        let query = encode_query(&call.query);
        let uri = if query.is_empty() { path } else { format!("{path}?{query}") };
        let mut request =
            Request::builder().method(method.clone()).uri(uri).header("authorization", authorization);
        for (name, value) in headers {
            request = request.header(name, value.as_bytes());
        }
        if payload.is_empty() && (method == http::Method::PUT || method == http::Method::POST) {
            // hyper omits this header for an empty body, but S3 requires it.
            request = request.header("content-length", 0);
        }
        request.body(SendBody::new(payload, call.sent)).map_err(|error| Error::Request(error.to_string()))
    }

    /// Sends a request and waits for the response headers. A non-2xx response is read in full and returned as an error.
    async fn start(&self, call: Call) -> Result<PendingResponse, Error> {
        let permit = OptionFuture::from(self.scope.as_ref().map(|scope| scope.requests.acquire())).await;
        if matches!(permit, Some(Err(_))) {
            // An error would make the caller's loop spin.
            return std::future::pending().await;
        }
        let endpoint = self.endpoint();
        let is_head = call.method == http::Method::HEAD;
        let request = self.build(&endpoint, call)?;
        let (response, connection) = endpoint.send(request).await?;
        let status = response.status();
        let reply = PendingResponse { response, connection, endpoint };
        if status.is_success() {
            return Ok(reply);
        }
        let body = reply.collect().await?;
        let parsed = if is_head { None } else { xml::error_in(&body) };
        let (code, message) = parsed.map_or_else(
            || {
                let code = status.canonical_reason().unwrap_or("Unknown").replace(' ', "");
                (code, String::from_utf8_lossy(&body).chars().take(200).collect())
            },
            |error| (error.code, error.message),
        );
        Err(Error::Service { status: status.as_u16(), code, message })
    }

    /// Runs `work` under the request timeout, extended by one second per MiB of `bytes`.
    async fn with_deadline<T>(
        &self,
        bytes: u64,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let after = self.timeout + Duration::from_secs(bytes >> 20);
        let endpoint = || match self.pinned_endpoint {
            Some(index) => self.endpoints[index].url.clone(),
            None => self.endpoints.iter().map(|each| each.url.as_str()).collect::<Vec<_>>().join(" or "),
        };
        tokio::time::timeout(after, work)
            .await
            .unwrap_or_else(|_| Err(Error::TimedOut { endpoint: endpoint(), after }))
    }

    /// Sends a request, and reads the whole response into memory.
    async fn run(&self, call: Call) -> Result<(Response<()>, Bytes), Error> {
        let bytes = call.payload.as_ref().map_or(0, Payload::len);
        self.with_deadline(bytes, async {
            let reply = self.start(call).await?;
            let mut head = Response::new(());
            *head.status_mut() = reply.response.status();
            *head.headers_mut() = reply.response.headers().clone();
            let body = reply.collect().await?;
            if let Some(error) = xml::error_in(&body) {
                // S3 sends an error document with status 200 if an operation fails after the response has begun.
                return Err(Error::Service { status: 500, code: error.code, message: error.message });
            }
            Ok((head, body))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_use_the_sigv4_format() {
        assert_eq!(amz_date(1_369_353_600_000_000).unwrap(), "20130524T000000Z");
    }

    #[test]
    fn endpoints_that_cannot_work_are_refused() {
        let settings = |url: &str| Settings {
            endpoints: vec![url.into()],
            access_key: String::new(),
            secret_key: String::new(),
            region: String::new(),
            bucket: "b".into(),
            sign_payload: false,
            ca_file: None,
            timeout: Duration::from_secs(1),
        };
        for bad in ["127.0.0.1:3900", "ftp://host", "http://host/path", ""] {
            assert!(S3::new(Env::real(), &settings(bad)).is_err(), "{bad}");
        }
        for good in ["http://127.0.0.1:3900", "http://host/", "http://[::1]:80", "https://host"] {
            assert!(S3::new(Env::real(), &settings(good)).is_ok(), "{good}");
        }
    }
}
