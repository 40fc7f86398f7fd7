//! A trial of sparse gossip: a node whose neighbours have all failed must still spread an update, with no gateway to carry it.

use super::{RECONNECT_TIME, Trial};
use crate::net::HostId;
use crate::world::HostStatus;
use anyhow::{Context as _, ensure};
use hayloft_common::layout::StagedChanges;
use hayloft_common::stamp::HybridClock;
use std::time::Duration;
use tokio::time::sleep;

/// The time for nodes to replace several silent neighbours in a row.
const DETECTION_TIME: Duration = Duration::from_mins(2);
/// The time for an update to travel around the ring, at one gossip round per hop.
const PROPAGATION_TIME: Duration = Duration::from_secs(40);

impl Trial<'_> {
    pub(super) async fn failed_neighbours(&mut self, source: HostId) -> anyhow::Result<()> {
        self.begin("failed neighbours");
        let world = self.world;
        let mut ring = world.hosts_with_status(HostStatus::Member);
        ring.retain(|host| world.storage_hosts().contains(host));
        ring.sort_by_key(|host| world.id(*host));
        let position = ring.iter().position(|host| *host == source).context("the node is not a member")?;
        ring.rotate_left(position);
        let [_, next, others @ .., previous] = &ring[..] else { return Ok(()) };

        let gateway = world.running_gateway(0).context("a gateway is down")?.membership;
        let (mut staged, id) = (gateway.staged(), world.id(source));
        let stamp = HybridClock::new(world.tester.clone()).above(staged.floor());
        staged.stage_role(id, None, stamp);
        let staged = gateway.cluster().pool().trust().sign_staged(staged);
        let stopped: Vec<HostId> =
            world.gateway_hosts().chain([*next, *previous]).filter(|host| world.is_up(*host)).collect();
        self.crash(&stopped);
        sleep(DETECTION_TIME).await;
        world.membership(source).context("the node is down")?.merge_staged(&staged);
        sleep(PROPAGATION_TIME).await;
        for (host, node) in others.iter().filter_map(|host| Some((*host, world.membership(*host)?))) {
            let has_update = node.staged().roles().any(|(node, role)| node == id && role.is_none());
            ensure!(has_update, "{} has not heard of an update on {}", world.name(host), world.name(source));
        }

        for host in &stopped {
            world.start(*host);
        }
        sleep(RECONNECT_TIME).await;
        world.running_gateway(0).context("a gateway is down")?.layout.stage(StagedChanges::clear).await?;
        self.heal().await
    }
}
