//! Nodes one by one, and all of them added up.

use super::health::{assess, usable_metadata};
use super::operate::Named;
use super::{Admin, AdminError, Call};
use futures::future::join_all;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{PerNode, StoredData};
use hayloft_proto::body::Body;
use hayloft_proto::message::operate::ListBlockErrors;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(5);

impl Admin {
    pub(super) async fn node_info(&self, call: &Call) -> Result<PerNode<Value>, AdminError> {
        let layout = self.membership.cluster().layout();
        let mut out = PerNode { success: BTreeMap::new(), error: BTreeMap::new() };
        let nodes = match self.named(call)? {
            Named::Gateway => {
                let id = self.membership.cluster().pool().local_id();
                out.success.insert(id, self.about(json!({ "nodeId": id, "isUp": true, "draining": false })));
                return Ok(out);
            }
            Named::Nodes(nodes) => nodes,
        };
        let statuses = join_all(nodes.iter().map(|node| self.ask_status(*node))).await;
        for (node, status) in nodes.into_iter().zip(statuses) {
            if status.is_none() {
                out.error.insert(node, "it does not answer".to_owned());
                continue;
            }
            let mut shown = json!(self.node(&layout, node, status));
            shown["nodeId"] = shown["id"].take();
            if let Some(fields) = shown.as_object_mut() {
                fields.retain(|name, _| {
                    !["id", "resyncQueueLen", "resyncSecsLeft", "lastSeenSecsAgo"].contains(&name.as_str())
                });
            }
            out.success.insert(node, self.about(shown));
        }
        Ok(out)
    }

    /// Adds what is the same for all nodes.
    fn about(&self, mut node: Value) -> Value {
        if node.get("garageVersion").is_none() {
            node["garageVersion"] = env!("CARGO_PKG_VERSION").into();
        }
        node["rustVersion"] = env!("CARGO_PKG_RUST_VERSION").into();
        node["dbEngine"] = "fjall".into();
        node["garageFeatures"] = json!(["k2v", "metrics", "telemetry-otlp"]);
        node["connectionParameters"] =
            json!({ "region": self.region, "s3UsePathStyle": self.domains.s3.is_none() });
        node
    }

    pub(super) async fn node_statistics(&self, call: &Call) -> Result<PerNode<Value>, AdminError> {
        let cluster = self.membership.cluster();
        let mut out = PerNode { success: BTreeMap::new(), error: BTreeMap::new() };
        let ask = |node: NodeId| async move {
            let errors = cluster.call(node, &ListBlockErrors {}, Body::empty(), DEADLINE).await;
            (node, self.ask_status(node).await, errors)
        };
        for (node, status, errors) in join_all(self.nodes(call)?.into_iter().map(ask)).await {
            let (Some(status), Ok((errors, _))) = (status, errors) else {
                out.error.insert(node, "it does not answer".to_owned());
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
            let statistics = json!({
                "freeform": disks.collect::<Vec<_>>().join("\n"),
                "tableStats": [],
                "blockManagerStats": {"rcEntries": 0, "resyncQueueLen": waiting, "resyncErrors": errors.errors.len()},
            });
            out.success.insert(node, statistics);
        }
        Ok(out)
    }

    pub(super) async fn cluster_statistics(&self) -> Result<Value, AdminError> {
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
        Ok(json!({
            "freeform": freeform,
            "bucketCount": buckets,
            "totalObjectCount": objects,
            "totalObjectBytes": bytes,
            "dataAvail": data,
            "metadataAvail": metadata,
            "incompleteAvailInfo": capacity.is_some_and(|capacity| capacity.estimated),
        }))
    }

    /// Nodes find one another; this says for each whether it is found.
    pub(super) async fn connect_nodes(&self, wanted: Vec<String>) -> Vec<Value> {
        let pool = self.membership.cluster().pool();
        let dial = |wanted: String| async move {
            let (id, address) = wanted.rsplit_once('@').unwrap_or(("", &wanted));
            match pool.dial_unknown(address).await {
                Ok(found) if id.is_empty() || found.to_string().starts_with(id) => {
                    json!({"success": true, "error": null})
                }
                Ok(found) => json!({"success": false, "error": format!("{address} is node {found}")}),
                Err(error) => json!({"success": false, "error": error.to_string()}),
            }
        };
        let found = join_all(wanted.into_iter().map(dial)).await;
        self.membership.gossip_now();
        found
    }
}
