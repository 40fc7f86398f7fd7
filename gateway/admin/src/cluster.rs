//! Admin API endpoints that report the cluster's status and forget decommissioned nodes.

use super::health::{Facts, NodeFacts, assess, bridged_routes, next_steps, suggest_witness};
use super::{Admin, AdminError, AdminResult};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Role};
use hayloft_proto::admin::{ClusterStatus, Disk, DiskSpace, ForgetClusterNode, Node, NodeRole, NodeState};
use hayloft_proto::message::membership::{DiskStatus, NodeReport, NodeStatus, ReadStatus};
use std::time::Duration;

/// The timeout of a node's status request.
const STATUS_DEADLINE: Duration = Duration::from_secs(3);

impl Admin {
    pub(super) async fn fetch_status(&self, node: NodeId) -> Option<NodeStatus> {
        self.membership.cluster().request(node, &ReadStatus {}, STATUS_DEADLINE).await.ok()
    }

    pub(super) async fn cluster_status(&self) -> AdminResult<ClusterStatus> {
        // Run a gossip round first. If no node answers, the last known state is shown.
        self.membership.round().await;
        let ((), reports) = futures::future::join(self.monitor.poll_nodes(), self.bandwidth_reports()).await;
        let facts = self.monitor.facts();
        let bandwidth = self.bandwidth_by_zone(&facts, reports);
        let (routes, mut next_steps) = (bridged_routes(&facts), next_steps(&facts));
        if next_steps.is_empty() {
            next_steps.extend(suggest_witness(&facts));
            next_steps.extend(self.signature_step());
        }
        next_steps.extend(self.pending_gateway_steps());
        next_steps.extend(self.review_step().await);
        if facts.is_gateway_removed() {
            next_steps.clear();
        }
        let Facts { layout, staged, nodes, .. } = facts;
        let staged_role = |id: NodeId| staged.roles().find(|(node, _)| *node == id)?.1.map(node_role);
        let to_api = |(id, node): (NodeId, NodeFacts)| Node {
            used_bytes: node.current().and_then(|report| report.used_bytes),
            data_partition: node.current().map(offered_space),
            machine: node.machine.clone(),
            bridge_only: node.bridge_only,
            removed: node.removed,
            staged_role: staged_role(id),
            layout_epoch: node.epoch(),
            ..self.node(&layout, id, node.current().map(|report| report.status.clone()))
        };
        Ok(ClusterStatus {
            layout_version: layout.current.version,
            nodes: nodes.into_iter().map(to_api).collect(),
            routes,
            next_steps,
            bandwidth,
        })
    }

    /// Removes a decommissioned node from every member's peer list.
    pub(super) async fn forget_node(&self, request: ForgetClusterNode) -> AdminResult<ForgetClusterNode> {
        let (id, (layout, staged)) = (request.id, self.layout.current().await?);
        let name = self.name_of(id);
        let refuse = |reason: &str| {
            let text = format!("node {name} cannot be forgotten: {reason}");
            Err(AdminError::conflict("NodeInUse", text))
        };
        if matches!(self.trust().role_of(id), Ok(Some(_))) {
            return refuse("it is in the roster; run `hayloft remove` instead");
        }
        if layout.newest().roles.contains_key(&id) {
            return refuse("it has a role; run `hayloft layout remove` or `hayloft node replace` first");
        }
        if layout.has_role(id) {
            return refuse("it is still being removed from the layout; run `hayloft layout wait` first");
        }
        if staged.roles().any(|(node, role)| node == id && role.is_some()) {
            return refuse(
                "a role is staged for it; run `hayloft layout remove` or `hayloft layout revert` first",
            );
        }
        self.monitor.poll_nodes().await;
        match assess(&self.monitor.facts()).nodes.iter().find(|node| node.id == id).map(|node| node.state) {
            None => return Err(AdminError::not_found("NoSuchNode", format!("node {name} is not known"))),
            Some(NodeState::Down) => {}
            Some(_) => return refuse("it is up and would announce itself again; stop it first"),
        }
        self.membership.forget(id);
        if !self.membership.round().await {
            return Err(AdminError::unavailable(
                "no storage node answered; this gateway tells them when they return",
            ));
        }
        Ok(request)
    }

    pub(super) fn node(&self, layout: &ActiveLayout, id: NodeId, status: Option<NodeStatus>) -> Node {
        let cluster = self.membership.cluster();
        let info = self.membership.peers().into_iter().find(|info| info.id == id);
        let last_received = cluster.pool().peer_stats(id).last_received;
        Node {
            id,
            is_up: status.is_some(),
            draining: layout.old.as_ref().is_some_and(|old| old.nodes.contains(&id))
                && !layout.current.nodes.contains(&id),
            addr: info.as_ref().and_then(|info| info.addresses.first().cloned()),
            hostname: info.as_ref().map(|info| info.hostname.clone()),
            garage_version: info.as_ref().map(|info| info.program.clone()),
            last_seen_secs_ago: match (&status, last_received) {
                (None, Some(at)) => Some((cluster.env().now().saturating_sub(at)).as_secs()),
                _ => None,
            },
            role: layout.current.roles.get(&id).map(node_role),
            data_partition: status.as_ref().map(disk_space),
            used_bytes: None,
            machine: None,
            bridge_only: false,
            removed: false,
            staged_role: None,
            layout_epoch: status.as_ref().map(|status| status.epoch),
            disks: status.iter().flat_map(|status| &status.disks).map(disk_to_api).collect(),
            retired_disks: status.iter().flat_map(|status| status.retired_disks.clone()).collect(),
            resync_queue_len: status.as_ref().map(|s| s.to_fetch.map_or(0, |backlog| backlog.blocks)),
            resync_secs_left: status.as_ref().and_then(|s| s.to_fetch?.secs),
            metadata_partition: status.map(|s| DiskSpace { available: s.metadata.0, total: s.metadata.1 }),
        }
    }
}

fn disk_space(status: &NodeStatus) -> DiskSpace {
    DiskSpace {
        available: status.disks.iter().filter(|d| d.healthy).map(|d| d.available).sum(),
        total: status.disks.iter().map(|d| d.total).sum(),
    }
}

/// The space of a node's disks, capped at the limit that the machine's owner has set.
fn offered_space(report: &NodeReport) -> DiskSpace {
    let DiskSpace { available, total } = disk_space(&report.status);
    let limit = report.hosting.and_then(|hosting| hosting.limit_bytes).unwrap_or(total);
    DiskSpace { available: available.min(report.allowed_bytes()), total: total.min(limit) }
}

fn disk_to_api(disk: &DiskStatus) -> Disk {
    let DiskStatus { path, available, total, health, healthy, detail } = disk;
    Disk {
        path: path.clone(),
        available: *available,
        total: *total,
        trouble: (!healthy).then(|| health.clone()),
        detail: detail.clone(),
    }
}

pub(super) fn node_role(role: &Role) -> NodeRole {
    NodeRole {
        zone: role.zone.clone(),
        capacity: Some(role.capacity),
        tags: role.tags.clone(),
        witness: role.witness,
    }
}
