//! Measures what the storage nodes of an idle cluster cost: traffic, connections, CPU and memory.

use super::context::Context;
use crate::cluster::{Member, usage_of};
use crate::testbed::Testbed;
use anyhow::{Context as _, Result};
use std::collections::BTreeSet;
use std::time::Duration;

/// The wait before measuring, so that gossip about the initial layout has ended.
const COOL_DOWN: Duration = Duration::from_secs(10);
/// The state of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Measures each storage node, records the averages, and prints them as a table row for the benchmarks page.
pub(super) async fn run(cx: &mut Context<'_>, bed: &Testbed) -> Result<()> {
    let links = bed.links()?;
    let nodes: &[Member] = &bed.processes.cluster.storage;
    let sample = || -> Result<Vec<(u64, f64)>> {
        let bytes = links.bytes();
        let of_node = |node: &Member| -> Result<(u64, f64)> {
            let sent: u64 = bytes.iter().filter(|((from, _), _)| *from == node.name).map(|(_, n)| n).sum();
            Ok((sent, usage_of(node.pid)?.cpu_seconds))
        };
        nodes.iter().map(of_node).collect()
    };
    tokio::time::sleep(COOL_DOWN).await;
    let (start, before) = (cx.env.now(), sample()?);
    tokio::time::sleep(Duration::from_secs(if cx.args.small { 10 } else { 60 })).await;
    let (seconds, after) = (cx.env.now().saturating_sub(start).as_secs_f64(), sample()?);

    let count = nodes.len() as f64;
    let (mut sent, mut max_sent, mut cpu, mut connections, mut memory) = (0.0, 0.0_f64, 0.0, 0.0, 0.0);
    for (node, (old, new)) in nodes.iter().zip(before.iter().zip(&after)) {
        let rate = (new.0 - old.0) as f64 / seconds;
        sent += rate / count;
        max_sent = max_sent.max(rate);
        cpu += (new.1 - old.1) * 1000.0 / seconds / count;
        connections += connections_of(node.pid)? as f64 / count;
        memory += usage_of(node.pid)?.rss_kib as f64 / 1024.0 / count;
    }
    cx.measurements.add("sent per node", sent, "B/s");
    cx.measurements.add("sent by the busiest node", max_sent, "B/s");
    cx.measurements.add("connections per node", connections, "");
    cx.measurements.add("CPU per node", cpu, "ms/s");
    cx.measurements.add("memory per node", memory, "MiB");
    println!(
        "| {count} | Processes | {sent:.0} | {max_sent:.0} | | {connections:.0} | {cpu:.2} | {memory:.1} |"
    );
    Ok(())
}

/// The established TCP connections of a process. Development clusters use only IPv4.
fn connections_of(pid: u32) -> Result<usize> {
    let dir = format!("/proc/{pid}/fd");
    let files = std::fs::read_dir(&dir).with_context(|| format!("cannot read {dir}"))?;
    // `read_link` fails for a descriptor that was closed after the directory was listed. Such descriptors are skipped.
    let targets = files.flatten().filter_map(|file| std::fs::read_link(file.path()).ok());
    let open: BTreeSet<String> = targets.map(|target| target.to_string_lossy().into_owned()).collect();
    let table = std::fs::read_to_string("/proc/net/tcp").context("cannot read /proc/net/tcp")?;
    Ok(count_established(&table, &open))
}

/// Counts the established connections in `table` whose sockets are among the `open` files.
fn count_established(table: &str, open: &BTreeSet<String>) -> usize {
    let is_counted = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields.get(3) == Some(&ESTABLISHED)
            && fields.get(9).is_some_and(|inode| open.contains(&format!("socket:[{inode}]")))
    };
    table.lines().filter(is_counted).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_and_the_sockets_of_other_processes_are_not_counted() {
        let table = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode\n\
            0: 0100007F:0F3D 00000000:0000 0A 0:0 00:0 0 1000 0 11 1\n\
            1: 0100007F:0F3D 0100007F:9C40 01 0:0 00:0 0 1000 0 12 1\n\
            2: 0100007F:9C40 0100007F:0F3D 01 0:0 00:0 0 1000 0 13 1\n";
        let open = BTreeSet::from(["socket:[11]", "socket:[12]", "/dev/null"].map(String::from));
        assert_eq!(count_established(table, &open), 1);
    }
}
