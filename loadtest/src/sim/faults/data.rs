//! Storage faults: bit rot, lost and full disks, full, lost and torn metadata, and failing roster files.

use super::super::log::FAULT;
use super::super::world::{World, WriteFault};
use super::draw::{any, any_storage, hold, later};
use super::ledger::Ledger;
use hayloft_storage::blocks::MARKER;
use hayloft_storage::recovery;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::time::Duration;

/// Flips a few bits in block files, and sometimes one in the metadata mirror. (A corrupt marker file would amount to a lost disk.)
pub(super) fn rot(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.may_lose(*host)) else { return };
    let disk = random.random_range(0..world.knobs.disks);
    world.note_rot(host);
    let flip = |seed, in_mirror: bool| {
        let is_eligible = |path: &str| path != MARKER && path.starts_with(recovery::DIRECTORY) == in_mirror;
        if let Some(file) = world.disk(host, disk).corrupt_among(seed, &is_eligible) {
            world.log.event(FAULT, format!("a bit of {file} on disk {disk} of {} rots", world.name(host)));
        }
    };
    for _ in 0..random.random_range(1..4) {
        flip(random.next_u64(), false);
    }
    if random.random_bool(0.5) {
        world.note_damaged_mirror(host, disk);
        flip(random.next_u64(), true);
    }
}

/// A disk is unplugged, or its directory removed, while the node runs. Later the operator puts an empty one in its
/// place and starts the node again.
pub(super) fn disk_lost(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.may_lose(*host)) else { return };
    let (disk, removed) = (random.random_range(0..world.knobs.disks), random.random_bool(0.5));
    let how = if removed { "removed" } else { "unplugged" };
    world.log.event(FAULT, format!("disk {disk} of {} is {how}", world.name(host)));
    let lost = world.disk(host, disk);
    world.note_lost_disk(host, disk);
    if removed {
        lost.wipe();
    } else {
        lost.unplug();
    }
    world.note_restart(host);
    let hold = hold(random);
    let seed = random.next_u64();
    later(world, hold, move |world| {
        world.log.event(FAULT, format!("{} stops and gets a new disk {disk}", world.name(host)));
        world.crash(host, true, seed);
        world.new_disk(host, disk);
        later(world, Duration::from_millis(seed % 2_000), move |world| world.start(host));
    });
}

/// Disconnects a disk temporarily, without data loss. The node may resume using it immediately or after a restart.
pub(super) fn disk_away(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let (disk, hold) = (random.random_range(0..world.knobs.disks), hold(random));
    world.log.event(FAULT, format!("disk {disk} of {} is away for {hold:?}", world.name(host)));
    let away = world.disk(host, disk);
    away.unplug();
    world.note_restart(host);
    later(world, hold, move |world| {
        world.log.event(FAULT, format!("disk {disk} of {} is back", world.name(host)));
        away.plug_in();
    });
}

/// A disk has little or no free space for a while.
pub(super) fn disk_full(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let disk = random.random_range(0..world.knobs.disks);
    let (left, hold) = (random.random_range(0..64 << 10), hold(random));
    // Sometimes the node can detect it in advance, because free space is below its reserve.
    let seen = random.random_bool(0.5);
    let reserve = world.knobs.blocks.disk_reserve;
    world
        .log
        .event(FAULT, format!("disk {disk} of {} is full (seen: {seen}) for {hold:?}", world.name(host)));
    let full = world.disk(host, disk);
    full.set_capacity(full.used() + left + if seen { reserve / 2 } else { 0 });
    later(world, hold, move |world| world.restore_space(host));
}

/// Fills the metadata file system. Either the node detects it in time and refuses writes, or its writes fail without warning.
pub(super) fn metadata_full(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| world.is_up(*host)) else { return };
    let (seen, hold) = (random.random_bool(0.6), hold(random));
    world.log.event(FAULT, format!("metadata of {} is full (seen: {seen}) for {hold:?}", world.name(host)));
    world.fill_metadata(host, seen);
    let seed = random.next_u64();
    later(world, hold, move |world| {
        world.restore_space(host);
        if !seen {
            // Its engine takes no more writes until it is opened again.
            world.log.event(FAULT, format!("{} has room again and is restarted", world.name(host)));
            world.crash(host, true, seed);
            world.start(host);
        }
    });
}

/// A node that is down loses its metadata. It starts with none, or with that of its mirror.
pub(super) fn metadata_lost(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.may_lose(*host)) else { return };
    let (seed, hold) = (random.next_u64(), hold(random));
    world.log.event(FAULT, format!("{} crashes for {hold:?} and loses its metadata", world.name(host)));
    world.crash(host, true, seed);
    world.lose_metadata(host);
    later(world, hold, move |world| world.start(host));
}

/// For a while, every other snapshot of a node's metadata has the latest write without its details.
pub(super) fn torn_snapshots(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let hold = hold(random);
    world.log.event(
        FAULT,
        format!("every other snapshot of {}'s metadata is torn for {hold:?}", world.name(host)),
    );
    let metadata = world.metadata(host);
    metadata.tear_snapshots(true);
    later(world, hold, move |_| metadata.tear_snapshots(false));
}

/// Writes of a host's roster file are slow or fail for a while. The registrar's matter most.
pub(super) fn roster_disk(world: &World, random: &mut StdRng) {
    let registrar = Some(world.knobs.members.anchor).filter(|host| world.knobs.may_fail(*host));
    let registrar = registrar.filter(|_| random.random_bool(0.5));
    let Some(host) = registrar.or_else(|| any(random, &world.victims(true, true))) else { return };
    let fault = match random.random_range(0..3) {
        0 => WriteFault::FailsBefore,
        1 => WriteFault::FailsAfter,
        _ => WriteFault::Slow(Duration::from_millis(random.random_range(100..25_000))),
    };
    let (disk, hold) = (world.roster_disk(host), hold(random));
    world.log.event(FAULT, format!("roster file of {}: {fault:?} for {hold:?}", world.name(host)));
    disk.set_fault(Some(fault));
    later(world, hold, move |_| disk.set_fault(None));
}
