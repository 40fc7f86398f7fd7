//! Checks that the health status can be trusted: if a gateway reports "healthy", or that a zone may fail, then losing any one zone must not fail a
//! request.
//!
//! The check waits for that report and immediately stops a zone. In half of the runs, a node has just lost its metadata. If the zone had bridges
//! (nodes that relay connections), requests start only after a delay for rerouting.
//!
//! The check runs last and has its own random stream, so it does not affect the earlier part of a run.

use super::clients::{Failure, SimContext};
use super::log::FAULT;
use super::net::HostId;
use hayloft_gateway::admin::health::{Facts, Monitor, assess};
use hayloft_gateway::data::DomainError;
use hayloft_proto::admin::{ClusterHealth, HealthStatus, NodeState};
use rand::RngExt as _;
use std::time::Duration;

/// The interval between two requests for the status.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the status to report zone tolerance. Refilling lost metadata may take longer, in which case no zone is stopped.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// The time allowed for connections to move from a stopped bridge to another one.
const REROUTE_TIME: Duration = Duration::from_secs(10);

/// The parameters of one check: which node loses its metadata first, and which zone is stopped afterwards.
struct Trial {
    gateway: usize,
    loses_metadata: Option<HostId>,
    /// The nodes of the zone that is lost.
    zone: Vec<HostId>,
    wait: Duration,
    /// Modifies the input of the health assessment, to plant a bug.
    tamper: fn(&mut Facts),
}

/// Runs one trial on a quiescent cluster, and leaves a zone down.
pub(super) async fn check(ctx: &SimContext) {
    let world = &ctx.world;
    let Some(daemon) = world.running_gateway(0).filter(|_| world.violations().is_empty()) else { return };
    let layout = daemon.membership.cluster().layout();
    let members: Vec<HostId> =
        world.storage_hosts().filter(|host| layout.has_role(world.id(*host))).collect();
    let mut random = world.rng("health");
    let mut any = |hosts: &[HostId]| hosts.get(random.random_range(0..hosts.len().max(1))).copied();
    let Some(victim) = any(&members) else { return };
    // The status refers to the layout's zones, which an operator may have chosen differently from the simulated sites.
    let zone_of = |host: HostId| layout.current.zone_of(world.id(host));
    let (zone, other_zones): (Vec<HostId>, Vec<HostId>) =
        members.into_iter().partition(|host| zone_of(*host) == zone_of(victim));
    // Do not destroy metadata if blocks may be corrupt. Undetected corruption is already a lost copy, which the status cannot report.
    let is_intact =
        world.knobs.copies == 3 && !world.storage_hosts().any(|host| world.may_have_corrupt_blocks(host));
    let loses_metadata = any(&other_zones).filter(|_| is_intact && random.random_bool(0.5));
    let gateway = random.random_range(0..world.knobs.gateways.len());
    let failed =
        run(ctx, &Trial { gateway, loses_metadata, zone, wait: STATUS_TIMEOUT, tamper: |_| {} }).await;
    let outcome = if failed.is_some() { "zone lost" } else { "no zone tolerance reported" };
    let after = if loses_metadata.is_some() { " after lost metadata" } else { "" };
    ctx.tally(&format!("health: {outcome}{after}"));
    for request in failed.unwrap_or_default() {
        world.fail_run(format!(
            "the status reported that a zone can fail, but after losing the zone of {}: {request}",
            world.name(victim)
        ));
    }
}

/// The status that the first gateway reports now.
pub(super) async fn status(ctx: &SimContext) -> Result<ClusterHealth, Failure> {
    ctx.call(0, |daemon| async move {
        let monitor = Monitor::new(daemon.membership, daemon.gateway, None, None);
        monitor.poll_nodes().await;
        Ok(assess(&monitor.facts()))
    })
    .await
}

/// Polls the status until it counts all of `hosts` as copies. Fails if that takes longer than any repair should.
pub(super) async fn wait_for_nodes(
    ctx: &SimContext,
    hosts: &[HostId],
    interval: Duration,
) -> anyhow::Result<()> {
    let world = &ctx.world;
    let deadline = world.log.now() + world.knobs.convergence_timeout();
    loop {
        let health = status(ctx).await?;
        let is_up = |host: &HostId| {
            health.nodes.iter().any(|node| node.id == world.id(*host) && node.state == NodeState::Up)
        };
        if hosts.iter().all(is_up) {
            return Ok(());
        }
        anyhow::ensure!(
            world.log.now() < deadline,
            "the cluster never heals: {:?} {:?}",
            health.problems,
            health.advice
        );
        tokio::time::sleep(interval).await;
    }
}

/// Whether the status tells an operator that a zone can be stopped.
///
/// "Healthy" implies this only with at least three copies and three zones, and without NAT. Behind NAT, a cluster that depends on a single bridge is
/// still "healthy", so only `zone_failures_tolerated` counts.
fn reports_zone_tolerance(health: &ClusterHealth, has_nat: bool) -> bool {
    health.redundancy.is_some_and(|r| {
        let is_replicated = r.replication_factor >= 3 && r.zones >= 3;
        r.zone_failures_tolerated > 0 || (is_replicated && !has_nat && health.status == HealthStatus::Healthy)
    })
}

/// Runs a trial. Returns the requests that failed after the zone was stopped, or `None` if the status never reported zone tolerance.
async fn run(ctx: &SimContext, trial: &Trial) -> Option<Vec<String>> {
    let (world, gateway) = (&ctx.world, trial.gateway);
    let daemon = world.running_gateway(gateway)?;
    let has_nat = !world.knobs.nat.hosts.is_empty();
    let monitor = Monitor::new(daemon.membership, daemon.gateway, None, None);
    if let Some(host) = trial.loses_metadata {
        world.log.event(FAULT, format!("{} restarts without its metadata", world.name(host)));
        world.crash(host, true, 0);
        world.lose_metadata(host);
        world.start(host);
    }
    let deadline = world.log.now() + trial.wait;
    loop {
        let polled = monitor.clone();
        let poll = ctx.call(gateway, |_| async move {
            polled.poll_nodes().await;
            Ok::<_, DomainError>(polled.facts())
        });
        let mut facts = poll.await.ok()?;
        (trial.tamper)(&mut facts);
        let health = assess(&facts);
        world
            .log
            .event("t", format!("status: {:?}. {} {:?}", health.status, health.summary, health.problems));
        if reports_zone_tolerance(&health, has_nat) {
            break;
        }
        if world.log.now() >= deadline {
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    world.log.event(FAULT, format!("the zone of the hosts {:?} is lost", trial.zone));
    let had_bridge =
        world.hosts().flat_map(|host| world.bridges_of(host)).any(|host| trial.zone.contains(&host));
    for host in &trial.zone {
        world.crash(*host, true, 0);
    }
    if had_bridge && has_nat {
        tokio::time::sleep(REROUTE_TIME).await;
    }
    let mut failed = Vec::new();
    if !ctx.put("t", gateway, "probe/zone", 2 * world.knobs.size_unit(), 0).await {
        failed.push("a put failed".to_owned());
    }
    for key in ctx.keys().iter().map(String::as_str).chain(["probe/zone"]) {
        failed.extend(ctx.get("t", gateway, key, None).await.err().map(|e| format!("get [{key}]: {e}")));
    }
    failed.extend(ctx.list("t", gateway, 1000).await.err().map(|e| format!("list: {e}")));
    Some(failed)
}

#[cfg(test)]
mod tests {
    use super::super::knobs::Knobs;
    use super::super::quiet::QuietCluster;
    use super::*;
    use hayloft_common::limits::MAX_INDEX_SHARDS;
    use hayloft_gateway::data::NewBucket;
    use std::sync::Arc;

    /// The first node loses its metadata; the second one's zone is stopped as soon as the status allows it.
    fn after_lost_metadata(tamper: fn(&mut Facts)) -> Option<Vec<String>> {
        let slow_refill = |knobs: &mut Knobs| {
            knobs.workers.tombstone_settle = Duration::from_mins(1);
            knobs.victims = None;
        };
        QuietCluster::with(slow_refill).run(|ctx| async move {
            for key in ctx.keys() {
                assert!(ctx.put("t", 0, &key, 100_000, 0).await);
            }
            let (zone, wait) = (vec![1], Duration::from_hours(1));
            run(&ctx, &Trial { gateway: 0, loses_metadata: Some(0), zone, wait, tamper }).await
        })
    }

    #[test]
    fn a_zone_can_be_lost_once_a_refilled_cluster_reports_healthy() {
        assert_eq!(after_lost_metadata(|_| {}), Some(Vec::new()));
    }

    #[test]
    fn the_shipped_limits_admit_counting_many_buckets_with_the_most_shards() {
        let shard = |knobs: &mut Knobs| knobs.domain.index_shards = MAX_INDEX_SHARDS;
        QuietCluster::with(shard).run(|ctx| async move {
            let counted = ctx.call(0, |daemon| async move {
                for _ in 0..40 {
                    daemon.gateway.control.create_bucket(NewBucket::default()).await?;
                }
                Monitor::new(daemon.membership, daemon.gateway, None, None).count().await
            });
            assert_eq!(counted.await.unwrap().buckets, 41);
        });
    }

    /// The nodes 1 and 2 are behind NAT. Zone 0, with the nodes 0 and 3, is stopped as soon as the status allows it.
    fn after_losing_two_bridges(has_third_bridge: bool) -> Option<Vec<String>> {
        let change = |knobs: &mut Knobs| {
            (knobs.victims, knobs.roles, knobs.nat.hosts) = (None, 4, vec![1, 2]);
            knobs.gateways[0].zone = 1;
            knobs.add_node(0, 0);
            if has_third_bridge {
                knobs.add_bridge(2, 0);
            }
        };
        QuietCluster::with(change).run(|ctx| async move {
            for key in ctx.keys() {
                assert!(ctx.put("t", 0, &key, 100, 0).await);
            }
            run(
                &ctx,
                &Trial {
                    gateway: 0,
                    loses_metadata: None,
                    zone: vec![0, 3],
                    wait: STATUS_TIMEOUT,
                    tamper: |_| {},
                },
            )
            .await
        })
    }

    #[test]
    fn a_zone_with_bridges_can_be_lost_if_there_is_one_elsewhere() {
        assert_eq!(after_losing_two_bridges(true), Some(Vec::new()));
    }

    #[test]
    fn no_zone_failure_is_promised_while_one_zone_has_all_bridges() {
        assert_eq!(after_losing_two_bridges(false), None);
    }

    #[test]
    fn a_status_that_counts_every_connected_node_as_a_copy_is_caught() {
        let failed = after_lost_metadata(|facts| {
            for report in facts.nodes.values_mut().filter_map(|node| node.report.as_mut()) {
                let report = Arc::make_mut(report);
                (report.synced, report.not_serving) = (u64::MAX, Vec::new());
            }
        });
        assert!(failed.as_ref().is_some_and(|failed| !failed.is_empty()), "{failed:?}");
    }
}
