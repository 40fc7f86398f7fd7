//! Information and statistics of single nodes, and of the whole cluster.

use super::health::{assess, usable_metadata};
use super::operate::{NodeSelection, per_node};
use super::{Admin, AdminResult, Call};
use futures::future::join_all;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{
    BlockStatistics, ClusterStatistics, ConnectionParameters, ConnectionResult, NodeInfo, NodeUsage, PerNode,
    StoredData,
};
use hayloft_proto::message::membership::NodeStatus;
use hayloft_proto::message::operate::ListBlockErrors;
use std::time::Duration;

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

fn no_response() -> String {
    "the node did not respond".to_owned()
}

fn node_usage(status: &NodeStatus, resync_errors: usize) -> NodeUsage {
    let disks = status.disks.iter().map(|disk| {
        let (available, total) = (human_size(disk.available), human_size(disk.total));
        format!("{}: {available} of {total} free, {}", disk.path, disk.health)
    });
    let resync_queue_len = status.to_fetch.map_or(0, |backlog| backlog.blocks);
    NodeUsage {
        freeform: disks.collect::<Vec<_>>().join("\n"),
        table_stats: Vec::new(),
        block_manager_stats: BlockStatistics { rc_entries: 0, resync_queue_len, resync_errors },
    }
}

impl Admin {
    pub(super) async fn node_info(&self, call: &Call) -> AdminResult<PerNode<NodeInfo>> {
        let layout = self.membership.cluster().layout();
        let nodes = match self.selection(call)? {
            NodeSelection::Gateway => {
                let id = self.membership.cluster().pool().local_id();
                return Ok(per_node([(id, Ok(self.common_info(id)))]));
            }
            NodeSelection::Nodes(nodes) => nodes,
        };
        let statuses = join_all(nodes.iter().map(|node| self.fetch_status(*node))).await;
        let info = |node: NodeId, status: Option<NodeStatus>| {
            let status = status.ok_or_else(no_response)?;
            let (details, common) = (self.node(&layout, node, Some(status)), self.common_info(node));
            Ok(NodeInfo {
                draining: details.draining,
                addr: details.addr,
                hostname: details.hostname,
                role: details.role,
                data_partition: details.data_partition,
                metadata_partition: details.metadata_partition,
                disks: details.disks,
                garage_version: details.garage_version.unwrap_or(common.garage_version),
                ..common
            })
        };
        Ok(per_node(nodes.into_iter().zip(statuses).map(|(node, status)| (node, info(node, status)))))
    }

    /// The fields common to every running member, including this gateway.
    fn common_info(&self, node_id: NodeId) -> NodeInfo {
        NodeInfo {
            node_id,
            is_up: true,
            draining: false,
            addr: None,
            hostname: None,
            role: None,
            data_partition: None,
            metadata_partition: None,
            disks: Vec::new(),
            garage_version: env!("CARGO_PKG_VERSION").into(),
            garage_features: ["k2v", "metrics", "telemetry-otlp"].map(String::from).into(),
            rust_version: env!("CARGO_PKG_RUST_VERSION").into(),
            db_engine: "fjall".into(),
            connection_parameters: ConnectionParameters {
                region: self.region.clone(),
                s3_use_path_style: self.domains.s3.is_none(),
            },
        }
    }

    pub(super) async fn node_statistics(&self, call: &Call) -> AdminResult<PerNode<NodeUsage>> {
        let cluster = self.membership.cluster();
        let fetch = |node: NodeId| async move {
            let errors = cluster.request(node, &ListBlockErrors {}, RPC_TIMEOUT).await;
            match (self.fetch_status(node).await, errors) {
                (Some(status), Ok(reply)) => (node, Ok(node_usage(&status, reply.errors.len()))),
                _ => (node, Err(no_response())),
            }
        };
        Ok(per_node(join_all(self.nodes(call)?.into_iter().map(fetch)).await))
    }

    pub(super) async fn cluster_statistics(&self) -> AdminResult<ClusterStatistics> {
        let (stored, ()) = futures::future::join(self.monitor.count(), self.monitor.poll_nodes()).await;
        let StoredData { buckets, objects, bytes, .. } = stored?;
        let facts = self.monitor.facts();
        let capacity = assess(&facts).capacity;
        let (data, metadata) = (capacity.as_ref().map_or(0, |c| c.free_bytes), usable_metadata(&facts));
        let freeform = format!(
            "{buckets} buckets, {objects} objects, {}\n{} free for data, {} for metadata",
            human_size(bytes),
            human_size(data),
            human_size(metadata)
        );
        Ok(ClusterStatistics {
            freeform,
            bucket_count: buckets,
            total_object_count: objects,
            total_object_bytes: bytes,
            data_avail: data,
            metadata_avail: metadata,
            incomplete_avail_info: capacity.is_some_and(|capacity| capacity.estimated),
        })
    }

    /// Dials each address and reports whether the expected node answered. Gossip does the rest of discovery.
    pub(super) async fn connect_nodes(&self, requested: Vec<String>) -> Vec<ConnectionResult> {
        let pool = self.membership.cluster().pool();
        let dial = |requested: String| async move {
            let (id, address) = requested.rsplit_once('@').unwrap_or(("", &requested));
            let error = match pool.dial_unknown(address).await {
                Ok(found) if id.is_empty() || found.to_string().starts_with(id) => None,
                Ok(found) => Some(format!("{address} is node {found}")),
                Err(error) => Some(error.to_string()),
            };
            ConnectionResult { success: error.is_none(), error }
        };
        let found = join_all(requested.into_iter().map(dial)).await;
        self.membership.gossip_now();
        found
    }
}
