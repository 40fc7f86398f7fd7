//! A simulated cluster without random faults, for timing tests and scripted scenarios: three nodes in equidistant zones, with default limits.

use super::clients::{Failure, SimContext};
use super::knobs::Knobs;
use super::log::Log;
use super::net::HostId;
use super::options::{Bug, Encryption, Members, Options, Workload};
use super::run::set_up;
use super::world::World;
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_gateway::data::{Body, BodyChecks, Precondition, PutDone, PutObject};
use hayloft_gateway::limits::DomainConfig;
use hayloft_planted::{PlantedBug, PlantedBugs};
use std::time::Duration;
use tokio::time::Instant;

/// The one-way latency between zones.
pub(super) const ONE_WAY: Duration = Duration::from_millis(200);
pub(super) const BLOCK: usize = 64 << 10;
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MINUTE: Duration = Duration::from_mins(1);
/// The first gateway, unless a test adds to the three storage nodes.
pub(super) const GATEWAY: HostId = 3;

/// Builds the cluster. By default it has one gateway, correct clocks and no bug.
#[must_use]
pub(super) struct QuietCluster<'a> {
    bug: Option<Bug>,
    clocks: &'a [Duration],
    repeat_overtaken: bool,
    change: Box<dyn FnOnce(&mut Knobs) + 'a>,
}

impl<'a> QuietCluster<'a> {
    pub(super) fn new() -> Self {
        Self::with(|_| {})
    }

    /// `change` is applied after all other settings.
    pub(super) fn with(change: impl FnOnce(&mut Knobs) + 'a) -> Self {
        Self { bug: None, clocks: &[Duration::ZERO], repeat_overtaken: true, change: Box::new(change) }
    }

    pub(super) fn bug(self, bug: Option<Bug>) -> Self {
        Self { bug, ..self }
    }

    /// Creates one gateway per entry of `clocks`, in zones 0, 1 and so on. Each entry is how far that gateway's clock is ahead.
    pub(super) fn gateways(self, clocks: &'a [Duration]) -> Self {
        Self { clocks, ..self }
    }

    /// Whether gateways retry a write that a concurrent write has overtaken. `false` plants [`PlantedBug::NeverRepeat`].
    pub(super) fn repeat_overtaken(self, repeat_overtaken: bool) -> Self {
        Self { repeat_overtaken, ..self }
    }

    pub(super) fn run<T, F: Future<Output = T>>(self, test: impl FnOnce(SimContext) -> F) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let ctx = start(self).await;
            let world = ctx.world.clone();
            let result = test(ctx).await;
            assert_eq!(world.violations(), Vec::<String>::new());
            world.end();
            result
        })
    }
}

async fn start(QuietCluster { bug, clocks, repeat_overtaken, change }: QuietCluster<'_>) -> SimContext {
    let options = Options {
        seed: 1,
        nodes: Some(3),
        workload: Some(Workload::Objects),
        bug,
        members: Some(Members::Secret),
        nat: Some(false),
        thin: Some(false),
        feed: Some(false),
        encryption: Some(Encryption::Off),
        ..Options::default()
    };
    let mut knobs = Knobs::draw(&options);
    knobs.storage.truncate(3);
    knobs.storage.iter_mut().for_each(|host| host.clock_offset = 0);
    let gateway = knobs.gateways[0].clone();
    knobs.gateways = vec![gateway; clocks.len()];
    for (zone, (host, ahead)) in knobs.gateways.iter_mut().zip(clocks).enumerate() {
        (host.zone, host.clock_offset) = (zone, ahead.as_micros() as i64);
    }
    for (a, row) in knobs.latency.iter_mut().enumerate() {
        for (b, link) in row.iter_mut().enumerate() {
            *link = (if a == b { Duration::ZERO } else { ONE_WAY }, Duration::ZERO);
        }
    }
    knobs.layout_every = None;
    knobs.monotonic = false;
    knobs.disks = 1;
    knobs.roles = 3;
    // Keep anti-entropy from copying rows during a test.
    knobs.workers.anti_entropy_interval = Duration::from_hours(10);
    let planted = PlantedBugs::default().with_if(PlantedBug::NeverRepeat, !repeat_overtaken);
    knobs.domain =
        DomainConfig { block_size: BLOCK, inline_max: 3 << 10, planted, ..DomainConfig::default() };
    knobs.blocks = hayloft_storage::blocks::BlockConfig { disk_reserve: 1 << 20, ..Default::default() };
    knobs.commit = hayloft_storage::commit::Config::default();
    knobs.rpc = hayloft_proto::limits::Limits::default();
    change(&mut knobs);
    let log = Log::new(Instant::now(), false);
    let world = World::new(&options, knobs, log);
    set_up(&world).await.unwrap();
    // Wait until all hosts have discovered each other.
    tokio::time::sleep(Duration::from_secs(30)).await;
    SimContext::new(world)
}

/// A body of `len` bytes that waits for `pause` before each block.
fn body(len: usize, pause: Duration) -> Body {
    let pieces: Vec<Bytes> = (0..len)
        .step_by(BLOCK)
        .map(|at| Bytes::from(vec![(at / BLOCK) as u8; BLOCK.min(len - at)]))
        .collect();
    Box::pin(futures::stream::iter(pieces).then(move |piece| async move {
        tokio::time::sleep(pause).await;
        Ok(piece)
    }))
}

/// Puts an object of `len` bytes, waiting for `pause` before sending each block.
pub(super) async fn put(
    ctx: &SimContext,
    gateway: usize,
    key: &str,
    len: usize,
    condition: Option<Precondition>,
    pause: Duration,
) -> Result<PutDone, Failure> {
    let name = key.to_owned();
    ctx.call_on_bucket(gateway, move |gateway, bucket| async move {
        let checks = BodyChecks { length: Some(len as u64), ..BodyChecks::default() };
        let put = PutObject { bucket, key: name, metadata: ObjectMetadata::default(), checks, class: None };
        gateway.objects.put_if(put, condition, false, body(len, pause)).await
    })
    .await
}

/// Enables versioning, through the first gateway.
pub(super) async fn enable_versioning(ctx: &SimContext) {
    let enable = ctx.call_on_bucket(0, |gateway, bucket| async move {
        let enabled = br#"{"Status":"Enabled"}"#.to_vec();
        gateway.control.set_setting(bucket.id(), Versioning::NUMBER, Some(enabled)).await?;
        gateway.objects.on_versioning_enabled(&bucket).await
    });
    enable.await.unwrap();
}

/// Deletes an object, through the first gateway.
pub(super) async fn delete(ctx: &SimContext, key: &'static str) {
    let deleted = ctx
        .call_on_bucket(0, move |gateway, bucket| async move { gateway.objects.delete(&bucket, key).await });
    deleted.await.unwrap();
}
