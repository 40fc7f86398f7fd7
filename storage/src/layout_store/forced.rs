//! Forces a layout of the surviving nodes after the loss of a majority, and tells beforehand what that loses (`common/docs/data-safety.md`).

use super::{HOLDINGS_KEY, INCARNATION_KEY, LayoutStore, load, stored_incarnation, stored_state};
use crate::completeness;
use crate::meta::format::RESTORED_KEY;
use crate::meta::{Batch, Direction, KeyRange, MetaError, Space, Step, View, range};
use crate::rounds;
use hayloft_common::codec;
use hayloft_common::date::write_iso;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    ActiveLayout, Holdings, LayoutRegister, Loss, Parameters, Partition, PartitionState, Phase, Role,
    SurvivingData, ZoneRedundancy, compute, forced_epoch,
};
use hayloft_common::limits::REPLICATION_FACTORS;
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::schema::{TableId, placement_hash_of_block};
use hayloft_proto_rpc::message::completeness::preview_line;
use std::collections::{BTreeMap, BTreeSet};

/// More than all starts of a node add to its incarnation.
const SKIPPED_INCARNATIONS: u64 = 1 << 40;
/// Survivors can have stopped in different phases of a layout change. They round their epochs up to a multiple of this, to force the same one.
const SHARED_EPOCH_STEP: u64 = 1000;

/// What `force-new-cluster` would lose on this node.
#[derive(Clone, Debug)]
pub struct ForcedLoss {
    /// The other nodes of the layout, with their zones.
    pub others: Vec<(NodeId, String)>,
    pub loss: Loss,
    /// The partitions whose rows this node has lost. Their blocks have no references, so the node would delete those blocks.
    pub erased: Vec<Partition>,
    /// The partitions whose rows were restored from a mirror or a snapshot, and may lack later changes.
    pub outdated: Vec<Partition>,
    pub restored_ms: Option<u64>,
    /// Up to when this node was a complete copy.
    pub complete_ms: Option<u64>,
}

/// Why `force-new-cluster` failed.
#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    #[error("this node has no role in the cluster's layout, so it has no data to continue with")]
    NoRole,
    #[error(
        "1, 2, 3 or 5 survivors can continue together, because each gets a copy: leave some out, and use `hayloft extract` on their disks"
    )]
    SurvivorCount,
    #[error("cannot change the layout: {0}")]
    Layout(String),
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// The partitions of which a node has any row.
fn partitions_with_rows(view: &dyn View) -> Result<BTreeSet<Partition>, MetaError> {
    let mut found = BTreeSet::new();
    for table in TableId::ALL {
        view.scan(Space::Table(table), &KeyRange::all(), Direction::Forward, &mut |key, _| {
            let Some(number) = key.first_chunk() else { return Step::Next };
            found.insert(Partition(u16::from_be_bytes(*number)));
            range::after_prefix(number).map_or(Step::Stop, Step::Seek)
        })?;
    }
    Ok(found)
}

impl ForcedLoss {
    /// Assumes that the other survivors, `with`, have all that the layout gives them.
    fn new(
        own: NodeId,
        with: &[NodeId],
        layout: &ActiveLayout,
        holdings: &Holdings,
        outdated: Vec<Partition>,
    ) -> Self {
        let surviving_data = |node, partition| match node {
            _ if with.contains(&node) => SurvivingData::Everything,
            _ if node != own => SurvivingData::Abandoned,
            _ if holdings.state(partition) == PartitionState::Member || outdated.contains(&partition) => {
                SurvivingData::Everything
            }
            _ => SurvivingData::Nothing,
        };
        let others = layout.current.roles.iter().filter(|(id, _)| **id != own && !with.contains(id));
        let mut erased = holdings.partitions_in(PartitionState::Lost);
        erased.retain(|partition| !outdated.contains(partition));
        Self {
            others: others.map(|(id, role)| (*id, role.zone.clone())).collect(),
            loss: Loss::of(layout.read_layout(), surviving_data),
            erased,
            outdated,
            restored_ms: None,
            complete_ms: None,
        }
    }

    /// The loss by a node's metadata, or by its mirror. Blocks its thread.
    pub fn read(view: &dyn View, own: NodeId, with: &[NodeId]) -> Result<Self, ForceError> {
        let (layout, _) = stored_state(view)?
            .filter(|(layout, _)| layout.current.roles.contains_key(&own))
            .ok_or(ForceError::NoRole)?;
        let holdings = load(view, HOLDINGS_KEY)?.unwrap_or_else(|| Holdings::from_legacy(own, &layout));
        let (mut outdated, with_rows) =
            (BTreeSet::from_iter(holdings.partitions_in(PartitionState::Lost)), partitions_with_rows(view)?);
        if outdated.is_disjoint(&with_rows) {
            outdated.clear();
        } else {
            // A partition without rows may just be empty, but not if it has blocks.
            view.for_each(Space::BlockIndex, &KeyRange::all(), &mut |key, _| {
                let partition = key
                    .first_chunk()
                    .map(|block| layout.partition_of(&placement_hash_of_block(&Hash(*block))));
                if let Some(partition) = partition.filter(|partition| !with_rows.contains(partition)) {
                    outdated.remove(&partition);
                }
            })?;
        }
        let restored_ms =
            view.get(Space::Node, RESTORED_KEY)?.and_then(|ms| Some(u64::from_le_bytes(*ms.first_chunk()?)));
        let complete_ms = completeness::complete_ms(view)?;
        Ok(Self {
            restored_ms,
            complete_ms,
            ..Self::new(own, with, &layout, &holdings, Vec::from_iter(outdated))
        })
    }

    /// The line of the preview that says since when writes can be missing, if any can.
    pub fn completeness_line(&self, now_ms: u64) -> Option<String> {
        (self.loss.recent_writes > 0 || !self.outdated.is_empty())
            .then(|| preview_line(self.complete_ms, now_ms))
    }

    /// The preview for the operator.
    pub fn lines(&self) -> Vec<String> {
        let abandoned = self.others.iter().map(|(node, zone)| {
            format!("This abandons node {} in zone {}.", node.short(), zone.escape_debug())
        });
        let mut lines: Vec<String> = abandoned.chain(self.loss.lines()).collect();
        if !self.outdated.is_empty() {
            let time = self
                .restored_ms
                .map_or("an earlier state".to_owned(), |ms| format!("its state of {}", write_iso(ms)));
            lines.push(format!("This node's metadata was restored to {time}. The changes after that are lost, and the rest stays."));
        }
        if self.loss.rows > 0 {
            lines.push("Those partitions can include all access keys and bucket names.".to_owned());
        }
        if !self.erased.is_empty() {
            lines.push(format!(
                "This node has lost the metadata of {} partitions, and ERASES its blocks of them. They may be the last copies, even if the \
                 other nodes return. Restore its metadata, or copy its disks first.",
                self.erased.len()
            ));
        }
        if self.others.len() > 2 || self.loss.rows > 0 {
            lines.push("If one of those nodes has survived, keep its data: name it with --with in `hayloft storage force-new-cluster`.".to_owned());
        }
        lines.push("Afterwards, `hayloft verify` names the objects that have lost blocks.".to_owned());
        lines
    }
}

impl LayoutStore {
    /// The most that [`Self::force_single_node_layout`] can lose. Unlike [`ForcedLoss::read`], it does not rely on outdated rows.
    pub async fn forced_loss(&self) -> ForcedLoss {
        ForcedLoss::new(self.own_id, &[], &self.stored_layout().await.0, &self.holdings(), Vec::new())
    }

    /// Forces a layout with only this node, bypassing consensus because the others are permanently lost. The node must be stopped. Returns the layout
    /// version. Partitions that it did not hold start empty.
    pub async fn force_single_node_layout(&self, planted: PlantedBugs) -> Result<u64, ForceError> {
        self.force_layout(&[], planted).await
    }

    /// As [`Self::force_single_node_layout`], at the epoch that the owner has chosen. Repeating it changes nothing.
    pub async fn force_chosen_layout(&self, epoch: u64, planted: PlantedBugs) -> Result<u64, ForceError> {
        let (stored, _) = self.stored_layout().await;
        if stored.epoch >= epoch {
            return Ok(stored.current.version);
        }
        // The owner has accepted this node's state. Returning nodes may know a later one, which must not count as a rollback.
        let incarnation = stored_incarnation(&*self.engine)?.saturating_add(SKIPPED_INCARNATIONS);
        let batch = Batch::of_put(Space::Node, INCARNATION_KEY, incarnation.to_le_bytes().to_vec());
        self.write(self.lock().await, batch).await?;
        self.force(&[], Some(epoch), planted).await
    }

    /// As [`Self::force_single_node_layout`], together with other survivors. Each computes the same layout, in which all have every partition,
    /// so anti-entropy then gives each what any of them holds.
    pub async fn force_layout(&self, with: &[NodeId], planted: PlantedBugs) -> Result<u64, ForceError> {
        self.force(with, None, planted).await
    }

    async fn force(
        &self,
        with: &[NodeId],
        epoch: Option<u64>,
        planted: PlantedBugs,
    ) -> Result<u64, ForceError> {
        let invalid = |e: &dyn std::fmt::Display| ForceError::Layout(e.to_string());
        let (before, _) = self.stored_layout().await;
        let version_before = before.read_layout().version;
        let role =
            |id: &NodeId| Some((*id, Role { witness: false, ..before.current.roles.get(id)?.clone() }));
        let roles: BTreeMap<_, _> =
            with.iter().chain([&self.own_id]).map(role).collect::<Option<_>>().ok_or(ForceError::NoRole)?;
        if !REPLICATION_FACTORS.contains(&roles.len()) {
            return Err(ForceError::SurvivorCount);
        }
        let parameters = Parameters {
            replication_factor: roles.len(),
            zone_redundancy: ZoneRedundancy::Maximum,
            coding: false,
        };
        let next = compute(Some(&before.current), &roles, &parameters, before.current.bits);
        let next = next.map_err(|e| invalid(&e))?.0;
        let (from, seed) = if with.is_empty() {
            (before.epoch, self.env.random_u64())
        } else {
            let seed = Hash::of(&codec::msgpack(&[], &next)).top16().into();
            (before.epoch.checked_next_multiple_of(SHARED_EPOCH_STEP).unwrap_or(u64::MAX), seed)
        };
        // The epoch must exceed any that the other nodes may have reached without this one.
        let base = ActiveLayout {
            epoch: forced_epoch(from, seed),
            phase: Phase::Stable,
            old: None,
            queued: Vec::new(),
            skipped: [].into(),
            ..before
        };
        let in_transition = base.introduce(next).map_err(|e| invalid(&e))?;
        let synced = in_transition.synced().map_err(|e| invalid(&e))?;
        let finished = synced.finish().map_err(|e| invalid(&e))?;
        let forced = ActiveLayout { epoch: epoch.unwrap_or(finished.epoch), ..finished };
        if !planted.has(PlantedBug::NoScanAfterForce) {
            // Request a block scan, so that cluster health reports the blocks that only the lost nodes had.
            rounds::request_at_start(&*self.engine, rounds::BLOCK_SCAN, 0)?;
            // A lost partition's block references are lost too, so only verifying the object rows can find its missing blocks.
            if self.forced_loss().await.loss.rows > 0 {
                rounds::request_at_start(&*self.engine, rounds::VERIFY, 0)?;
            }
        }
        let ForcedLoss { loss, outdated, .. } = ForcedLoss::read(&*self.engine, self.own_id, with)?;
        let (decision, now_ms) = ((self.own_id, version_before), self.env.wall_millis());
        completeness::record_forced_layout(&*self.engine, decision, (loss, !outdated.is_empty()), now_ms)?;
        let keep_rows = |holdings: &mut Holdings, _: &LayoutRegister| holdings.force(&forced);
        self.store_layout(&forced, keep_rows).await?.map_err(|e| invalid(&e))?;
        Ok(forced.current.version)
    }
}
