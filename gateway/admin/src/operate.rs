//! Per-node endpoints: forwards a request to the nodes concurrently and collects their responses.

use super::health::unaccepted_losses;
use super::search::ambiguous;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::block;
use hayloft_common::date::write_iso;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Loss;
use hayloft_common::limits::{DEFAULT_BLOCK_SIZE, MAX_BLOCK_SIZE};
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::{DomainError, PurgedVersion};
use hayloft_proto::admin::{
    BlockDetails, BlockError, BlockVersion, Endpoint, GetBlockInfo, GetWorkerInfo, GetWorkerVariable,
    LaunchRepairOperation, ListWorkersRequest, MetadataTrustPreview, PerNode, PurgedBlocks, RepairType,
    Retried, RetryBlockResync, ScrubCommand, SetWorkerVariable, Snapshot, Verification, WRITES_GIVEN_UP,
    Worker, WorkerLastError, WorkerList, WorkerState,
};
use hayloft_proto::error::RpcError;
use hayloft_proto::message::Message;
use hayloft_proto::message::completeness::{Completeness, preview_line};
use hayloft_proto::message::operate as wire;
use hayloft_proto::quorum::QuorumError;
use hayloft_proto::quorum::fetch::{self, Length};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) const DEADLINE: Duration = Duration::from_secs(30);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a metadata snapshot. It is long because the node copies its whole database.
pub(super) const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(30);

/// What `?node=` selects: this gateway, or storage nodes.
pub(super) enum NodeSelection {
    Gateway,
    Nodes(Vec<NodeId>),
}

pub(super) fn per_node<T>(results: impl IntoIterator<Item = (NodeId, Result<T, String>)>) -> PerNode<T> {
    let mut response = PerNode { success: BTreeMap::new(), error: BTreeMap::new() };
    for (node, result) in results {
        match result {
            Ok(value) => drop(response.success.insert(node, value)),
            Err(error) => drop(response.error.insert(node, error)),
        }
    }
    response
}

impl Admin {
    /// As [`Admin::nodes`], for endpoints that can also describe this gateway. `?node=self` selects the gateway only if no storage node is up,
    /// because clients reuse the returned ID at other endpoints and gateways, where only a storage node's ID is valid.
    pub(super) fn selection(&self, call: &Call) -> AdminResult<NodeSelection> {
        match (call.query.get("node"), self.nodes(call)) {
            (Some(selector), _) if self.is_own_id(selector) => Ok(NodeSelection::Gateway),
            (Some("self"), Err(_)) => Ok(NodeSelection::Gateway),
            (_, nodes) => nodes.map(NodeSelection::Nodes),
        }
    }

    fn is_own_id(&self, text: &str) -> bool {
        text.parse::<NodeId>().is_ok_and(|id| id == self.membership.cluster().pool().local_id())
    }

    /// The nodes that `?node=` selects: an id or its prefix, a machine or host name, or `*` (the default). `*` is all nodes of the layout plus
    /// connected nodes without a role, which excludes replaced nodes that are offline. `self` is the storage node with the lowest
    /// round-trip time, because a gateway stores no data.
    pub(super) fn nodes(&self, call: &Call) -> AdminResult<Vec<NodeId>> {
        let mut known: BTreeMap<NodeId, String> =
            self.membership.peers().into_iter().map(|peer| (peer.id, peer.hostname)).collect();
        for node in self.membership.cluster().layout().storage_nodes() {
            known.entry(node).or_default();
        }
        let selector = match call.query.get("node") {
            None | Some("*") => {
                let (cluster, layout) = (self.membership.cluster(), self.membership.cluster().layout());
                let members: BTreeSet<NodeId> = layout.storage_nodes().into_iter().collect();
                known.retain(|node, _| members.contains(node) || cluster.pool().peer_stats(*node).connected);
                return Ok(known.into_keys().collect());
            }
            Some(selector) if selector == "self" || self.is_own_id(selector) => {
                let pool = self.membership.cluster().pool();
                let up = known.into_keys().filter(|node| pool.peer_stats(*node).connected);
                let nearest = up.min_by_key(|node| pool.peer_stats(*node).srtt);
                let not_found = || AdminError::not_found("NoSuchNode", "no storage node responded");
                return Ok(vec![nearest.ok_or_else(not_found)?]);
            }
            Some(selector) => selector,
        };
        // Machine names take precedence, because machines often share a host name. Removed machines cannot be queried.
        let is_machine = |id: &NodeId| {
            self.trust().role_of(*id).is_ok()
                && self.machine_name(*id).is_some_and(|name| name.eq_ignore_ascii_case(selector))
        };
        if let [id] = known.keys().copied().filter(is_machine).collect::<Vec<_>>()[..] {
            return Ok(vec![id]);
        }
        let is_match = |(id, host): &(&NodeId, &String)| {
            id.to_string().starts_with(selector) || *host == selector || is_machine(id)
        };
        let found: Vec<NodeId> = known.iter().filter(is_match).map(|(id, _)| *id).collect();
        match found.len() {
            1 => Ok(found),
            0 => Err(AdminError::not_found("NoSuchNode", format!("no storage node {selector} is known"))),
            _ => {
                let found = known.iter().filter(is_match).map(|(id, host)| (id.to_string(), host.clone()));
                Err(ambiguous("nodes", selector, found.collect()))
            }
        }
    }

    /// Sends `message` to the nodes that `?node=` selects, concurrently, and converts each reply.
    async fn call_nodes<M: Message, T>(
        &self,
        call: &Call,
        message: M,
        deadline: Duration,
        convert: impl Fn(M::Reply) -> T,
    ) -> AdminResult<PerNode<T>> {
        let convert = |reply: Result<M::Reply, RpcError>| reply.map(&convert).map_err(|e| e.to_string());
        Ok(self.call_each(self.nodes(call)?, message, deadline, convert).await)
    }

    pub(super) async fn call_each<M: Message, T>(
        &self,
        nodes: Vec<NodeId>,
        message: M,
        deadline: Duration,
        convert: impl Fn(Result<M::Reply, RpcError>) -> Result<T, String>,
    ) -> PerNode<T> {
        let (cluster, message) = (self.membership.cluster(), &message);
        let send = |node| async move { (node, cluster.request(node, message, deadline).await) };
        let replies = futures::future::join_all(nodes.into_iter().map(send)).await.into_iter();
        per_node(replies.map(|(node, reply)| (node, convert(reply))))
    }

    pub(super) async fn launch_repair(&self, call: &Call) -> AdminResult<PerNode<()>> {
        let request: LaunchRepairOperation = call.json()?;
        let repair = match request.repair_type {
            RepairType::Tables => wire::Repair::Tables,
            RepairType::Blocks | RepairType::BlockRc => wire::Repair::Blocks,
            RepairType::Versions | RepairType::MultipartUploads | RepairType::BlockRefs => wire::Repair::Refs,
            RepairType::Rebalance => wire::Repair::Rebalance,
            RepairType::Counters => wire::Repair::Counters,
            RepairType::Compact => wire::Repair::Compact,
            RepairType::TrustLost => wire::Repair::TrustLost,
            RepairType::Verify => wire::Repair::Verify,
            RepairType::Scrub(ScrubCommand::Start) => wire::Repair::ScrubStart,
            RepairType::Scrub(ScrubCommand::Pause) => wire::Repair::ScrubPause,
            RepairType::Scrub(ScrubCommand::Resume) => wire::Repair::ScrubResume,
            RepairType::Scrub(ScrubCommand::Cancel) => wire::Repair::ScrubCancel,
        };
        let is_trust = matches!(repair, wire::Repair::TrustLost);
        if is_trust {
            let preview = self.preview_trust(call).await?;
            if !preview.error.is_empty() || preview.success.values().any(|node| node.partitions_at_risk > 0) {
                self.require_owner(Endpoint::LaunchRepairOperation, call).await?;
            }
        }
        // Reconnect first: a node that has just restarted would otherwise miss the repair, and keep missing this gateway's writes.
        let (pool, mut disconnected) = (self.membership.cluster().pool(), self.nodes(call)?);
        disconnected.retain(|node| !pool.peer_stats(*node).connected);
        futures::future::join_all(
            disconnected.chunks(1).map(|node| pool.reconnect_any(node, RECONNECT_TIMEOUT)),
        )
        .await;
        let launched = self.call_nodes(call, wire::LaunchRepair { repair }, DEADLINE, |()| ()).await?;
        if is_trust {
            self.spread_trusted_rows();
        }
        Ok(launched)
    }

    /// Asks the nodes to compare their tables, because trusted rows may be on one node only, and nodes only pull. The requests run in the
    /// background, so that a slow node does not delay the answer. A node that misses its request compares when it reconnects.
    fn spread_trusted_rows(&self) {
        for node in self.membership.connected_nodes() {
            let cluster = self.membership.cluster().clone();
            self.membership.cluster().env().spawn("spread trusted rows", async move {
                let compare = wire::LaunchRepair { repair: wire::Repair::Tables };
                if let Err(error) = cluster.request(node, &compare, DEADLINE).await {
                    tracing::warn!(%node, %error, "cannot ask a node to pull the trusted rows; it does so at its next comparison");
                }
            });
        }
    }

    pub(super) async fn preview_trust(&self, call: &Call) -> AdminResult<PerNode<MetadataTrustPreview>> {
        let nodes = self.nodes(call)?;
        self.monitor.poll_nodes().await;
        let facts = self.monitor.facts();
        let preview = |id: NodeId| {
            let report = facts.report(id).ok_or_else(|| "the node did not answer".to_owned())?;
            // Any of the node's rows may be missing, so it does not count as a copy.
            let loss = facts.loss_without(&[id].into());
            let completeness = report.evidence.as_ref().and_then(|evidence| evidence.completeness.as_ref());
            Ok(trust_preview(report.not_serving.len(), loss, completeness, self.monitor.now_ms()))
        };
        Ok(per_node(nodes.into_iter().map(|id| (id, preview(id)))))
    }

    pub(super) async fn list_workers(&self, call: &Call) -> AdminResult<WorkerList> {
        let request: ListWorkersRequest = call.json_or_default()?;
        let is_selected = |worker: &Worker| {
            (!request.busy_only || worker.state == WorkerState::Busy)
                && (!request.error_only || worker.errors > 0)
        };
        let select = |workers| workers_to_api(workers).into_iter().filter(is_selected).collect();
        let PerNode { success, error } =
            self.call_nodes(call, wire::ListWorkers {}, DEADLINE, select).await?;
        let gateway = match call.query.get("node") {
            None | Some("*") => {
                select(wire::WorkerInfo::list(self.gateway.workers(), self.gateway.env().now()))
            }
            Some(_) => Vec::new(),
        };
        Ok(WorkerList { success, error, gateway })
    }

    pub(super) async fn worker_info(&self, call: &Call) -> AdminResult<PerNode<Worker>> {
        let request: GetWorkerInfo = call.json()?;
        let find_worker =
            |workers| workers_to_api(workers).into_iter().find(|worker| worker.id == request.id);
        let all = self.call_nodes(call, wire::ListWorkers {}, DEADLINE, find_worker).await?;
        let missing = || format!("there is no worker {}", request.id);
        let replied = all.success.into_iter().map(|(node, worker)| (node, worker.ok_or_else(missing)));
        Ok(per_node(replied.chain(all.error.into_iter().map(|(node, error)| (node, Err(error))))))
    }

    pub(super) async fn worker_variables(
        &self,
        call: &Call,
    ) -> AdminResult<PerNode<BTreeMap<String, String>>> {
        let request: GetWorkerVariable = call.json_or_default()?;
        let select_values = |mut variables: wire::Variables| {
            if let Some(name) = &request.variable {
                variables.values.retain(|known, _| known == name);
            }
            variables.values
        };
        let response = self.call_nodes(call, wire::ReadVariables {}, DEADLINE, select_values).await?;
        match &request.variable {
            Some(name)
                if !response.success.is_empty() && response.success.values().all(BTreeMap::is_empty) =>
            {
                Err(AdminError::not_found("NoSuchVariable", format!("there is no worker variable {name}")))
            }
            _ => Ok(response),
        }
    }

    pub(super) async fn set_worker_variable(
        &self,
        call: &Call,
    ) -> AdminResult<PerNode<BTreeMap<String, String>>> {
        let SetWorkerVariable { variable, value } = call.json()?;
        let name = variable.clone();
        let select_values = move |mut variables: wire::Variables| {
            variables.values.retain(|known, _| *known == name);
            // Return both formats: `{variable, value}` for API v2, and an entry under the variable's name for clients of release 0.2.
            let value = variables.values.get(&name).cloned().unwrap_or_default();
            variables.values.extend([("variable".to_owned(), name.clone()), ("value".to_owned(), value)]);
            variables.values
        };
        self.call_nodes(call, wire::SetVariable { name: variable, value }, DEADLINE, select_values).await
    }

    pub(super) async fn block_errors(&self, call: &Call) -> AdminResult<PerNode<Vec<BlockError>>> {
        let error = |error: wire::BlockErrorInfo| BlockError {
            block_hash: error.block,
            refcount: error.references,
            error_count: error.errors,
            last_try_secs_ago: error.last_try_secs_ago,
            next_try_in_secs: error.next_try_in_secs,
            last_error: error.last_error,
        };
        let to_api = |errors: wire::BlockErrors| errors.errors.into_iter().map(error).collect();
        self.call_nodes(call, wire::ListBlockErrors {}, DEADLINE, to_api).await
    }

    pub(super) async fn block_info(&self, call: &Call) -> AdminResult<PerNode<BlockDetails>> {
        let GetBlockInfo { block_hash } = call.json()?;
        self.call_nodes(call, wire::ReadBlockInfo { block: block_hash }, DEADLINE, block_details).await
    }

    pub(super) async fn retry_blocks(&self, call: &Call) -> AdminResult<PerNode<Retried>> {
        let RetryBlockResync { all, block_hashes } = call.json()?;
        if !all && block_hashes.is_empty() {
            return Err(AdminError::bad_request(
                "no blocks were given: set `blockHashes`, or set `all` to true",
            ));
        }
        let retry = wire::RetryBlocks { all, blocks: block_hashes };
        let retried = self.call_nodes(call, retry, DEADLINE, |count| Retried { count }).await?;
        call.record_counts([("retried", retried.success.values().map(|node| node.count).sum())]);
        Ok(retried)
    }

    /// Purges permanently lost blocks: deletes every object version that needs one of them. A version that a lock or
    /// snapshot protects is kept, and its loss is acknowledged.
    pub(super) async fn purge_blocks(&self, call: &Call) -> AdminResult<PurgedBlocks> {
        let blocks: BTreeSet<Hash> = call.json()?;
        let facts = self.monitor.facts();
        if let Some(disk) = facts.missing_disk() {
            return Err(AdminError::unavailable(format!(
                "nothing was purged, because {disk} is missing, and may have these blocks. Mount it, or first replace it as `hayloft status` advises"
            )));
        }
        let connected: Vec<NodeId> = (facts.nodes.iter())
            .filter(|(_, node)| node.connected && !node.removed && !node.bridge_only)
            .map(|(id, _)| *id)
            .collect();
        let mut unchecked = BTreeSet::new();
        for block in &blocks {
            unchecked.extend(self.ensure_lost(*block, &connected).await?);
        }
        if unchecked.iter().any(|node| self.trust().role_of(*node).is_ok()) {
            self.require_owner(Endpoint::PurgeBlocks, call).await?;
        }
        call.record_begun();
        let (mut response, mut locked) = (PurgedBlocks::default(), BTreeSet::new());
        for block in blocks {
            response.blocks_purged += 1;
            for reference in self.gateway.objects.references_to(block).await? {
                match self.gateway.overlay.purge_version(reference.version, &reference.owner).await {
                    Ok(PurgedVersion::Object) => response.objects_deleted += 1,
                    Ok(PurgedVersion::Upload) => response.uploads_deleted += 1,
                    // A failed write's reference would otherwise delay repairs and layout changes until it expires.
                    Ok(PurgedVersion::Gone) => self.gateway.objects.acknowledge_loss(reference).await?,
                    Err(DomainError::Locked { .. }) => {
                        locked.insert(reference.version);
                        self.gateway.objects.acknowledge_loss(reference).await?;
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                }
                response.block_refs_purged += 1;
            }
        }
        response.versions_deleted = response.objects_deleted + response.uploads_deleted;
        response.versions_kept = locked.len() as u64;
        call.record_counts([("deleted", response.versions_deleted), ("kept", response.versions_kept)]);
        Ok(response)
    }

    /// Fails if the block can be read, or if a node that may hold it cannot be checked. Returns the unchecked nodes that were given up.
    async fn ensure_lost(&self, hash: Hash, connected: &[NodeId]) -> AdminResult<Vec<NodeId>> {
        let verify_block = |envelope: bytes::Bytes| block::open(&envelope, &hash, MAX_BLOCK_SIZE).map(drop);
        let length = Length { expected: DEFAULT_BLOCK_SIZE, max: 2 * MAX_BLOCK_SIZE };
        let cluster = self.membership.cluster();
        let layout = cluster.layout();
        // A former replica may still have a block that the current ones have not fetched yet.
        let partition = layout.partition_of_key(hash.as_bytes());
        let others: Vec<NodeId> =
            connected.iter().copied().filter(|id| !layout.holds(*id, partition)).collect();
        let is_abandoned = |node: NodeId| {
            let has_left = !layout.newest().roles.contains_key(&node) && !others.contains(&node);
            has_left || cluster.pool().trust().role_of(node).is_err()
        };
        let reason = match fetch::block_with_fallback(cluster, (hash, &others), length, None, verify_block)
            .await
        {
            Ok(_) => {
                return Err(AdminError::bad_request(format!(
                    "nothing was purged, because block {hash} can be read. `hayloft block retry {hash}` repairs its other copies"
                )));
            }
            Err(QuorumError::NoQuorum { errors, .. }) => {
                let unchecked = errors.iter().filter(|(_, error)| !error.is_bad_copy());
                let Some((node, error)) = unchecked.clone().find(|(node, _)| !is_abandoned(*node)) else {
                    return Ok(unchecked.map(|(node, _)| *node).collect());
                };
                format!("node {} could not look for it ({error})", self.name_of(*node))
            }
            Err(error) => error.to_string(),
        };
        Err(AdminError::unavailable(format!(
            "nothing was purged, because block {hash} may still exist: {reason}. Bring the node and its disks back as `hayloft status` advises, or first take it out of the layout"
        )))
    }

    pub(super) async fn snapshot(&self, call: &Call) -> AdminResult<PerNode<Snapshot>> {
        let to_api = |wire::SnapshotTaken { path, bytes, entries }| Snapshot { path, bytes, entries };
        self.call_nodes(call, wire::TakeSnapshot {}, SNAPSHOT_DEADLINE, to_api).await
    }

    pub(super) async fn verification(&self, call: &Call) -> AdminResult<PerNode<Verification>> {
        let mut response =
            self.call_nodes(call, wire::ReadFindings {}, DEADLINE, |findings| findings).await?;
        // A node split off by a forced layout has verified a different cluster, in which this cluster's blocks may be lost.
        for (id, _) in self.monitor.facts().nodes.iter().filter(|(_, node)| node.split.is_some()) {
            if response.success.remove(id).is_some() {
                response.error.insert(*id, "a forced layout has split it from this cluster".to_owned());
            }
        }
        let is_finished = response.success.values().all(|findings| !findings.running);
        if let Some(findings) =
            response.success.values_mut().find(|findings| is_finished && findings.round > 0)
        {
            self.add_stated_losses(findings).await;
        }
        Ok(response)
    }

    /// The nodes cannot find these losses, because they have no trace of the missing writes.
    async fn add_stated_losses(&self, findings: &mut Verification) {
        futures::future::join(self.monitor.poll_nodes(), self.monitor.refresh_acceptances()).await;
        for loss in unaccepted_losses(&self.monitor.facts()) {
            *findings.wrong.entry(WRITES_GIVEN_UP.to_owned()).or_default() += 1;
            let id = loss.id.as_deref().unwrap_or_default();
            findings
                .samples
                .push(format!("{WRITES_GIVEN_UP}: {} To accept this: `hayloft accept {id}`.", loss.text()));
        }
    }
}

/// Describes the risk of marking a node's incomplete metadata as complete (`hayloft meta trust`). `loss` is the data that the other nodes
/// cannot restore, and `waiting` is the number of partitions that the node does not serve.
fn trust_preview(
    waiting: usize,
    loss: Loss,
    completeness: Option<&Completeness>,
    now_ms: u64,
) -> MetadataTrustPreview {
    let complete_ms = completeness.and_then(|completeness| completeness.complete_ms);
    let complete_until = complete_ms.map(write_iso);
    if waiting > 0 && completeness.is_some_and(|completeness| completeness.is_restored_whole) {
        let text = "The node was restored to the state in which it stopped, with every write that it acknowledged, so nothing is lost.";
        let message = vec![text.to_owned()];
        return MetadataTrustPreview {
            partitions_waiting: waiting,
            partitions_at_risk: 0,
            complete_until,
            message,
        };
    }
    let [at_risk, rows, recent_writes, blocks] =
        [loss.affected, loss.rows, loss.recent_writes, loss.blocks].map(|count| count.min(waiting));
    let mut message = Loss { rows: 0, recent_writes, blocks, ..loss }.lines();
    if rows > 0 {
        message.push(format!(
            "Every write that this node lacks is lost in {rows} of {} partitions, because no other node serves them.",
            loss.partitions
        ));
    }
    message.extend((waiting > 0).then(|| preview_line(complete_ms, now_ms)));
    let advice = match (waiting, at_risk) {
        (0, _) => "The node serves all its partitions, so nothing is lost.",
        (_, 0) => {
            "The other nodes have all data, and can refill this one. Wait for that: until then, trusting it lets reads miss writes."
        }
        _ => "Deleted objects can also reappear. If another node can be brought back, do that instead.",
    };
    message.push(advice.to_owned());
    MetadataTrustPreview { partitions_waiting: waiting, partitions_at_risk: at_risk, complete_until, message }
}

fn block_details(info: wire::BlockInfo) -> BlockDetails {
    let (disk, stored_bytes) = info.location.map_or((None, 0), |(disk, len)| (Some(disk), u64::from(len)));
    let version = |reference: wire::ReferenceInfo| BlockVersion {
        version_id: reference.version,
        ref_deleted: reference.deleted,
        owner: reference.owner,
    };
    BlockDetails {
        block_hash: info.block,
        refcount: info.references.iter().filter(|reference| !reference.deleted).count() as u64,
        versions: info.references.into_iter().map(version).collect(),
        disk,
        stored_bytes,
        readable: info.readable,
        fragment: info.fragment,
    }
}

/// Converts workers to the API's type. A worker's id is its index in the node's list.
fn workers_to_api(workers: Vec<wire::WorkerInfo>) -> Vec<Worker> {
    let to_api = |(id, worker): (u64, wire::WorkerInfo)| Worker {
        id,
        name: worker.name,
        state: match worker.state {
            wire::WorkerState::Busy => WorkerState::Busy,
            wire::WorkerState::Idle => WorkerState::Idle,
            wire::WorkerState::Paused => WorkerState::Paused,
        },
        errors: worker.errors,
        consecutive_errors: u64::from(worker.errors_in_a_row),
        last_error: worker.last_error.map(|(message, secs_ago)| WorkerLastError { message, secs_ago }),
        progress: worker.progress.map(|(done, all)| {
            let percent = (done * 100).checked_div(all).unwrap_or(100);
            format!("{percent}% ({done} of {all})")
        }),
        queue_length: worker.queue,
        tranquility: Some(worker.tranquility),
        freeform: worker.notes,
        items: worker.items,
        bytes: worker.bytes,
        eta_secs: worker.eta_secs,
    };
    (0..).zip(workers).map(to_api).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trust_preview_counts_only_unserved_partitions_that_peers_cannot_restore() {
        let no_loss = Loss { partitions: 8, ..Loss::default() };
        let total_loss = Loss { affected: 8, rows: 8, ..no_loss };
        for (waiting, loss, at_risk, text) in [
            (0, total_loss, 0, "nothing is lost"),
            (8, no_loss, 0, "can refill"),
            (3, total_loss, 3, "lacks is lost in 3 of 8"),
            (8, Loss { affected: 5, recent_writes: 5, ..no_loss }, 5, "Recent writes can be lost in 5 of 8"),
        ] {
            let preview = trust_preview(waiting, loss, None, 0);
            let message = preview.message.concat();
            assert!(preview.partitions_at_risk == at_risk && message.contains(text), "{preview:?}");
            assert_eq!(message.contains("It is unknown up to when"), waiting > 0);
        }
    }

    #[test]
    fn trust_preview_dates_the_loss_unless_there_is_none() {
        let loss = Loss { partitions: 8, affected: 8, rows: 8, ..Loss::default() };
        let mut node = Completeness { complete_ms: Some(0), ..Completeness::default() };
        let message = trust_preview(8, loss, Some(&node), 600_000).message.concat();
        assert!(message.contains("up to 1970-01-01T00:00:00.000Z (10 min ago)"), "{message}");
        node.is_restored_whole = true;
        let preview = trust_preview(8, loss, Some(&node), 600_000);
        assert!(preview.partitions_at_risk == 0 && preview.message[0].ends_with("nothing is lost."));
    }
}
