//! Starts a Garage cluster on the emulated network, to compare Hayloft with. Each storage host runs one Garage node.

use super::emulator::Emulator;
use super::hayloft::{nearest_first, socket_address};
use super::store::Store;
use super::topology::HostRole;
use crate::peer::{Garage, GarageNode, Running};
use anyhow::Result;
use hayloft_common::env::Env;
use std::path::Path;

const RPC_PORT: u16 = 4901;
const S3_PORT: u16 = 4900;
const ADMIN_PORT: u16 = 4903;

/// Starts the cluster in `dir` with the program `garage` and waits until a client can use it.
pub(super) async fn start(env: &Env, emulator: &Emulator, dir: &Path, garage: &Path) -> Result<Store> {
    let topology = emulator.topology();
    let node = |host: usize| GarageNode {
        name: topology.hosts[host].name.clone(),
        zone: topology.hosts[host].zone.clone(),
        host: (host, emulator.command_prefix(host)),
        rpc: socket_address(host, RPC_PORT),
        s3: socket_address(host, S3_PORT),
        admin: socket_address(host, ADMIN_PORT),
    };
    let nodes = nearest_first(topology, HostRole::Storage).into_iter().map(node).collect();
    let cluster = Garage { program: garage, dir, nodes, replication: topology.replication, synced: false };
    let Running { daemons, settings } = cluster.start(env).await?;
    // No K2V endpoints are listed, because not every Garage build includes K2V.
    Ok(Store { name: "garage".into(), daemons, settings, k2v: Vec::new(), operator: None })
}
