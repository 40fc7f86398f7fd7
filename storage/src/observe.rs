//! Serves the node's monitoring endpoints over HTTP: `/health` for supervisors and load balancers, `/metrics` for Prometheus, and `/status` for the
//! machine's owner.

use crate::hosting::status::ClusterState;
use crate::hosting::{Machine, cluster_state};
use crate::space::{disk_free, disk_size};
use crate::workers::Background;
use crate::workers::gc::tombstones;
use crate::workers::repair::resync;
use hayloft_common::config::StorageConfig;
use hayloft_common::guesses::GuessLimiter;
use hayloft_common::telemetry::metric::{
    BlockMetrics, BlockState, CommitMetrics, DiskMetrics, MetricError, Metrics, RpcMetrics, TableMetrics,
};
use hayloft_common::telemetry::worker::WorkerMetrics;
use hayloft_proto_rpc::message::space::SpaceReport;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch};

/// The state shared by the HTTP handlers.
pub struct Observer {
    background: Arc<Background>,
    machine: Arc<Machine>,
    metrics: Metrics,
    disks: DiskMetrics,
    tables: TableMetrics,
    workers: WorkerMetrics,
    blocks: BlockState,
    commits: CommitMetrics,
    guesses: GuessLimiter,
    config: watch::Receiver<Arc<StorageConfig>>,
}

/// The connection limit, which leaves file descriptors for the node's own work.
const MAX_CONNECTIONS: usize = 64;

/// Serves until the node's tasks end.
pub async fn serve(observer: Arc<Observer>, listener: Box<dyn hayloft_common::env::Listener>) {
    let env = observer.background.node.env.clone();
    let connection_limit = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(permit) = connection_limit.clone().acquire_owned().await else { return };
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => (accepted.stream, accepted.from),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the admin port");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            }
        };
        let observer = observer.clone();
        env.spawn("admin connection", async move {
            let _permit = permit;
            let service = hyper::service::service_fn(move |request| {
                let (observer, peer) = (observer.clone(), peer.clone());
                async move { Ok::<_, Infallible>(observer.respond(&request, &peer).await) }
            });
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(hyper_util::rt::TokioTimer::new())
                .header_read_timeout(std::time::Duration::from_secs(10));
            if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "admin connection ended");
            }
        });
    }
}

impl Observer {
    /// Registers the node's metrics. Access tokens are read from the latest value of `config`.
    pub(crate) fn new(
        background: Arc<Background>,
        machine: Arc<Machine>,
        config: watch::Receiver<Arc<StorageConfig>>,
    ) -> Result<Self, MetricError> {
        let metrics = Metrics::new(env!("CARGO_PKG_VERSION"))?;
        background.node.blocks.store.observe(BlockMetrics::new(&metrics)?);
        background.node.control.cluster.observe(RpcMetrics::new(&metrics)?);
        background.bandwidth.export(&metrics)?;
        Ok(Self {
            disks: DiskMetrics::new(&metrics)?,
            tables: TableMetrics::new(&metrics)?,
            workers: WorkerMetrics::new(&metrics)?,
            blocks: BlockState::new(&metrics)?,
            commits: CommitMetrics::new(&metrics)?,
            guesses: GuessLimiter::default(),
            metrics,
            background,
            machine,
            config,
        })
    }

    async fn respond(&self, request: &Request<Incoming>, peer: &str) -> Response<Full<Bytes>> {
        if request.method() != Method::GET {
            return text(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported\n".into());
        }
        match request.uri().path() {
            "/health" => self.health().await,
            "/metrics" | "/status" if !self.is_metrics_authorized(request, peer).await => {
                text(StatusCode::FORBIDDEN, "a metrics token is required\n".into())
            }
            "/metrics" => self.scrape().await,
            "/status" => self.status().await,
            _ => text(
                StatusCode::NOT_FOUND,
                "not found: this port serves only /health, /metrics and /status\n".into(),
            ),
        }
    }

    /// Returns 200 while the metadata engine and at least one data disk accept writes.
    ///
    /// The cluster state affects only the body, not the status code. Orchestrators route traffic only to ready nodes, and a node must be reachable
    /// by its peers to get a layout or to resynchronize.
    async fn health(&self) -> Response<Full<Bytes>> {
        if self.background.node.rows.engine.is_poisoned() {
            let reason = "the metadata engine failed and accepts no writes: restart the node\n";
            return text(StatusCode::SERVICE_UNAVAILABLE, reason.into());
        }
        match self.background.node.blocks.store.stats().await {
            Ok(disks) if disks.iter().any(|disk| disk.health.accepts_writes()) => {
                text(StatusCode::OK, format!("{}\n", health_line(cluster_state(&self.background))))
            }
            Ok(_) => text(StatusCode::SERVICE_UNAVAILABLE, "no data disk accepts new blocks\n".into()),
            Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
        }
    }

    async fn status(&self) -> Response<Full<Bytes>> {
        match self.machine.status(&self.background).await {
            Ok(status) => {
                let mut response = text(StatusCode::OK, serde_json::json!(status).to_string());
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
                response
            }
            Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
        }
    }

    /// Brings the gauges up to date and renders all metrics.
    async fn scrape(&self) -> Response<Full<Bytes>> {
        if let Ok(disks) = self.background.node.blocks.store.stats().await {
            let sum = |part: fn(&crate::blocks::DiskStats) -> u64| disks.iter().map(part).sum();
            let space = &self.machine.space_limit;
            let [free, size] = [space.free(), space.limit()].map(|bytes| bytes.unwrap_or(u64::MAX));
            self.disks.set("data", free.min(sum(disk_free)), size.min(sum(disk_size)));
            self.blocks.rc_size.set(i64::try_from(sum(|d| d.blocks)).unwrap_or(i64::MAX));
            self.blocks.live_bytes.set(gauge(sum(|d| d.live_bytes)));
            self.blocks.corruption_counter.set(sum(|d| d.corrupt));
        }
        if let Ok(disks) = self.machine.disks().await {
            self.disks.clear_disks();
            for (disk, detail) in &disks {
                self.disks.set_disk(
                    &disk.path,
                    disk.health.accepts_writes(),
                    disk_free(disk),
                    disk_size(disk),
                );
                self.disks.set_errors(&disk.path, detail.errors);
            }
        }
        if let Some((available, total)) = self.background.node.rows.metadata_space.available_and_total() {
            self.disks.set("metadata", available, total);
        }
        for space in self.background.node.rows.engine.stats().spaces {
            let entries = i64::try_from(space.entries).unwrap_or(i64::MAX);
            self.tables.size.with_label_values(&[space.space.name()]).set(entries);
        }
        if let Some(plane) = self.background.node.rows.started_plane() {
            let commits = plane.commit.stats();
            self.commits.writes.set(commits.jobs);
            self.commits.batches.set(commits.batches);
            self.commits.failed.set(commits.failed);
        }
        if let Ok(space) = self.machine.space().await {
            self.update_space_gauges(&space);
        }
        self.update_worker_gauges();
        self.update_recovery_gauges();
        match self.metrics.render() {
            Ok(metrics) => text(StatusCode::OK, metrics),
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    fn update_space_gauges(&self, space: &SpaceReport) {
        let gauges = &self.disks.space;
        for (kind, bytes) in space.account.parts() {
            gauges.account.with_label_values(&[kind]).set(gauge(bytes));
        }
        match space.forecast {
            Some(forecast) => gauges.full_in.with_label_values::<&str>(&[]).set(gauge(forecast.full_in_secs)),
            None => gauges.full_in.reset(),
        }
        gauges.regular_churn.with_label_values::<&str>(&[]).set(gauge(space.regular_churn_bytes));
    }

    /// Updates the gauges of background work.
    fn update_worker_gauges(&self) {
        let shares = self.background.share_stats();
        self.blocks.shares.fragments.set(gauge(shares.fragments));
        self.blocks.shares.fragment_bytes.set(gauge(shares.fragment_bytes));
        self.blocks.shares.trim_bytes.set(gauge(shares.trim_bytes));
        self.workers.update(&self.background.workers);
        let status = |name| self.background.workers.get(name).map(|slot| slot.report.status());
        if let Some(resync) = status(resync::NAME) {
            self.blocks.resync_counter.set(resync.items);
            self.blocks.resync_queue_length.set(gauge(resync.queue.unwrap_or(0)));
        }
        if let Some(queue) = status(tombstones::NAME).and_then(|status| status.queue) {
            self.tables.gc_queue_length.with_label_values(&["all"]).set(gauge(queue));
        }
        self.blocks.resync_errored_blocks.set(gauge(self.background.block_work.resync_error_count() as u64));
    }

    fn update_recovery_gauges(&self) {
        let (node, gauges) = (&self.background.node, &self.blocks.recovery);
        let status = self.background.recovery.readable_status();
        let summary = status.summary(node.env.wall_millis());
        let drops_all_blocks = status.is_frozen || node.control.cluster.layout().current.is_witness(node.id);
        gauges.enabled.set(status.is_enabled.into());
        gauges.points.set(gauge(status.points.len() as u64));
        gauges.oldest_age.set(summary.oldest_secs_ago.map_or(0, gauge));
        gauges.newest_age.set(summary.newest_secs_ago.map_or(0, gauge));
        gauges.retained_bytes.set(gauge(status.retained_bytes));
        gauges.recently_retained_bytes.set(if drops_all_blocks {
            0
        } else {
            gauge(summary.recently_retained_bytes)
        });
        gauges.mirror_bytes.set(gauge(status.mirror_bytes));
        gauges.mirror_lag.set(gauge(summary.mirror_lag_secs));
        gauges.mirror_failing_disks.set(gauge(status.errors.len() as u64));
    }

    async fn is_metrics_authorized(&self, request: &Request<Incoming>, peer: &str) -> bool {
        let config = self.config.borrow().clone();
        let Some(token) = config.admin.metrics_token() else { return !config.admin.metrics_require_token };
        let presented = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let presented = presented.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default();
        let is_correct = token.matches(presented);
        self.guesses
            .admit(&self.background.node.env, peer, "metrics token", is_correct.then_some(presented))
            .await
            .is_ok()
            && is_correct
    }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// A status line that starts with `healthy` only if the node is a working cluster member. It reveals no names, because `/health` is unauthenticated.
fn health_line(state: ClusterState) -> &'static str {
    match state {
        ClusterState::Removed => "removed: this machine was removed from the cluster.",
        ClusterState::New => {
            "alone: this node has no layout and no peers. Unless it is the first node, check bootstrap_peers and rpc_secret."
        }
        ClusterState::CutOff => "alone: this node cannot reach any other storage node. Its log says why.",
        ClusterState::Unassigned => {
            "unassigned: this node is connected, but has no role in a layout. See `hayloft layout assign`."
        }
        ClusterState::Full => {
            "full: this node uses all the space that its disks or its host offer. See `hayloft capacity`."
        }
        ClusterState::Refilling => {
            "refilling: this node is fetching its data from other nodes and does not count as a copy yet."
        }
        ClusterState::Unreachable => {
            "unreachable: this node reaches a peer that cannot reach it. Forward the RPC port, or correct rpc_public_addr."
        }
        ClusterState::Healthy => "healthy",
    }
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
