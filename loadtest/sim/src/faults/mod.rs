//! Fault injection. The seed determines the faults and their timing.
//!
//! Fault model, with one module per category:
//! - [`links`]: links cut one way or both (a host, a zone, a pair), connections reset, packets delayed for seconds;
//! - [`crash`]: hosts that crash with or without resetting their connections and restart with only synced data, disks that stop
//!   in the middle of an operation before such a crash, failed syncs, power cuts of the whole cluster;
//! - [`slow`]: slow machines and disks, machines that pause and resume, wall clocks that jump by up to ten years;
//! - [`data`]: lost, disconnected, full and corrupt disks, bad sectors, full and lost metadata, torn metadata snapshots, and a roster file whose writes are slow
//!   or fail;
//! - [`disk_changes`]: an operator who adds, retires, replaces and reorders disks meanwhile;
//! - [`routes`]: NAT mappings that vanish, and bridges that crash or are slow while they carry connections.
//!
//! The seed selects a run's kinds of fault and their frequencies ([`mix`]). A fault that destroys data first consults the [`ledger`], so that it
//! stays within the durability guarantee.

pub(super) mod crash;
mod data;
pub(super) mod disk_changes;
pub(super) mod draw;
pub(super) mod ledger;
pub(super) mod links;
pub(super) mod mix;
mod routes;
pub(super) mod slow;

use super::log::FAULT;
use super::world::World;
use ledger::Ledger;
use mix::Kind;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// Injects faults until `until`. Each is healed after a while.
pub(super) async fn inject(world: World, ledger: Ledger, until: Duration) {
    let mut random = world.rng("faults");
    let Some(every) = world.knobs.fault_every else { return };
    loop {
        let pause = every.mul_f64(random.random_range(0.2..1.8));
        tokio::time::sleep(pause).await;
        if world.log.now() >= until {
            return;
        }
        let Some(kind) = world.knobs.mix.draw(&mut random) else { return };
        inject_one(&world, &ledger, &mut random, kind);
    }
}

fn inject_one(world: &World, ledger: &Ledger, random: &mut StdRng, kind: Kind) {
    match kind {
        Kind::CutHost => links::cut_host(world, random),
        Kind::CutPair => links::cut_pair(world, random),
        Kind::CutZone => links::cut_zone(world, random),
        Kind::Delay => links::delay(world, random),
        Kind::DelayGateway => links::delay_gateway(world, random),
        Kind::Reset => links::reset(world, random),
        Kind::Crash => crash::storage(world, random),
        Kind::CrashDuringIo => crash::during_io(world, random),
        Kind::FailedSync => crash::failed_sync(world, random),
        Kind::CrashGateway => crash::gateway(world, random),
        Kind::PowerCut => crash::power_cut(world, random),
        Kind::Clock => slow::clock(world, random),
        Kind::SlowHost => slow::host(world, random),
        Kind::SlowDisk => slow::disk(world, random),
        Kind::Pause => slow::pause(world, random),
        Kind::BitRot => data::bit_rot(world, ledger, random),
        Kind::DiskLost => data::disk_lost(world, ledger, random),
        Kind::DiskDisconnected => data::disk_disconnected(world, random),
        Kind::DiskFull => data::disk_full(world, random),
        Kind::MetadataFull => data::metadata_full(world, random),
        Kind::MetadataLost => data::metadata_lost(world, ledger, random),
        Kind::TornSnapshots => data::torn_snapshots(world, random),
        Kind::MappingsLost => routes::mappings_lost(world, random),
        Kind::CrashBridge => routes::crash_bridge(world, random),
        Kind::SlowBridge => routes::slow_bridge(world, random),
        Kind::RosterDisk => data::roster_disk(world, random),
        Kind::BadSector => data::bad_sector(world, ledger, random),
        Kind::DiskChange => disk_changes::change(world, random),
    }
}

/// Ends all faults: heals links, restores disk speed and free space, and resumes or restarts hosts.
pub(super) fn heal(world: &World) {
    world.log.event(FAULT, "everything is healed");
    world.network.heal_all();
    for host in world.hosts() {
        world.set_slowness(host, 1, 1.0);
        world.pause(host, false);
        world.restore_space(host);
        world.heal_disks(host);
        world.start(host);
    }
    for host in world.storage_hosts() {
        // A failed disk or metadata engine stays offline until its node restarts.
        if world.needs_restart(host) {
            world.crash(host, true, 0);
            world.start(host);
        }
    }
}
