//! The layout endpoints: show, stage, preview, apply, cancel and skip dead nodes. They show the newest version, even if it is queued behind another.

mod abandon;
pub(crate) mod peak;

pub use abandon::BlockedChanges;

use super::cluster::node_role;
use super::health::{Shortfall, layout_warnings, partition_bytes, shortfalls};
use super::{Admin, AdminResult, Call, Compliance};
use crate::layout_changes::{Applied, ApplyError, Plan};
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    ActiveLayout, Explanation, Layout, LayoutError, Parameters, Phase, Role, StagedChanges,
};
use hayloft_common::limits::{DEFAULT_PARTITION_BITS, MAX_CHOSEN_PARTITION_BITS, REPLICATION_FACTORS};
use hayloft_common::schema::StorageClass;
use hayloft_common::worker::Host as _;
use hayloft_proto::admin::{
    AppliedLayout, AppliedState, ApplyClusterLayout, ClusterLayout, Endpoint, LayoutNode, LayoutParameters,
    LayoutPreview, RoleChange, SkipDeadNodes, SkippedDeadNodes, UpdateClusterLayout,
};
use hayloft_proto::message::membership::NodeReport;
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum age of the node reports that are used to estimate the space that a layout change needs.
const MAX_REPORT_AGE: Duration = Duration::from_secs(1);
/// The timeout for counting the stored bytes, for an estimate.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most nodes that a refusal lists.
const MAX_LISTED: usize = 5;

impl Admin {
    pub(super) async fn cluster_layout(&self) -> AdminResult<ClusterLayout> {
        let (layout, staged) = self.layout.current().await?;
        Ok(self.annotated(layout.newest(), &staged))
    }

    pub(super) async fn update_layout(&self, request: UpdateClusterLayout) -> AdminResult<ClusterLayout> {
        let (before, staged) = self.layout.current().await?;
        let newest = before.newest();
        let mut roles: Vec<(NodeId, Option<Role>)> = Vec::new();
        for change in request.roles {
            if let RoleChange::Assign { id, .. } = change {
                self.check_storage_allowed(id).map_err(ApplyError::BadRequest)?;
            }
            roles.push(check_change(newest, &staged, change)?);
        }
        let check = |requested| check_parameters(staged.parameters_for(newest), requested);
        let parameters = request.parameters.map(check).transpose()?;
        let partition_bits = match request.parameters.and_then(|requested| requested.partition_bits) {
            Some(bits) => Self::partition_bits_to_stage(newest, bits)?,
            None => None,
        };
        let (layout, staged) = self
            .layout
            .stage(|staged, stamp| {
                for (node, role) in roles {
                    staged.stage_role(node, role, stamp);
                }
                if let Some(parameters) = parameters {
                    staged.stage_parameters(parameters, stamp);
                }
                if let Some(bits) = partition_bits {
                    staged.stage_partition_bits(bits, stamp);
                }
            })
            .await?;
        let newest = layout.newest();
        let mut annotated = self.annotated(newest, &staged);
        // Warn early if the staged layout violates the constraints of erasure coding or witnesses. Not an error: further changes may fix it.
        if uses_coding_or_witness(&staged.apply_to(newest), staged.parameters_for(newest).coding)
            && let Err(error @ ApplyError::Layout(_)) = self.layout.plan(&layout, &staged).await
        {
            let error = self.add_witness_names(error);
            annotated.warnings.push(format!("The staged changes cannot be applied yet: {error}."));
        }
        Ok(annotated)
    }

    /// The partition bits to stage. `None` if the request matches the current value and that value cannot be changed.
    fn partition_bits_to_stage(newest: &Layout, bits: u8) -> Result<Option<u8>, ApplyError> {
        check_partition_bits(newest, bits)?;
        Ok(newest.is_empty().then_some(bits))
    }

    pub(super) async fn preview_layout(&self) -> AdminResult<LayoutPreview> {
        let (layout, staged) = self.layout.current().await?;
        let stored = self.refresh_usage(&layout).await;
        let fits = |plan: Plan| {
            self.check_first_layout()?;
            self.check_space(&layout, &plan.layout, stored).map(|()| plan)
        };
        match self.layout.plan(&layout, &staged).await.and_then(fits) {
            Ok(plan) => Ok(LayoutPreview::Possible {
                message: self.explain(layout.newest(), &plan.layout, &plan.explanation, stored),
                new_layout: Box::new(self.with_shortfalls(
                    &layout,
                    &plan.layout,
                    &StagedChanges::default(),
                    stored,
                )),
                statistics: Some(Box::new(plan.explanation.statistics)),
            }),
            Err(error) => Ok(LayoutPreview::Impossible { error: self.add_witness_names(error).to_string() }),
        }
    }

    pub(super) async fn apply_layout(
        &self,
        request: ApplyClusterLayout,
        force: bool,
    ) -> AdminResult<AppliedLayout> {
        let initial = self.membership.cluster().layout();
        let stored = self.refresh_usage(&initial).await;
        let began = self.membership.cluster().env().now();
        let check = |before: &ActiveLayout, next: &Layout| {
            self.check_first_layout()?;
            if force {
                return Ok(());
            }
            self.check_space(before, next, stored)?;
            self.check_new_roles(before.newest(), next, began)
        };
        let applied = self.layout.apply_if(request.version, check).await;
        let Applied { layout, previous, explanation, active } =
            applied.map_err(|error| self.add_witness_names(self.explain_unknown_node(error)))?;
        self.gateway.workers().wake(Compliance::NAME);
        let mut message = self.explain(&previous, &layout, &explanation, stored);
        let mut annotated = self.with_shortfalls(&initial, &layout, &self.membership.staged(), stored);
        let superseded = self.supersede_blocked_change().await.unwrap_or_else(|error| {
            annotated
                .warnings
                .push(format!("The layout is queued behind a change that cannot finish: {error}."));
            None
        });
        let state = match active.phase {
            _ if superseded.is_some() => AppliedState::Moving,
            _ if active.queued.contains(&layout) => AppliedState::Queued,
            Phase::Stable => AppliedState::InForce,
            Phase::Introduced | Phase::Synced => AppliedState::Moving,
        };
        message.extend(superseded);
        Ok(AppliedLayout { message, layout: annotated, state, statistics: Some(explanation.statistics) })
    }

    /// Rejects a new or larger role for a node that has not answered since `began`. Applying a layout begins with a call to every node.
    fn check_new_roles(&self, before: &Layout, next: &Layout, began: Duration) -> Result<(), ApplyError> {
        let pool = self.membership.cluster().pool();
        let down = next.roles.iter().filter(|(node, role)| {
            let old = before.roles.get(node);
            old.is_none_or(|old| {
                old.zone != role.zone || old.capacity < role.capacity || old.witness != role.witness
            }) && pool.peer_stats(**node).last_answer < Some(began)
        });
        let names: Vec<String> = down.map(|(node, _)| self.name_of(*node)).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(ApplyError::BadRequest(format!(
            "the layout was not applied, because it gives data to a node that is down: {}. Start it, or drop its staged role with `hayloft \
             layout remove` or `hayloft layout revert`. `hayloft layout apply --version {} --force` applies it anyway, which can stop uploads until the node returns",
            names.join(", "),
            next.version
        )))
    }

    /// Refreshes the node reports for the checks of a new layout. Returns [`Self::stored_bytes`], if there is a layout.
    async fn refresh_usage(&self, layout: &ActiveLayout) -> Option<u64> {
        if layout.is_empty() {
            self.monitor.poll_nodes().await;
            return None;
        }
        futures::future::join(self.monitor.poll_nodes_if_older(MAX_REPORT_AGE), self.stored_bytes()).await.1
    }

    /// Rejects a first layout that would erase existing blocks.
    fn check_first_layout(&self) -> Result<(), ApplyError> {
        self.monitor.facts().first_layout_risk().map_or(Ok(()), |risk| Err(ApplyError::BadRequest(risk)))
    }

    /// Rejects a layout that cannot hold the stored data. With erasure coding or a witness, also rejects a change during which a node would run
    /// out of space.
    fn check_space(
        &self,
        before: &ActiveLayout,
        next: &Layout,
        stored: Option<u64>,
    ) -> Result<(), ApplyError> {
        let (facts, version) = (self.monitor.facts(), next.version);
        let sizes = partition_bytes(&facts, stored);
        let (tolerated, refused): (Vec<_>, Vec<_>) =
            shortfalls(&facts, before, next, sizes).into_iter().partition(|shortfall| shortfall.is_no_worse);
        if let Some(first) = refused.first() {
            let all: Vec<String> =
                refused.iter().take(MAX_LISTED).map(|shortfall| shortfall.describe(&facts)).collect();
            return Err(ApplyError::BadRequest(format!(
                "the layout cannot hold the stored data, so the change might never finish: {}. {} Or add nodes, keep fewer copies, \
                 or delete data. Then run `hayloft layout apply --version {version}`; with --force, it applies the layout as it is",
                all.join("; "),
                first.remedy(&facts),
            )));
        }
        let retained = |id| facts.report(id).map_or(0, NodeReport::retained_bytes);
        let is_tolerated = |node: NodeId| tolerated.iter().any(|shortfall| shortfall.node == node);
        match peak::overflow(before.newest(), next, sizes, retained) {
            Some(peak::Overflow { node, peak, capacity }) if !is_tolerated(node) => {
                Err(ApplyError::PeakTooLarge { node: self.name_of(node), peak, capacity, version })
            }
            _ => Ok(()),
        }
    }

    /// As [`Self::annotated`], with a warning for each node of `next` that lacks the space for its share.
    fn with_shortfalls(
        &self,
        before: &ActiveLayout,
        next: &Layout,
        staged: &StagedChanges,
        stored: Option<u64>,
    ) -> ClusterLayout {
        let (facts, mut layout) = (self.monitor.facts(), self.annotated(next, staged));
        let warning = |shortfall: &Shortfall| {
            format!("{}. If it runs out of space, the change waits for it.", shortfall.describe(&facts))
        };
        layout
            .warnings
            .extend(shortfalls(&facts, before, next, partition_bytes(&facts, stored)).iter().map(warning));
        layout
    }

    /// Rewords an unknown-node error for a roster member: its machine has joined, but its node has never connected.
    fn explain_unknown_node(&self, error: ApplyError) -> ApplyError {
        let ApplyError::UnknownNode { node } = &error else { return error };
        let facts = self.monitor.facts();
        let Some(name) = facts.nodes.get(node).and_then(|known| known.machine.as_deref()) else {
            return error;
        };
        ApplyError::BadRequest(format!(
            "{name} has joined, but is not connected: start the storage node on {name}, then try again"
        ))
    }

    /// Adds machine names to a refusal that is about witnesses. The layout computation knows only IDs.
    fn add_witness_names(&self, error: ApplyError) -> ApplyError {
        let nodes = match &error {
            ApplyError::Layout(LayoutError::TwoWitnesses { first, second }) => vec![*first, *second],
            ApplyError::Layout(
                LayoutError::WitnessWithCoding { node }
                | LayoutError::WitnessNotAlone { node, .. }
                | LayoutError::WitnessZones { node, .. },
            ) => vec![*node],
            _ => return error,
        };
        let name = |text: String, node: NodeId| text.replacen(&node.short(), &self.name_of(node), 1);
        ApplyError::BadRequest(nodes.into_iter().fold(error.to_string(), name))
    }

    pub(super) async fn revert_layout(&self) -> AdminResult<ClusterLayout> {
        let (layout, staged) = self.layout.stage(StagedChanges::clear).await?;
        Ok(self.annotated(layout.newest(), &staged))
    }

    pub(super) async fn skip_dead_nodes(&self, call: &Call) -> AdminResult<SkippedDeadNodes> {
        let request: SkipDeadNodes = call.json()?;
        let skipped = match self.layout.skip_dead(request.version, false, self.monitor.losses().await).await {
            Err(ApplyError::DataAtRisk { .. }) if request.allow_missing_data => {
                self.require_owner(Endpoint::ClusterLayoutSkipDeadNodes, call).await?;
                self.layout.skip_dead(request.version, true, self.monitor.losses().await).await?
            }
            skipped => skipped?,
        };
        let names: Vec<String> = skipped.nodes.iter().map(|node| self.name_of(*node)).collect();
        let mut message = vec![format!(
            "The change to version {} no longer waits for {}.",
            request.version,
            names.join(", ")
        )];
        message.push(match skipped.partitions_at_risk {
            0 => "Every partition keeps enough copies, so no data is at risk.".to_owned(),
            n => format!(
                "At risk: {n} partition(s), of which objects are lost or missed if they need the skipped nodes. Keep their disks."
            ),
        });
        message.push("A skipped node rejoins automatically when it returns.".to_owned());
        Ok(SkippedDeadNodes {
            ack_updated: skipped.not_at_epoch,
            sync_updated: skipped.not_synced,
            partitions_at_risk: skipped.partitions_at_risk,
            message,
        })
    }

    /// Explains the computed layout and how much data it moves.
    fn explain(
        &self,
        before: &Layout,
        next: &Layout,
        explanation: &Explanation,
        stored: Option<u64>,
    ) -> Vec<String> {
        let mut lines = explanation.lines.clone();
        if !before.is_empty() {
            let moved = explanation.statistics.total_moved_partitions.unwrap_or(0);
            lines.extend(describe_moves(before, next, moved, stored));
        }
        if before.parameters.coding && !next.parameters.coding {
            let facts = self.monitor.facts();
            let shares = facts.nodes.values().filter_map(|node| node.report.as_deref()?.shares.as_ref());
            let bytes = shares.fold(0_u64, |sum, shares| sum.saturating_add(shares.fragment_bytes));
            if bytes > 0 {
                lines.push(format!(
                    "Data to fetch: at least {}, to make the fragments whole.",
                    human_size(bytes)
                ));
            }
        }
        lines
    }

    /// The logical size of all objects and unfinished uploads. `None` if counting fails or times out, since it is only for an estimate.
    async fn stored_bytes(&self) -> Option<u64> {
        let stored = tokio::time::timeout(COUNT_TIMEOUT, self.monitor.count()).await.ok()?.ok()?;
        Some(stored.bytes.saturating_add(stored.upload_bytes))
    }

    /// Converts a layout and its staged changes to the API's type, and adds host names and warnings.
    fn annotated(&self, layout: &Layout, staged: &StagedChanges) -> ClusterLayout {
        let facts = self.monitor.facts();
        let ids = layout.roles.keys().copied().chain(staged.roles().map(|(id, _)| id));
        let hostnames = ids.filter_map(|id| Some((id, facts.nodes.get(&id)?.name()?.to_owned()))).collect();
        let (roles, requested) = (staged.apply_to(layout), staged.parameters_for(layout));
        let mut warnings = layout_warnings(&facts, &roles, requested.replication_factor);
        if uses_coding_or_witness(&roles, requested.coding) {
            warnings.extend(majority_warning(&roles));
        }
        ClusterLayout { hostnames, warnings, ..layout_to_api(layout, staged) }
    }
}

fn uses_coding_or_witness(roles: &BTreeMap<NodeId, Role>, has_coding: bool) -> bool {
    has_coding || roles.values().any(|role| role.witness)
}

/// Warns if losing one zone would leave the other nodes without the majority needed to replace it.
fn majority_warning(roles: &BTreeMap<NodeId, Role>) -> Option<String> {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for role in roles.values() {
        *zones.entry(&role.zone).or_default() += 1;
    }
    let (zone, nodes) = zones.into_iter().find(|(_, nodes)| 2 * *nodes >= roles.len())?;
    Some(format!(
        "Zone {zone} has {nodes} of the {} nodes. A layout change needs a majority of the nodes, so this zone cannot be \
         replaced if it is lost. Give every zone fewer than half of the nodes.",
        roles.len()
    ))
}

/// Describes the copies that a change makes and drops.
fn describe_moves(before: &Layout, next: &Layout, moved: usize, stored: Option<u64>) -> Vec<String> {
    let mut lines = Vec::new();
    let (old_copies, new_copies) = (before.parameters.replication_factor, next.parameters.replication_factor);
    let partitions = next.partitions();
    let dropped = (before.partitions() * old_copies + moved).saturating_sub(partitions * new_copies);
    let has_witness = before.witness().or(next.witness()).is_some();
    if old_copies != new_copies {
        let what = if has_witness { "each partition's metadata" } else { "each partition" };
        lines.push(format!(
            "Copies of {what}: {old_copies} before, {new_copies} after; {moved} are made and {dropped} dropped. Writes need a \
             quorum of both until the change is over."
        ));
    }
    // A witness fetches only the metadata of its partitions, but all blocks if it becomes a storage node. Counts are in half blocks.
    let halves =
        |next: Option<&Layout>| -> u64 { before.halves_by_node(StorageClass::Standard, next).values().sum() };
    let moved = if has_witness { (halves(Some(next)) - halves(None)) / 2 } else { moved as u64 };
    if let Some(stored) = stored.filter(|stored| moved > 0 && *stored > 0) {
        let bytes =
            u64::try_from(u128::from(stored) * u128::from(moved) / partitions as u128).unwrap_or(u64::MAX);
        lines.push(format!(
            "Data to copy: about {} at most ({} stored, each byte counted once).",
            human_size(bytes),
            human_size(stored)
        ));
    }
    lines
}

/// Validates a role change. A node to remove must be in the layout or staged. A role needs a zone and a capacity.
fn check_change(
    newest: &Layout,
    staged: &StagedChanges,
    change: RoleChange,
) -> Result<(NodeId, Option<Role>), ApplyError> {
    match change {
        RoleChange::Remove { id } => {
            let known = newest.roles.contains_key(&id) || staged.roles().any(|(node, _)| node == id);
            if known {
                return Ok((id, None));
            }
            Err(ApplyError::BadRequest(format!("node {id} has no role that could be removed")))
        }
        RoleChange::Assign { id, role } => {
            let Some(capacity) = role.capacity.filter(|capacity| *capacity > 0) else {
                let text = format!("node {id}: give a capacity above zero; gateways need no role here");
                return Err(ApplyError::BadRequest(text));
            };
            if role.zone.is_empty() {
                return Err(ApplyError::BadRequest(format!("node {id}: the zone's name is empty")));
            }
            Ok((id, Some(Role { zone: role.zone, capacity, tags: role.tags, witness: role.witness })))
        }
    }
}

fn check_partition_bits(newest: &Layout, bits: u8) -> Result<(), ApplyError> {
    let choices = DEFAULT_PARTITION_BITS..=MAX_CHOSEN_PARTITION_BITS;
    if bits == newest.bits || (newest.is_empty() && choices.contains(&bits)) {
        return Ok(());
    }
    Err(ApplyError::BadRequest(if newest.is_empty() {
        format!(
            "2^{bits} partitions are not supported: choose {DEFAULT_PARTITION_BITS} to {MAX_CHOSEN_PARTITION_BITS} partition bits"
        )
    } else if bits < newest.bits {
        format!(
            "the number of partitions cannot be changed, because the first layout fixed it at {}. That is more than you \
             asked for, so no change is needed",
            newest.partitions()
        )
    } else {
        format!(
            "the number of partitions cannot be changed, because the first layout fixed it at {}. For another number, create \
             a new cluster and migrate the buckets to it",
            newest.partitions()
        )
    }))
}

fn check_parameters(current: Parameters, requested: LayoutParameters) -> Result<Parameters, ApplyError> {
    let replication_factor = requested.replication_factor.unwrap_or(current.replication_factor);
    if !REPLICATION_FACTORS.contains(&replication_factor) {
        let text = format!("the replication factor must be one of {REPLICATION_FACTORS:?}");
        return Err(ApplyError::BadRequest(text));
    }
    let zone_redundancy = requested.zone_redundancy.unwrap_or(current.zone_redundancy);
    Ok(Parameters { replication_factor, zone_redundancy, coding: requested.coding.unwrap_or(current.coding) })
}

/// A layout with staged changes, as the admin API returns it.
fn layout_to_api(layout: &Layout, staged: &StagedChanges) -> ClusterLayout {
    let stored = layout.partition_counts();
    let roles = layout.roles.iter().map(|(id, role)| {
        let partitions = stored.get(id).copied().unwrap_or(0);
        LayoutNode {
            id: *id,
            zone: role.zone.clone(),
            tags: role.tags.clone(),
            capacity: Some(role.capacity),
            stored_partitions: Some(partitions),
            usable_capacity: Some(if role.witness { 0 } else { partitions as u64 * layout.partition_size }),
            witness: role.witness,
        }
    });
    ClusterLayout {
        version: layout.version,
        roles: roles.collect(),
        parameters: parameters(&layout.parameters, layout.bits),
        partition_size: layout.partition_size,
        usable_bytes: Some(layout.usable(StorageClass::Standard)),
        coded_usable_bytes: layout.parameters.coding.then(|| layout.usable(StorageClass::Coded)),
        staged_role_changes: staged
            .roles()
            .map(|(id, role)| match role {
                Some(role) => RoleChange::Assign { id, role: node_role(role) },
                None => RoleChange::Remove { id },
            })
            .collect(),
        staged_parameters: staged.parameters().map(|p| parameters(p, staged.partition_bits_for(layout))),
        hostnames: BTreeMap::new(),
        warnings: Vec::new(),
    }
}

fn parameters(parameters: &Parameters, bits: u8) -> LayoutParameters {
    LayoutParameters {
        zone_redundancy: Some(parameters.zone_redundancy),
        replication_factor: Some(parameters.replication_factor),
        partition_bits: Some(bits),
        coding: Some(parameters.coding),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::layout::{ZoneRedundancy, compute};

    fn layout(previous: Option<&Layout>, nodes: u8, replication_factor: usize) -> (Layout, usize) {
        let parameters =
            Parameters { replication_factor, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
        let role =
            |i: u8| Role { zone: format!("z{i}"), capacity: 1 << 40, tags: Vec::new(), witness: false };
        let roles: BTreeMap<NodeId, Role> = (0..nodes).map(|i| (NodeId([i; 32]), role(i))).collect();
        let (layout, explanation) = compute(previous, &roles, &parameters, 4).unwrap();
        (layout, explanation.statistics.total_moved_partitions.unwrap_or(0))
    }

    #[test]
    fn zone_with_half_of_the_nodes_causes_a_warning() {
        let warning = |zones: &[&str]| {
            let role =
                |zone: &&str| Role { zone: (*zone).into(), capacity: 1, tags: Vec::new(), witness: false };
            majority_warning(&(0..=u8::MAX).map(|i| NodeId([i; 32])).zip(zones.iter().map(role)).collect())
        };
        assert_eq!(warning(&["a", "b", "c"]), None);
        assert_eq!(warning(&["a", "a", "b", "b", "c"]), None);
        assert!(warning(&["a", "b", "b", "c"]).unwrap().starts_with("Zone b has 2 of the 4 nodes."));
    }

    #[test]
    fn the_number_of_partitions_can_be_chosen_only_before_the_first_layout() {
        let (applied, _) = layout(None, 3, 3);
        let empty = Layout::empty(applied.parameters, DEFAULT_PARTITION_BITS);
        let allowed = [7, 8, 14, 15].map(|bits| check_partition_bits(&empty, bits).is_ok());
        assert_eq!(allowed, [false, true, true, false]);
        assert!(check_partition_bits(&applied, applied.bits).is_ok());
        let refusal = check_partition_bits(&applied, 10).unwrap_err().to_string();
        assert!(refusal.contains("the first layout fixed it at 16."), "{refusal}");
    }

    #[test]
    fn describe_moves_reports_copied_and_dropped_replicas() {
        let (three, _) = layout(None, 5, 3);
        let (five, moved) = layout(Some(&three), 5, 5);
        let lines = describe_moves(&three, &five, moved, Some(1_000_000));
        assert!(
            lines[0].starts_with("Copies of each partition: 3 before, 5 after; 32 are made and 0 dropped.")
        );
        assert!(lines[1].starts_with("Data to copy: about 2.0 MB at most (1.0 MB stored"), "{lines:?}");
        let (reduced, moved) = layout(Some(&five), 5, 3);
        let lines = describe_moves(&five, &reduced, moved, Some(1_000_000));
        assert!(lines[0].contains("5 before, 3 after; 0 are made and 32 dropped"), "{lines:?}");
        assert_eq!(lines.len(), 1, "nothing is copied");
        assert!(describe_moves(&three, &three, 4, None).is_empty(), "no estimate without the stored size");
    }
}
