//! Announces this gateway and its traffic to the storage nodes, and reads what the other gateways announced.
//!
//! Traffic is sampled from the request metrics, so requests do no extra work for it. Nothing here touches a disk.
//!
//! An idle gateway sends every announcement to its nearest node, and updates the other nodes less often.

use crate::activity_counter::ActivityCounter;
use futures::future::join_all;
use hayloft_common::boxed;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::telemetry::metric::ApiMetrics;
use hayloft_common::telemetry::totals::RequestTotals;
use hayloft_proto::membership::Membership;
use hayloft_proto::membership::bandwidth::Bandwidth;
use hayloft_proto::membership::gateways::{Directory, GatewayKey, RETENTION, STEP, merge_samples};
use hayloft_proto::message::membership::{
    AnnounceGateway, DeregisterGateway, GatewayInfo, GatewayRecord, ListGateways, TrafficSamples,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The announcement interval. It divides the sample length [`STEP`], so that each announcement falls into one sample.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// A gateway that has missed four announcements is down.
pub(super) const DOWN_AFTER_SECS: u64 = 4 * INTERVAL.as_secs();
/// The interval at which an idle gateway announces itself to all nodes, in a cluster of at most [`READ_FAN_OUT`] nodes. It can be long
/// because readers then query every node, including the nearest one, which is up to date.
const IDLE_INTERVAL: Duration = Duration::from_mins(2);
/// The idle interval in a larger cluster, where every node's entry must be refreshed before the gateway counts as down.
const IDLE_INTERVAL_LARGE: Duration = Duration::from_secs(15);
/// The timeout of one call to a node.
pub(super) const DEADLINE: Duration = Duration::from_secs(2);
/// Samples in an announcement: the current one, and the previous one in case an announcement was lost.
const ANNOUNCED_SAMPLES: u64 = 2;
/// How many nodes are queried for their gateway lists. The lists are identical, except after a restart or a network failure.
const READ_FAN_OUT: usize = 3;

pub struct Announcer {
    /// Uses the cluster's time, so that the samples of all gateways align.
    env: Env,
    membership: Arc<Membership>,
    info: GatewayInfo,
    sources: Mutex<Vec<ApiMetrics>>,
    /// A local copy of this gateway's announcements, so that it is listed even if no storage node responds.
    own: Directory,
    pub bandwidth: Arc<Bandwidth>,
    pub activity: Arc<ActivityCounter>,
}

/// The known gateways, deduplicated.
pub(super) struct Gateways {
    pub(super) records: Vec<GatewayRecord>,
    /// False if no storage node answered, so that only this gateway is listed.
    pub(super) is_cluster_wide: bool,
}

impl Gateways {
    pub(super) fn running(self) -> impl Iterator<Item = GatewayInfo> {
        self.records
            .into_iter()
            .filter(|record| record.silent_secs < DOWN_AFTER_SECS)
            .map(|record| record.info)
    }
}

/// The latest announcement to all nodes.
#[derive(Default)]
struct LastBroadcast {
    /// The nodes that accepted it.
    nodes: BTreeSet<NodeId>,
    /// The number of announcement intervals since the broadcast.
    rounds_ago: u32,
    zone: Option<String>,
}

/// The index of the traffic sample whose interval contains `wall_ms`.
pub(super) fn step_at(wall_ms: u64) -> u64 {
    wall_ms / STEP.as_millis() as u64
}

impl Announcer {
    /// `address` is the gateway's S3 address.
    pub fn new(env: Env, membership: Arc<Membership>, zone: Option<String>, address: String) -> Arc<Self> {
        let is_pool = membership.cluster().pool().trust().is_pool();
        let start_peers = membership.bootstrap_peers().iter().filter(|_| is_pool);
        let info = GatewayInfo {
            start_peers: start_peers.map(|peer| peer.addr.clone()).collect(),
            id: membership.cluster().pool().local_id(),
            hostname: hayloft_common::process::host_name(),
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
        let activity = ActivityCounter::new(env.clone(), membership.clone());
        Arc::new(Self { env, membership, info, sources: Mutex::default(), own, bandwidth, activity })
    }

    /// Adds a listener's request metrics to the announced traffic.
    pub fn add_traffic_source(&self, metrics: ApiMetrics) {
        self.sources.lock().push(metrics);
    }

    /// Sends the first announcement before the gateway reports that it is ready, so that other gateways do not list it as down.
    pub async fn announce_start(&self) {
        self.announce(TrafficSamples::new(), &mut LastBroadcast::default()).await;
    }

    /// Takes this gateway off the nodes' lists. [`Announcer::run`] must have ended. A node that misses this sees the gateway go silent.
    pub async fn deregister(&self) {
        let (cluster, request) = (self.membership.cluster(), DeregisterGateway { info: self.info.clone() });
        join_all(
            self.membership
                .connected_nodes()
                .into_iter()
                .map(|node| cluster.request(node, &request, DEADLINE)),
        )
        .await;
    }

    /// Samples the traffic and announces it periodically. Never returns.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let interval_ms = INTERVAL.as_millis() as u64;
        let (mut previous_totals, mut traffic) = (RequestTotals::default(), TrafficSamples::new());
        let mut last_broadcast = LastBroadcast::default();
        loop {
            tokio::time::sleep(Duration::from_millis(interval_ms - self.env.wall_millis() % interval_ms))
                .await;
            // Use the middle of the past interval, so that a timer that fires slightly early or late picks the same sample.
            let step = step_at(self.env.wall_millis().saturating_sub(interval_ms / 2));
            let cache = self.membership.cluster().pool().cache().totals();
            let totals = self
                .sources
                .lock()
                .iter()
                .fold(RequestTotals { cache, ..RequestTotals::default() }, |sum, metrics| {
                    sum.plus(&metrics.totals())
                });
            let sample = traffic.entry(step).or_default();
            *sample = sample.plus(&totals.minus(&previous_totals));
            previous_totals = totals;
            traffic.retain(|other, _| other.abs_diff(step) < ANNOUNCED_SAMPLES);
            self.announce(traffic.clone(), &mut last_broadcast).await;
        }
    }

    async fn announce(&self, traffic: TrafficSamples, last_broadcast: &mut LastBroadcast) {
        let bandwidth = Some(self.bandwidth.report());
        let zone = self.info.zone.clone().or_else(|| self.membership.cluster().update_zones());
        let announcement = &AnnounceGateway {
            info: GatewayInfo { zone: zone.clone(), ..self.info.clone() },
            traffic,
            bandwidth,
        };
        self.own.record(announcement.clone(), self.env.now());
        let nodes = self.membership.connected_nodes();
        let is_small = self.membership.peers().len() <= READ_FAN_OUT;
        last_broadcast.rounds_ago += 1;
        let is_idle = announcement
            .traffic
            .values()
            .all(|sample| sample.requests == 0 && sample.sent_bytes == 0 && sample.received_bytes == 0)
            && zone == last_broadcast.zone
            && !self.is_outside_roster()
            && INTERVAL * last_broadcast.rounds_ago
                < if is_small { IDLE_INTERVAL } else { IDLE_INTERVAL_LARGE }
            && nodes.iter().all(|node| last_broadcast.nodes.contains(node));
        if is_idle
            && let Some(nearest) = nodes.first()
            && self.send(*nearest, announcement).await
        {
            return;
        }
        let accepted = join_all(nodes.iter().map(|node| self.send(*node, announcement))).await;
        let nodes = nodes.into_iter().zip(accepted).filter_map(|(node, accepted)| accepted.then_some(node));
        *last_broadcast = LastBroadcast { nodes: nodes.collect(), rounds_ago: 0, zone };
    }

    /// Whether this gateway is missing from the roster (the signed membership list), and so still needs the cluster secret. Such a gateway
    /// always announces to all nodes, so that the other gateways see it and refuse to retire the secret.
    fn is_outside_roster(&self) -> bool {
        let roster = self.membership.cluster().pool().trust().roster();
        roster.is_some_and(|roster| roster.member(self.info.id).is_none())
    }

    /// Returns whether the node accepted the announcement. Failures are not logged, because nodes
    /// that are down are already reported as a health problem.
    async fn send(&self, node: NodeId, announcement: &AnnounceGateway) -> bool {
        self.membership.cluster().request(node, announcement, DEADLINE).await.is_ok()
    }

    pub(super) fn id(&self) -> NodeId {
        self.info.id
    }

    pub(super) fn is_self(&self, info: &GatewayInfo) -> bool {
        self.info.is_same_process(info)
    }

    pub(super) fn wall_millis(&self) -> u64 {
        self.env.wall_millis()
    }

    /// Gateways that are not expected back are included only `with_traffic`.
    pub(super) async fn gateways(&self, with_traffic: bool) -> Gateways {
        let (cluster, request) = (self.membership.cluster(), ListGateways { with_traffic });
        let mut replies = Vec::new();
        for nodes in self.membership.connected_nodes().chunks(READ_FAN_OUT) {
            let calls = nodes.iter().map(|node| cluster.request(*node, &request, DEADLINE));
            replies.extend(join_all(calls).await.into_iter().flatten());
            if !replies.is_empty() {
                break;
            }
        }
        let is_cluster_wide = !replies.is_empty();
        let own = self.own.list(with_traffic, self.env.now());
        let own = own.into_iter().map(|record| GatewayRecord { silent_secs: 0, ..record });
        let (mut records, roster) =
            (merge(own.chain(replies.into_iter().flatten())), cluster.pool().trust().roster());
        records.retain(|record| {
            let is_pool = roster.as_ref().is_some_and(|roster| roster.is_pool(record.info.id));
            with_traffic || record.silent_secs < if is_pool { DOWN_AFTER_SECS } else { RETENTION.as_secs() }
        });
        Gateways { records, is_cluster_wide }
    }
}

/// Merges the records of each gateway, keeping the newest description and all traffic samples.
fn merge(records: impl Iterator<Item = GatewayRecord>) -> Vec<GatewayRecord> {
    let mut merged: BTreeMap<GatewayKey, GatewayRecord> = BTreeMap::new();
    for record in records {
        let Some(known) = merged.get_mut(&record.info.key()) else {
            merged.insert(record.info.key(), record);
            continue;
        };
        merge_samples(&mut known.traffic, record.traffic);
        // Take the bandwidth report from any record that has one.
        known.bandwidth = known.bandwidth.or(record.bandwidth);
        if record.silent_secs < known.silent_secs {
            known.bandwidth = record.bandwidth.or(known.bandwidth);
            (known.info, known.silent_secs) = (record.info, record.silent_secs);
        }
    }
    merged.into_values().collect()
}
