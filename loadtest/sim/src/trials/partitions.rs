//! Trials in which successive requests reach different zones, so that each quorum shares only one replica with the one before.

use super::{RECONNECT_TIME, Trial};
use crate::clients::{Failure, SimContext};
use crate::content::{ContentSpec, body};
use crate::net::HostId;
use anyhow::ensure;
use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_gateway::data::{BodyChecks, DomainError, Precondition, PutDone, PutObject};
use serde_json::json;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const KEY: &str = "torn";
/// Long enough for a request to reach the nodes.
const DELIVERY_TIME: Duration = Duration::from_secs(1);

fn content(ctx: &SimContext, len: u64) -> ContentSpec {
    ContentSpec::fresh(KEY, ctx.history.generation(), len)
}

impl Trial<'_> {
    /// Runs `work` while nodes cannot reach each other, and each listed gateway reaches only some zones, counted from that of `host`.
    async fn partitioned<T>(
        &self,
        host: HostId,
        reach: &[(usize, Range<usize>)],
        work: impl Future<Output = T>,
    ) -> T {
        let world = self.world;
        let reaches = |from: HostId, to: HostId| {
            let zone = (world.zone(to) + 3 - world.zone(host)) % 3;
            let first_gateway = world.gateway_hosts().start;
            reach.iter().any(|(gateway, zones)| from == first_gateway + gateway && zones.contains(&zone))
        };
        let mut cut: Vec<_> =
            world.hosts().flat_map(|from| world.storage_hosts().map(move |to| (from, to))).collect();
        cut.retain(|(from, to)| from != to && !reaches(*from, *to));
        world.network.cut(&cut);
        let result = work.await;
        // Drop the messages in flight.
        for (from, to) in &cut {
            world.network.reset(*from, *to);
        }
        world.network.heal(&cut);
        result
    }

    /// Runs `work` when the first gateway has had time to reconnect to `zones`.
    async fn within<T>(&self, host: HostId, zones: Range<usize>, work: impl Future<Output = T>) -> T {
        let work = async {
            sleep(RECONNECT_TIME).await;
            work.await
        };
        self.partitioned(host, &[(0, zones)], work).await
    }

    /// The body arrives after `pause`.
    async fn put(
        &self,
        gateway: usize,
        content: ContentSpec,
        condition: Option<Precondition>,
        pause: Duration,
    ) -> Result<PutDone, Failure> {
        let (bucket, metadata) = (self.client.bucket.clone(), content.metadata());
        let checks = BodyChecks { length: Some(content.len), ..BodyChecks::default() };
        let put = PutObject { bucket, key: KEY.into(), metadata, checks, class: None };
        let body = body(&content, 0..content.len, pause.as_millis() as u64);
        self.ctx
            .call(gateway, |daemon| async move {
                daemon.gateway.objects.put_if(put, condition, false, body).await
            })
            .await
    }

    fn restart(&self, hosts: &[HostId]) {
        self.crash(hosts);
        for host in hosts {
            self.world.start(*host);
        }
    }

    /// A write reaches one zone. If it makes a create fail, the other two zones must refuse the next create too.
    pub(super) async fn torn_write(&self, host: HostId) -> anyhow::Result<()> {
        self.begin("torn write");
        let put = |condition| self.put(0, content(self.ctx, 0), condition, Duration::ZERO);
        let torn = self.partitioned(host, &[(0, 0..1)], put(None)).await;
        let first = self.within(host, 0..2, put(Some(Precondition::Absent))).await;
        let second = self.within(host, 1..3, put(Some(Precondition::Absent))).await;
        let exists = torn.is_ok()
            || matches!(first, Ok(_) | Err(Failure::Domain(DomainError::PreconditionFailed { .. })));
        ensure!(!exists || second.is_err(), "a create has succeeded although the object was known to exist");
        self.heal().await
    }

    /// A delete reaches one zone, and a later request builds on it. If the other two zones hide the object, they must show its delete marker.
    pub(super) async fn torn_delete(&self, host: HostId) -> anyhow::Result<()> {
        self.begin("torn delete");
        self.client.set(Versioning::NUMBER, Some(json!({ "Status": "Enabled" }))).await?;
        let name = self.client.bucket.name.clone();
        let mut client = self.client.clone();
        client.bucket =
            self.ctx.call(0, |daemon| async move { daemon.gateway.control.resolve(&name).await }).await?;
        let version = client.put(KEY, None).await?.put.version;
        // The outcome is unknown either way.
        let _ = self.partitioned(host, &[(0, 0..1)], client.delete(KEY, None)).await;
        let bucket = client.bucket.clone();
        let update = self.ctx.call(0, |daemon| async move {
            daemon.gateway.objects.update_metadata(&bucket, KEY, Some(version), |_| Ok(())).await
        });
        if self.within(host, 0..2, update).await.is_ok() {
            let has_vanished = self.ctx.call(0, |daemon| async move {
                let (objects, bucket) = (&daemon.gateway.objects, &client.bucket);
                let is_hidden =
                    matches!(objects.head(bucket, KEY, None).await, Err(DomainError::NoSuchKey { .. }));
                Ok(is_hidden && objects.latest_marker(bucket, KEY).await?.is_none())
            });
            let has_vanished = self.within(host, 1..3, has_vanished).await;
            ensure!(!matches!(has_vanished, Ok(true)), "an object has vanished without a delete marker");
        }
        self.heal().await
    }

    /// A block reaches one zone, which restarts. `row_monitor` checks that no node stores the object's row too early.
    pub(super) async fn torn_upload(&mut self, host: HostId) -> anyhow::Result<()> {
        self.begin("torn upload");
        self.write("before").await;
        let world = self.world;
        let mut zone = self.members.clone();
        zone.retain(|node| world.zone(*node) == world.zone(host));
        let work = async {
            let put = self.put(0, content(self.ctx, world.knobs.size_unit() - 1), None, Duration::ZERO);
            // The outcome is unknown either way.
            let _ = timeout(DELIVERY_TIME, put).await;
            self.restart(&zone);
            sleep(RECONNECT_TIME).await;
        };
        self.partitioned(host, &[(0, 0..1)], work).await;
        self.heal().await
    }

    /// All nodes restart while a compare-and-swap waits for its body, and a plain write overtakes it. The plain write must stay.
    pub(super) async fn slow_swap(&mut self, host: HostId, swapper: usize) -> anyhow::Result<()> {
        self.begin("slow swap");
        let (other, new) = (1 - swapper, || content(self.ctx, 100));
        // This gateway may still be reconnecting.
        let Ok(first) = self.put(other, new(), None, Duration::ZERO).await else { return Ok(()) };
        let swap = self.put(swapper, new(), Some(Precondition::Etag(first.etag)), RECONNECT_TIME);
        let last = new();
        let overtake = async {
            sleep(DELIVERY_TIME).await;
            self.restart(&self.members);
            sleep(RECONNECT_TIME * 3 / 4).await;
            let put = self.put(other, last.clone(), None, Duration::ZERO);
            let work = futures::future::join(put, sleep(RECONNECT_TIME));
            self.partitioned(host, &[(swapper, 0..2), (other, 1..3)], work).await.0
        };
        if futures::future::join(swap, overtake).await.1.is_ok() {
            self.acknowledged.insert(KEY.into(), last);
        }
        self.heal().await
    }
}
