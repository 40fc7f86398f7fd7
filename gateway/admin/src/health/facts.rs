//! A snapshot of the cluster as this gateway sees it, and the node states derived from it. This is the input of the health assessment.
//!
//! The *roster* is the signed membership list. A *bridge* relays connections to nodes without an open port. A *forced layout* is one that
//! `force-new-cluster` created without a quorum.

use super::acceptance::Accepted;
use super::problem::Subject;
use super::spool_trend::SpoolTrend;
use hayloft_common::capability::{OldMember, UpgradeRequired};
use hayloft_common::crypt::KeyState;
use hayloft_common::id::NodeId;
use hayloft_common::installation::Installation;
use hayloft_common::layout::{
    ActiveLayout, ConsistencyMode, Loss, Phase, Role, StagedChanges, SurvivingData, is_forced_since,
};
use hayloft_gateway_http::tls::Renewal;
use hayloft_gateway_jobs::reseal::Progress;
use hayloft_proto::admin::{BucketFeed, FailedLink, NodeState, StoredData};
use hayloft_proto::error::Refusal;
use hayloft_proto::message::membership::{DiskStatus, NodeReport, PeerLink};
use hayloft_proto::message::operate::WorkerInfo;
use hayloft_proto::roster::Choices;
use hayloft_proto::roster::row_keys::Rejections;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node of release 0.4 does not report the age of its backlog. With this many blocks to fetch, it is not a complete copy.
const BLOCK_BACKLOG: u64 = 1000;

/// The input of the health model.
#[derive(Clone, Debug)]
pub struct Facts {
    pub layout: Arc<ActiveLayout>,
    pub staged: StagedChanges,
    pub choices: Choices,
    /// Each lost node that the gateways are replacing, with its successor.
    pub replacements: BTreeMap<NodeId, NodeId>,
    /// There is a roster, but `rpc_secret` is still accepted.
    pub is_converting: bool,
    /// Whether this machine was set up by `hayloft recover`, and has not yet received the full roster from a surviving node.
    pub is_recovering: bool,
    pub mode: ConsistencyMode,
    /// Every node that is known, is in the roster or has a role in a live layout.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// Seconds until this gateway's TLS certificate expires; negative once it has.
    pub certificate_secs_left: Option<i64>,
    pub certificate_renewal: Renewal,
    pub stored: Option<StoredData>,
    /// The capabilities that are unavailable until some members are upgraded.
    pub unavailable: Vec<UpgradeRequired>,
    pub encryption: EncryptionFacts,
    /// The state of the change feeds, or `None` until it has been read for the first time.
    pub feeds: Option<Arc<[BucketFeed]>>,
    /// The machines of the roster that have a gateway, each with its zone in the roster.
    pub gateway_machines: BTreeMap<String, String>,
    /// The `gateway_machines` whose gateway has stopped announcing itself.
    pub stopped_gateways: BTreeSet<String>,
    /// The zones of the running gateways that use the shared secret, or a pool's.
    pub secret_gateway_zones: BTreeSet<Option<String>>,
    /// The nodes' clocks are evenly split, so it is unknown which are wrong.
    pub is_time_disputed: bool,
    /// This gateway's background workers.
    pub workers: Vec<WorkerInfo>,
    /// A copy of the recovery key is on this gateway's machine.
    pub has_recovery_key: bool,
    /// Mistakes in this gateway's settings.
    pub setting_warnings: Vec<String>,
    /// Where a reported mass deletion was, once that is known.
    pub loss: Option<hayloft_gateway_data::restore::Loss>,
    /// The review after a gateway's removal is not known to be confirmed.
    pub has_open_review: bool,
    /// This gateway's own roster revokes it.
    pub is_revoked: bool,
    pub accepted: Accepted,
    pub lifecycle_lags: Vec<LifecycleLag>,
    /// Each running pool's name, with the addresses from which one of its gateways starts.
    pub pool_peers: BTreeSet<(String, Vec<String>)>,
    pub installation: Installation,
}

/// A bucket whose lifecycle rules have fallen behind.
#[derive(Clone, Debug)]
pub struct LifecycleLag {
    pub id: hayloft_common::id::BucketId,
    pub bucket: String,
    /// How long the latest round took, or has taken so far.
    pub took: std::time::Duration,
}

/// What a gateway knows about the cluster's keys. The default is a cluster without encryption.
#[derive(Clone, Debug, Default)]
pub struct EncryptionFacts {
    pub keys: KeyState,
    /// This gateway lacks the key of the newest generation.
    pub lacks_keys: bool,
    /// The names of the machines whose gateway has not received the keys.
    pub gateways_without_key: Vec<String>,
    pub removed_gateways_with_key: Vec<String>,
    pub progress: Progress,
    pub rejections: BTreeMap<NodeId, Rejections>,
    /// For each node, the time of its last rejected row that `--readmit` has since made acceptable.
    pub readmitted: BTreeMap<NodeId, Duration>,
    /// The current time, on the same clock as `rejections`.
    pub now: Duration,
}

/// What a gateway knows about one storage node.
#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    pub hostname: Option<String>,
    /// The name of its machine in the roster.
    pub machine: Option<String>,
    pub bridge_only: bool,
    /// Whether the node's key is revoked.
    pub removed: bool,
    /// Whether the node runs on this gateway's machine.
    pub is_colocated: bool,
    /// The node's address. `None` if it is unknown, or if the node announces none and is reached only through bridges.
    pub address: Option<String>,
    /// The bridge that relays the gateway's connection to this node.
    pub via: Option<NodeId>,
    /// `via` has only helped to open the connection.
    pub is_punched: bool,
    /// Whether the gateway has a connection to the node.
    pub connected: bool,
    /// Set if a forced layout separates the node from this gateway. The node then does not count as connected.
    pub split: Option<Split>,
    /// Why the gateway's last attempt to connect failed.
    pub dial_error: Option<String>,
    pub refusal: Option<Refusal>,
    /// Whether the node answered the last request for its report.
    pub answered: bool,
    /// The node's last report, which may be stale.
    pub report: Option<Arc<NodeReport>>,
    pub clock_ahead_ms: i64,
    /// The growth of the node's block spool. Set only for a witness.
    pub spool_trend: Option<SpoolTrend>,
}

/// A split brain after `force-new-cluster`: only the node uses the forced layout (`Forced`), or only this gateway does (`Abandoned`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    Forced,
    Abandoned,
}

impl Split {
    pub(super) fn of(gateway_epoch: u64, node_epoch: u64) -> Option<Self> {
        if is_forced_since(gateway_epoch, node_epoch) {
            Some(Self::Forced)
        } else {
            is_forced_since(node_epoch, gateway_epoch).then_some(Self::Abandoned)
        }
    }
}

impl NodeFacts {
    /// Its machine's name, or else its host name.
    pub fn name(&self) -> Option<&str> {
        self.machine.as_deref().or(self.hostname.as_deref())
    }

    /// The epoch of its layout, if it runs. It may be on another side of a split.
    pub fn epoch(&self) -> Option<u64> {
        let is_running = self.answered && (self.connected || self.split.is_some());
        self.report.as_ref().filter(|_| is_running).map(|report| report.status.epoch)
    }

    /// Its report, if it is connected and answered the last poll.
    pub fn current(&self) -> Option<&NodeReport> {
        self.report.as_deref().filter(|_| self.connected && self.answered)
    }
}

pub(super) fn zones_of(roles: &BTreeMap<NodeId, Role>) -> BTreeSet<&str> {
    roles.values().map(|role| role.zone.as_str()).collect()
}

/// The data disks of a node that take writes.
pub(super) fn writable_disks(report: &NodeReport) -> impl Iterator<Item = &DiskStatus> {
    report.status.disks.iter().filter(|disk| disk.healthy)
}

/// The data disks of a node that take writes, or would if they had space.
pub(super) fn working_disks(report: &NodeReport) -> impl Iterator<Item = &DiskStatus> {
    report.status.disks.iter().filter(|disk| disk.healthy || is_full(disk))
}

/// Whether a node can store both rows and blocks.
pub(crate) fn is_writable(report: &NodeReport) -> bool {
    report.metadata_writable && report.allowed_bytes() > 0 && writable_disks(report).next().is_some()
}

/// Whether a node takes writes again, and still lacks some that it has refused.
pub(crate) fn is_catching_up(report: &NodeReport) -> bool {
    is_writable(report) && report.space.is_some_and(|space| space.has_missed_writes)
}

pub(super) fn is_unmounted(health: &str) -> bool {
    health.contains("mounted")
}

pub(super) fn is_offline(disk: &DiskStatus) -> bool {
    is_unmounted(&disk.health) || ["failed", "hanging"].iter().any(|state| disk.health.starts_with(state))
}

pub(super) fn is_full(disk: &DiskStatus) -> bool {
    disk.health.starts_with("full")
}

/// Whether a node's text about a disk has the error of a wrong owner or mode.
pub(super) fn is_permission_error(text: &str) -> bool {
    text.contains("(os error 13)")
}

/// The number of blocks that a node lost with a disk, or for which it cannot fetch its copy or fragment.
pub(super) fn stuck_blocks(report: &NodeReport) -> u64 {
    report.status.to_fetch.and_then(|backlog| backlog.stuck).unwrap_or(0)
}

/// Whether a name can be written into a command line without quoting.
pub(crate) fn is_plain_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

/// Whether a node's partitions are reported unavailable only because of staged rows (uploads interrupted by a crash). Other keys are still served.
pub(super) fn is_blocked_only_by_staged_rows(report: &NodeReport) -> bool {
    // Excludes a node that has lost rows, which reports 0 as its synced layout version.
    report.has_staged_rows && report.synced > 0
}

impl Facts {
    /// Advice to repair from a replica, shown before any advice to purge blocks. Empty if no bucket is known to have a replica.
    pub(super) fn repair_advice(&self) -> &'static str {
        let mut subscribers = self.feeds.as_deref().into_iter().flatten().flat_map(|feed| &feed.subscribers);
        if subscribers.any(|subscriber| subscriber.replication.is_some()) {
            "`hayloft bucket repair` fetches lost objects of replicated buckets back. "
        } else {
            ""
        }
    }

    /// A node's name in messages.
    pub(super) fn name(&self, id: NodeId) -> String {
        let name = self.nodes.get(&id).and_then(NodeFacts::name);
        name.map_or(id.short(), |name| format!("{name} ({})", id.short()))
    }

    pub(super) fn subject(&self, id: NodeId) -> Subject {
        Subject::node(id, self.name(id))
    }

    /// The nodes' names, separated by commas. Empty if there are none.
    pub(super) fn names<'a>(&self, ids: impl IntoIterator<Item = &'a NodeId>) -> String {
        ids.into_iter().map(|id| self.name(*id)).collect::<Vec<_>>().join(", ")
    }

    /// How to refer to a node in a suggested command: its machine's name if that is plain and unique, or else its ID.
    pub(super) fn cli_name(&self, id: NodeId) -> String {
        let is_unique = |name: &str| {
            self.nodes.values().filter(|node| node.machine.as_deref() == Some(name)).count() == 1
        };
        let name = self.nodes.get(&id).and_then(|node| node.machine.as_deref());
        name.filter(|name| is_plain_name(name) && is_unique(name)).map_or(id.short(), str::to_owned)
    }

    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.connected)
    }

    pub(crate) fn is_any_connected(&self) -> bool {
        self.nodes.values().any(|node| node.connected)
    }

    pub(super) fn is_bridge_only(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.bridge_only)
    }

    /// Whether a node belongs to a machine in the roster.
    pub(super) fn is_machine(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.machine.is_some())
    }

    /// A node's report, if it is connected and answered the last poll.
    pub(crate) fn report(&self, id: NodeId) -> Option<&NodeReport> {
        self.nodes.get(&id)?.current()
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.values().filter_map(NodeFacts::current)
    }

    pub(super) fn reports_by_node(&self) -> impl Iterator<Item = (NodeId, &NodeReport)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, node.current()?)))
    }

    /// The members that must be upgraded before all capabilities are available.
    pub(crate) fn old_members(&self) -> BTreeSet<&OldMember> {
        self.unavailable.iter().flat_map(|refusal| &refusal.members).collect()
    }

    /// Returns the node if it may be a former member that still holds data: it has no role, is not revoked, and is not bridge-only.
    fn former_member(&self, id: NodeId) -> Option<&NodeFacts> {
        self.nodes.get(&id).filter(|node| !(node.removed || node.bridge_only || self.layout.has_role(id)))
    }

    pub(super) fn is_removed(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.removed)
    }

    /// Whether this gateway was removed from the cluster. Nodes of release 0.5 do not send it the revocation, so their refusals count too.
    pub(crate) fn is_gateway_removed(&self) -> bool {
        let mut refusing =
            self.nodes.iter().filter(|(_, node)| !node.removed && node.refusal == Some(Refusal::Removed));
        // Ignore the colocated node: it was removed together with the gateway, and may still accept its connection.
        let is_isolated = self.nodes.values().all(|node| !node.connected || node.is_colocated);
        self.is_revoked
            || is_isolated && refusing.any(|(id, _)| self.is_member(*id) || !self.is_any_connected())
    }

    /// Whether a node runs with a layout that the owner has abandoned.
    pub(super) fn is_abandoned(&self, id: NodeId) -> bool {
        self.nodes.get(&id).and_then(NodeFacts::epoch).is_some_and(|epoch| self.choices.abandons(epoch))
    }

    /// Whether this gateway has no layout, although the owner has chosen one.
    pub(super) fn awaits_chosen_layout(&self) -> bool {
        self.layout.is_empty() && self.is_any_connected() && self.choices.in_force().next().is_some()
    }

    /// Whether all nodes of this gateway's forced layout have gone back to the earlier one.
    pub(super) fn is_force_undone(&self) -> bool {
        let has_reverted = |id| self.nodes.get(id).is_some_and(|node| node.split == Some(Split::Abandoned));
        self.layout.current.roles.keys().all(has_reverted)
    }

    /// A warning that removing a node may lose writes, if it is not known to have adopted a forced layout.
    pub fn abandoned_writes(&self, id: NodeId) -> Option<&'static str> {
        let node = self.former_member(id).filter(|node| !node.connected)?;
        let last_epoch = node.report.as_ref().map_or(1, |report| report.status.epoch);
        is_forced_since(last_epoch, self.layout.epoch).then_some(
            "If `hayloft recover --last-survivor` or a forced layout left it behind, it may have writes that this cluster lacks, and giving it up loses them.",
        )
    }

    /// Whether several zones appear down and only one is up. The likely cause is that the remaining site has lost its uplink.
    pub(super) fn is_site_isolated(&self) -> bool {
        let zones = |is_down: bool| {
            let nodes = self.nodes.keys().filter(|id| (self.state(**id) == NodeState::Down) == is_down);
            nodes.filter_map(|id| self.zone(*id)).collect::<BTreeSet<_>>()
        };
        let up = zones(false);
        up.len() == 1 && zones(true).difference(&up).count() > 1
    }

    /// The zones with a gateway, whether it runs or not.
    pub fn gateway_zones(&self) -> BTreeSet<&str> {
        self.gateways().map(|(_, zone)| zone).collect()
    }

    /// Each gateway's machine and zone. The layout's zone for the machine's node takes precedence over the zone in the roster.
    pub(super) fn gateways(&self) -> impl Iterator<Item = (&str, &str)> {
        let zone_of = |machine: &String| {
            let mut nodes =
                self.nodes.iter().filter(|(_, node)| !node.removed && node.machine.as_ref() == Some(machine));
            nodes.find_map(|(id, _)| self.zone(*id))
        };
        self.gateway_machines
            .iter()
            .map(move |(machine, zone)| (machine.as_str(), zone_of(machine).unwrap_or(zone)))
    }

    /// The zone of the layout in which all gateways run, if the layout has other zones.
    pub(super) fn sole_gateway_zone(&self) -> Option<&str> {
        let running = self.gateways().filter(|(machine, _)| !self.stopped_gateways.contains(*machine));
        let with_secret = self.secret_gateway_zones.iter().map(Option::as_deref);
        let gateways: BTreeSet<Option<&str>> =
            running.map(|(_, zone)| Some(zone)).chain(with_secret).collect();
        let zones = zones_of(&self.layout.current.roles);
        (*gateways.first()?).filter(|zone| gateways.len() == 1 && zones.len() > 1 && zones.contains(zone))
    }

    /// The nodes whose last verification found problems, and how many.
    pub(super) fn failed_verifications(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let problems = self.reports_by_node().map(|(id, report)| (id, report.verify_problems));
        problems.filter(|(id, count)| *count > 0 && self.is_member(*id))
    }

    /// Whether a node has a role in a live layout.
    pub(super) fn is_member(&self, id: NodeId) -> bool {
        self.zone(id).is_some()
    }

    /// Whether a problem with this node degrades the cluster: it has a role, or had one until a layout was forced.
    pub(super) fn affects_health(&self, id: NodeId) -> bool {
        self.is_member(id) || self.nodes.get(&id).is_some_and(|node| node.split.is_some())
    }

    pub(super) fn zone(&self, id: NodeId) -> Option<&str> {
        self.layout.current.zone_of(id).or_else(|| self.layout.old.as_ref()?.zone_of(id))
    }

    /// The other nodes' current reports of their connections to `id`.
    pub(super) fn links_to(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &PeerLink)> {
        self.nodes.iter().filter_map(move |(from, node)| {
            Some((*from, node.current()?.peers.iter().find(|link| link.id == id)?))
        })
    }

    /// The failed connections to `id`. Reports of nodes without a role are ignored: their own network may be at fault.
    pub(super) fn failed_links_to(&self, id: NodeId) -> Vec<FailedLink> {
        let Some(node) = self.nodes.get(&id).filter(|node| !node.removed) else { return Vec::new() };
        let failed = |from, error: &String, one_way| FailedLink {
            from,
            to: id,
            address: node.address.clone(),
            error: error.clone(),
            one_way,
        };
        let from_gateway =
            node.dial_error.iter().filter(|_| !node.connected).map(|error| failed(None, error, false));
        let reports = self.links_to(id).filter(|(from, _)| self.layout.is_empty() || self.is_member(*from));
        let from_peers = reports.filter(|(_, link)| !link.connected).filter_map(|(from, link)| {
            Some(failed(Some(from), link.dial_error.as_ref()?, link.inbound_only))
        });
        from_gateway.chain(from_peers).collect()
    }

    /// Whether a node cannot show that it has all but the latest writes. Running nodes that it is isolated from may have some that it lacks.
    pub(super) fn is_lagging(&self, report: &NodeReport) -> bool {
        let is_running = |id| self.nodes.get(id).is_some_and(|node| node.connected && !node.removed);
        let evidence = report.evidence.as_ref();
        evidence.is_some_and(|evidence| !evidence.is_current || evidence.isolated_from.iter().any(is_running))
    }

    /// Whether a node lacks rows or blocks of the layout that reads go to, in any of its partitions.
    pub(super) fn is_behind(&self, id: NodeId, report: &NodeReport) -> bool {
        let read = self.layout.read_layout();
        // A new node is expected to fetch blocks during a change of layout.
        let to_fetch = report.status.to_fetch.filter(|_| self.layout.phase == Phase::Stable);
        let has_bad_disk = report.status.disks.iter().any(|disk| !disk.healthy);
        let lacks_blocks = to_fetch.is_some_and(|backlog| {
            has_bad_disk
                || report.allowed_bytes() == 0
                || report.evidence.is_none() && backlog.blocks >= BLOCK_BACKLOG
        });
        read.roles.contains_key(&id)
            && (report.synced < read.version
                || lacks_blocks
                || is_catching_up(report)
                || self.is_lagging(report)
                || stuck_blocks(report) > 0)
    }

    /// Computes what is lost if the nodes in `abandoned` never return. Other nodes that are down do not count as copies. A connected node
    /// counts as a copy even if its report is late.
    pub fn loss_without(&self, abandoned: &BTreeSet<NodeId>) -> Loss {
        self.loss_in(self.layout.read_layout(), abandoned)
    }

    pub(super) fn loss_in(
        &self,
        layout: &hayloft_common::layout::Layout,
        abandoned: &BTreeSet<NodeId>,
    ) -> Loss {
        Loss::of(layout, |id, partition| {
            let node = self.nodes.get(&id).filter(|node| node.connected && !node.removed);
            match node.map(NodeFacts::current) {
                _ if abandoned.contains(&id) => SurvivingData::Abandoned,
                None => SurvivingData::Nothing,
                Some(Some(report)) if report.not_serving.contains(&partition) => SurvivingData::Nothing,
                Some(Some(report)) if self.is_behind(id, report) => SurvivingData::Rows,
                Some(_) => SurvivingData::Everything,
            }
        })
    }

    /// Whether a node without a role is unreachable, and may have kept data that the members lack.
    pub(super) fn may_have_last_copies(&self, id: NodeId) -> bool {
        let lacks_blocks = |report: &NodeReport| report.lost_blocks + stuck_blocks(report) > 0;
        let is_needed = self.awaits_chosen_layout() || self.reports().any(lacks_blocks);
        self.former_member(id).is_some_and(|node| !node.connected && (node.split.is_some() || is_needed))
    }

    /// Whether a connected node without a role may have blocks, while the members have lost some.
    pub(super) fn may_hold_lost_blocks(&self, id: NodeId) -> bool {
        self.former_member(id).is_some_and(|node| {
            // The bytes of an offline disk are not counted.
            let has_blocks = node.current().is_none_or(|report| {
                report.current_bytes() != Some(0) || report.status.disks.iter().any(is_offline)
            });
            node.connected && has_blocks && self.lost_blocks() > 0
        })
    }

    /// A storage node that has a layout, while this gateway has accepted none.
    pub(super) fn node_with_unaccepted_layout(&self) -> Option<NodeId> {
        let mut nodes =
            self.reports_by_node().filter(|(id, _)| self.layout.is_empty() && !self.is_bridge_only(*id));
        nodes.find(|(_, report)| report.status.epoch > 0).map(|(id, _)| id)
    }

    /// Explains why applying a first layout would be unsafe, if it would be. Either the cluster already has a layout, or a node has blocks
    /// but no metadata and would garbage-collect them.
    pub fn first_layout_risk(&self) -> Option<String> {
        if self.awaits_chosen_layout() {
            return Some("This cluster has a layout that was chosen with the recovery key. Start its nodes, or choose another.".to_owned());
        }
        if let Some(id) = self.node_with_unaccepted_layout() {
            return Some(format!(
                "Node {} already has a layout, and a first one would start an empty cluster beside it. Keep its database. This gateway \
                 accepts the layout once most storage nodes confirm it: bring back those that are down. If they are lost for good, see \
                 \"Recover from the loss of quorum\" in the manual.",
                self.name(id)
            ));
        }
        let has_blocks = |report: &NodeReport| report.status.epoch == 0 && report.used_bytes > Some(0);
        let (id, _) =
            self.reports_by_node().find(|(_, report)| self.layout.is_empty() && has_blocks(report))?;
        Some(format!(
            "Node {} has blocks on its disks but no metadata, and a first layout would erase them. Restore its metadata database or a \
             snapshot, or start the other nodes of its cluster. To start over without that data, stop the node and move its data \
             directories and its database away.",
            self.name(id)
        ))
    }

    /// The highest count of lost blocks on any one node. Nodes mostly lack the same ones, so the counts are not added.
    pub(super) fn lost_blocks(&self) -> u64 {
        self.reports().map(|report| report.lost_blocks).max().unwrap_or(0)
    }

    /// Names a disk that a node cannot read, but that may still have its blocks. They count as lost until it returns or is given up.
    pub(crate) fn missing_disk(&self) -> Option<String> {
        self.reports_by_node().find_map(|(id, report)| {
            let disk = report.status.disks.iter().find(|disk| is_offline(disk))?;
            Some(format!("disk {} of {}", disk.path, self.name(id)))
        })
    }

    pub(super) fn state(&self, id: NodeId) -> NodeState {
        if self.is_removed(id) {
            return NodeState::Down;
        }
        let Some(node) = self.nodes.get(&id).filter(|node| node.connected) else {
            let is_running = self.nodes.get(&id).is_some_and(|node| node.split.is_some())
                || self.links_to(id).any(|(_, link)| link.connected || link.inbound_only);
            return if is_running { NodeState::Unreachable } else { NodeState::Down };
        };
        match node.current() {
            None => NodeState::Unresponsive,
            Some(_) if !self.failed_links_to(id).is_empty() => NodeState::Unreachable,
            Some(_) if node.bridge_only => NodeState::Up,
            Some(report) if !is_writable(report) => NodeState::ReadOnly,
            Some(report) if self.is_behind(id, report) || !report.not_serving.is_empty() => {
                NodeState::Refilling
            }
            Some(_) => NodeState::Up,
        }
    }
}
