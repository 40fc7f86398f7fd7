//! A node is down while many objects are overwritten and deleted. Measures the time and traffic that it needs to catch up.

use super::context::Context;
use crate::cluster::{Daemon, Links};
use crate::faults::{Fault, heal};
use crate::testbed::{Testbed, delete_keys, fill, verify, write_keys};
use crate::workload::Keys;
use anyhow::{Context as _, Result, ensure};
use std::time::Duration;

/// The node that goes offline.
const OFFLINE_NODE: Daemon = Daemon::storage(2);
/// The object size, small enough to be stored inline.
const SIZE: u64 = 1 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive quiet polls after which the node counts as caught up.
const QUIET_POLLS: u32 = 10;
/// A poll interval with fewer bytes is quiet: it had only gossip and pings.
const QUIET_BYTES: u64 = 32 << 10;

pub(super) async fn run(cx: &mut Context<'_>, bed: &mut Testbed) -> Result<()> {
    let (ctx, prefix) = bed.workload_context("offline");
    let keys = Keys::new(&prefix, cx.args.objects());
    let (_, took) = fill(&ctx, &keys, |_| SIZE).await.context("filling")?;
    cx.measurements.add("objects", f64::from(keys.count()), "");
    cx.measurements.add("written at", f64::from(keys.count()) / took.as_secs_f64(), "objects/s");
    bed.converged(false, cx.args.limit()).await.context("before the node was stopped")?;

    let name = bed.name(OFFLINE_NODE)?;
    Fault::Kill(OFFLINE_NODE).inject(bed).await?;
    println!("  {name} is offline");
    // Every object is touched: even ones are overwritten (with another length), odd ones deleted.
    write_keys(&ctx, &keys, |index| (index % 2 == 0).then_some(SIZE + 1)).await?;
    delete_keys(&ctx, &keys, |index| index % 2 == 1).await?;

    let links = bed.links()?;
    let sent = links.bytes_of_node(&name);
    heal(bed).await?;
    let start = bed.env.now();
    let quiet = until_quiet(bed, &links, &name, cx.args.limit()).await?;
    let exchanged = links.bytes_of_node(&name) - sent;
    bed.converged(false, cx.args.limit()).await?;
    let verified = bed.env.now().saturating_sub(start);
    // The node must fetch at least the content of each overwritten object, and the key of each changed object.
    let key_bytes: u64 = keys.all().map(|name| name.len() as u64).sum();
    let min_transfer = u64::from(keys.count().div_ceil(2)) * (SIZE + 1) + key_bytes;
    cx.measurements.seconds("in step after", quiet);
    cx.measurements.seconds("found in step by verify after", verified);
    cx.measurements.mib("names and content of the difference", min_transfer);
    cx.measurements.mib("exchanged with other nodes", exchanged);
    ensure!(exchanged > min_transfer, "less was exchanged than the node lacked: it cannot have caught up");
    verify(bed, &ctx, &keys, false).await?;
    Ok(())
}

/// Waits until a node's traffic with the others is negligible. Returns how long it stayed busy.
async fn until_quiet(bed: &Testbed, links: &Links, name: &str, limit: Duration) -> Result<Duration> {
    let start = bed.env.now();
    let (mut last, mut quiet, mut busy_until) = (links.bytes_of_node(name), 0, start);
    while quiet < QUIET_POLLS && bed.env.now().saturating_sub(start) < limit {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = links.bytes_of_node(name);
        if now - last < QUIET_BYTES {
            quiet += 1;
        } else {
            (quiet, busy_until) = (0, bed.env.now());
        }
        last = now;
    }
    Ok(busy_until.saturating_sub(start))
}
