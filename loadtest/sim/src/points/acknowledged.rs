//! Compares the recovery points of a quiescent cluster with what clients and the operator are told. No fault excuses a difference.
//!
//! The nodes' newest points together must have every object that clients read. After a scrub, a point must be readable or reported as damaged.

use super::extraction;
use crate::admin::AdminClient;
use crate::clients::{BUCKET, SimContext};
use crate::commands::Command;
use crate::content::ContentSpec;
use crate::net::HostId;
use crate::world::World;
use anyhow::{Context as _, anyhow, ensure};
use hayloft_loadtest_core::history::State;
use hayloft_proto::admin::{Endpoint, RepairType, ScrubCommand};
use hayloft_storage::disk::Disk;
use hayloft_storage::extract::{Selection, When};
use hayloft_storage::meta::{KeyRange, Space, View as _};
use hayloft_storage::recovery::{self, Catalog, OnDamage, StateView};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time for a scrub, and for the mirror to be written again after it.
const TIMEOUT: Duration = Duration::from_mins(3);
const RETRY_PAUSE: Duration = Duration::from_secs(30);

pub(super) async fn check(ctx: &SimContext) -> anyhow::Result<()> {
    let world = &ctx.world;
    AdminClient { world, gateway: 0 }.post(Endpoint::EnableRecoveryPoints, serde_json::Value::Null).await?;
    if world.storage_hosts().any(|host| world.losses(host).flipped_bits > 0) {
        Command::Repair(RepairType::Scrub(ScrubCommand::Start)).run(ctx, 0).await?;
    }
    let mut objects = BTreeMap::new();
    for key in ctx.history.snapshot().keys() {
        objects.insert(key.clone(), ctx.get("t", 0, key, None).await?);
    }
    let deadline = world.log.now() + world.knobs.workers.recovery_point_interval + TIMEOUT;
    while let Err(error) = compare(world, &objects) {
        ensure!(world.log.now() < deadline, error);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    ctx.tally("points: compared with clients");
    Ok(())
}

fn compare(world: &World, objects: &BTreeMap<String, State>) -> anyhow::Result<()> {
    let layout = world.running_gateway(0).context("a gateway is down")?.membership.cluster().layout();
    let mut newest = BTreeMap::new();
    for host in world.storage_hosts().filter(|host| layout.has_role(world.id(*host))) {
        let status = world.background(host).context("a node is down")?.recovery.status();
        for id in status.points.iter().map(|point| point.id).filter(|id| !status.damaged_points.contains(id))
        {
            read_point(world, host, id)
                .with_context(|| format!("{} lists the point {id:016x} as intact", world.name(host)))?;
            newest.insert(host, id);
        }
    }
    let when = When::States(newest.values().copied().collect());
    let archive = extraction::sources(world, newest.into_keys())?.open(&when, Some(&world.recovery_key()))?;
    let bucket =
        archive.buckets().iter().find(|bucket| bucket.name == BUCKET).context("no point has the bucket")?;
    let mut extracted = BTreeMap::new();
    for object in archive.objects(bucket, &Selection::default()).flatten() {
        if objects.contains_key(&object.key) && !object.version.is_marker() {
            let bytes = archive
                .read(&object)
                .map_err(|problem| anyhow!("[{}] cannot be extracted: {problem}", object.key))?;
            let detail = object.version.detail.as_ref().context("an object has no detail")?;
            let content = ContentSpec::from_metadata(&detail.metadata, object.version.size)
                .filter(|content| content.bytes(0..content.len) == bytes);
            extracted.insert(object.key, content.context("an extracted object has wrong bytes")?.state());
        }
    }
    for (key, read) in objects {
        let found = extracted.get(key).unwrap_or(&State::Absent);
        ensure!(found == read, "clients read [{key}] as {read:?}, but the newest points have {found:?}");
    }
    Ok(())
}

/// Reads all of a point's metadata, from whichever disks have it.
fn read_point(world: &World, host: HostId, id: u64) -> anyhow::Result<()> {
    let mut copies = Vec::new();
    for disk in world.disks(host) {
        let disk: Arc<dyn Disk> = Arc::new(disk.salvage(recovery::DIRECTORY));
        let states = Catalog::load(&*disk)?.unwrap_or_default().states;
        copies.extend(states.into_iter().find(|state| state.id == id).map(|state| (disk, state)));
    }
    ensure!(!copies.is_empty(), "no disk has it");
    let view = StateView::open(&copies, OnDamage::Fail);
    Ok(Space::ALL.iter().try_for_each(|space| view.for_each(*space, &KeyRange::all(), &mut |_, _| {}))?)
}
