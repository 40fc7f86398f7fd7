//! Layout operations for operators: stage changes, compute the result, apply it, abandon it, and skip dead nodes (`common/docs/design.md`, "Layout").
//!
//! The computation and the valid transitions are in `common::layout`; consensus among the storage nodes is in
//! `proto::membership::layout_consensus`. Applying a layout starts the change, or queues it behind the one in progress. The background
//! "layout" workers then complete it.
//!
//! If several callers apply the same version, at most one succeeds. If a worker concurrently advances the current change to its next phase,
//! the operation is retried on the new state instead of failing with a conflict.

mod abandon;

use hayloft_common::boxed;
use hayloft_common::capability::{Release, UpgradeRequired};
use hayloft_common::config::size::human_size;
use hayloft_common::env::{Dropped, Env};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    ActiveLayout, Explanation, InvalidLayout, Layout, LayoutError, Loss, Phase, Role, StagedChanges, compute,
    risk,
};
use hayloft_common::limits::DEFAULT_PARTITION_BITS;
use hayloft_common::planted::PlantedBug;
use hayloft_common::stamp::HybridClock;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::RpcError;
use hayloft_proto::membership::Membership;
use hayloft_proto::membership::layout_consensus::{AgreeError, Agreement};
use hayloft_proto::message::Message;
use hayloft_proto::message::membership::{ReadStatus, StageChanges};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one call to a node.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// A layout of up to this many nodes and 256 partitions takes milliseconds, so it is computed on the request's thread.
const MAX_INLINE_NODES: usize = 32;

/// Why a change cannot be abandoned. Each message continues "the change cannot be cancelled, because".
#[derive(Debug, thiserror::Error)]
pub enum CancelRefusal {
    #[error("none is in progress. To undo a finished change, stage and apply the former roles")]
    NoChange,
    #[error("it already returns to the former layout: see `hayloft layout wait`")]
    AlreadyCancelled,
    #[error(
        "all data is copied, and reads use the new layout. Run `hayloft layout wait`, then stage and apply the former roles"
    )]
    AlreadyCopied,
    #[error(
        "nodes of the former layout were skipped, so the new nodes may have the last copies. Give those more space, and let it finish"
    )]
    SourcesSkipped,
    #[error(
        "too few of the remaining nodes are up to agree on any further layout. Bring back {down}, or let the change finish"
    )]
    NoMajority { down: String },
    #[error(
        "it replaces the lost machine {lost}, and the gateway would start it again. Replace the successor instead, with `hayloft node replace`"
    )]
    ReplacesLostMachine { lost: String },
}

/// Why changes were not staged, a layout not applied, or nodes not skipped.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(
        "version {requested} cannot be applied: the next version is {next}; review the staged changes again"
    )]
    WrongVersion { requested: u64, next: u64 },
    #[error("no changes are staged: assign or remove roles first")]
    NothingStaged,
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error(transparent)]
    Invalid(#[from] InvalidLayout),
    #[error("node {node} has no known address: connect it to the cluster first")]
    UnknownNode { node: NodeId },
    #[error("the layout was changed concurrently and is now at version {version}; review it and try again")]
    Conflict { version: u64 },
    #[error(transparent)]
    Agree(#[from] AgreeError),
    #[error("not enough storage nodes answered: {detail}")]
    Unreachable { detail: String },
    #[error("no layout change is in progress, so there are no nodes to skip")]
    NoChangeInProgress,
    #[error(
        "the change in progress is to version {in_progress}, not {requested}; check `hayloft layout history`"
    )]
    OtherChange { requested: u64, in_progress: u64 },
    #[error("every node that the change to version {version} waits for is reachable, so none can be skipped")]
    NoDeadNodes { version: u64 },
    #[error(
        "without {nodes}, acknowledged writes of {partitions} partition(s) may be lost or missed: too few other copies are known to be complete. {loss}Bring a node back, or accept that with --allow-missing-data (`allowMissingData`)"
    )]
    DataAtRisk { partitions: usize, nodes: String, loss: String },
    #[error("the change cannot be cancelled, because {0}")]
    CannotCancel(#[from] CancelRefusal),
    #[error(transparent)]
    Upgrade(#[from] UpgradeRequired),
    /// Never returned: the handshake refuses members that old.
    #[error("the release of node(s) {nodes} is unknown, and may be older than {since}")]
    UnknownRelease { nodes: String, since: Release },
    /// Never returned: the handshake refuses members that old.
    #[error("{partitions} partitions need release {since} on every node and gateway, but {members}")]
    PartitionsNeedUpgrade { partitions: usize, members: String, since: Release },
    #[error(
        "the change does not fit: node {node} would hold about {} before it can free anything, but its capacity is {}. Raise its capacity, add a node to its zone, or delete data first. Deleted data counts while recovery points retain it: see `hayloft recovery-points`. `hayloft layout apply --version {version} --force` applies it anyway",
        human_size(*peak),
        human_size(*capacity)
    )]
    PeakTooLarge { node: String, peak: u64, capacity: u64, version: u64 },
    #[error("the layout was not computed: {0}")]
    Interrupted(#[from] Dropped),
    #[error("{0}")]
    BadRequest(String),
}

/// The computed result of applying the staged changes.
pub struct Plan {
    pub layout: Layout,
    pub explanation: Explanation,
}

pub struct Applied {
    pub layout: Layout,
    /// The preceding layout.
    pub previous: Layout,
    pub explanation: Explanation,
    /// The whole layout state right after the change.
    pub active: ActiveLayout,
}

/// Nodes that a change is no longer waiting for.
pub struct Skipped {
    pub nodes: BTreeSet<NodeId>,
    /// The skipped nodes that may not have learned of the layout change.
    pub not_at_epoch: Vec<NodeId>,
    /// The skipped nodes that may not have synced the data of the new layout version.
    pub not_synced: Vec<NodeId>,
    /// The number of partitions whose acknowledged writes may be lost, or missed by reads.
    pub partitions_at_risk: usize,
}

/// Manages the layout on behalf of operators.
pub struct LayoutManager {
    env: Env,
    membership: Arc<Membership>,
    agreement: Agreement,
    clock: HybridClock,
}

impl LayoutManager {
    pub fn new(env: Env, membership: Arc<Membership>) -> Self {
        let agreement = Agreement::new(membership.clone());
        Self { clock: HybridClock::new(env.clone()), env, membership, agreement }
    }

    fn cluster(&self) -> &Arc<Cluster> {
        self.membership.cluster()
    }

    /// Signs the current layout (see [`Agreement::endorse`]). A failure is only logged, because the background "layout" job retries.
    pub async fn endorse(&self) {
        if let Err(error) = self.agreement.endorse().await {
            tracing::warn!(%error, "the layout is not signed yet");
        }
    }

    /// Fetches the active layout and the staged changes from the storage nodes. A removed gateway has only the last known ones.
    #[boxed]
    pub async fn current(&self) -> Result<(Arc<ActiveLayout>, StagedChanges), ApplyError> {
        if !self.membership.round().await && !self.cluster().pool().trust().is_removed() {
            let detail = "no storage node is reachable; check `storage_peers` and the network".into();
            return Err(ApplyError::Unreachable { detail });
        }
        let (layout, mut staged) = (self.cluster().layout(), self.membership.staged());
        // An offer is a role that a node staged for itself. Once the node is in the layout, only an operator may change its role.
        staged.withdraw_offers(layout.newest());
        Ok((layout, staged))
    }

    /// Adds to the staged changes. `edit` receives a timestamp that is newer than all existing ones.
    pub async fn stage(
        &self,
        edit: impl FnOnce(&mut StagedChanges, hayloft_common::stamp::Stamp),
    ) -> Result<(Arc<ActiveLayout>, StagedChanges), ApplyError> {
        let (layout, mut staged) = self.current().await?;
        let stamp = self.clock.above(staged.floor());
        edit(&mut staged, stamp);
        self.send_staged(&staged).await?;
        Ok((layout, self.membership.staged()))
    }

    /// Sends the staged changes to all storage nodes. At least one must accept them.
    async fn send_staged(&self, staged: &StagedChanges) -> Result<(), ApplyError> {
        let message = StageChanges { staged: self.cluster().pool().trust().sign_staged(staged.clone()) };
        let nodes = self.membership.peers().into_iter().map(|peer| peer.id).collect();
        let mut is_accepted = false;
        let mut errors = Vec::new();
        for (node, result) in self.call_all(nodes, &message).await {
            match result {
                Ok(merged) => {
                    is_accepted |= !self.cluster().pool().trust().is_bridge(node);
                    self.membership.merge_staged(&merged);
                }
                Err(error) => errors.push(format!("{}: {error}", node.short())),
            }
        }
        if !is_accepted {
            return Err(ApplyError::Unreachable { detail: errors.join("; ") });
        }
        self.membership.merge_staged(&message.staged);
        Ok(())
    }

    async fn call_all<M: Message>(
        &self,
        nodes: Vec<NodeId>,
        message: &M,
    ) -> Vec<(NodeId, Result<M::Reply, RpcError>)> {
        let call = |node| async move { (node, self.cluster().request(node, message, RPC_TIMEOUT).await) };
        futures::future::join_all(nodes.into_iter().map(call)).await
    }

    /// Computes the next layout from the newest version and the staged changes, without applying it.
    #[boxed]
    pub async fn plan(&self, layout: &ActiveLayout, staged: &StagedChanges) -> Result<Plan, ApplyError> {
        if staged.is_empty() {
            return Err(ApplyError::NothingStaged);
        }
        let newest = layout.newest();
        let roles: BTreeMap<NodeId, Role> = staged.apply_to(newest);
        let parameters = staged.parameters_for(newest);
        let bits = staged.partition_bits_for(newest);
        let (layout, explanation) = if roles.len() <= MAX_INLINE_NODES && bits <= DEFAULT_PARTITION_BITS {
            compute(Some(newest), &roles, &parameters, bits)?
        } else {
            let previous = newest.clone();
            self.env.run_blocking(move || compute(Some(&previous), &roles, &parameters, bits)).await??
        };
        Ok(Plan { layout, explanation })
    }

    /// Applies the staged changes as `version`, which must be the one after the newest: introduces the layout, or
    /// queues it if a change is under way.
    #[boxed]
    pub async fn apply(&self, version: u64) -> Result<Applied, ApplyError> {
        self.apply_if(version, |_, _| Ok(())).await
    }

    /// As [`Self::apply`], but aborts if `check` fails. `check` receives the current state and the computed layout.
    pub async fn apply_if(
        &self,
        version: u64,
        check: impl FnOnce(&ActiveLayout, &Layout) -> Result<(), ApplyError>,
    ) -> Result<Applied, ApplyError> {
        let (before, staged) = self.current().await?;
        let next = before.newest().version.saturating_add(1);
        if version != next {
            return Err(ApplyError::WrongVersion { requested: version, next });
        }
        // Changes staged after this stamp are not part of this layout, and stay staged.
        let cleared = self.clock.above(staged.floor());
        let Plan { mut layout, explanation } = self.plan(&before, &staged).await?;
        layout.applied_by = self.env.random_u64();
        self.check_nodes(&before, &layout)?;
        check(&before, &layout)?;
        let previous = before.newest().clone();
        let agreed = self
            .agreement
            .change(|latest| {
                if *latest.newest() != previous {
                    return Err(ApplyError::Conflict { version: latest.newest().version });
                }
                Ok(latest.apply(layout.clone())?)
            })
            .await;
        let active = match agreed {
            Ok(active) => active,
            Err(error) => {
                // The layout may have been decided, and the epoch advanced, before this gateway learned the outcome.
                let latest = self.cluster().layout();
                let known = latest.old.iter().chain([&latest.current]).chain(&latest.queued);
                if !known.into_iter().any(|known| *known == layout) {
                    return Err(error);
                }
                (*latest).clone()
            }
        };
        let mut remaining = staged;
        remaining.clear(cleared);
        if let Err(error) = self.send_staged(&remaining).await {
            tracing::warn!(%error, version, "the layout was applied, but its staged changes could not be cleared; run `hayloft layout revert`");
        }
        Ok(Applied { layout, previous, explanation, active })
    }

    /// Checks that every node that gets a new role has a known address, because it would otherwise be unreachable.
    fn check_nodes(&self, before: &ActiveLayout, next: &Layout) -> Result<(), ApplyError> {
        let known: BTreeSet<NodeId> = self.membership.peers().into_iter().map(|peer| peer.id).collect();
        let has_role = |node: &NodeId| !before.is_empty() && before.newest().roles.contains_key(node);
        match next.nodes.iter().find(|node| !known.contains(node) && !has_role(node)) {
            Some(node) => Err(ApplyError::UnknownNode { node: *node }),
            None => Ok(()),
        }
    }

    #[deprecated = "every member supports any number of partitions"]
    pub fn require_partition_count_support(&self) -> Result<(), UpgradeRequired> {
        Ok(())
    }

    /// Stops waiting for unreachable nodes in the current change to `version`. If that may lose acknowledged writes, it requires
    /// `allow_missing_data`.
    pub async fn skip_dead(
        &self,
        version: u64,
        allow_missing_data: bool,
        loss_without: impl FnOnce(&BTreeSet<NodeId>) -> Loss,
    ) -> Result<Skipped, ApplyError> {
        let (before, _) = self.current().await?;
        Self::check_change(&before, version)?;
        let awaited: Vec<NodeId> =
            before.storage_nodes().into_iter().filter(|node| !before.skipped.contains(node)).collect();
        let replies = self.call_all(awaited, &ReadStatus {}).await;
        let dead: BTreeSet<NodeId> =
            replies.into_iter().filter(|(_, reply)| reply.is_err()).map(|(node, _)| node).collect();
        if dead.is_empty() {
            return Err(ApplyError::NoDeadNodes { version });
        }
        let acks = self.membership.progress();
        let loss = if self.cluster().has_bug(PlantedBug::OnlyRowsCount) {
            Loss::default()
        } else {
            loss_without(&dead)
        };
        let partitions_at_risk = risk(&before, &acks, &dead).max(loss.affected);
        if partitions_at_risk > 0 && !allow_missing_data {
            let loss = loss.lines().into_iter().map(|line| line + " ").collect();
            return Err(ApplyError::DataAtRisk { partitions: partitions_at_risk, nodes: names(&dead), loss });
        }
        let agreed = self
            .agreement
            .change(|latest| {
                Self::check_change(latest, version)?;
                Ok::<_, ApplyError>(latest.skip(&dead)?)
            })
            .await?;
        let behind = |node: &&NodeId| acks.get(node).is_none_or(|progress| progress.epoch < agreed.epoch);
        let unsynced = |node: &&NodeId| acks.get(node).is_none_or(|progress| progress.synced < version);
        Ok(Skipped {
            not_at_epoch: dead.iter().filter(behind).copied().collect(),
            not_synced: dead.iter().filter(unsynced).copied().collect(),
            nodes: dead,
            partitions_at_risk,
        })
    }

    fn check_change(layout: &ActiveLayout, version: u64) -> Result<(), ApplyError> {
        if layout.phase == Phase::Stable {
            return Err(ApplyError::NoChangeInProgress);
        }
        if layout.current.version != version {
            return Err(ApplyError::OtherChange { requested: version, in_progress: layout.current.version });
        }
        Ok(())
    }
}

/// The nodes' short IDs, separated by commas.
fn names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::short).collect::<Vec<_>>().join(", ")
}
