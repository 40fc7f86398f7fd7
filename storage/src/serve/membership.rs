//! Handlers for cluster membership: gossip, layout consensus, gateway announcements, and reports of this node's status.

use super::{HandlerResult, Request, Service, reply};
use crate::account;
use crate::blocks::DiskStats;
use crate::disk_changes;
use crate::meta::{Direction, KeyRange, Space, Step};
use crate::node::Rows;
use crate::tables::read::has_client_data;
use crate::workers::repair::{backlog, block_scan, lag};
use hayloft_common::layout::{Partition, StagedChanges};
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::membership::one_way::Direction as LinkDirection;
use hayloft_proto_rpc::message::block::ShareStats;
use hayloft_proto_rpc::message::completeness::ReadCompleteness;
use hayloft_proto_rpc::message::evidence::Evidence;
use hayloft_proto_rpc::message::membership::{
    AcceptLayout, AnnounceGateway, DeregisterGateway, Exchange, Inventory, LearnLayout, ListGateways,
    NodeReport, NodeStatus, PeerLink, PrepareLayout, ReadBandwidth, ReadInventory, ReadLayout, ReadReport,
    ReadStatus, StageChanges,
};
use hayloft_proto_rpc::message::operate::WorkerInfo;
use std::collections::BTreeSet;

impl Service {
    pub(super) async fn exchange(&self, Request { message, peer, .. }: Request<Exchange>) -> HandlerResult {
        let membership = &self.node.control.membership;
        let response = membership.handle_exchange(&message);
        membership.record_inbound(peer);
        membership.check_for_clone(peer, &message);
        reply(&response)
    }

    pub(super) async fn stage_changes(
        &self,
        Request { message, .. }: Request<StageChanges>,
    ) -> HandlerResult {
        reply(&self.stage_durably(message.staged).await?)
    }

    /// Durably stores those pending layout changes that pass verification, and returns all pending changes.
    pub(super) async fn stage_durably(&self, changes: StagedChanges) -> Result<StagedChanges, RpcError> {
        let control = &self.node.control;
        let changes = control.membership.verify_staged(changes);
        control.layout_store.stage(&changes).await?;
        Ok(control.membership.merge_staged(&changes))
    }

    pub(super) async fn read_layout(&self, _: Request<ReadLayout>) -> HandlerResult {
        reply(&self.node.control.layout_store.register().await)
    }

    pub(super) async fn prepare_layout(
        &self,
        Request { message, peer, .. }: Request<PrepareLayout>,
    ) -> HandlerResult {
        self.authorize_proposal(peer)?;
        reply(&self.node.control.layout_store.prepare(message.epoch, message.ballot).await?)
    }

    pub(super) async fn accept_layout(
        &self,
        Request { message, peer, .. }: Request<AcceptLayout>,
    ) -> HandlerResult {
        self.authorize_proposal(peer)?;
        reply(&self.node.control.layout_store.accept(message.ballot, &message.layout).await?)
    }

    pub(super) async fn learn_layout(&self, Request { message, .. }: Request<LearnLayout>) -> HandlerResult {
        if self.node.control.cluster.learn(message.layout).await {
            return reply(&());
        }
        Err(RpcError::remote(RemoteCode::Conflict, "cannot adopt the layout; see this node's log"))
    }

    /// Lists the partitions with stored rows. This covers all data, because control data and block references are also rows.
    pub(super) async fn inventory(&self, _: Request<ReadInventory>) -> HandlerResult {
        let found = self.node.rows.blocking(|rows| {
            let view = rows.engine.snapshot();
            let mut partitions = BTreeSet::new();
            for table in TableId::ALL {
                let mut visit = |key: &bytes::Bytes, _: &bytes::Bytes| {
                    let Some(prefix) = key.first_chunk::<2>() else { return Step::Next };
                    let partition = u16::from_be_bytes(*prefix);
                    partitions.insert(Partition(partition));
                    match partition.checked_add(1) {
                        Some(next) => Step::Seek(next.to_be_bytes().to_vec()),
                        None => Step::Stop,
                    }
                };
                view.scan(Space::Table(table), &KeyRange::all(), Direction::Forward, &mut visit)?;
            }
            Ok(partitions.into_iter().collect())
        });
        reply(&Inventory { partitions: found.await? })
    }

    pub(super) async fn status(&self, _: Request<ReadStatus>) -> HandlerResult {
        reply(&self.node_status(self.disk_stats().await?).await?)
    }

    pub(super) async fn report(&self, _: Request<ReadReport>) -> HandlerResult {
        let disks = self.disk_stats().await?;
        let working = disks.iter().filter(|disk| disk.health.accepts_reads());
        let used_bytes =
            Some(working.map(|disk| disk.live_bytes + disk.dead_bytes + disk.retained_bytes).sum());
        // Check for lost blocks that are not yet in the resync queue before reading that queue. In the reverse order, a block that is queued between
        // the two reads would be missed by both.
        let measured = (self.background.clone(), disks.clone());
        let (has_unqueued_losses, lag::Assessment { is_current, isolated_from }, space) = self
            .node
            .blocking(move |node| {
                Ok((
                    block_scan::has_unqueued_losses(node)?,
                    lag::assess(&measured.0)?,
                    account::report(&measured),
                ))
            })
            .await?;
        let status = self.node_status(disks).await?;
        let (control, rows) = (&self.node.control, &self.node.rows);
        let pool = control.cluster.pool();
        let others = control.membership.peers().into_iter().filter(|info| info.id != self.node.id);
        // Nothing is known about the link to a peer that was not dialled.
        let peers = others.filter(|info| !pool.is_undialled(info.id)).map(|info| PeerLink {
            id: info.id,
            connected: pool.peer_stats(info.id).connected,
            dial_error: pool.dial_error(info.id),
            inbound_only: control.membership.one_way(info.id) == Some(LinkDirection::Inbound),
            rtt_micros: pool.peer_stats(info.id).srtt.map(|rtt| rtt.as_micros() as u64),
            via: pool.bridge_to(info.id),
            is_punched: pool.is_punched(info.id),
            punch_obstacle: pool.punch_obstacle(info.id),
        });
        let has_metadata_space = !matches!(status.metadata, (0, 1..));
        let hosting = self.background.host.lock().report(self.node.blocks.store.space_limit(), status.epoch);
        reply(&NodeReport {
            evidence: Some(Evidence { is_current, isolated_from, ..self.evidence().await? }),
            hosting,
            space: Some(space),
            status,
            // Report the node as unsynced until it has found its missing blocks, so that cluster health does not count it as a replica.
            synced: if has_unqueued_losses || self.background.verification.is_required() {
                0
            } else {
                control.synced()
            },
            not_serving: control.not_serving(),
            metadata_writable: !rows.engine.is_poisoned() && has_metadata_space,
            used_bytes,
            peers: peers.collect(),
            lost_blocks: self.background.block_work.data_loss_count() as u64,
            shares: Some(self.background.share_stats()).filter(|stats| *stats != ShareStats::default()),
            is_catching_up: self.background.sync.is_catching_up(),
            verify_problems: self.background.verification.problems(),
            has_staged_rows: !control.staged.is_empty(),
            cloned_peers: control.membership.cloned_peers(),
            has_acknowledged_losses: self.background.verification.acknowledged_losses() > 0,
            recovery: Some(self.background.recovery.summary()),
        })
    }

    /// The part of the evidence that does not depend on the rest of the report.
    async fn evidence(&self) -> Result<Evidence, RpcError> {
        let now = self.node.env.now();
        let is_dialled_by_other_cluster = self.foreign_dials.is_persistent(now)
            && !self.node.rows.blocking(|rows| Ok(has_client_data(&*rows.engine)?)).await?;
        let workers = WorkerInfo::list(&self.background.workers, now);
        Ok(Evidence {
            failing_workers: WorkerInfo::failing(&workers).map(str::to_owned).collect(),
            warnings: hayloft_common::warnings::current(),
            devices: self.node.blocks.store.devices(),
            completeness: Some(self.background.recovery.completeness.get()),
            is_dialled_by_other_cluster,
            ..self.background.recovery.incidents()
        })
    }

    pub(super) async fn read_completeness(&self, _: Request<ReadCompleteness>) -> HandlerResult {
        reply(&self.background.recovery.completeness.get())
    }

    pub(super) async fn bandwidth(&self, _: Request<ReadBandwidth>) -> HandlerResult {
        reply(&self.background.bandwidth.report())
    }

    pub(super) async fn announce_gateway(&self, request: Request<AnnounceGateway>) -> HandlerResult {
        if let Some(zone) = request.message.info.zone.clone() {
            self.node.control.cluster.pool().flow().set_gateway_zone(request.peer, zone);
        }
        self.background.gateways.record(request.message, self.node.env.now());
        reply(&())
    }

    pub(super) async fn deregister_gateway(&self, request: Request<DeregisterGateway>) -> HandlerResult {
        self.background.gateways.deregister(&request.message.info);
        reply(&())
    }

    pub(super) async fn list_gateways(&self, request: Request<ListGateways>) -> HandlerResult {
        reply(&self.background.gateways.list(request.message.with_traffic, self.node.env.now()))
    }

    async fn disk_stats(&self) -> Result<Vec<DiskStats>, RpcError> {
        self.node.blocks.store.stats().await.map_err(|e| RpcError::internal(e.to_string()))
    }

    async fn node_status(&self, disks: Vec<DiskStats>) -> Result<NodeStatus, RpcError> {
        let metadata = self.node.rows.metadata_space.usable_and_total().unwrap_or_default();
        let own = self.node.control.membership.peers().into_iter().find(|info| info.id == self.node.id);
        let info = own.ok_or_else(|| RpcError::internal("this node is missing from its own member list"))?;
        let (background, now) = (self.background.clone(), self.node.env.now());
        let count = move |rows: &Rows| Ok(backlog::to_fetch(&background, &*rows.engine.snapshot(), now)?);
        let to_fetch = self.node.rows.blocking(count).await?;
        Ok(NodeStatus {
            to_fetch,
            info,
            epoch: self.node.control.cluster.layout().epoch,
            uptime_secs: self.node.env.now().saturating_sub(self.node.started).as_secs(),
            metadata,
            disks: disk_changes::statuses(&self.background, disks),
            retired_disks: self.node.blocks.store.retired_disks(),
        })
    }
}
