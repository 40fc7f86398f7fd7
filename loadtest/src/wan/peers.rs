//! Starts other stores on the emulated network, to compare Hayloft with. Each storage host runs one node. Garage also gets a
//! gateway node on each gateway host whose zone has no storage.

use super::emulator::Emulator;
use super::hayloft::socket_address;
use super::store::Store;
use super::topology::HostRole;
use crate::peer::{Garage, GarageNode, Running, start_minio_on};
use anyhow::{Result, bail};
use hayloft_common::env::Env;
use std::path::Path;

const RPC_PORT: u16 = 4901;
const S3_PORT: u16 = 4900;
const ADMIN_PORT: u16 = 4903;
const MINIO_PORT: u16 = 5900;

/// Starts the cluster in `dir` and waits until a client can use it.
pub(super) async fn start(
    env: &Env,
    emulator: &Emulator,
    dir: &Path,
    name: &str,
    program: &Path,
) -> Result<Store> {
    let topology = emulator.topology();
    let hosts = topology.nearest_first(HostRole::Storage);
    let node = |host: usize| GarageNode {
        is_gateway: !hosts.contains(&host),
        name: topology.hosts[host].name.clone(),
        zone: topology.hosts[host].zone.clone(),
        host: (host, emulator.command_prefix(host)),
        rpc: socket_address(host, RPC_PORT),
        s3: socket_address(host, S3_PORT),
        admin: socket_address(host, ADMIN_PORT),
    };
    let is_distant = |gateway: &usize| {
        hosts.iter().all(|host| topology.hosts[*host].zone != topology.hosts[*gateway].zone)
    };
    let gateways = topology.nearest_first(HostRole::Gateway).into_iter().filter(is_distant);
    let Running { daemons, settings } = match name {
        "garage" => {
            Garage {
                program,
                dir,
                nodes: hosts.iter().copied().chain(gateways).map(node).collect(),
                replication: topology.replication,
                synced: false,
            }
            .start(env)
            .await?
        }
        "minio" => {
            let (addresses, hosts) = hosts
                .iter()
                .map(|&host| (socket_address(host, MINIO_PORT), (host, emulator.command_prefix(host))))
                .unzip();
            start_minio_on(env, program, dir, addresses, hosts).await?
        }
        _ => bail!("--peer {name}: only garage and minio can be started"),
    };
    // No K2V endpoints are listed, because not every Garage build includes K2V.
    Ok(Store { name: name.into(), daemons, settings, k2v: Vec::new(), operator: None })
}
