//! The clients of `--shares` runs, which test erasure coding and witness nodes. They reuse a few payloads in both storage classes, so that
//! objects share blocks.

use super::holdings;
use super::monitor::{Event, Monitor};
use crate::clients::{Failure, SimContext};
use crate::content::ContentSpec;
use futures::TryStreamExt as _;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Share;
use hayloft_common::limits::MIN_PART_SIZE;
use hayloft_common::schema::StorageClass;
use hayloft_loadtest_core::history::State;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// The number of payloads that are reused across objects. A third of them are compressible.
const SHARED_CONTENTS: u64 = 6;
/// The longest range that is read.
const MAX_RANGE: u64 = 6 << 10;

pub(super) struct Client {
    pub(super) monitor: Monitor,
    pub(super) random: StdRng,
    actor: String,
}

impl Client {
    pub(super) fn new(monitor: &Monitor, actor: &str) -> Self {
        Self { monitor: monitor.clone(), random: monitor.world().rng(actor), actor: actor.to_owned() }
    }

    fn ctx(&self) -> &SimContext {
        &self.monitor.ctx
    }

    fn gateway(&mut self) -> usize {
        let gateways = self.monitor.world().knobs.gateways.len();
        self.random.random_range(0..gateways)
    }

    fn key(&mut self) -> String {
        let mut keys = self.ctx().keys();
        keys.swap_remove(self.random.random_range(0..keys.len()))
    }

    /// The class for the next write. It is never coded while coding is off.
    pub(super) fn class(&mut self) -> StorageClass {
        let coded = self.monitor.world().knobs.shares.as_ref().map_or(0.0, |shares| shares.coded);
        if self.random.random_bool(coded) { self.coded_if_enabled() } else { StorageClass::Standard }
    }

    pub(super) fn coded_if_enabled(&self) -> StorageClass {
        let has_coding = self.monitor.layout().is_some_and(|layout| layout.newest().parameters.coding);
        if has_coding { StorageClass::Coded } else { StorageClass::Standard }
    }

    /// Picks an object size of up to two blocks. The last block may be too small for erasure coding, or have an odd length.
    fn len(&self, choice: u64) -> u64 {
        let block = self.monitor.world().knobs.domain.block_size as u64;
        [block, 2 * block, block + 100, 2 * block - 1][(choice % 4) as usize]
    }

    /// A payload that no other object has.
    pub(super) fn fresh(&self, key: &str) -> ContentSpec {
        let generation = self.ctx().history.generation();
        ContentSpec::fresh(key, generation, self.len(generation))
    }

    fn content(&mut self, key: &str) -> ContentSpec {
        let fresh = self.fresh(key);
        if self.random.random_bool(0.5) {
            return fresh;
        }
        let choice = self.random.random_range(0..SHARED_CONTENTS);
        ContentSpec { origin: ("shared".into(), choice), len: self.len(choice), ..fresh }
    }

    fn announce_if_acknowledged(&self, is_acknowledged: bool) -> bool {
        if is_acknowledged {
            self.monitor.announce(Event::Acknowledgement);
        }
        is_acknowledged
    }

    pub(super) async fn put(&mut self, key: &str, content: &ContentSpec, class: StorageClass) -> bool {
        let (gateway, ctx) = (self.gateway(), self.ctx().with_class(class));
        let spec = ContentSpec { generation: ctx.history.generation(), ..content.clone() };
        self.announce_if_acknowledged(ctx.put_content(&self.actor, gateway, key, spec, 0).await)
    }

    pub(super) async fn copy(&mut self, from: &str, to: &str, class: StorageClass) {
        let (gateway, ctx) = (self.gateway(), self.ctx().with_class(class));
        self.announce_if_acknowledged(ctx.copy(&self.actor, gateway, from, to).await);
    }

    async fn upload(&mut self, ctx: &SimContext, key: &str, len: u64) -> bool {
        let is_acknowledged = ctx.multipart(&self.actor, &mut self.random, key, len).await;
        self.announce_if_acknowledged(is_acknowledged)
    }

    pub(super) async fn delete(&mut self, key: &str) {
        let gateway = self.gateway();
        self.ctx().delete(&self.actor, gateway, key, false).await;
    }

    /// Converts the current version to the coded class, as a lifecycle rule does.
    async fn transition(&self, gateway: usize, key: &str) {
        let name = key.to_owned();
        let done = self.ctx().call_on_bucket(gateway, move |gateway, bucket| async move {
            let head = gateway.objects.head(&bucket, &name, None).await?;
            gateway.objects.transition(&bucket, &name, head.version.id).await
        });
        let done = done.await;
        self.ctx().count("transition", &done);
        self.monitor.world().log.event(&self.actor, format!("transition [{key}]: {done:?}"));
    }

    /// Reads `len` bytes of an object, starting at `at` times its size.
    async fn read_range(&self, gateway: usize, key: &str, at: f64, len: u64) {
        let name = key.to_owned();
        let read = self.ctx().call_on_bucket(gateway, move |gateway, bucket| async move {
            let object = gateway.objects.open_at(&bucket, &name, None, None).await?;
            let Some(spec) = ContentSpec::of(&object.head) else { return Ok(false) };
            let start = (spec.len as f64 * at) as u64;
            let range = start..(start + len).min(spec.len);
            let pieces: Vec<_> = object.read(range.clone()).try_collect().await?;
            Ok(spec.bytes(range) == pieces.concat())
        });
        let read = read.await;
        self.ctx().count("range read", &read);
        if matches!(read, Ok(false)) {
            self.ctx().record_violation(
                key,
                format!("wrong bytes in a range of {len} bytes at {at:.3} of the object"),
            );
        }
    }

    fn has_whole_copy(&self, block: &Hash) -> bool {
        let world = self.monitor.world();
        let mut running = world.storage_hosts().filter_map(|host| world.node(host));
        running.any(|node| matches!(holdings::indexed_share(&*node.rows.engine, block), Ok(Share::Whole)))
    }

    async fn read(&self, gateway: usize, key: &str) -> Result<(), Failure> {
        let needs_rebuild = !self.monitor.blocks_of(key).iter().all(|block| self.has_whole_copy(block));
        let state = self.ctx().get(&self.actor, gateway, key, None).await?;
        if needs_rebuild && state != State::Absent {
            self.ctx().tally("shares: rebuilt reads");
        }
        Ok(())
    }

    /// Reads every key that was ever written, retrying failures. Records a violation if a read still fails after `timeout`.
    pub(super) async fn read_all(&self, gateway: usize, timeout: Duration) {
        let world = self.monitor.world();
        let end = world.log.now() + timeout;
        for key in self.ctx().history.snapshot().keys() {
            while let Err(failure) = self.read(gateway, key).await {
                if world.log.now() > end {
                    return world.fail_run(format!(
                        "gateway {gateway} cannot read [{key}] after one loss: {failure}"
                    ));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    /// Writes every key once, and some objects that are never overwritten.
    pub(super) async fn fill(mut self) {
        for key in self.ctx().keys().into_iter().chain((0..3).map(|n| format!("kept/{n}"))) {
            let (content, class) = (self.content(&key), self.class());
            self.put(&key, &content, class).await;
        }
    }

    /// Completes a multipart upload of two parts, which is never overwritten.
    pub(super) async fn upload_large(mut self) {
        let (class, len) = (self.coded_if_enabled(), MIN_PART_SIZE + self.len(3));
        let ctx = self.ctx().with_class(class);
        if self.upload(&ctx, "kept/large", len).await {
            ctx.tally("shares: uploads of several parts");
        }
    }

    async fn request(&mut self) {
        let (key, class, gateway) = (self.key(), self.class(), self.gateway());
        match self.random.random_range(0..20) {
            0..5 => {
                let content = self.content(&key);
                self.put(&key, &content, class).await;
            }
            5..9 => {
                let from = self.key();
                self.copy(&from, &key, class).await;
            }
            9..11 => self.delete(&key).await,
            11..13 if self.coded_if_enabled() == StorageClass::Coded => self.transition(gateway, &key).await,
            13 => {
                let (ctx, len) = (self.ctx().with_class(class), self.fresh(&key).len);
                self.upload(&ctx, &key, len).await;
            }
            14 if self.random.random_bool(0.3) => {
                let (ctx, len) = (self.ctx().with_class(class), self.fresh(&key).len);
                ctx.abandon(&self.actor, &mut self.random, gateway, &key, len).await;
            }
            14..18 => {
                let (at, len) = (self.random.random_range(0.0..1.0), self.random.random_range(1..=MAX_RANGE));
                self.read_range(gateway, &key, at, len).await;
            }
            // While faults are injected, a read may fail.
            _ => drop(self.read(gateway, &key).await),
        }
    }

    /// Sends this client's part of the request budget, spread over the time up to `until`.
    pub(super) async fn run(mut self, until: Duration) {
        let world = self.monitor.world().clone();
        let requests = f64::from(world.knobs.budget) / world.knobs.clients as f64;
        let pause = until.saturating_sub(world.log.now()).div_f64(requests);
        while world.log.now() < until {
            let next = world.log.now() + pause.mul_f64(self.random.random_range(0.0..2.0));
            self.request().await;
            tokio::time::sleep(next.saturating_sub(world.log.now())).await;
        }
    }
}
