//! An operator in an emergency, who assumes that every stopped node is destroyed and runs whatever the status advises.
//!
//! A loss is confirmed only after a command has reported it. [`Confirmed`] records that, and any other loss is a violation.

use super::inventory::{Inventory, LiveVersions};
use crate::admin::{AdminClient, AdminFailure};
use crate::clients::SimContext;
use crate::commands::Command;
use crate::log::FAULT;
use crate::net::HostId;
use crate::operator;
use crate::world::{HostStatus, PARAMETERS, World};
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{ActiveLayout, Partition};
use hayloft_proto::admin::{BlockError, ClusterHealth, ClusterStatus, Endpoint, PerNode, RepairType};
use hayloft_storage::layout_store::{ForcedLoss, LayoutStore};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How often the operator reads the status per accident. Following its advice leads to new advice.
const ADVICE_ROUNDS: usize = 2;
/// The maximum number of lost blocks that are purged at a time.
const MAX_PURGED: usize = 8;
const LAYOUT_WAIT: Duration = Duration::from_secs(10);

/// The losses that commands have reported, and the operator has confirmed.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Confirmed {
    /// The operator has accepted the loss of data that only these nodes hold.
    pub(super) nodes: BTreeSet<HostId>,
    /// The operator has accepted the loss of data that exists only in these partition replicas.
    pub(super) partitions: BTreeSet<(HostId, Partition)>,
    /// Purged blocks. The operator has accepted the loss of every version that references one.
    pub(super) blocks: BTreeSet<Hash>,
    /// Whether `force-new-cluster` was run. Clients may then see only the forced node's data, but the other nodes must keep theirs on disk.
    pub(super) is_forced: bool,
}

pub(super) struct Operator<'a> {
    pub(super) ctx: &'a SimContext,
    pub(super) live_versions: &'a LiveVersions,
    pub(super) confirmed: Confirmed,
}

/// The commands that a text quotes.
fn quoted_commands(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2).filter(|quote| quote.starts_with("hayloft "))
}

impl<'a> Operator<'a> {
    fn world(&self) -> &'a World {
        &self.ctx.world
    }

    fn admin(&self) -> AdminClient<'a> {
        AdminClient { world: self.world(), gateway: 0 }
    }

    fn layout(&self) -> Result<Arc<ActiveLayout>, AdminFailure> {
        Ok(self.world().running_gateway(0).ok_or(AdminFailure::NoAnswer)?.membership.cluster().layout())
    }

    /// The storage nodes to which the gateway has no connection.
    fn unreachable(&self) -> Vec<HostId> {
        let world = self.world();
        let is_connected = |host: HostId| {
            world
                .running_gateway(0)
                .is_some_and(|daemon| daemon.membership.cluster().pool().peer_stats(world.id(host)).connected)
        };
        world.storage_hosts().filter(|host| !world.is_gone(*host) && !is_connected(*host)).collect()
    }

    pub(super) fn has_purged(&self, version: VersionId) -> bool {
        self.live_versions.get(&version).is_some_and(|blocks| !blocks.is_disjoint(&self.confirmed.blocks))
    }

    pub(super) async fn health(&self) -> Result<ClusterHealth, AdminFailure> {
        let health: ClusterHealth = self.admin().get(Endpoint::GetClusterHealth).await?;
        self.world()
            .log
            .event(FAULT, format!("status: {:?}. {} {:?}", health.status, health.summary, health.problems));
        Ok(health)
    }

    pub(super) async fn follow_advice(&mut self) -> Result<(), AdminFailure> {
        for _ in 0..ADVICE_ROUNDS {
            let health = self.health().await?;
            let steps = self.admin().get::<ClusterStatus>(Endpoint::GetClusterStatus).await?.next_steps;
            let advised: BTreeSet<&str> = health
                .advice
                .iter()
                .chain([&health.summary])
                .flat_map(|text| quoted_commands(text))
                .collect();
            for line in steps.iter().flat_map(|step| &step.commands).map(String::as_str).chain(advised) {
                self.world().log.event(FAULT, format!("the operator follows the advice `{line}`"));
                // A refusal is logged, and the operator continues.
                let _ = Box::pin(self.run_cli_command(line)).await;
            }
        }
        Ok(())
    }

    /// Simulates the CLI command `line` by making the same admin API calls.
    async fn run_cli_command(&mut self, line: &str) -> Result<(), AdminFailure> {
        let (world, admin) = (self.world(), self.admin());
        let configure = |parameters: Value| {
            admin.post(Endpoint::UpdateClusterLayout, json!({ "parameters": parameters }))
        };
        let words: Vec<&str> = line.split(' ').skip(1).collect();
        match words[..] {
            ["status"] | ["layout", "history"] | ["layout", "choose", _] | ["block", "errors" | "info"] => {
                return Ok(());
            }
            ["verify", ..] => self.run(Command::Repair(RepairType::Verify)).await?,
            ["block", "retry", ..] => self.run(Command::RetryBlocks).await?,
            ["block", "purge", ..] => self.purge_lost_blocks().await?,
            ["meta", "trust", ..] => self.trust_metadata().await?,
            ["node", "replace", ..] => operator::replace_stopped_nodes(world).await,
            ["remove", ..] => {
                for host in self.unreachable() {
                    self.remove(host, false).await?;
                }
            }
            ["layout", "wait"] => tokio::time::sleep(LAYOUT_WAIT).await,
            ["layout", "remove", name] => {
                let ids = world.storage_hosts().map(|host| world.id(host)).filter(|id| id.short() == name);
                let roles: Vec<Value> = ids.map(|id| json!({ "id": id, "remove": true })).collect();
                admin.post(Endpoint::UpdateClusterLayout, json!({ "roles": roles })).await?;
            }
            ["layout", "config", "--coding", "off"] => configure(json!({ "coding": false })).await?,
            ["layout", "apply", "--copies", copies] => {
                configure(json!({ "replicationFactor": copies.parse::<usize>().ok() })).await?;
                admin
                    .post(
                        Endpoint::ApplyClusterLayout,
                        json!({ "version": self.layout()?.newest().version + 1 }),
                    )
                    .await?;
            }
            ["layout", "skip-dead-nodes", ..] => self.skip_accepting_loss().await?,
            _ => {
                self.ctx.tally(&format!("operator: advice not simulated: {line}"));
                return Ok(());
            }
        }
        self.ctx.tally("operator: advice followed");
        Ok(())
    }

    pub(super) async fn run(&mut self, command: Command) -> Result<(), AdminFailure> {
        let Command::Purge(block) = command else { return command.run(self.ctx, 0).await };
        let (world, layout) = (self.world(), self.layout()?);
        let unreachable = self.unreachable();
        let is_abandoned = |host: HostId| {
            unreachable.contains(&host) && !layout.newest().roles.contains_key(&world.id(host))
        };
        let before = Inventory::take(world, self.live_versions).map(|all| all.without(is_abandoned));
        let result = command.run(self.ctx, 0).await;
        // Record the loss even if the purge failed, because it may already have deleted some of the versions.
        if !before.is_ok_and(|members| members.can_rebuild(&block)) {
            self.confirmed.blocks.insert(block);
        }
        result
    }

    async fn purge_lost_blocks(&mut self) -> Result<(), AdminFailure> {
        let errors: PerNode<Vec<BlockError>> = self.admin().get(Endpoint::ListBlockErrors).await?;
        let blocks: BTreeSet<Hash> =
            errors.success.values().flatten().map(|error| error.block_hash).collect();
        for block in blocks.into_iter().take(MAX_PURGED) {
            self.run(Command::Purge(block)).await?;
        }
        Ok(())
    }

    pub(super) async fn skip_accepting_loss(&mut self) -> Result<(), AdminFailure> {
        match self.run(Command::SkipDeadNodes { accepts_loss: false }).await {
            Err(refusal) if refusal.has_code("DataAtRisk") => {
                self.confirmed.nodes.extend(self.unreachable());
                self.run(Command::SkipDeadNodes { accepts_loss: true }).await
            }
            other => other,
        }
    }

    /// Runs `hayloft meta trust` for each node that is waiting to refill its metadata from other replicas. The operator thereby accepts the loss of
    /// writes that the node had acknowledged.
    pub(super) async fn trust_metadata(&mut self) -> Result<(), AdminFailure> {
        let world = self.world();
        for host in world.storage_hosts().filter(|host| world.is_refilling(*host)) {
            self.confirmed.nodes.extend(self.unreachable().into_iter().chain([host]));
            let (query, body) =
                (format!("node={}", world.id(host)), json!({ "repairType": RepairType::TrustLost }));
            self.admin().post_with_query(Endpoint::LaunchRepairOperation, query, body).await?;
        }
        Ok(())
    }

    /// Runs `hayloft remove`. If the removal is refused as unsafe and `forces` is set, retries with `--force`.
    pub(super) async fn remove(&mut self, host: HostId, forces: bool) -> Result<(), AdminFailure> {
        let (world, admin) = (self.world(), self.admin());
        let remove =
            |force| admin.post(Endpoint::RemoveMachine, json!({ "name": world.name(host), "force": force }));
        match remove(false).await {
            Err(refusal) if forces && refusal.has_code("RemovalUnsafe") => {
                remove(true).await?;
                self.confirmed.nodes.insert(host);
            }
            other => other?,
        }
        self.ctx.tally("operator: RemoveMachine done");
        world.set_host_status(host, HostStatus::Removed);
        Ok(())
    }
}

/// Stops a node, runs `force-new-cluster` on it, and starts it.
pub(super) async fn force_new_cluster(world: &World, host: HostId) -> anyhow::Result<ForcedLoss> {
    world.stop(host).await;
    let empty = ActiveLayout::empty(PARAMETERS, world.knobs.partition_bits);
    let engine = Arc::new(world.metadata(host).open()?);
    let store = LayoutStore::open(world.tester.clone(), engine, world.id(host), empty)?;
    let reported_loss = store.forced_loss().await;
    // The command refuses a node that has left the layout.
    if let Err(error) =
        store.force_single_node_layout(world.bug.map_or_default(crate::options::planted)).await
    {
        world.log.event(FAULT, format!("force-new-cluster: {error}"));
    }
    world.metadata(host).crash(0);
    world.start(host);
    Ok(reported_loss)
}
