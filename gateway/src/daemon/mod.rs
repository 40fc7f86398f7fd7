//! Builds a gateway from its parts, and stops them in reverse order. Only this file depends on all of them.
//!
//! [`start`] takes its environment from the caller, so that the simulator runs the same gateway on a simulated network and clock. [`run`] uses
//! the operating system's, and waits for the signal to stop.

mod gauges;
mod ports;

use self::ports::Ports;
use crate::admin::console::{AdminWithConsole, Console, Setup};
use crate::admin::health::Monitor;
use crate::admin::layout_changes::LayoutManager;
use crate::admin::minio::WithMinioPaths;
use crate::admin::{Access, Admin, Alerts, Announcer, BlockedChanges, Compliance, Domains, Replacements};
use crate::api::auth::{AuthConfig, PublicUrl};
use crate::api::k2v::K2vApi;
use crate::api::offline::Offline;
use crate::api::s3::unknown::UnknownNameHandler;
use crate::api::s3::{Polls, S3Api, S3Config};
use crate::api::sts::WithSts;
use crate::api::web::Web;
use crate::credentials::{self, Credentials};
use crate::data::Gateway;
use crate::data::store::cluster::ClusterStore;
use crate::data::store::reachable::ReachableStore;
use crate::http::acme::{Acme, AcmeError};
use crate::http::observe::Traffic;
use crate::http::tls::{Tls, TlsFiles};
use crate::jobs::certificates::ClusterCertificates;
use crate::jobs::delivery::{self, Delivery};
use crate::jobs::layout::LayoutDriver;
use crate::jobs::reseal::Resealer;
use crate::jobs::{event_log, lease, lifecycle, migration, snapshots};
use crate::limits::DomainConfig;
use crate::remote::s3_client::S3Connector;
use arc_swap::ArcSwap;
use hayloft_common::config::{GatewayConfig, Peer};
use hayloft_common::env::{Clock, Env, advise_on_tcp};
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, Parameters, StagedChanges, ZoneRedundancy};
use hayloft_common::limits::DEFAULT_PARTITION_BITS;
use hayloft_common::service;
use hayloft_common::stamp::HybridClock;
use hayloft_common::telemetry::metric::{IgnoredMetrics, Metrics, RpcMetrics};
use hayloft_common::worker;
use hayloft_proto::cluster::{Cluster, NoLayoutStore};
use hayloft_proto::limits::Limits;
use hayloft_proto::membership::Membership;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::handshake::hello::{Member, Role};
use hayloft_proto::transport::pool::Pool;
use hayloft_proto::transport::secure::Secure;
use hayloft_proto::transport::secure::tls::TlsSecure;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The poll interval for the certificate files.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(10);

/// A migration keeps a progress record for each gateway's name. Pools draw from this many names, because their host names never repeat.
const POOL_MIGRATION_SLOTS: u64 = 64;

/// The inputs of a gateway without its HTTP ports.
pub struct Parts {
    pub env: Env,
    pub secure: Arc<dyn Secure>,
    pub trust: Arc<Trust>,
    /// The gateway's own zone: replicas there are preferred.
    pub zone: Option<String>,
    pub mode: ConsistencyMode,
    pub storage_peers: Vec<Peer>,
    pub domain: DomainConfig,
    pub rpc: Limits,
}

/// A gateway without its ports.
pub struct Core {
    /// The environment, with the cluster's time as its wall clock.
    pub env: Env,
    pub gateway: Arc<Gateway>,
    pub membership: Arc<Membership>,
    pub resealer: Arc<Resealer>,
    pub offline: Arc<Offline>,
    /// The ports count their requests here, and background work yields to them.
    traffic: Arc<Traffic>,
}

/// How long a gateway that starts may wait for a layout and for the cluster's keys before it opens the S3 port.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the layers below the ports: transport, gossip, the data layer and the jobs that apply layout changes and re-encrypt
/// metadata rows (resealing).
pub fn start(parts: Parts) -> Core {
    start_with(parts, DEFAULT_PARTITION_BITS, with_cluster_time)
}

/// As [`start`], for the simulator. Its first layout has few partitions, and it keeps the host's clock, which tests the order of writes harder.
pub fn start_with(parts: Parts, partition_bits: u8, with_clock: fn(Env, Arc<Membership>) -> Env) -> Core {
    let Parts { env, secure, trust, zone, mode, storage_peers, domain, rpc } = parts;
    let member = Member::with_trust(trust, Role::Gateway);
    let pool = Arc::new(Pool::new(env.clone(), secure, member, rpc));
    let parameters =
        Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
    let empty = ActiveLayout::empty(parameters, partition_bits);
    let cluster = Cluster::new(env.clone(), pool, zone, mode, empty, Arc::new(NoLayoutStore));
    let membership = Membership::new(cluster.clone(), None, storage_peers, StagedChanges::default());
    membership.start();
    // Writes are ordered by the local clock, because the cluster's time can jump.
    let hybrid_clock = HybridClock::new(env.clone());
    env.spawn("usage report", hayloft_proto::membership::usage_report::run(cluster.clone()));
    let store = Arc::new(ClusterStore::new(cluster.clone(), &domain));
    let env = with_clock(env, membership.clone());
    let (planted_bugs, traffic) = (domain.planted, Arc::<Traffic>::default());
    let reachable = Arc::new(ReachableStore::new(cluster.clone(), store.clone()));
    let gateway = Gateway::with_clock(env.clone(), hybrid_clock, store, domain.clone());
    let offline_gateway = gateway.for_offline_reads(env.clone(), reachable, domain);
    let offline = Offline::new(cluster, gateway.clone(), offline_gateway);
    worker::start(&gateway, LayoutDriver::new(membership.clone(), planted_bugs));
    let resealer = Resealer::start(&gateway, membership.clone(), request_count(&traffic), planted_bugs);
    Core { env, gateway, membership, resealer, offline, traffic }
}

fn request_count(traffic: &Arc<Traffic>) -> lifecycle::RequestCount {
    let traffic = traffic.clone();
    Arc::new(move || traffic.requests.load(Ordering::Relaxed))
}

/// `env` with the wall clock that the storage nodes agree on.
pub fn with_cluster_time(env: Env, membership: Arc<Membership>) -> Env {
    Env { clock: Arc::new(ClusterClock { local: env.clock.clone(), membership }), ..env }
}

/// The cluster's time. A stateless gateway can run anywhere, so its clock is the most likely to be wrong. Signatures, expiry and
/// `Last-Modified` use the median of the storage nodes' clocks, or the local clock until one of them has responded.
struct ClusterClock {
    local: Arc<dyn Clock>,
    membership: Arc<Membership>,
}

impl Clock for ClusterClock {
    fn wall_micros(&self) -> u64 {
        let offset = self.membership.clock_offset_ms().saturating_mul(1000);
        self.local.wall_micros().saturating_add_signed(offset)
    }

    fn confirmed_wall_micros(&self) -> Option<u64> {
        Some(self.membership.confirmed_time_ms()?.saturating_mul(1000).min(self.wall_micros()))
    }

    fn is_disputed(&self) -> bool {
        self.membership.is_time_disputed()
    }

    fn monotonic(&self) -> Duration {
        self.local.monotonic()
    }
}

/// Runs a gateway until `stop`, and applies configuration reloads. The admin and console ports open at once; the client ports open
/// only when `release` completes.
pub async fn run(
    mut reloads: watch::Receiver<Arc<GatewayConfig>>,
    bandwidth_file: PathBuf,
    env: Env,
    release: impl Future<Output = ()>,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let config = reloads.borrow_and_update().clone();
    let config = &*config;
    advise_on_tcp(&*env.net);
    let Credentials { identity, trust, peers, zone } = Credentials::load(config, &env)?;
    let core = start(Parts {
        env: env.clone(),
        secure: Arc::new(TlsSecure::new(&identity)?),
        trust,
        zone: zone.clone(),
        mode: config.consistency_mode,
        storage_peers: peers,
        domain: config.into(),
        rpc: Limits::default(),
    });
    let metrics = Arc::new(Metrics::new(env!("CARGO_PKG_VERSION"))?);
    core.membership.cluster().observe(RpcMetrics::new(&metrics)?);
    let s3_addr = config.s3_api.api_bind_addr.clone();
    let announcer = Announcer::new(core.env.clone(), core.membership.clone(), zone, s3_addr);
    announcer.bandwidth.export(&metrics)?;
    announcer.bandwidth.follow(bandwidth_file).await;
    let ports = Ports::new(config, &env, metrics.clone(), core.traffic.clone(), announcer)?;
    let announcing = ports.stop.clone().run_until_cancelled_owned(ports.announcer.clone().run());
    env.spawn("announce the gateway", async move { _ = announcing.await });
    let counting = ports
        .stop
        .clone()
        .run_until_cancelled_owned(ports.announcer.activity.clone().run(core.gateway.clone()));
    env.spawn("count activity", async move { _ = counting.await });
    let mut acme = open_acme(config, &core).await?;
    let tls = load_tls(config, &env, &ports.stop).await?.or(acme.as_ref().map(Acme::tls));
    let secure = tls.is_some();
    if !secure {
        warn_of_plain_http(config);
    }
    let setup =
        s3_config(config, IgnoredMetrics::new(&metrics)?, Polls::new(core.env.clone(), ports.stop.clone()));
    let auth = setup.auth.clone();
    let s3 = core.offline.port(|gateway| {
        S3Api::new(gateway, core.env.clone(), setup.clone())
            .with_default_origins(&config.s3_api.cors_allow_origins)
    });
    let s3 = WithSts::new(s3, core.gateway.clone(), core.env.clone(), &auth);
    let monitor =
        Monitor::new(core.membership.clone(), core.gateway.clone(), tls.clone(), Some(core.resealer.clone()));
    monitor.watch_recovery_key(config.recovery_key_file.clone());
    monitor.watch_gateways(ports.announcer.clone());
    monitor.set_s3_gated(true);
    let root_domain = config.s3_api.root_domain.clone();
    let s3 = WithMinioPaths { s3, gateway: core.gateway.clone(), monitor: monitor.clone(), root_domain };
    let delivery = start_background_work(config, &core, &ports, monitor.clone());
    open_operator_ports(config, &core, &ports, tls.clone(), setup, monitor.clone(), reloads).await?;
    let released = async {
        release.await;
        monitor.set_s3_gated(false);
        ready_to_serve(&core).await;
        if let Some(acme) = &mut acme
            && let Err(error) = acme.load().await
        {
            tracing::warn!(%error, "cannot load the TLS certificate yet");
        }
    };
    let stop = async {
        tokio::select! { biased;
            () = stop => Ok(()),
            error = credentials::refused(&core.membership) => Err(error),
        }
    };
    tokio::pin!(stop);
    tokio::select! {
        biased;
        result = &mut stop => {
            ports.close().await;
            core.gateway.events.close(&core.gateway.items).await;
            return result;
        }
        () = released => {}
    }
    open_k2v_and_web(config, &core, &ports, tls.clone()).await?;
    let s3_addr =
        ports.open("s3", &config.s3_api.api_bind_addr, tls, Arc::new(s3), config.k2v_api.max_polls).await?;
    monitor.set_wants_traffic(true);
    tracing::info!(node = %identity.id(), addr = s3_addr, tls = secure, "gateway is up");
    if let Some(acme) = acme {
        env.spawn("acme", acme.run(ports.stop.clone()));
    }
    ports.announcer.announce_start().await;
    service::ready();
    start_watchdog(&env);
    let result = stop.await;
    monitor.set_wants_traffic(false);
    shut_down(&core, &ports, delivery, if result.is_ok() { config.shutdown_delay } else { Duration::ZERO })
        .await;
    result
}

/// Keeps serving for `delay`, so that load balancers see the failed readiness check before the ports close.
async fn shut_down(core: &Core, ports: &Ports, delivery: Delivery, delay: Duration) {
    tracing::info!(?delay, "stopping");
    service::stopping();
    ports.is_draining.store(true, Ordering::Relaxed);
    let drain = async {
        tokio::time::sleep(delay).await;
        ports.close().await;
        tokio::join!(ports.announcer.deregister(), ports.announcer.activity.report(&core.gateway));
    };
    let hand_over = async {
        delivery.stop().await;
        lease::release_all(&core.gateway).await;
    };
    tokio::join!(drain, hand_over);
    core.gateway.events.close(&core.gateway.items).await;
    if let Some(log) = &ports.access_log {
        log.flush().await;
    }
}

async fn open_acme(config: &GatewayConfig, core: &Core) -> Result<Option<Acme>, AcmeError> {
    let trust = core.membership.cluster().pool().trust();
    if trust.is_pool() {
        let store = ClusterCertificates::new(core.gateway.clone(), trust.clone(), &config.s3_api);
        Acme::open_shared(&core.env, &config.s3_api, Arc::new(store)).await
    } else {
        Acme::open(&core.env, &config.s3_api).await
    }
}

async fn open_k2v_and_web(
    config: &GatewayConfig,
    core: &Core,
    ports: &Ports,
    tls: Option<Arc<Tls>>,
) -> anyhow::Result<()> {
    let secure = tls.is_some();
    if let Some(addr) = &config.k2v_api.api_bind_addr {
        let k2v = Arc::new(k2v(config, core, &ports.stop));
        let addr = ports.open("k2v", addr, tls.clone(), k2v, config.k2v_api.max_polls).await?;
        tracing::info!(addr, tls = secure, "K2V port is open");
    }
    if let Some(addr) = &config.s3_web.bind_addr {
        let root_domain = &config.s3_web.root_domain;
        let web = core.offline.port(|gateway| Web {
            gateway,
            env: core.env.clone(),
            root_domain: root_domain.clone(),
        });
        let addr = ports.open("web", addr, tls.clone(), Arc::new(web), 0).await?;
        tracing::info!(addr, tls = secure, "website port is open");
    }
    Ok(())
}

fn start_watchdog(env: &Env) {
    if let Some(interval) = service::watchdog() {
        env.spawn("watchdog", async move {
            loop {
                service::ping_watchdog();
                tokio::time::sleep(interval).await;
            }
        });
    }
}

fn start_background_work(
    config: &GatewayConfig,
    core: &Core,
    ports: &Ports,
    monitor: Arc<Monitor>,
) -> Delivery {
    let (env, gateway, instance) = (&core.env, &core.gateway, instance_name(config));
    let flow = core.membership.cluster().pool().flow().clone();
    gateway.overlay.set_connector(Arc::new(S3Connector::new(env.clone()).limited_by(flow)));
    worker::start(gateway, lifecycle::LifecycleRules(request_count(&core.traffic)));
    worker::start(gateway, lifecycle::Converter::new(env, &request_count(&core.traffic)));
    worker::start(gateway, snapshots::ScheduledSnapshots);
    let slot = config.pool_secret().map(|_| format!("pool {}", env.random_u64() % POOL_MIGRATION_SLOTS));
    worker::start(gateway, migration::Migration::new(slot.as_ref().unwrap_or(&instance)));
    worker::start(gateway, event_log::EventLog);
    let options =
        delivery::Options { region: config.s3_api.s3_region.clone(), ..delivery::Options::default() };
    let delivery = delivery::start(gateway, options);
    let alerts =
        worker::run(gateway.clone(), Alerts::new(gateway.clone(), monitor, delivery.throttles(), instance));
    let stop = ports.stop.child_token();
    let (trust, running) = (core.membership.cluster().pool().trust().clone(), delivery.clone());
    let alerts = stop.clone().run_until_cancelled_owned(alerts);
    env.spawn("health alerts", async move { _ = alerts.await });
    // No worker of a removed gateway begins another step. Alerts and deliveries run for long within one, so they are cancelled.
    env.spawn("stop when removed", async move {
        trust.removed().await;
        tracing::warn!(
            "this gateway was removed from the cluster, so its background jobs and alerts have stopped"
        );
        stop.cancel();
        running.stop().await;
    });
    delivery
}

/// Identifies this gateway, across restarts.
fn instance_name(config: &GatewayConfig) -> String {
    let machine = rustix::system::uname();
    format!("{:?} {} {}", config.zone, machine.nodename().to_string_lossy(), config.s3_api.api_bind_addr)
}

/// Opens the admin and console ports, if configured. Their reloadable settings follow `reloads`.
async fn open_operator_ports(
    config: &GatewayConfig,
    core: &Core,
    ports: &Ports,
    tls: Option<Arc<Tls>>,
    s3: S3Config,
    monitor: Arc<Monitor>,
    mut reloads: watch::Receiver<Arc<GatewayConfig>>,
) -> anyhow::Result<()> {
    let (admin_addr, console_addr) = (&config.admin.api_bind_addr, &config.console.bind_addr);
    if admin_addr.is_none() && console_addr.is_none() {
        return Ok(());
    }
    let env = &ports.env;
    let admin = Arc::new(admin(config, core, ports, tls.clone(), monitor));
    env.spawn("health of the nodes", admin.clone().watch_nodes());
    worker::start(&core.gateway, Replacements(admin.clone()));
    worker::start(&core.gateway, BlockedChanges(admin.clone()));
    worker::start(&core.gateway, Compliance::new(admin.clone()));
    gauges::register(&ports.metrics, &admin, config)?;
    let console = Arc::new(Console::new(Setup {
        env: core.env.clone(),
        admin: admin.clone(),
        s3,
        k2v: k2v(config, core, &ports.stop),
        config,
        traffic: ports.traffic.clone(),
    }));
    if let Some(addr) = admin_addr {
        let handler = AdminWithConsole { admin: admin.clone(), console: console.clone() };
        let addr = ports.open("admin", addr, None, Arc::new(handler), 0).await?;
        tracing::info!(addr, "admin port is open, with the console");
    }
    if let Some(addr) = console_addr {
        let secure = tls.is_some();
        let addr = ports.open("console", addr, tls, console, 0).await?;
        tracing::info!(addr, tls = secure, "console port is open");
    }
    env.spawn("admin access", async move {
        while reloads.changed().await.is_ok() {
            let access = Access::from(&reloads.borrow_and_update().admin);
            admin.access.store(Arc::new(access));
        }
    });
    Ok(())
}

fn warn_of_plain_http(config: &GatewayConfig) {
    if config.trusted_proxies().is_empty() && !is_local(&config.s3_api.api_bind_addr) {
        tracing::warn!(
            addr = config.s3_api.api_bind_addr,
            "the S3 port has no TLS: its traffic is not encrypted. Set s3_api.acme_names or s3_api.tls_cert, or use a reverse proxy and list it in trusted_proxies"
        );
    }
}

/// Whether only this machine can connect.
fn is_local(addr: &str) -> bool {
    addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().to_canonical().is_loopback())
}

/// Waits for the layout and the keys, so that a gateway that has just started refuses no request for lack of them. The wait is
/// bounded, because a new cluster has no layout yet and its clients should get an error that says so.
async fn ready_to_serve(core: &Core) {
    let (cluster, deadline) = (core.membership.cluster(), tokio::time::Instant::now() + START_TIMEOUT);
    let mut epochs = cluster.epochs();
    if tokio::time::timeout_at(deadline, epochs.wait_for(|epoch| *epoch > 0)).await.is_err() {
        tracing::warn!(
            "no layout received from a storage node yet, so S3 requests are refused. Check `storage_peers`; on a new cluster, apply a layout"
        );
    } else if tokio::time::timeout_at(deadline, cluster.keys_received()).await.is_err() {
        tracing::warn!(
            "the cluster's encryption keys have not arrived yet, so S3 requests are refused. Run `hayloft encryption` to see what to do"
        );
    }
}

fn s3_config(config: &GatewayConfig, ignored: IgnoredMetrics, polls: Arc<Polls>) -> S3Config {
    let s3 = &config.s3_api;
    let auth = AuthConfig {
        version_2: s3.signature_version_2,
        root_domain: s3.root_domain.clone(),
        public: s3.public_url.as_deref().and_then(PublicUrl::parse),
        ..AuthConfig::new("s3", &s3.s3_region)
    };
    S3Config {
        auth,
        root_domain: s3.root_domain.clone(),
        unknown: UnknownNameHandler::new(s3.unknown, Some(ignored)),
        polls,
    }
}

fn k2v(config: &GatewayConfig, core: &Core, stop: &CancellationToken) -> K2vApi {
    let auth = AuthConfig::new("k2v", &config.s3_api.s3_region);
    K2vApi::new(core.gateway.clone(), core.env.clone(), auth, stop.clone())
}

async fn load_tls(
    config: &GatewayConfig,
    env: &Env,
    stop: &CancellationToken,
) -> anyhow::Result<Option<Arc<Tls>>> {
    let (Some(certificate), Some(key)) = (&config.s3_api.tls_cert, &config.s3_api.tls_key) else {
        return Ok(None);
    };
    let files = TlsFiles { certificate: certificate.clone(), key: key.clone() };
    let tls = Tls::load(env, files.clone()).await?;
    env.spawn("certificates", tls.clone().watch(env.clone(), files, CERTIFICATE_INTERVAL, stop.clone()));
    Ok(Some(tls))
}

fn admin(
    config: &GatewayConfig,
    core: &Core,
    ports: &Ports,
    tls: Option<Arc<Tls>>,
    monitor: Arc<Monitor>,
) -> Admin {
    Admin {
        gateway: core.gateway.clone(),
        membership: core.membership.clone(),
        layout: LayoutManager::new(ports.env.clone(), core.membership.clone()),
        metrics: ports.metrics.clone(),
        announcer: ports.announcer.clone(),
        region: config.s3_api.s3_region.clone(),
        access: ArcSwap::from_pointee((&config.admin).into()),
        monitor,
        tls,
        domains: Domains {
            s3: config.s3_api.root_domain.clone(),
            web: config.s3_web.root_domain.clone(),
            public_url: config.s3_api.public_url.clone(),
        },
    }
}
