//! Injects the single data loss of a `--shares` round: it either destroys a whole zone, or damages the data of one node.

use super::client::Client;
use super::holdings::{location, read_record};
use super::monitor::{Event, Monitor};
use super::operator;
use super::races::TRIM_TIMEOUT;
use crate::faults::draw::any;
use crate::knobs::{Loss, ShareKnobs, Trigger};
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{HostStatus, World};
use hayloft_common::hash::Hash;
use hayloft_storage::blocks::format::{HEADER, record_position};
use hayloft_storage::meta::format::UNTRUSTED_KEY;
use hayloft_storage::meta::{Batch, Direction, Engine as _, KeyRange, MetaError, Space, Step, View};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long to wait for an event that triggers the zone's destruction.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(15);
/// The key prefix of the objects that are written while waiting for the event that triggers the zone's destruction.
const KEY_PREFIX: &str = "last";
const WRITE_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of blocks to corrupt.
const MAX_CORRUPT_BLOCKS: usize = 4;

/// Waits for the seed's trigger, and destroys the storage nodes of the chosen zone permanently.
pub(super) async fn destroy_zone(monitor: &Monitor, knobs: &ShareKnobs) {
    let world = monitor.world();
    let random = &mut world.rng("destruction");
    // A layout change has three phases. Pick the one after which the zone is destroyed.
    let (resets_connections, phases) = (random.random_bool(0.7), random.random_range(1..=3));
    let is_over = AtomicBool::new(false);
    let destroy = async {
        let moment = match await_trigger(monitor, knobs.trigger, phases).await {
            Some(Event::Acknowledgement) => "after an answer",
            Some(Event::Trim { .. }) => "after a trim",
            Some(Event::Phase) => "after a layout phase",
            None => "without a trigger",
        };
        is_over.store(true, Ordering::Relaxed);
        let is_victim = |host: &HostId| world.zone(*host) == knobs.destroyed_zone && !world.is_gone(*host);
        let victims: Vec<HostId> = world.storage_hosts().filter(is_victim).collect();
        world.log.event(FAULT, format!("zone z{} is destroyed {moment}", knobs.destroyed_zone));
        monitor.ctx.tally(&format!("shares: zones destroyed {moment}"));
        monitor.ledger.lose_zone(&victims);
        for host in victims {
            world.crash(host, resets_connections, 0);
            world.set_host_status(host, HostStatus::Gone);
        }
        monitor.check_all();
    };
    let start_change = async {
        if knobs.trigger == Trigger::Phase {
            operator::change(world, knobs, random).await;
        }
    };
    // Keep writing, because the trigger may need a write and the other clients may already have finished.
    let write = async {
        let mut client = Client::new(monitor, "last");
        while !is_over.load(Ordering::Relaxed) {
            let (content, class) = (client.fresh(KEY_PREFIX), client.coded_if_enabled());
            client.put(&format!("{KEY_PREFIX}/{}", content.generation), &content, class).await;
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    };
    tokio::join!(biased; destroy, start_change, write);
}

/// Waits for the trigger event. For [`Trigger::Phase`], waits for `phases` such events. After a timeout, accepts any other event instead.
async fn await_trigger(monitor: &Monitor, trigger: Trigger, phases: u32) -> Option<Event> {
    let is_trigger = |event| match event {
        Event::Acknowledgement => trigger == Trigger::Acknowledgement,
        Event::Trim { .. } => trigger == Trigger::Trim,
        Event::Phase => trigger == Trigger::Phase,
    };
    let mut last = None;
    for _ in 0..if trigger == Trigger::Phase { phases } else { 1 } {
        last = monitor.next(TRIGGER_TIMEOUT, is_trigger).await;
        if last.is_none() {
            return monitor.next(TRIGGER_TIMEOUT, |_| true).await;
        }
    }
    last
}

/// Makes one node lose data.
pub(super) async fn inject_node_loss(monitor: &Monitor, knobs: &ShareKnobs, loss: Loss) {
    let world = monitor.world();
    let random = &mut world.rng("loss");
    if loss == Loss::Skipped {
        operator::change(world, knobs, random).await;
    }
    let Some(layout) = monitor.layout() else { return };
    let holders: Vec<HostId> =
        world.storage_hosts().filter(|host| layout.has_role(world.id(*host))).collect();
    let Some(host) = any(random, &holders) else { return };
    let snapshot = if loss == Loss::Snapshot { snapshot_before_trim(monitor, host).await } else { None };
    if !monitor.ledger.try_reserve_loss(host) {
        return;
    }
    world.log.event(FAULT, format!("{} suffers a loss: {loss:?}", world.name(host)));
    monitor.ctx.tally("shares: losses on one node");
    if loss != Loss::BitRot {
        world.crash(host, true, random.next_u64());
    }
    match loss {
        Loss::BitRot => {
            let blocks = monitor.blocks();
            let corrupted = blocks.iter().filter(|block| bit_rot(world, random, host, block));
            let count = corrupted.take(MAX_CORRUPT_BLOCKS).count();
            world.log.event(FAULT, format!("{count} blocks of {} are corrupted", world.name(host)));
        }
        Loss::Disk => world.new_disk(host, random.random_range(0..world.knobs.disks)),
        Loss::Metadata => world.lose_metadata(host),
        Loss::Snapshot => {
            if let Some(Err(error)) = snapshot.map(|snapshot| restore(world, host, &*snapshot)) {
                world.fail_run(format!("the snapshot of {} cannot be restored: {error}", world.name(host)));
            }
        }
        Loss::Skipped => operator::skip(world, random, host).await,
    }
    tokio::time::sleep(Duration::from_millis(random.random_range(100..6_000))).await;
    world.start(host);
}

/// Snapshots a node's metadata, then waits until the node has trimmed a block and freed its full copy. The snapshot's index is then stale.
async fn snapshot_before_trim(monitor: &Monitor, host: HostId) -> Option<Arc<dyn View>> {
    monitor.next(TRIM_TIMEOUT, |event| event == Event::Acknowledgement).await;
    let snapshot = monitor.world().metadata_view(host);
    let is_trim = |event| matches!(event, Event::Trim { host: trimmer, .. } if trimmer == host);
    if monitor.next(TRIM_TIMEOUT, is_trim).await.is_some() {
        monitor.ctx.tally("shares: restored snapshots from before a trim");
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    snapshot
}

/// Replaces the metadata of a stopped node with a snapshot, marked as untrusted like one from `hayloft meta snapshot`.
fn restore(world: &World, host: HostId, snapshot: &dyn View) -> Result<(), MetaError> {
    let mut batch = Batch::new();
    for space in Space::ALL {
        snapshot.scan(space, &KeyRange::all(), Direction::Forward, &mut |key, value| {
            batch.put(space, key.clone(), value.clone());
            Step::Next
        })?;
    }
    batch.put(Space::Node, UNTRUSTED_KEY, "1");
    let disk = world.metadata(host);
    disk.wipe();
    disk.open()?.commit(batch, true)
}

/// Flips a bit in a node's copy or fragment of a block. Returns false if the node has neither.
fn bit_rot(world: &World, random: &mut StdRng, host: HostId, block: &Hash) -> bool {
    let Some(view) = world.metadata_view(host) else { return false };
    let Ok(Some(location)) = location(&*view, block) else { return false };
    let (path, offset) = record_position(block, location.place);
    world.disks(host).into_iter().any(|disk| {
        let Ok(Some(stored)) = read_record(&disk, block, &location) else { return false };
        let byte = offset + (HEADER + random.random_range(0..stored.len())) as u64;
        disk.flip_bit(&path, 8 * byte)
    })
}
