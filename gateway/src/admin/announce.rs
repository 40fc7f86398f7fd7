//! Announces this gateway and its traffic to the storage nodes, and reads what the other gateways announced.
//!
//! Traffic is sampled from the request metrics, so requests do no extra work for it. Nothing here touches a disk.

use futures::future::join_all;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::telemetry::metric::ApiMetrics;
use hayloft_common::telemetry::totals::RequestTotals;
use hayloft_proto::bandwidth::Bandwidth;
use hayloft_proto::body::Body;
use hayloft_proto::gateways::{Directory, GatewayKey, STEP, merge_samples};
use hayloft_proto::membership::Membership;
use hayloft_proto::message::membership::{
    AnnounceGateway, GatewayInfo, GatewayRecord, ListGateways, TrafficSamples,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Between two announcements. It divides [`STEP`], so that each falls into one sample.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// For one call to a node.
pub(super) const DEADLINE: Duration = Duration::from_secs(2);
/// Samples in an announcement: the current one, and the previous one in case an announcement was lost.
const ANNOUNCED_SAMPLES: u64 = 2;
/// Nodes whose directories are read. All have the same entries, except after a restart or a network failure.
const NODES_READ: usize = 3;

/// See the module's head.
pub struct Announcer {
    /// With the cluster's time, so that the samples of all gateways align.
    env: Env,
    membership: Arc<Membership>,
    info: GatewayInfo,
    sources: Mutex<Vec<ApiMetrics>>,
    /// This gateway's own announcements, for when no node has them.
    own: Directory,
    pub bandwidth: Arc<Bandwidth>,
}

/// The gateways that are known, each once.
pub(super) struct Gateways {
    pub(super) records: Vec<GatewayRecord>,
    /// False if no storage node answered, so that only this gateway is listed.
    pub(super) is_cluster_wide: bool,
}

/// The number of the sample that covers a time.
pub(super) fn step_at(wall_ms: u64) -> u64 {
    wall_ms / STEP.as_millis() as u64
}

impl Announcer {
    /// `address` is that of the S3 port.
    pub fn new(env: Env, membership: Arc<Membership>, zone: Option<String>, address: String) -> Arc<Self> {
        let info = GatewayInfo {
            id: membership.cluster().pool().local_id(),
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            zone,
            address,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let own = Directory::default();
        own.record(
            AnnounceGateway { info: info.clone(), traffic: TrafficSamples::new(), bandwidth: None },
            env.now(),
        );
        let bandwidth = Bandwidth::new(membership.cluster().clone());
        Arc::new(Self { env, membership, info, sources: Mutex::default(), own, bandwidth })
    }

    /// Counts the requests of a port as traffic.
    pub fn count(&self, port: ApiMetrics) {
        self.sources.lock().push(port);
    }

    /// Runs for as long as the gateway does.
    pub async fn run(self: Arc<Self>) {
        let interval_ms = INTERVAL.as_millis() as u64;
        let (mut before, mut traffic) = (RequestTotals::default(), TrafficSamples::new());
        loop {
            tokio::time::sleep(Duration::from_millis(interval_ms - self.env.wall_millis() % interval_ms))
                .await;
            // The middle of the past interval, so that a timer that fires slightly early or late picks the same sample.
            let step = step_at(self.env.wall_millis().saturating_sub(interval_ms / 2));
            let totals = self
                .sources
                .lock()
                .iter()
                .fold(RequestTotals::default(), |sum, port| sum.plus(&port.totals()));
            let sample = traffic.entry(step).or_default();
            *sample = sample.plus(&totals.minus(&before));
            before = totals;
            traffic.retain(|other, _| other.abs_diff(step) < ANNOUNCED_SAMPLES);
            let bandwidth = Some(self.bandwidth.report());
            self.announce(AnnounceGateway { info: self.info.clone(), traffic: traffic.clone(), bandwidth })
                .await;
        }
    }

    async fn announce(&self, announcement: AnnounceGateway) {
        let cluster = self.membership.cluster();
        let nodes = self.connected_nodes().into_iter();
        let calls = nodes.map(|node| cluster.call(node, &announcement, Body::empty(), DEADLINE));
        self.own.record(announcement.clone(), self.env.now());
        // Failures are expected: nodes before 0.3 do not know the message, and the health model reports those that are down.
        join_all(calls).await;
    }

    /// The nearest first.
    fn connected_nodes(&self) -> Vec<NodeId> {
        let pool = self.membership.cluster().pool();
        let peers = self.membership.peers().into_iter().map(|peer| (peer.id, pool.peer_stats(peer.id)));
        let mut nodes: Vec<_> = peers.filter(|(_, stats)| stats.connected).collect();
        nodes.sort_by_key(|(_, stats)| stats.srtt.unwrap_or(Duration::MAX));
        nodes.into_iter().map(|(id, _)| id).collect()
    }

    pub(super) fn id(&self) -> NodeId {
        self.info.id
    }

    pub(super) fn wall_millis(&self) -> u64 {
        self.env.wall_millis()
    }

    pub(super) async fn gateways(&self, with_traffic: bool) -> Gateways {
        let (cluster, request) = (self.membership.cluster(), ListGateways { with_traffic });
        let mut answers = Vec::new();
        for nodes in self.connected_nodes().chunks(NODES_READ) {
            let calls = nodes.iter().map(|node| cluster.call(*node, &request, Body::empty(), DEADLINE));
            answers.extend(join_all(calls).await.into_iter().flatten().map(|(records, _)| records));
            if !answers.is_empty() {
                break;
            }
        }
        let is_cluster_wide = !answers.is_empty();
        let own = self.own.list(with_traffic, self.env.now());
        let own = own.into_iter().map(|record| GatewayRecord { silent_secs: 0, ..record });
        Gateways { records: merge(own.chain(answers.into_iter().flatten())), is_cluster_wide }
    }
}

/// One record for each gateway, with the freshest description and the samples of all.
fn merge(records: impl Iterator<Item = GatewayRecord>) -> Vec<GatewayRecord> {
    let mut merged: BTreeMap<GatewayKey, GatewayRecord> = BTreeMap::new();
    for record in records {
        let Some(known) = merged.get_mut(&record.info.key()) else {
            merged.insert(record.info.key(), record);
            continue;
        };
        merge_samples(&mut known.traffic, record.traffic);
        // A node of release 0.3 drops the report.
        known.bandwidth = known.bandwidth.or(record.bandwidth);
        if record.silent_secs < known.silent_secs {
            known.bandwidth = record.bandwidth.or(known.bandwidth);
            (known.info, known.silent_secs) = (record.info, record.silent_secs);
        }
    }
    merged.into_values().collect()
}
