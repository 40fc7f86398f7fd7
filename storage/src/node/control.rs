//! A node's cluster state: the active layout, the other members, and the partitions that it serves.
//!
//! Every data request is checked here before anything is read or written (`common/docs/design.md`, "Layout"):
//! - A request with an older layout epoch is refused with the current layout attached, so that the sender can update itself.
//! - A request with a newer epoch makes this node fetch the newer layout. It is refused as not ready unless that arrives promptly.
//! - A request for a partition that this node does not serve is refused.

use super::StagedRows;
use crate::blocks::Location;
use crate::layout_store::LayoutStore;
use arc_swap::ArcSwapOption;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Partition, PartitionState};
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_proto_rpc::cluster::Cluster;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::membership::Membership;
use std::sync::Arc;
use std::time::Duration;

/// How long a request waits for the next layout. A layout is sent to all members at once, so this covers the differences between their links.
const NEXT_EPOCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The node's view of the cluster, against which requests are admitted.
pub struct Control {
    pub id: NodeId,
    pub cluster: Arc<Cluster>,
    pub membership: Arc<Membership>,
    pub layout_store: Arc<LayoutStore>,
    /// The checkpoints of disks that were missing at startup. Until their redo records are replayed, this node may lack its latest
    /// acknowledged writes and serves no partition: `workers/disks/missing_disk.rs`.
    pub pending_replay: ArcSwapOption<Vec<Location>>,
    /// Rows that may have been acknowledged before a crash, and that recovery has yet to apply or discard: `workers/disks/staged_rows.rs`.
    pub staged: StagedRows,
    pub planted: PlantedBugs,
}

impl Control {
    /// Waits briefly for the layout of `epoch` if it is the next one, and returns the time spent. A refusal would make the sender wait for its
    /// slowest replica, or send its data again.
    pub(crate) async fn await_epoch(&self, epoch: u64) -> Duration {
        if self.cluster.layout().epoch.checked_add(1) != Some(epoch) {
            return Duration::ZERO;
        }
        self.membership.gossip_now();
        let (began, mut epochs) = (self.cluster.env().now(), self.cluster.epochs());
        // `check_epoch` refuses the request if the layout has not arrived.
        let _ = tokio::time::timeout(NEXT_EPOCH_TIMEOUT, epochs.wait_for(|adopted| *adopted >= epoch)).await;
        self.cluster.env().now().saturating_sub(began)
    }

    /// Refuses a data request that was made under another epoch.
    pub(crate) fn check_epoch(&self, epoch: u64) -> Result<(), RpcError> {
        let layout = self.cluster.layout();
        if self.planted.has(PlantedBug::SkipEpochCheck) {
            return Ok(());
        }
        if epoch < layout.epoch {
            return Err(RpcError::StaleEpoch { layout: codec::encode(&*layout).into() });
        }
        if epoch > layout.epoch {
            self.membership.gossip_now();
            let text = format!("this node is at layout epoch {}, the request at {epoch}", layout.epoch);
            return Err(RpcError::remote(RemoteCode::NotReady, text));
        }
        Ok(())
    }

    /// Fails if the owner has abandoned the layout of `epoch`. This stops the gateways that have not heard of that, or are too old to understand it.
    pub(crate) fn check_not_abandoned(&self, epoch: u64) -> Result<(), RpcError> {
        if self.cluster.pool().trust().is_abandoned(epoch) {
            let text = "this node's layout was abandoned with the recovery key: see `hayloft status`";
            return Err(RpcError::remote(RemoteCode::NotReady, text));
        }
        Ok(())
    }

    /// Fails unless this node serves the partition of `placement`. An assigned partition is not served while it has rows left over from an earlier
    /// layout, or may lack acknowledged writes.
    pub(crate) fn check_placement(&self, placement: &Hash) -> Result<(), RpcError> {
        let layout = self.cluster.layout();
        let partition = layout.partition_of(placement);
        let text = if !layout.holds(self.id, partition) {
            "this node does not hold that partition"
        } else if self.layout_store.state(partition) != PartitionState::Member {
            "this node is resynchronizing that partition"
        } else if self.pending_replay.load().is_some() {
            "this node is waiting for a missing disk that holds its latest acknowledged writes"
        } else if self.membership.newer_incarnation().is_some() {
            "this node's metadata is older than the state that other nodes know"
        } else {
            return Ok(());
        };
        Err(RpcError::remote(RemoteCode::NotReady, text))
    }

    /// Whether this node's tables have every write of the partition that it has acknowledged. Only then may the node be a source for other
    /// replicas, or take part in garbage collection.
    pub fn is_member(&self, partition: Partition) -> bool {
        self.serves(partition) && !self.staged.has_partition(partition)
    }

    /// Whether `check_placement` admits requests for the partition.
    pub(crate) fn serves(&self, partition: Partition) -> bool {
        self.cluster.layout().holds(self.id, partition)
            && self.layout_store.state(partition) == PartitionState::Member
            && self.pending_replay.load().is_none()
            && self.membership.newer_incarnation().is_none()
    }

    /// The partitions that the layout assigns to this node, but for which it refuses some or all requests.
    pub fn not_serving(&self) -> Vec<Partition> {
        self.cluster.layout().held_by(self.id).filter(|p| !self.is_member(*p)).collect()
    }

    /// The newest layout version for which this node is fully synced. 0 if there is none, or while a replay is pending.
    pub fn synced(&self) -> u64 {
        if self.pending_replay.load().is_some() { 0 } else { self.layout_store.synced() }
    }
}
