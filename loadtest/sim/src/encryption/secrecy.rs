//! Checks that storage nodes never see plaintext (invariant E1). Scans network traffic, disks and metadata engines for the known byte patterns of the
//! `marked` module.

use super::marked::needles;
use crate::net::HostId;
use crate::scan::Scanner;
use crate::world::World;
use hayloft_storage::meta::{Direction, KeyRange, Space, Step};
use std::collections::BTreeSet;

fn scanner(world: &World) -> Scanner {
    Scanner::new(&needles(world.knobs.domain.compression))
}

/// Starts scanning all network traffic. No connection is exempt, because each has a storage node at one end.
pub(super) fn watch_network(world: &World) {
    world.network.set_scanner(scanner(world));
}

pub(super) fn check(world: &World) {
    for found in world.network.found() {
        world.fail_run(format!("E1: {found} was sent to a storage node"));
    }
    for host in world.storage_hosts() {
        let name = world.name(host);
        match stored_on(world, host) {
            Ok(found) => found.iter().for_each(|found| world.fail_run(format!("E1: {name} stores {found}"))),
            Err(error) => world.fail_run(format!("the disks of {name} cannot be scanned: {error:#}")),
        }
    }
}

/// Returns the names of the patterns found on a node. A stopped node is skipped, because the network scan has already seen all its data.
pub(super) fn stored_on(world: &World, host: HostId) -> anyhow::Result<BTreeSet<&'static str>> {
    let Some(node) = world.node(host) else { return Ok(BTreeSet::new()) };
    let (mut scanner, view) = (scanner(world), node.rows.engine.snapshot());
    for space in Space::ALL {
        view.scan(space, &KeyRange::all(), Direction::Forward, &mut |key, value| {
            scanner.scan(key);
            scanner.scan(value);
            Step::Next
        })?;
    }
    for disk in world.disks(host) {
        disk.files().iter().filter_map(|path| disk.contents(path)).for_each(|bytes| scanner.scan(&bytes));
    }
    Ok(scanner.found)
}
