//! Storage faults: bit rot, bad sectors, lost and full disks, full, lost and torn metadata, and failing roster files.

use super::super::log::FAULT;
use super::super::world::{World, WriteFault};
use super::draw::{any, any_storage, fault_duration, later};
use super::ledger::Ledger;
use hayloft_storage::blocks::MARKER;
use hayloft_storage::blocks::format::{BLOCKS, SEGMENTS};
use hayloft_storage::disk::Disk as _;
use hayloft_storage::recovery;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::time::Duration;

/// Flips a few bits in block files, and sometimes one in the metadata mirror. (A corrupt marker file would amount to a lost disk.)
pub(super) fn bit_rot(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.try_reserve_loss(*host)) else { return };
    let disk = random.random_range(0..world.knobs.disks);
    let flip = |seed, in_mirror: bool| {
        let is_eligible = |path: &str| path != MARKER && path.starts_with(recovery::DIRECTORY) == in_mirror;
        if let Some(file) = world.disk(host, disk).corrupt_among(seed, &is_eligible) {
            world
                .log
                .event(FAULT, format!("a bit of {file} on disk {disk} of {} is flipped", world.name(host)));
        }
    };
    for _ in 0..random.random_range(1..4) {
        world.record_corruption(host);
        flip(random.next_u64(), false);
    }
    if random.random_bool(0.5) {
        world.record_damaged_mirror(host, disk);
        flip(random.next_u64(), true);
    }
}

/// The most blocks that share a sector.
const BLOCKS_PER_SECTOR: usize = 6;

/// Makes one sector of a block file unreadable.
pub(super) fn bad_sector(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.try_reserve_loss(*host)) else { return };
    let Some(disk) = any(random, &world.disks(host)) else { return };
    let mut files = disk.files();
    files.retain(|path| [SEGMENTS, BLOCKS].iter().any(|dir| path.starts_with(dir)));
    let Some(file) = any(random, &files) else { return };
    let byte = random.random_range(0..=disk.contents(&file).map_or(0, |bytes| bytes.len() as u64));
    if disk.fail_sector(&file, byte) {
        (0..BLOCKS_PER_SECTOR).for_each(|_| world.record_corruption(host));
        world.log.event(
            FAULT,
            format!("byte {byte} of {file} on {} of {} is unreadable", disk.name(), world.name(host)),
        );
    }
}

/// A disk is unplugged, or its directory removed, while the node runs. Later the operator puts an empty one in its
/// place and starts the node again.
pub(super) fn disk_lost(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.try_reserve_loss(*host)) else { return };
    let (disk, removed) = (random.random_range(0..world.knobs.disks), random.random_bool(0.5));
    let how = if removed { "removed" } else { "unplugged" };
    world.log.event(FAULT, format!("disk {disk} of {} is {how}", world.name(host)));
    let lost = world.disk(host, disk);
    world.record_lost_disk(host, disk);
    if removed {
        lost.wipe();
    } else {
        lost.unplug();
    }
    world.require_restart(host);
    let duration = fault_duration(random);
    let seed = random.next_u64();
    later(world, duration, move |world| {
        // The operator may have reordered the disks, or retired this one.
        let Some(disk) = world.position_of(host, &lost.name()) else { return };
        world.log.event(FAULT, format!("{} stops and gets a new disk {disk}", world.name(host)));
        world.crash(host, true, seed);
        world.new_disk(host, disk);
        later(world, Duration::from_millis(seed % 2_000), move |world| world.start(host));
    });
}

/// Disconnects a disk temporarily, without data loss. The node may resume using it immediately or after a restart.
pub(super) fn disk_disconnected(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let (disk, duration) = (random.random_range(0..world.knobs.disks), fault_duration(random));
    world.log.event(FAULT, format!("disk {disk} of {} is disconnected for {duration:?}", world.name(host)));
    let unplugged = world.disk(host, disk);
    unplugged.unplug();
    world.require_restart(host);
    later(world, duration, move |world| {
        world.log.event(FAULT, format!("disk {disk} of {} is reconnected", world.name(host)));
        unplugged.plug_in();
    });
}

/// A disk has little or no free space for a while.
pub(super) fn disk_full(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let disk = random.random_range(0..world.knobs.disks);
    let (free_bytes, duration) = (random.random_range(0..64 << 10), fault_duration(random));
    // Sometimes the node can detect the full disk in advance, because free space is below its reserve.
    let is_detectable = random.random_bool(0.5);
    let reserve = world.knobs.blocks.disk_reserve;
    world.log.event(
        FAULT,
        format!("disk {disk} of {} is full (detectable: {is_detectable}) for {duration:?}", world.name(host)),
    );
    let full = world.disk(host, disk);
    full.set_capacity(full.used() + free_bytes + if is_detectable { reserve / 2 } else { 0 });
    later(world, duration, move |world| world.restore_space(host));
}

/// Fills the metadata file system. Either the node detects it in time and refuses writes, or its writes fail without warning.
pub(super) fn metadata_full(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| world.is_up(*host)) else { return };
    let (is_detectable, duration) = (random.random_bool(0.6), fault_duration(random));
    world.log.event(
        FAULT,
        format!("metadata of {} is full (detectable: {is_detectable}) for {duration:?}", world.name(host)),
    );
    let seed = random.next_u64();
    // Within the smallest reserve, the node refuses new data, or also maintenance, or every write.
    world.fill_metadata(host, is_detectable.then_some(1 << (20 + seed % 4)));
    later(world, duration, move |world| {
        world.restore_space(host);
        if !is_detectable {
            // After a failed write, the metadata engine refuses writes until it is reopened.
            world.log.event(FAULT, format!("{} has free space again and is restarted", world.name(host)));
            world.crash(host, true, seed);
            world.start(host);
        }
    });
}

/// Crashes a node and deletes its metadata. The node restarts empty, or restores the metadata from the mirror on its data disks.
pub(super) fn metadata_lost(world: &World, ledger: &Ledger, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| ledger.try_reserve_loss(*host)) else { return };
    let (seed, duration) = (random.next_u64(), fault_duration(random));
    world.log.event(FAULT, format!("{} crashes for {duration:?} and loses its metadata", world.name(host)));
    world.crash(host, true, seed);
    world.lose_metadata(host);
    later(world, duration, move |world| world.start(host));
}

/// For a while, every second read snapshot of a node's metadata is torn: it has the latest row, but not the separately stored part of that row.
pub(super) fn torn_snapshots(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let duration = fault_duration(random);
    world.log.event(
        FAULT,
        format!("every other snapshot of {}'s metadata is torn for {duration:?}", world.name(host)),
    );
    let metadata = world.metadata(host);
    metadata.tear_snapshots(true);
    later(world, duration, move |_| metadata.tear_snapshots(false));
}

/// Makes writes of a host's roster (member list) slow or fail for a while. Prefers the registrar, the node that admits new members.
pub(super) fn roster_disk(world: &World, random: &mut StdRng) {
    let registrar = Some(world.knobs.members.anchor).filter(|host| world.knobs.may_fail(*host));
    let registrar = registrar.filter(|_| random.random_bool(0.5));
    let Some(host) = registrar.or_else(|| any(random, &world.victims(true, true))) else { return };
    let fault = match random.random_range(0..3) {
        0 => WriteFault::FailsBefore,
        1 => WriteFault::FailsAfter,
        _ => WriteFault::Slow(Duration::from_millis(random.random_range(100..25_000))),
    };
    let (disk, duration) = (world.roster_disk(host), fault_duration(random));
    world.log.event(FAULT, format!("roster file of {}: {fault:?} for {duration:?}", world.name(host)));
    disk.set_fault(Some(fault));
    later(world, duration, move |_| disk.set_fault(None));
}
