//! The state that the background workers share with each other and with the request handlers that trigger them.

use super::Settings;
use super::error::WorkerError;
use super::state::block_state::BlockWork;
use super::state::clock_monitor::ClockMonitor;
use super::state::drain_status::DrainStatus;
use super::state::findings::Verification;
use super::state::host_state::HostState;
use super::state::sync_state::SyncState;
use crate::activity::Ledger;
use crate::blocks::{DiskId, DiskRecords};
use crate::commit::Job;
use crate::completeness::Tracker;
use crate::meta::{Engine, MetaError, Space};
use crate::node::Node;
use crate::recovery::Mirror;
use crate::snapshot::Snapshots;
use crate::tables::queue::{self, Work};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Partition;
use hayloft_common::schema::TableId;
use hayloft_common::worker::{Host, Workers};
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::membership::bandwidth::Bandwidth;
use hayloft_proto_rpc::membership::gateways::Directory;
use hayloft_proto_rpc::message::block::ShareStats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

// The names of workers that are woken or monitored by workers of other groups.
pub(super) const BLOCK_RESYNC: &str = "block resync";
pub(super) const LAYOUT_SYNC: &str = "layout sync";
pub(super) const PARTITION_DROP: &str = "partition drop";
pub(super) const RECOUNT: &str = "recount";

pub struct Background {
    pub node: Arc<Node>,
    pub settings: Settings,
    pub bandwidth: Arc<Bandwidth>,
    pub workers: Workers,
    pub clock_monitor: ClockMonitor,
    pub block_work: BlockWork,
    pub sync: SyncState,
    pub verification: Verification,
    /// Whether an operator has requested a compaction of the metadata.
    pub compaction_requested: AtomicBool,
    /// The number of writes to each keyspace before its last compaction.
    pub(super) writes_at_compaction: Mutex<BTreeMap<Space, u64>>,
    /// The number of row writes before the last erasure.
    pub(crate) writes_at_erasure: Mutex<Option<u64>>,
    /// `None` if the metadata is not file-backed.
    pub snapshots: Option<Arc<Snapshots>>,
    pub recovery: Arc<Mirror>,
    pub host: Mutex<HostState>,
    /// The stored record of the disks. It is locked while the set of disks changes.
    pub(crate) saved_disks: tokio::sync::Mutex<Option<DiskRecords>>,
    pub(crate) drains: Mutex<BTreeMap<DiskId, DrainStatus>>,
    /// The gateways that have announced themselves.
    pub gateways: Directory,
    pub(crate) activity: Mutex<Ledger>,
    pub(crate) has_activity: Notify,
}

impl Host for Background {
    fn env(&self) -> &Env {
        &self.node.env
    }

    fn workers(&self) -> &Workers {
        &self.workers
    }

    fn is_ready(&self) -> bool {
        !self.node.is_in_recovery_grace()
    }

    fn is_in_use(&self) -> bool {
        self.node.is_in_use()
    }
}

impl Background {
    pub fn new(
        node: Arc<Node>,
        settings: Settings,
        snapshots: Option<Arc<Snapshots>>,
        recovery: Arc<Mirror>,
    ) -> Self {
        Self {
            bandwidth: Bandwidth::new(node.control.cluster.clone()),
            node,
            settings,
            workers: Workers::default(),
            clock_monitor: ClockMonitor::default(),
            block_work: BlockWork::default(),
            sync: SyncState::default(),
            verification: Verification::default(),
            compaction_requested: AtomicBool::new(false),
            writes_at_compaction: Mutex::default(),
            writes_at_erasure: Mutex::default(),
            snapshots,
            recovery,
            host: Mutex::default(),
            saved_disks: tokio::sync::Mutex::default(),
            drains: Mutex::default(),
            gateways: Directory::default(),
            activity: Mutex::default(),
            has_activity: Notify::new(),
        }
    }

    /// The number of rows that were written since the start.
    pub(crate) fn row_writes(&self) -> u64 {
        TableId::ALL.iter().map(|table| self.recovery.writes_to(Space::Table(*table))).sum()
    }

    /// Whether this node has refused writes that it has yet to fetch from other replicas.
    pub(crate) fn has_missed_writes(&self) -> bool {
        let layout = self.node.control.cluster.layout();
        let is_replica = layout.has_role(self.node.id) && layout.current.parameters.replication_factor > 1;
        is_replica
            && (self.node.blocks.store.has_refused() || self.sync.has_missed_writes.load(Ordering::Relaxed))
    }

    /// Changes the node's record of completeness on a blocking thread.
    pub(crate) async fn update_completeness(
        &self,
        change: impl FnOnce(&Tracker, &dyn Engine) -> Result<(), MetaError> + Send + 'static,
    ) -> Result<(), WorkerError> {
        let mirror = self.recovery.clone();
        Ok(self.node.rows.blocking(move |rows| Ok(change(&mirror.completeness, &*rows.engine)?)).await?)
    }

    /// Asks the recount worker to rebuild the leaf index of a table in a partition.
    pub(crate) fn rebuild_leaf_index(&self, partition: Partition, table: TableId) {
        if self.sync.queue_rebuild(partition, table) {
            self.workers.wake(RECOUNT);
        }
    }

    /// Durably queues blocks for the resync worker to check, and wakes it.
    pub async fn check_blocks(&self, blocks: &[Hash]) -> Result<(), RpcError> {
        if !blocks.is_empty() {
            self.queue_blocks(blocks, |block| Work::CheckBlock { block }).await?;
            self.workers.wake(BLOCK_RESYNC);
        }
        Ok(())
    }

    /// Durably queues blocks to be reduced to a fragment or removed (*trimmed*) after `block_grace`.
    pub(super) async fn trim_blocks(&self, blocks: &[Hash]) -> Result<(), RpcError> {
        self.queue_blocks(blocks, |block| Work::TrimBlock { block }).await
    }

    async fn queue_blocks(&self, blocks: &[Hash], work: fn(Hash) -> Work) -> Result<(), RpcError> {
        if blocks.is_empty() {
            return Ok(());
        }
        let plane = self.node.rows.plane()?;
        let work = blocks.iter().map(|block| (plane.tables.partition(block.as_bytes()), work(*block)));
        plane.commit.submit(Job::entries(queue::entries(work, self.node.env.wall_millis()))).await?;
        Ok(())
    }

    /// Statistics of this node's erasure-coded fragments, its trim queue and, on a witness node, its temporary block space. Does no I/O.
    pub fn share_stats(&self) -> ShareStats {
        let (fragments, fragment_bytes) = self.node.blocks.store.fragments();
        ShareStats {
            fragments,
            fragment_bytes,
            spool: self.node.spool(),
            ..self.block_work.trims.lock().clone()
        }
    }

    /// Requests a full pass (*round*) of a worker now, and wakes the worker.
    pub async fn request_round(&self, worker: &'static str) -> Result<(), WorkerError> {
        let now_ms = self.node.env.wall_millis();
        self.block_work.change_round(&self.node, worker, |round| round.request(now_ms)).await?;
        self.workers.wake(worker);
        Ok(())
    }
}
