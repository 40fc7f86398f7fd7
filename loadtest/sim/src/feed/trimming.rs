//! Trims old change feed events frequently through random gateways, and checks that no node ends up with more events than the retention limit.

use super::readers::SUBSCRIBER;
use super::shared::Shared;
use super::{stored, targets};
use crate::clients::Failure;
use crate::knobs::Trimming;
use hayloft_common::schema::feed::FeedEntry;
use hayloft_gateway::data::{Retention, Shard, Trimmed};
use rand::RngExt as _;
use std::sync::Arc;
use std::time::Duration;

/// The time allowed for the nodes to delete events that were trimmed.
const DELETION_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) async fn run(shared: Arc<Shared>) {
    let mut random = shared.ctx.world.rng("feed trimmer");
    loop {
        shared.wait_for_faults().await;
        tokio::time::sleep(Duration::from_millis(random.random_range(100..2_000))).await;
        let result = trim(&shared, shared.any_gateway(&mut random), shared.knobs.trimming.retention()).await;
        shared.ctx.count("feed trim", &result);
    }
}

/// Trims all shards at once.
async fn trim(shared: &Shared, gateway: usize, retention: Retention) -> Result<(), Failure> {
    let mut subscribers: Vec<String> = targets::subscribers(shared.knobs).collect();
    subscribers.extend(shared.knobs.has_direct_subscriber().then(|| SUBSCRIBER.to_owned()));
    let bucket = shared.bucket.clone();
    let trim = shared.ctx.call(gateway, |daemon| async move {
        let trim_shard = |shard| daemon.gateway.feed.trim(shard, &subscribers, retention);
        futures::future::try_join_all(Shard::all(&bucket.row).map(trim_shard)).await
    });
    let closed = trim.await?.into_iter().filter(|state| *state == Trimmed::Closed).count();
    shared.log("trim", format!("gateway {gateway} has trimmed; {closed} shards are closed"));
    Ok(())
}

/// Trims once more, on a converged cluster. Every node must then delete what exceeds the bound.
pub(super) async fn check(shared: &Shared) -> anyhow::Result<()> {
    let Trimming::Beyond(bound) = shared.knobs.trimming else { return Ok(()) };
    // Lower the limit by one, because a gateway skips trimming if neither the feed nor the limit has changed.
    let bound = bound.saturating_sub(1);
    let trimmed = trim(shared, 0, Trimming::Beyond(bound).retention()).await;
    trimmed.map_err(|failure| anyhow::anyhow!("cannot trim the feed on a quiescent cluster: {failure}"))?;
    let (world, deadline) = (&shared.ctx.world, shared.now() + DELETION_TIMEOUT);
    for host in world.storage_hosts().filter(|host| !world.is_gone(*host)) {
        while let Some(count) = largest_shard(shared, host)?.filter(|count| *count > bound) {
            let name = world.name(host);
            anyhow::ensure!(
                shared.now() < deadline,
                "{name} keeps {count} events of a shard that was trimmed to {bound}"
            );
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }
    shared.ctx.tally("feed: within its bound");
    Ok(())
}

/// The number of events in the largest feed shard on `host`.
fn largest_shard(shared: &Shared, host: usize) -> anyhow::Result<Option<u64>> {
    let mut rows = stored::rows(&shared.ctx.world, shared.bucket.id(), host)?;
    rows.retain(|row| matches!(row.entry, FeedEntry::Event { .. }));
    Ok(rows.chunk_by(|a, b| a.shard == b.shard).map(|events| events.len() as u64).max())
}
