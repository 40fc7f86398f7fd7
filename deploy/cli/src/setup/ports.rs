//! Chooses the ports of a Hayloft instance. Each instance on a machine gets a range of ten ports, with the same offsets as the defaults:
//! for example, 3910 for S3 and 3911 for RPC.

use super::machine::Machine;
use super::neighbours::Neighbours;
use super::network::{self, Address};
use super::options::MachineOptions;
use anyhow::Context as _;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;

const RANGE_LENGTH: u16 = 10;
/// The first port of the default instance. Named instances avoid this range, because the default instance may be set up later.
const DEFAULT_START: u16 = 3900;
const NAMED_INSTANCE_PORTS: Range<u16> = 3910..4900;

/// Where the daemons of a new machine listen.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) rpc: SocketAddr,
    pub(super) metrics: SocketAddr,
    pub(super) s3: SocketAddr,
    pub(super) admin: SocketAddr,
}

impl Ports {
    pub(super) fn choose(
        options: &MachineOptions,
        machine: &Machine,
        neighbours: &Neighbours,
    ) -> anyhow::Result<Self> {
        let ip = options.bind.unwrap_or_else(network::all_interfaces);
        let forwarded = options.address.as_ref().and_then(Address::unprivileged_port);
        let node = machine.node.config.as_ref();
        let configured = node.and_then(|config| network::port_of(&config.rpc_bind_addr));
        let rpc = options.rpc_port.or(forwarded).or(configured);
        let starting_at = |start: u16| Self {
            rpc: (ip, rpc.unwrap_or(start + 1)).into(),
            metrics: (Ipv4Addr::LOCALHOST, options.metrics_port.unwrap_or(start + 5)).into(),
            s3: (ip, options.s3_port.unwrap_or(start)).into(),
            admin: (Ipv4Addr::LOCALHOST, options.admin_port.unwrap_or(start + 3)).into(),
        };
        if options.instance.name().is_none() {
            return Ok(starting_at(DEFAULT_START));
        }
        let fixed_ports = [rpc, options.metrics_port, options.s3_port, options.admin_port];
        let is_taken = |address: SocketAddr| {
            fixed_ports.contains(&Some(address.port()))
                || TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        };
        let is_free = |start: &u16| {
            let ports = starting_at(*start);
            let listeners =
                [Some(ports.rpc), node.is_none().then_some(ports.metrics), Some(ports.s3), Some(ports.admin)];
            let mut auto_assigned = listeners
                .into_iter()
                .zip(fixed_ports)
                .filter_map(|(address, fixed)| address.filter(|_| fixed.is_none()));
            (*start..start + RANGE_LENGTH).all(|port| neighbours.with_port(port).is_none())
                && !auto_assigned.any(is_taken)
        };
        let preferred =
            rpc.filter(|port| NAMED_INSTANCE_PORTS.contains(port)).map(|port| port - port % RANGE_LENGTH);
        let start =
            preferred.into_iter().chain(NAMED_INSTANCE_PORTS.step_by(RANGE_LENGTH.into())).find(is_free);
        start.map(starting_at).with_context(|| {
            format!(
                "no range of ports from {} to {} is free: remove an unused instance",
                NAMED_INSTANCE_PORTS.start, NAMED_INSTANCE_PORTS.end
            )
        })
    }
}
