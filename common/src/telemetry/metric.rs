//! The Prometheus metrics registry of a daemon, and the definitions of most metrics. Sibling modules define the others.
//!
//! Names and labels match Garage's (`api_s3_…`, `block_…`, `rpc_…`, `table_…`, `cluster_…`), so that its dashboards keep working. A
//! metric that Garage prefixes with `garage_` is exported under both that prefix and `hayloft_`. Recording never fails and never blocks.

use super::feed::FeedMetrics;
use super::process;
use super::recovery::RecoveryMetrics;
use super::shares::{ClusterShareMetrics, NodeShareMetrics};
use super::space::SpaceMetrics;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{
    Encoder as _, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder,
};
use std::sync::Arc;

/// The media type of [`Metrics::render`].
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// The bucket bounds of all duration histograms, in seconds: from a cached read to a stuck WAN link.
pub(super) const SECONDS: [f64; 17] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0];

/// A metric could not be registered: two have the same name, or a name is malformed.
#[derive(Debug, thiserror::Error)]
#[error("a metric cannot be registered: {0}")]
pub struct MetricError(#[from] prometheus::Error);

/// Runs before each scrape to bring gauges up to date; must be quick and may not block.
type Sampler = Box<dyn Fn() + Send + Sync>;

/// One metric family.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Description {
    pub name: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    pub labels: Vec<String>,
    pub help: String,
}

impl Description {
    fn of(metric: &impl Collector) -> Vec<Self> {
        let families = metric.desc().into_iter().zip(metric.collect());
        families
            .map(|(description, family)| Self {
                name: description.fq_name.clone(),
                kind: format!("{:?}", family.get_field_type()).to_lowercase(),
                labels: description.variable_labels.clone(),
                help: description.help.clone(),
            })
            .collect()
    }
}

/// The registry of one node.
pub struct Metrics {
    registry: Registry,
    descriptions: Mutex<Vec<Description>>,
    samplers: Mutex<Vec<Arc<Sampler>>>,
}

impl Metrics {
    /// A new registry with only the build version and the process metrics.
    pub fn new(version: &str) -> Result<Self, MetricError> {
        let metrics =
            Self { registry: Registry::new(), descriptions: Mutex::default(), samplers: Mutex::default() };
        for name in ["hayloft_build_info", "garage_build_info"] {
            let info =
                metrics.int_gauges(name, "Always 1; the label is the version of this build", &["version"])?;
            info.with_label_values(&[version]).set(1);
        }
        metrics.sample_process()?;
        Ok(metrics)
    }

    /// Exports this process's resource usage under the standard Prometheus names.
    fn sample_process(&self) -> Result<(), MetricError> {
        let memory = self.int_gauge("process_resident_memory_bytes", "Resident memory in bytes")?;
        let files = self.int_gauge("process_open_fds", "Open file descriptors, including connections")?;
        self.on_scrape(move || {
            memory.set(process::resident().unwrap_or_default());
            files.set(process::open_files().unwrap_or_default());
        });
        Ok(())
    }

    /// Runs `sample` before each [`Metrics::render`].
    pub fn on_scrape(&self, sample: impl Fn() + Send + Sync + 'static) {
        self.samplers.lock().push(Arc::new(Box::new(sample)));
    }

    /// All metrics as text.
    pub fn render(&self) -> Result<String, MetricError> {
        // Run outside the lock: a sampler may add another.
        let samplers = self.samplers.lock().clone();
        for sample in samplers {
            sample();
        }
        let mut text = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut text)?;
        // The conversion loses nothing, because the encoder writes only text and labels are always UTF-8.
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// The families that were registered since the last call.
    pub(super) fn take_descriptions(&self) -> Vec<Description> {
        std::mem::take(&mut self.descriptions.lock())
    }

    fn add<C: Collector + Clone + 'static>(&self, metric: prometheus::Result<C>) -> Result<C, MetricError> {
        let metric = metric?;
        self.registry.register(Box::new(metric.clone()))?;
        self.descriptions.lock().extend(Description::of(&metric));
        Ok(metric)
    }

    pub(super) fn int_counter(&self, name: &str, help: &str) -> Result<IntCounter, MetricError> {
        self.add(IntCounter::new(name, help))
    }

    fn int_counters(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec, MetricError> {
        self.add(IntCounterVec::new(Opts::new(name, help), labels))
    }

    pub(super) fn int_gauge(&self, name: &str, help: &str) -> Result<IntGauge, MetricError> {
        self.add(IntGauge::new(name, help))
    }

    pub(super) fn int_gauges(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<IntGaugeVec, MetricError> {
        self.add(IntGaugeVec::new(Opts::new(name, help), labels))
    }

    fn duration_histogram(&self, name: &str, help: &str) -> Result<Histogram, MetricError> {
        let opts = HistogramOpts::new(name, help).buckets(SECONDS.to_vec());
        self.add(Histogram::with_opts(opts))
    }

    fn duration_histograms(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<HistogramVec, MetricError> {
        let opts = HistogramOpts::new(name, help).buckets(SECONDS.to_vec());
        self.add(HistogramVec::new(opts, labels))
    }
}

/// Requests of one HTTP interface: `api_s3_…`, `api_k2v_…`, `api_admin_…`.
#[derive(Clone)]
pub struct ApiMetrics {
    /// Requests, by `api_endpoint`.
    pub requests: IntCounterVec,
    /// Responses with status 400 or more, by `api_endpoint` and `status_code`.
    pub errors: IntCounterVec,
    /// Seconds to the end of the response headers, by `api_endpoint`.
    pub duration: HistogramVec,
    /// Bytes of bodies, by `direction`: `received`, `sent`.
    pub bytes: IntCounterVec,
}

impl ApiMetrics {
    /// Registers the metrics of the interface `api` (`s3`, `k2v`, `admin`).
    pub fn new(metrics: &Metrics, api: &str) -> Result<Self, MetricError> {
        let name = |what: &str| format!("api_{api}_{what}");
        let endpoint = &["api_endpoint"];
        Ok(Self {
            requests: metrics.int_counters(&name("request_counter"), "Requests received", endpoint)?,
            errors: metrics.int_counters(
                &name("error_counter"),
                "Requests answered with a status of 400 or more",
                &["api_endpoint", "status_code"],
            )?,
            duration: metrics.duration_histograms(
                &name("request_duration"),
                "Seconds until the response headers were sent",
                endpoint,
            )?,
            bytes: metrics.int_counters(
                &name("body_bytes_total"),
                "Bytes of request and response bodies",
                &["direction"],
            )?,
        })
    }

    /// Records the sizes of a request body and its response body.
    pub fn observe_bytes(&self, received: u64, sent: u64) {
        self.bytes.with_label_values(&["received"]).inc_by(received);
        self.bytes.with_label_values(&["sent"]).inc_by(sent);
    }

    /// Records one request that was answered with `status` after `seconds`.
    pub fn observe(&self, endpoint: &str, status: u16, seconds: f64) {
        self.requests.with_label_values(&[endpoint]).inc();
        self.duration.with_label_values(&[endpoint]).observe(seconds);
        if status >= 400 {
            self.errors.with_label_values(&[endpoint, &status.to_string()]).inc();
        }
    }
}

/// Calls between nodes: `rpc_…`. Labels: `from` and `to` (node ids), `rpc_endpoint` (our message names).
#[derive(Clone, Debug)]
pub struct RpcMetrics {
    requests: IntCounterVec,
    errors: IntCounterVec,
    timeouts: IntCounterVec,
    duration: HistogramVec,
}

/// Calls of one kind to one node.
#[derive(Clone, Debug)]
pub struct CallMetrics {
    /// Completed calls, including errors and timeouts.
    pub requests: IntCounter,
    /// Calls that failed with a transport error.
    pub errors: IntCounter,
    pub timeouts: IntCounter,
    /// Seconds from the call to its answer.
    pub duration: Histogram,
}

impl RpcMetrics {
    pub fn new(metrics: &Metrics) -> Result<Self, MetricError> {
        let labels = &["from", "to", "rpc_endpoint"];
        let counters = |name: &str, help: &str| metrics.int_counters(name, help, labels);
        Ok(Self {
            requests: counters("rpc_request_counter", "RPC calls to storage nodes")?,
            errors: counters("rpc_netapp_error_counter", "RPC calls that failed in transport")?,
            timeouts: counters("rpc_timeout_counter", "RPC calls that timed out")?,
            duration: metrics.duration_histograms(
                "rpc_duration",
                "Duration of RPC calls in seconds",
                labels,
            )?,
        })
    }

    pub fn of(&self, from: &str, to: &str, endpoint: &str) -> CallMetrics {
        let labels = &[from, to, endpoint];
        CallMetrics {
            requests: self.requests.with_label_values(labels),
            errors: self.errors.with_label_values(labels),
            timeouts: self.timeouts.with_label_values(labels),
            duration: self.duration.with_label_values(labels),
        }
    }
}

/// Blocks on a storage node's disks: `block_…`.
#[derive(Clone, Debug)]
pub struct BlockMetrics {
    pub bytes_read: IntCounter,
    pub bytes_written: IntCounter,
    pub read_duration: Histogram,
    pub write_duration: Histogram,
    pub delete_counter: IntCounter,
}

impl BlockMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        Ok(Self {
            bytes_read: m.int_counter("block_bytes_read", "Bytes of blocks read from disk")?,
            bytes_written: m.int_counter("block_bytes_written", "Bytes of blocks written to disk")?,
            read_duration: m.duration_histogram("block_read_duration", "Seconds to read a block")?,
            write_duration: m
                .duration_histogram("block_write_duration", "Seconds to write a block durably")?,
            delete_counter: m.int_counter("block_delete_counter", "Blocks deleted")?,
        })
    }
}

/// A counter that mirrors a value maintained elsewhere. It is updated before each scrape.
#[derive(Clone, Debug)]
pub struct MirroredCounter(pub(super) IntCounter);

impl MirroredCounter {
    pub fn set(&self, count: u64) {
        self.0.inc_by(count.saturating_sub(self.0.get()));
    }
}

/// The current state of a storage node's blocks: `block_…`.
#[derive(Clone, Debug)]
pub struct BlockState {
    /// Blocks in the index.
    pub rc_size: IntGauge,
    pub resync_queue_length: IntGauge,
    /// Blocks that could not be fetched. Operators should alert if it does not return to 0.
    pub resync_errored_blocks: IntGauge,
    pub resync_counter: MirroredCounter,
    /// Copies found damaged on disk.
    pub corruption_counter: MirroredCounter,
    pub live_bytes: IntGauge,
    pub shares: NodeShareMetrics,
    pub recovery: RecoveryMetrics,
}

impl BlockState {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let mirrored = |name: &str, help: &str| m.int_counter(name, help).map(MirroredCounter);
        Ok(Self {
            rc_size: m.int_gauge("block_rc_size", "Blocks stored on this node")?,
            resync_queue_length: m.int_gauge("block_resync_queue_length", "Blocks waiting for resync")?,
            resync_errored_blocks: m.int_gauge(
                "block_resync_errored_blocks",
                "Blocks that resync could not fetch; should return to 0",
            )?,
            resync_counter: mirrored("block_resync_counter", "Blocks checked by resync")?,
            corruption_counter: mirrored("block_corruption_counter", "Corrupt block copies found")?,
            live_bytes: m
                .int_gauge("hayloft_block_live_bytes", "Bytes of the blocks that this node serves")?,
            shares: NodeShareMetrics::new(|name, help| m.int_gauge(name, help))?,
            recovery: RecoveryMetrics::new(|name, help| m.int_gauge(name, help))?,
        })
    }
}

/// A gateway's block compression and buffering: `block_compression_level`, `block_ram_buffer_free_kb`.
#[derive(Clone)]
pub struct BlockBufferMetrics {
    /// The configured zstd level. It stays 0 if compression is off.
    pub compression_level: IntGauge,
    /// KiB of `block_ram_buffer_max` that are free.
    pub ram_buffer_free_kb: IntGauge,
}

impl BlockBufferMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        Ok(Self {
            compression_level: m.int_gauge("block_compression_level", "zstd level of new blocks")?,
            ram_buffer_free_kb: m
                .int_gauge("block_ram_buffer_free_kb", "Free KiB of `block_ram_buffer_max`")?,
        })
    }
}

/// Replicated tables on a storage node: `table_…`, by `table_name`.
#[derive(Clone)]
pub struct TableMetrics {
    pub size: IntGaugeVec,
    pub gc_queue_length: IntGaugeVec,
}

impl TableMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let gauges = |name: &str, help: &str| m.int_gauges(name, help, &["table_name"]);
        Ok(Self {
            size: gauges("table_size", "Rows in the table")?,
            gc_queue_length: gauges(
                "table_gc_todo_queue_length",
                "Tombstones waiting for garbage collection",
            )?,
        })
    }
}

/// The disks of a storage node. `hayloft_local_disk_…` and `garage_local_disk_…` are labelled by `volume` (`data` or `metadata`).
/// `hayloft_disk_…` describes each data disk, labelled by `path`.
#[derive(Clone)]
pub struct DiskMetrics {
    avail: [IntGaugeVec; 2],
    total: [IntGaugeVec; 2],
    /// 1 if the disk is in use and takes reads and writes.
    healthy: IntGaugeVec,
    disk_avail: IntGaugeVec,
    disk_total: IntGaugeVec,
    disk_errors: IntGaugeVec,
    pub space: SpaceMetrics,
}

impl DiskMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let volume = &["volume"];
        let by_path = |name: &str, help: &str| m.int_gauges(name, help, &["path"]);
        let avail = |name: &str| m.int_gauges(name, "Free bytes on the data or metadata volume", volume);
        let total = |name: &str| m.int_gauges(name, "Size of the data or metadata volume in bytes", volume);
        Ok(Self {
            avail: [avail("hayloft_local_disk_avail")?, avail("garage_local_disk_avail")?],
            total: [total("hayloft_local_disk_total")?, total("garage_local_disk_total")?],
            healthy: by_path("hayloft_disk_healthy", "1 if the data disk accepts reads and writes")?,
            disk_avail: by_path("hayloft_disk_avail_bytes", "Bytes free on the data disk")?,
            disk_total: by_path("hayloft_disk_total_bytes", "Size of the data disk in bytes")?,
            disk_errors: by_path(
                "hayloft_disk_errors",
                "Failed reads and writes and corrupt blocks of the data disk, also before restarts",
            )?,
            space: SpaceMetrics::new(|name, help, labels| m.int_gauges(name, help, labels))?,
        })
    }

    /// Removes the series of all data disks, so that a retired one does not stay.
    pub fn clear_disks(&self) {
        for gauges in [&self.healthy, &self.disk_avail, &self.disk_total, &self.disk_errors] {
            gauges.reset();
        }
    }

    pub fn set_errors(&self, path: &str, errors: u64) {
        self.disk_errors.with_label_values(&[path]).set(as_gauge(errors));
    }

    /// Sets the free and total bytes of `volume` (`data` or `metadata`).
    pub fn set(&self, volume: &str, avail: u64, total: u64) {
        for (gauges, value) in [(&self.avail, avail), (&self.total, total)] {
            for gauge in gauges {
                gauge.with_label_values(&[volume]).set(as_gauge(value));
            }
        }
    }

    /// Sets the state of the data disk at `path`.
    pub fn set_disk(&self, path: &str, healthy: bool, avail: u64, total: u64) {
        let values =
            [(&self.healthy, u64::from(healthy)), (&self.disk_avail, avail), (&self.disk_total, total)];
        for (gauges, value) in values {
            gauges.with_label_values(&[path]).set(as_gauge(value));
        }
    }
}

/// The cluster as this gateway sees it: `cluster_…`, `hayloft_replication_factor` and `garage_replication_factor`.
#[derive(Clone)]
pub struct ClusterMetrics {
    /// 1 if every copy is serving and there is no problem.
    pub healthy: IntGauge,
    /// 1 if `hayloft health --strict` would fail.
    pub needs_attention: IntGauge,
    /// 1 if every partition has a quorum.
    pub available: IntGauge,
    pub connected_nodes: IntGauge,
    pub known_nodes: IntGauge,
    pub storage_nodes: IntGauge,
    pub storage_nodes_ok: IntGauge,
    pub partitions: IntGauge,
    pub partitions_quorum: IntGauge,
    pub partitions_all_ok: IntGauge,
    /// 1 if connected; by `id`, `role_capacity`, `role_gateway`, `role_zone`.
    pub layout_node_connected: IntGaugeVec,
    /// Seconds since the node was last seen. Has the same labels as `layout_node_connected`.
    pub layout_node_disconnected_time: GaugeVec,
    /// The lowest number of complete, serving copies of any partition.
    pub copies: IntGauge,
    pub zone_failures_tolerated: IntGauge,
    pub free_bytes: IntGauge,
    pub capacity_bytes: IntGauge,
    /// A vector without labels, so that the series is absent until the buckets have been counted.
    pub stored_bytes: IntGaugeVec,
    pub locked_bytes: IntGaugeVec,
    pub upload_bytes: IntGaugeVec,
    pub refilling_nodes: IntGauge,
    pub failed_links: IntGauge,
    pub key_generation: IntGauge,
    pub oldest_key_generation: IntGauge,
    pub feeds: FeedMetrics,
    pub shares: ClusterShareMetrics,
    rejected_rows: IntCounterVec,
    replication_factor: [IntGauge; 2],
}

impl ClusterMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let node = &["id", "role_capacity", "role_gateway", "role_zone"];
        let factor = |name: &str| m.int_gauge(name, "Replication factor of the layout");
        let disconnected = Opts::new(
            "cluster_layout_node_disconnected_time",
            "Seconds since a disconnected node was last seen",
        );
        Ok(Self {
            healthy: m.int_gauge("cluster_healthy", "1 if every copy is serving and there is no problem")?,
            needs_attention: m.int_gauge("hayloft_cluster_needs_attention", "1 if `hayloft health --strict` would fail")?,
            available: m.int_gauge("cluster_available", "1 if every partition has a quorum")?,
            connected_nodes: m.int_gauge("cluster_connected_nodes", "Nodes connected to this gateway")?,
            known_nodes: m.int_gauge("cluster_known_nodes", "Nodes known to this gateway")?,
            storage_nodes: m.int_gauge("cluster_storage_nodes", "Storage nodes of the layout")?,
            storage_nodes_ok: m.int_gauge("cluster_storage_nodes_ok", "Storage nodes that are up")?,
            partitions: m.int_gauge("cluster_partitions", "Number of partitions")?,
            partitions_quorum: m.int_gauge("cluster_partitions_quorum", "Partitions with a quorum")?,
            partitions_all_ok: m
                .int_gauge("cluster_partitions_all_ok", "Partitions with every copy serving")?,
            layout_node_connected: m.int_gauges(
                "cluster_layout_node_connected",
                "1 if the node is connected",
                node,
            )?,
            layout_node_disconnected_time: m.add(GaugeVec::new(disconnected, node))?,
            copies: m
                .int_gauge("hayloft_cluster_copies", "Serving copies of the partition with the fewest")?,
            zone_failures_tolerated: m.int_gauge(
                "hayloft_cluster_zone_failures_tolerated",
                "More zones that can fail without failed requests",
            )?,
            free_bytes: m.int_gauge("hayloft_cluster_free_bytes", "Usable free bytes under the layout")?,
            capacity_bytes: m.int_gauge("hayloft_cluster_capacity_bytes", "Usable bytes under the layout")?,
            locked_bytes: m.int_gauges("hayloft_cluster_locked_bytes", "The part of the stored bytes under retention or a legal hold", &[])?,
            upload_bytes: m.int_gauges("hayloft_cluster_upload_bytes", "Bytes of unfinished multipart uploads", &[])?,
            stored_bytes: m.int_gauges(
                "hayloft_cluster_stored_bytes",
                "Bytes of all objects; counted at most once a minute, and only while scraped",
                &[],
            )?,
            refilling_nodes: m
                .int_gauge("hayloft_cluster_refilling_nodes", "Storage nodes being refilled")?,
            failed_links: m.int_gauge("hayloft_cluster_failed_links", "Connections that cannot be opened")?,
            key_generation: m.int_gauge("hayloft_encryption_generation", "The key generation of new data; 0 without encryption")?,
            oldest_key_generation: m.int_gauge(
                "hayloft_encryption_oldest_generation",
                "The oldest key generation that is accepted; below the newest during a conversion or rotation",
            )?,
            feeds: FeedMetrics::new(|name, help, labels| m.int_gauges(name, help, labels))?,
            shares: ClusterShareMetrics::new(|name, help| m.int_gauge(name, help))?,
            rejected_rows: m.int_counters("hayloft_rejected_rows_total", "Rows from a storage node that failed authentication", &["id"])?,
            replication_factor: [factor("hayloft_replication_factor")?, factor("garage_replication_factor")?],
        })
    }

    /// The counter of one node's rejected rows.
    pub fn rejected_rows(&self, node: &str) -> MirroredCounter {
        MirroredCounter(self.rejected_rows.with_label_values(&[node]))
    }

    pub fn set_replication_factor(&self, factor: usize) {
        for gauge in &self.replication_factor {
            gauge.set(factor as i64);
        }
    }
}

/// A gauge of a peer's smoothed round trip: `hayloft_peer_rtt_seconds`, by `to`.
pub fn peer_rtt(m: &Metrics) -> Result<GaugeVec, MetricError> {
    let opts = Opts::new("hayloft_peer_rtt_seconds", "Smoothed round-trip time to a node");
    m.add(GaugeVec::new(opts, &["to"]))
}

/// Group commits of a storage node: `hayloft_commit_…`.
#[derive(Clone, Debug)]
pub struct CommitMetrics {
    /// Completed writes, including failed ones.
    pub writes: MirroredCounter,
    /// Batches written. The ratio of writes to batches shows the gain from group commit.
    pub batches: MirroredCounter,
    pub failed: MirroredCounter,
}

impl CommitMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let mirrored = |name: &str, help: &str| m.int_counter(name, help).map(MirroredCounter);
        Ok(Self {
            writes: mirrored("hayloft_commit_writes_total", "Metadata writes")?,
            batches: mirrored("hayloft_commit_batches_total", "Group commits of metadata writes")?,
            failed: mirrored("hayloft_commit_failed_total", "Metadata writes that failed")?,
        })
    }
}

/// Unrecognized headers and query parameters from clients, by `name`.
#[derive(Clone, Debug)]
pub struct IgnoredMetrics {
    pub ignored: IntCounterVec,
}

impl IgnoredMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let help = "Unknown headers and query parameters of S3 requests that were ignored";
        Ok(Self { ignored: m.int_counters("hayloft_s3_ignored_total", help, &["name"])? })
    }
}

/// The expiry of the client-facing TLS certificate, as Unix time: `hayloft_certificate_end_seconds`.
pub fn certificate_expiry(m: &Metrics) -> Result<IntGauge, MetricError> {
    m.int_gauge(
        "hayloft_certificate_end_seconds",
        "Expiry of the TLS certificate as a Unix time; absent without TLS",
    )
}

/// The gauge of pending K2V long polls, `hayloft_k2v_waiting_polls`. A gateway rejects polls beyond `max_polls`.
pub fn waiting_polls(m: &Metrics) -> Result<IntGauge, MetricError> {
    m.int_gauge("hayloft_k2v_waiting_polls", "K2V polls waiting for a change")
}

fn as_gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
