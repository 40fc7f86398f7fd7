//! Deletes objects beside a snapshot of the file systems, and checks that compaction does not keep copying segments whose space stays in use.

use super::client::LARGE;
use crate::archive::BucketClient;
use crate::clients::SimContext;
use crate::content::{ContentSpec, body};
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{SHARED_SEGMENT, World};
use anyhow::ensure;
use hayloft_gateway::data::{BodyChecks, Deletion, PutObject};
use hayloft_storage::disk::Disk as _;
use hayloft_storage::workers::disks::compaction;
use std::time::Duration;
use tokio::time::sleep;

const OBJECTS: usize = 96;
const OTHER_FILE: &str = "other";
/// Several rounds of the compaction worker.
const COMPACTION_TIME: Duration = Duration::from_mins(2);

pub(super) async fn check(ctx: &SimContext) -> anyhow::Result<()> {
    let world = &ctx.world;
    let bucket = BucketClient::create(ctx, 0, "snapshotted".into()).await?.bucket;
    let key = |number: usize| format!("kept{number}");
    // The run's small RPC limits may refuse a request, which only leaves less to compact.
    for number in 0..OBJECTS {
        // Contents whose generation is a multiple of 3 are compressible.
        let content = ContentSpec::fresh(&key(number), 3 * ctx.history.generation() + 1, LARGE);
        let (bucket, key, metadata) = (bucket.clone(), key(number), content.metadata());
        let put = PutObject { bucket, key, metadata, checks: BodyChecks::default(), class: None };
        let put = ctx.call(0, |daemon| async move {
            daemon.gateway.objects.put(put, body(&content, 0..content.len, 0)).await
        });
        let _ = put.await;
    }
    let hosts: Vec<HostId> = world.storage_hosts().filter(|host| world.node(*host).is_some()).collect();
    let limits: Vec<u64> = hosts.iter().map(|host| copied(world, *host) + attempts(world, *host)).collect();
    set_snapshots(world, &hosts, true);
    for number in (0..OBJECTS).filter(|number| number % 4 != 0) {
        let (bucket, deletion) = (bucket.clone(), Deletion { key: key(number), ..Deletion::default() });
        let _ =
            ctx.call(0, |daemon| async move { daemon.gateway.objects.remove(&bucket, deletion).await }).await;
    }
    sleep(world.knobs.workers.drop_delay + 2 * world.knobs.workers.block_grace + COMPACTION_TIME).await;
    for (host, limit) in hosts.iter().zip(limits) {
        let excess = copied(world, *host).saturating_sub(limit);
        ensure!(
            excess == 0,
            "{} keeps compacting beside a snapshot: {excess} bytes too many",
            world.name(*host)
        );
    }
    if hosts.iter().any(|host| is_stalled(world, *host)) {
        ctx.tally("space: compaction stopped beside a snapshot");
    }
    // Another program takes more space than the snapshot will give back.
    let disks: Vec<_> = hosts.iter().flat_map(|host| world.disks(*host)).collect();
    for disk in &disks {
        disk.create_filled(OTHER_FILE, &[&vec![0; OBJECTS * LARGE as usize]], false)?;
    }
    sleep(COMPACTION_TIME / 2).await;
    set_snapshots(world, &hosts, false);
    sleep(COMPACTION_TIME).await;
    for host in hosts {
        ensure!(!is_stalled(world, host), "{} does not compact after the snapshot is gone", world.name(host));
    }
    for disk in disks {
        disk.remove(OTHER_FILE)?;
        disk.sync_dir("")?;
    }
    Ok(())
}

fn set_snapshots(world: &World, hosts: &[HostId], exists: bool) {
    world.log.event(FAULT, format!("the file systems have snapshots: {exists}"));
    hosts.iter().flat_map(|host| world.disks(*host)).for_each(|disk| disk.set_snapshot(exists));
}

/// What a node may copy to find out that it frees nothing: each disk's largest segment, and the open one, which the snapshot has only in part.
fn attempts(world: &World, host: HostId) -> u64 {
    let Some(node) = world.node(host) else { return 0 };
    let largest = |disk| node.blocks.store.segments(disk).values().map(|usage| usage.live_bytes).max();
    node.blocks.store.disks().iter().map(|disk| largest(disk.disk).unwrap_or(0) + 2 * SHARED_SEGMENT).sum()
}

fn copied(world: &World, host: HostId) -> u64 {
    let worker = world.background(host).and_then(|background| background.workers.get(compaction::NAME));
    worker.map_or(0, |worker| worker.report.status().bytes)
}

fn is_stalled(world: &World, host: HostId) -> bool {
    let worker = world.background(host).and_then(|background| background.workers.get(compaction::NAME));
    worker.is_some_and(|worker| !worker.report.status().notes.is_empty())
}
