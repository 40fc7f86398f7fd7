//! Opens and closes a gateway's HTTP ports.

use crate::admin::ActivityCounter;
use crate::admin::Announcer;
use crate::http::access_log::AccessLog;
use crate::http::attribution::Attribution;
use crate::http::observe::{Finished, Observer, Traffic};
use crate::http::server::{Handler, Server, ServerConfig};
use crate::http::tls::Tls;
use anyhow::Context as _;
use hayloft_common::config::{GatewayConfig, LimitsConfig};
use hayloft_common::env::Env;
use hayloft_common::network::Network;
use hayloft_common::process::open_file_limit;
use hayloft_common::telemetry::metric::{ApiMetrics, Metrics};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Requests on these ports do not count as client traffic, so they do not throttle background work.
const OPERATOR_PORTS: [&str; 2] = ["admin", "console"];

/// Records a port's requests in the metrics.
struct MetricsObserver(ApiMetrics, Arc<Traffic>, Arc<ActivityCounter>);

impl Observer for MetricsObserver {
    fn finished(&self, request: &Finished) {
        self.0.observe(request.endpoint, request.status, request.latency.as_secs_f64());
        self.0.observe_bytes(request.bytes_received, request.bytes_sent);
        if !OPERATOR_PORTS.contains(&request.api) {
            self.1.add(request);
        }
    }

    fn attribute(&self, request: &Finished, attribution: Attribution) {
        self.2.count(request, attribution);
    }
}

fn server_config(api: &'static str, limits: &LimitsConfig, proxies: &[Network]) -> ServerConfig {
    ServerConfig {
        max_connections: limits.max_connections,
        max_per_address: (limits.max_connections / 4).max(1),
        proxies: proxies.to_owned(),
        max_requests: limits.max_concurrent_requests,
        max_header_bytes: limits.max_header_size,
        header_timeout: limits.header_timeout,
        idle_timeout: limits.idle_timeout,
        stall_timeout: limits.body_timeout,
        ..ServerConfig::new(api)
    }
}

/// The ports of a gateway and what they need to stop.
pub(super) struct Ports {
    pub(super) env: Env,
    limits: LimitsConfig,
    proxies: Vec<Network>,
    shutdown_grace: Duration,
    pub(super) metrics: Arc<Metrics>,
    pub(super) traffic: Arc<Traffic>,
    pub(super) announcer: Arc<Announcer>,
    pub(super) access_log: Option<Arc<AccessLog>>,
    pub(super) is_draining: Arc<AtomicBool>,
    pub(super) stop: CancellationToken,
    running: TaskTracker,
    /// The admin port closes last, so that `/health/live` answers while requests finish.
    admin_stop: CancellationToken,
    admin_running: TaskTracker,
}

impl Ports {
    pub(super) fn new(
        config: &GatewayConfig,
        env: &Env,
        metrics: Arc<Metrics>,
        traffic: Arc<Traffic>,
        announcer: Arc<Announcer>,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            env: env.clone(),
            limits: config.limits.clone(),
            proxies: config.trusted_proxies(),
            shutdown_grace: config.shutdown_grace,
            metrics,
            traffic,
            announcer,
            access_log: open_access_log(config, env)?,
            is_draining: Arc::default(),
            stop: CancellationToken::new(),
            running: TaskTracker::new(),
            admin_stop: CancellationToken::new(),
            admin_running: TaskTracker::new(),
        })
    }

    pub(super) async fn open(
        &self,
        api: &'static str,
        addr: &str,
        tls: Option<Arc<Tls>>,
        handler: Arc<dyn Handler>,
        extra_connections: usize,
    ) -> anyhow::Result<String> {
        let metrics = ApiMetrics::new(&self.metrics, api)?;
        if !OPERATOR_PORTS.contains(&api) {
            self.announcer.add_traffic_source(metrics.clone());
        }
        let observer =
            Arc::new(MetricsObserver(metrics, self.traffic.clone(), self.announcer.activity.clone()));
        let mut config = server_config(api, &self.limits, &self.proxies);
        config.access_log.clone_from(&self.access_log);
        config.is_draining = self.is_draining.clone();
        config.shutdown_grace = self.shutdown_grace;
        // Clients must leave descriptors for the connections to storage nodes.
        config.max_connections = (config.max_connections + extra_connections).min(open_file_limit() / 8 * 7);
        // Raise the per-address limit too, because one application often holds many long polls.
        config.max_per_address += extra_connections;
        let server = Server::bind(self.env.clone(), addr, config, tls, handler, observer);
        let server =
            server.await.with_context(|| format!("cannot listen on {addr} ({api} api_bind_addr)"))?;
        let local = server.local_addr();
        let (stop, running) = if api == "admin" {
            (&self.admin_stop, &self.admin_running)
        } else {
            (&self.stop, &self.running)
        };
        self.env.spawn("http port", running.track_future(server.run(stop.clone())));
        Ok(local)
    }

    /// Returns when the running requests have finished, or the grace period has passed.
    pub(super) async fn close(&self) {
        let deadline = tokio::time::Instant::now() + self.shutdown_grace;
        self.stop.cancel();
        self.running.close();
        self.running.wait().await;
        self.admin_stop.cancel();
        self.admin_running.close();
        _ = tokio::time::timeout_at(deadline, self.admin_running.wait()).await;
    }
}

fn open_access_log(config: &GatewayConfig, env: &Env) -> anyhow::Result<Option<Arc<AccessLog>>> {
    let Some(path) = &config.access_log else { return Ok(None) };
    let log = AccessLog::start(env, path.clone());
    log.map(Some).with_context(|| format!("cannot write {} (access_log)", path.display()))
}
