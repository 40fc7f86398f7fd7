//! Disasters and their documented recovery: a dead node, lost metadata, a lost zone, and a power cut.
//!
//! Each scenario starts with stored objects and a background load, and ends by reading everything through every gateway. The loss of one node, or of
//! one zone in three, must not fail any read.

use super::context::Context;
use crate::cluster::{Daemon, block_usage};
use crate::faults::{Fault, heal, heal_until_serving};
use crate::testbed::{
    Load, RETRY_TIMEOUT, Testbed, check_history, data_dirs, delete_dir, fill_mib, metadata_dir, no_failures,
    verify, verify_from_node,
};
use crate::workload::{Keys, Mix, WorkloadContext};
use anyhow::{Context as _, Result, ensure};
use std::time::Duration;

/// How long clients work before and after the event.
const LOAD_DURATION: Duration = Duration::from_secs(4);

/// Objects that do not change, and the keys of the background load.
struct Data {
    ctx: WorkloadContext,
    static_keys: Keys,
    active_keys: Keys,
    bytes: u64,
}

async fn preload(cx: &mut Context<'_>, bed: &Testbed) -> Result<Data> {
    let (ctx, prefix) = bed.workload_context("disaster");
    let (static_keys, bytes, _) = fill_mib(&ctx, &format!("{prefix}resting/"), cx.args.mib(256)).await?;
    cx.measurements.mib("data", bytes);
    Ok(Data { ctx, static_keys, active_keys: Keys::new(&format!("{prefix}busy/"), 200), bytes })
}

/// Starts the clients, and lets them run for a while.
async fn start_load(cx: &Context<'_>, data: &Data) -> Load {
    let mix = Mix { max_size: 256 << 10, multipart: 0, ..Mix::default() };
    let load = Load::start(&data.ctx, &data.active_keys, mix, cx.args.clients, cx.seed);
    tokio::time::sleep(LOAD_DURATION).await;
    load
}

/// Ends a scenario: waits for full recovery, checks the history, and reads everything.
async fn verify_recovery(cx: &mut Context<'_>, bed: &Testbed, data: &Data, load: Load) -> Result<()> {
    tokio::time::sleep(LOAD_DURATION).await;
    load.stop().await?;
    let took = bed.converged(false, cx.args.limit()).await?;
    cx.measurements.seconds("whole again", took);
    check_history(&data.ctx, false)?;
    no_failures(&data.ctx).context("client requests failed")?;
    verify(bed, &data.ctx, &data.active_keys, false).await?;
    verify(bed, &data.ctx, &data.static_keys, false).await?;
    Ok(())
}

/// A node is lost permanently: `hayloft node replace OLD NEW`.
pub(super) async fn dead_node(cx: &mut Context<'_>, bed: &mut Testbed) -> Result<()> {
    destroy_and_replace(cx, bed, &[Daemon::storage(1)]).await
}

/// Both nodes of a zone are lost permanently.
pub(super) async fn lost_zone(cx: &mut Context<'_>, bed: &mut Testbed) -> Result<()> {
    let zone = &bed.processes.member(Daemon::storage(0))?.zone;
    let lost =
        bed.processes.select(|member| member.node_id.is_some() && member.zone == *zone && !member.spare);
    println!("  {zone} is lost with {} nodes", lost.len());
    destroy_and_replace(cx, bed, &lost).await
}

/// Destroys nodes under load, and replaces them with the spares.
async fn destroy_and_replace(cx: &mut Context<'_>, bed: &mut Testbed, lost: &[Daemon]) -> Result<()> {
    let spares = bed.processes.select(|member| member.spare);
    ensure!(spares.len() == lost.len(), "{} spares cannot replace {} nodes", spares.len(), lost.len());
    let pairs = lost.iter().zip(spares).map(|(old, new)| Ok((bed.node_id(*old)?, bed.node_id(new)?)));
    let pairs = pairs.collect::<Result<Vec<_>>>()?;
    let data = preload(cx, bed).await?;
    let clients = start_load(cx, &data).await;
    Fault::Destroy(lost.to_vec()).inject(bed).await?;
    tokio::time::sleep(LOAD_DURATION).await;
    replace(cx, bed, &pairs, data.bytes).await?;
    verify_recovery(cx, bed, &data, clients).await
}

/// Replaces dead nodes in one layout change, and waits until it is complete.
async fn replace(cx: &mut Context<'_>, bed: &Testbed, pairs: &[(String, String)], bytes: u64) -> Result<()> {
    let links = bed.links()?;
    let (start, sent) = (bed.env.now(), links.bytes_between_nodes());
    let staging: Vec<_> = pairs.iter().map(|(old, new)| format!("node replace {old} {new}")).collect();
    let applied = bed.operator.change_layout(&staging, RETRY_TIMEOUT).await?;
    bed.operator.layout_settled(applied.version, cx.args.limit()).await?;
    cx.measurements.seconds("replaced in", bed.env.now().saturating_sub(start));
    cx.measurements.mib("moved", links.bytes_between_nodes() - sent);
    cx.measurements.mib("objects at rest, one copy", bytes);
    Ok(())
}

/// Kills all storage nodes and gateways at once. The cluster must recover from a plain restart, without operator action.
pub(super) async fn power_cut(cx: &mut Context<'_>, bed: &mut Testbed) -> Result<()> {
    let data = preload(cx, bed).await?;
    let clients = start_load(cx, &data).await;
    Fault::KillAll.inject(bed).await?;
    clients.stop().await?;
    data.ctx.history.close_unknown(data.ctx.env.now());
    // Requests are expected to fail during a power cut.
    data.ctx.failures.lock().clear();
    let took = heal_until_serving(bed).await?;
    cx.measurements.seconds("serving again after", took);
    let clients = start_load(cx, &data).await;
    verify_recovery(cx, bed, &data, clients).await
}

/// Two nodes lose their metadata in turn, and keep their blocks. The first keeps its node key, so a restart restores the metadata from the
/// mirror on its data disks. The second also loses its key, so it gets a new id, which replaces the old one in the layout. Both reuse the
/// blocks on their disks.
pub(super) async fn lost_metadata(cx: &mut Context<'_>, bed: &mut Testbed) -> Result<()> {
    let data = preload(cx, bed).await?;
    let links = bed.links()?;
    for (victim, loses_key) in [(Daemon::storage(1), false), (Daemon::storage(2), true)] {
        let clients = start_load(cx, &data).await;
        let old = bed.node_id(victim)?;
        let name = bed.name(victim)?;
        Fault::Kill(victim).inject(bed).await?;
        let config = bed.processes.member(victim)?.config.clone();
        let metadata = metadata_dir(&config)?;
        delete_dir(&if loses_key { metadata } else { metadata.join("db") })?;
        let blocks: u64 = data_dirs(&config)?.iter().map(|dir| block_usage(dir)).sum();
        cx.measurements.mib(format!("{name}: blocks kept on its disks"), blocks);
        tokio::time::sleep(LOAD_DURATION).await;
        let sent = links.bytes_of_node(&name);
        let new = bed.processes.identify(&bed.env, victim)?;
        ensure!((new == old) != loses_key, "{name} is {new} now and was {old}");
        if loses_key {
            for dir in data_dirs(&config)? {
                bed.processes.run_storage(victim, &["accept-disk", &dir.to_string_lossy()])?;
            }
        }
        heal(bed).await?;
        bed.wait_until_all_up(RETRY_TIMEOUT).await?;
        if loses_key {
            replace(cx, bed, &[(old, new)], data.bytes).await?;
        }
        verify_recovery(cx, bed, &data, clients).await.with_context(|| name.clone())?;
        cx.measurements.mib(format!("{name}: exchanged with other nodes"), links.bytes_of_node(&name) - sent);
    }
    let verified = verify_from_node(bed, Daemon::storage(1), &data.ctx, &data.static_keys, false).await;
    verified.context("from the node that lost its metadata alone")?;
    Ok(())
}
