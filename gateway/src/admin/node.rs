//! Information and statistics of single nodes, and of the whole cluster.

use super::health::{assess, usable_metadata};
use super::operate::Named;
use super::{Admin, AdminError, Call};
use futures::future::join_all;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{
    BlockStatistics, ClusterStatistics, ConnectionParameters, ConnectionResult, NodeInfo, NodeUsage, PerNode,
    StoredData,
};
use hayloft_proto::message::operate::ListBlockErrors;
use hayloft_proto::transport::body::Body;
use std::collections::BTreeMap;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(5);

impl Admin {
    pub(super) async fn node_info(&self, call: &Call) -> Result<PerNode<NodeInfo>, AdminError> {
        let layout = self.membership.cluster().layout();
        let mut out = PerNode { success: BTreeMap::new(), error: BTreeMap::new() };
        let nodes = match self.named(call)? {
            Named::Gateway => {
                let id = self.membership.cluster().pool().local_id();
                out.success.insert(id, self.common_info(id));
                return Ok(out);
            }
            Named::Nodes(nodes) => nodes,
        };
        let statuses = join_all(nodes.iter().map(|node| self.fetch_status(*node))).await;
        for (node, status) in nodes.into_iter().zip(statuses) {
            if status.is_none() {
                out.error.insert(node, "the node did not respond".to_owned());
                continue;
            }
            let (shown, common) = (self.node(&layout, node, status), self.common_info(node));
            let info = NodeInfo {
                draining: shown.draining,
                addr: shown.addr,
                hostname: shown.hostname,
                role: shown.role,
                data_partition: shown.data_partition,
                metadata_partition: shown.metadata_partition,
                disks: shown.disks,
                garage_version: shown.garage_version.unwrap_or(common.garage_version),
                ..common
            };
            out.success.insert(node, info);
        }
        Ok(out)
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

    pub(super) async fn node_statistics(&self, call: &Call) -> Result<PerNode<NodeUsage>, AdminError> {
        let cluster = self.membership.cluster();
        let mut out = PerNode { success: BTreeMap::new(), error: BTreeMap::new() };
        let ask = |node: NodeId| async move {
            let errors = cluster.call(node, &ListBlockErrors {}, Body::empty(), DEADLINE).await;
            (node, self.fetch_status(node).await, errors)
        };
        for (node, status, errors) in join_all(self.nodes(call)?.into_iter().map(ask)).await {
            let (Some(status), Ok((errors, _))) = (status, errors) else {
                out.error.insert(node, "the node did not respond".to_owned());
                continue;
            };
            let disks = status.disks.iter().map(|disk| {
                format!(
                    "{}: {} of {} free, {}",
                    disk.path,
                    human_size(disk.available),
                    human_size(disk.total),
                    disk.health
                )
            });
            let waiting = status.to_fetch.map_or(0, |left| left.blocks);
            let statistics = NodeUsage {
                freeform: disks.collect::<Vec<_>>().join("\n"),
                table_stats: Vec::new(),
                block_manager_stats: BlockStatistics {
                    rc_entries: 0,
                    resync_queue_len: waiting,
                    resync_errors: errors.errors.len(),
                },
            };
            out.success.insert(node, statistics);
        }
        Ok(out)
    }

    pub(super) async fn cluster_statistics(&self) -> Result<ClusterStatistics, AdminError> {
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
    pub(super) async fn connect_nodes(&self, wanted: Vec<String>) -> Vec<ConnectionResult> {
        let pool = self.membership.cluster().pool();
        let dial = |wanted: String| async move {
            let (id, address) = wanted.rsplit_once('@').unwrap_or(("", &wanted));
            let error = match pool.dial_unknown(address).await {
                Ok(found) if id.is_empty() || found.to_string().starts_with(id) => None,
                Ok(found) => Some(format!("{address} is node {found}")),
                Err(error) => Some(error.to_string()),
            };
            ConnectionResult { success: error.is_none(), error }
        };
        let found = join_all(wanted.into_iter().map(dial)).await;
        self.membership.gossip_now();
        found
    }
}
