//! Offline reads: without a quorum, a bucket that allows it is read from the reachable replicas (`deploy/docs/offline-reads.md`).
//!
//! Each port has a second handler for this, over a second [`Gateway`] with its own caches and a store that refuses every write. A
//! request is authenticated, authorized and answered entirely by one of the two, so stale records never reach the normal handler.

use futures::stream;
use hayloft_gateway_data::{Gateway, OfflineReads};
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo, ResponseFuture};
use hayloft_proto::cluster::Cluster;
use hayloft_proto::quorum::reachable::Outage;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Marks every response that may be out of date, errors included.
const STALE: &str = "x-hayloft-stale";
/// How long a quorum check is cached, and how often a waiting read repeats it.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A write is refused only if there is still no quorum after this long. The delay lets the gateway reconnect to a node that has just recovered.
const RECONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// A handler that can tell which bucket a request addresses.
pub trait BucketHandler: Handler {
    /// The name of the bucket that a request addresses.
    fn bucket_name(&self, request: &Parts) -> Option<String>;

    /// The response to a write that is refused for lack of a quorum. `None` if this port takes no writes.
    fn refuse_write(&self, request: &Parts, info: &RequestInfo) -> Option<Response<ResponseBody>>;
}

/// The offline-read state common to a gateway's ports.
pub struct Offline {
    cluster: Arc<Cluster>,
    normal: Arc<Gateway>,
    /// Reads from the reachable replicas.
    stale: Arc<Gateway>,
    /// The time and result of the last quorum check.
    last_check: Mutex<Option<(Duration, Outage)>>,
}

impl Offline {
    pub fn new(cluster: Arc<Cluster>, normal: Arc<Gateway>, stale: Arc<Gateway>) -> Arc<Self> {
        Arc::new(Self { cluster, normal, stale, last_check: Mutex::default() })
    }

    /// Builds a port's handler by calling `handler` for each of the two gateways.
    pub fn port<H>(self: &Arc<Self>, handler: impl Fn(Arc<Gateway>) -> H) -> WithOfflineReads<H> {
        let (normal, stale) = (handler(self.normal.clone()), handler(self.stale.clone()));
        WithOfflineReads { normal, stale, offline: self.clone() }
    }

    fn outage(&self) -> Outage {
        let (now, mut last_check) = (self.cluster.env().now(), self.last_check.lock());
        if let Some((_, outage)) = last_check.filter(|(at, _)| now.saturating_sub(*at) < CHECK_INTERVAL) {
            return outage;
        }
        let outage = Outage::of(&self.cluster);
        let was_unavailable =
            last_check.replace((now, outage)).is_some_and(|(_, before)| before.stops_some_reads());
        match (was_unavailable, outage.stops_some_reads()) {
            (false, true) => tracing::warn!(
                partitions = outage.without_read_quorum,
                "no read quorum is reachable; buckets with offline reads are served from the reachable replicas, and may be stale"
            ),
            (true, false) => tracing::info!("a read quorum is reachable again; offline reads have ended"),
            _ => {}
        }
        outage
    }

    async fn read_quorum_lost(&self) {
        while !self.outage().stops_some_reads() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn refuses_writes(&self, bucket: &str) -> bool {
        if !self.outage().stops_all_writes()
            || !matches!(self.stale.control.offline_reads(bucket).await, Ok(OfflineReads::On))
        {
            return false;
        }
        tokio::time::sleep(RECONNECT_TIMEOUT).await;
        self.outage().stops_all_writes()
    }
}

/// The handler of a port with offline reads.
pub struct WithOfflineReads<H> {
    normal: H,
    stale: H,
    offline: Arc<Offline>,
}

/// Whether a request waits for changes, which only a quorum can report.
fn awaits_changes(request: &Parts) -> bool {
    let listens = |query| Query::parse(query).is_ok_and(|query| query.has("events"));
    request.headers.contains_key("x-hayloft-wait") || request.uri.query().is_some_and(listens)
}

fn without_body(head: &Parts) -> Request<RequestBody> {
    let body: RequestBody = Box::pin(stream::empty());
    Request::from_parts(head.clone(), body)
}

impl<H: BucketHandler> WithOfflineReads<H> {
    /// Reads from a quorum if possible. A read in flight when the quorum is lost is restarted.
    async fn read(
        &self,
        bucket: String,
        head: Parts,
        body: RequestBody,
        info: RequestInfo,
    ) -> Response<ResponseBody> {
        let normal = self.normal.handle(Request::from_parts(head.clone(), body), info.clone());
        let failure = tokio::select! { biased;
            () = self.offline.read_quorum_lost() => None,
            response = normal => {
                if response.status() != StatusCode::SERVICE_UNAVAILABLE {
                    return response;
                }
                // Check the quorum afresh, because the cached result may predate the outage. Test the write quorum, because a
                // monotonic read also fails without one.
                if !Outage::of(&self.offline.cluster).stops_some_writes() {
                    return response;
                }
                Some(response)
            }
        };
        match self.read_stale(&bucket, &head, &info).await.or(failure) {
            Some(response) => response,
            None => self.normal.handle(without_body(&head), info).await,
        }
    }

    /// Serves the read from the reachable replicas. Returns `None` if the bucket is not known to have offline reads enabled.
    async fn read_stale(
        &self,
        bucket: &str,
        head: &Parts,
        info: &RequestInfo,
    ) -> Option<Response<ResponseBody>> {
        let setting = self.offline.stale.control.offline_reads(bucket).await;
        let setting =
            setting.inspect_err(|error| tracing::debug!(%error, "no offline read is possible")).ok()?;
        if setting == OfflineReads::Off {
            return None;
        }
        let mut response = self.stale.handle(without_body(head), info.clone()).await;
        // An unknown name may be an alias local to the access key, which only the handler can resolve. If the handler then refuses
        // the request, the bucket may not have offline reads enabled, so fall back to the normal path.
        let is_refused =
            [StatusCode::FORBIDDEN, StatusCode::SERVICE_UNAVAILABLE].contains(&response.status());
        if setting == OfflineReads::UnknownName && is_refused {
            return None;
        }
        response.headers_mut().insert(STALE, HeaderValue::from_static("true"));
        Some(response)
    }

    /// Handles a write. If no write quorum is reachable, the write is refused before its body is read. A write already in progress
    /// is left to its own timeouts, because it may survive a short interruption.
    async fn write(
        &self,
        bucket: String,
        head: Parts,
        body: RequestBody,
        info: RequestInfo,
    ) -> Response<ResponseBody> {
        if self.offline.refuses_writes(&bucket).await
            && let Some(refusal) = self.normal.refuse_write(&head, &info)
        {
            return refusal;
        }
        self.normal.handle(Request::from_parts(head, body), info).await
    }
}

impl<H: BucketHandler> Handler for WithOfflineReads<H> {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> ResponseFuture<'_> {
        let (head, body) = request.into_parts();
        let control = &self.offline.normal.control;
        let bucket = self.normal.bucket_name(&head);
        match bucket.filter(|name| !control.is_known_without_offline_reads(name)) {
            Some(bucket) if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(&head.method) => {
                Box::pin(self.write(bucket, head, body, info))
            }
            Some(bucket) if !awaits_changes(&head) => Box::pin(self.read(bucket, head, body, info)),
            _ => self.normal.handle(Request::from_parts(head, body), info),
        }
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, why: Refusal) -> Response<ResponseBody> {
        self.normal.refuse(request, info, why)
    }
}
