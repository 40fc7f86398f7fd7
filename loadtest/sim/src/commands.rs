//! Admin commands that a simulated operator runs at random times, while clients work and faults are injected.
//!
//! No command may destroy data that is still readable, so all other checks of a run apply unchanged.

use super::admin::{AdminClient, AdminFailure};
use super::clients::SimContext;
use super::faults::draw::any;
use super::inspect;
use super::world::World;
use hayloft_common::hash::Hash;
use hayloft_proto::admin::{Endpoint, RepairType, ScrubCommand};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde_json::json;
use std::time::Duration;

const MAX_PAUSE_MS: u64 = 6_000;
const REPAIRS: [RepairType; 8] = [
    RepairType::Tables,
    RepairType::Blocks,
    RepairType::BlockRefs,
    RepairType::Rebalance,
    RepairType::Counters,
    RepairType::Compact,
    RepairType::Verify,
    RepairType::Scrub(ScrubCommand::Start),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Repair(RepairType),
    RetryBlocks,
    Purge(Hash),
    SkipDeadNodes { accepts_loss: bool },
}

impl Command {
    pub(super) fn draw(world: &World, random: &mut StdRng) -> Option<Self> {
        match random.random_range(0..8) {
            0 => Some(Self::RetryBlocks),
            1..3 => any_block(world, random).map(Self::Purge),
            3..5 => Some(Self::SkipDeadNodes { accepts_loss: false }),
            _ => REPAIRS.choose(random).copied().map(Self::Repair),
        }
    }

    pub(super) async fn run(self, ctx: &SimContext, gateway: usize) -> Result<(), AdminFailure> {
        let world = &ctx.world;
        let (endpoint, body) = match self {
            Self::Repair(repair) => (Endpoint::LaunchRepairOperation, json!({ "repairType": repair })),
            Self::RetryBlocks => (Endpoint::RetryBlockResync, json!({ "all": true })),
            Self::Purge(block) => (Endpoint::PurgeBlocks, json!([block])),
            Self::SkipDeadNodes { accepts_loss } => {
                let layout = world
                    .running_gateway(gateway)
                    .ok_or(AdminFailure::NoAnswer)?
                    .membership
                    .cluster()
                    .layout();
                let body = json!({ "version": layout.current.version, "allowMissingData": accepts_loss });
                (Endpoint::ClusterLayoutSkipDeadNodes, body)
            }
        };
        let result = AdminClient { world, gateway }.post(endpoint, body).await;
        ctx.tally(&format!(
            "operator: {} {}",
            endpoint.name(),
            if result.is_ok() { "done" } else { "refused" }
        ));
        result
    }
}

/// A block that a running node stores.
fn any_block(world: &World, random: &mut StdRng) -> Option<Hash> {
    let node = world.node(any(random, &world.storage_hosts().collect::<Vec<_>>())?)?;
    inspect::index(&*node.rows.engine.snapshot()).ok()?.into_keys().choose(random)
}

pub(super) async fn run(ctx: SimContext, until: Duration) {
    let (world, random) = (&ctx.world, &mut ctx.world.rng("commands"));
    loop {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..MAX_PAUSE_MS))).await;
        if world.log.now() >= until {
            return;
        }
        if let Some(command) = Command::draw(world, random) {
            // The result is ignored: refusing the command is often correct, and the refusal is logged.
            let _ = command.run(&ctx, random.random_range(0..world.knobs.gateways.len())).await;
        }
    }
}
