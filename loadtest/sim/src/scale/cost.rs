//! Measures the traffic, connections, CPU and memory of idle storage nodes in the simulator.

use crate::world::World;
use anyhow::Result;
use hayloft_loadtest_core::usage::usage_of;
use std::time::Duration;

/// Rates are per virtual second. All values but `max_sent` are means over the storage nodes.
pub(super) struct IdleCost {
    nodes: usize,
    /// Bytes sent, including pings and RPC framing, but excluding TLS and TCP overhead.
    sent: f64,
    /// Bytes sent by the busiest node.
    pub(super) max_sent: f64,
    /// Writes to a connection, which is about one for each message or ping.
    writes: f64,
    /// Inbound and outbound connections at the end of the period, including those from gateways.
    connections: f64,
    /// The process's CPU time divided by the node count. It includes the simulated network and the gateways.
    cpu_ms: f64,
    /// The process's memory divided by the node count. It includes the simulated disks.
    memory_mib: f64,
}

impl IdleCost {
    pub(super) const HEADER: &str = "| Nodes | Run | Sent, B/s | Busiest node, B/s | Messages/s | Connections | CPU, ms/s | Memory, MiB |\n\
        | ---: | --- | ---: | ---: | ---: | ---: | ---: | ---: |";

    /// A row of the table on the benchmarks page.
    pub(super) fn row(&self) -> String {
        let Self { nodes, sent, max_sent, writes, connections, cpu_ms, memory_mib } = self;
        format!(
            "| {nodes} | Simulated | {sent:.0} | {max_sent:.0} | {writes:.1} | {connections:.0} | {cpu_ms:.2} | {memory_mib:.1} |"
        )
    }
}

/// Waits for `period`, and measures the nodes that have a role.
pub(super) async fn measure(world: &World, period: Duration) -> Result<IdleCost> {
    let (nodes, seconds) = (world.knobs.roles, period.as_secs_f64());
    let traffic = || -> Vec<(u64, u64)> { (0..nodes).map(|host| world.network.sent_by(host)).collect() };
    let (before, cpu_before) = (traffic(), usage_of("self")?.cpu_seconds);
    tokio::time::sleep(period).await;
    let (after, usage) = (traffic(), usage_of("self")?);
    let (writes, bytes): (Vec<u64>, Vec<u64>) =
        after.iter().zip(&before).map(|(new, old)| (new.0 - old.0, new.1 - old.1)).unzip();
    let rate = |total: f64| total / nodes as f64 / seconds;
    Ok(IdleCost {
        nodes,
        sent: rate(bytes.iter().sum::<u64>() as f64),
        max_sent: bytes.iter().copied().max().unwrap_or_default() as f64 / seconds,
        writes: rate(writes.iter().sum::<u64>() as f64),
        connections: world.network.connections_of(0..nodes) as f64 / nodes as f64,
        cpu_ms: rate((usage.cpu_seconds - cpu_before) * 1000.0),
        memory_mib: usage.rss_kib as f64 / 1024.0 / nodes as f64,
    })
}
