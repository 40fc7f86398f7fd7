//! Checks each gateway's cache of the control tables under faults (`common/docs/design.md`, "Invalidation").
//!
//! A client adds records to the settings of a few buckets, through any gateway. A cached row must have every record that was acknowledged
//! `control_max_age` ago, and the latest listing every record that was acknowledged before it.

use super::clients::SimContext;
use hayloft_common::id::BucketId;
use hayloft_gateway::data::Freshness;
use rand::RngExt as _;
use std::time::Duration;

/// No setting has a number this high.
const FIRST_RECORD: u16 = 50_000;
const BUCKETS: u8 = 3;

pub(super) async fn run(ctx: SimContext, until: Duration) {
    let (world, mut written) = (&ctx.world, Vec::new());
    let (mut random, max_age) = (world.rng("control"), world.knobs.domain.control_max_age);
    let prefix: [u8; 16] = random.random();
    for number in FIRST_RECORD..u16::MAX {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..1500))).await;
        let (began, gateway) = (world.log.now(), random.random_range(0..world.knobs.gateways.len()));
        if began >= until {
            return;
        }
        let mut bucket = BucketId(prefix);
        bucket.0[0] = random.random_range(0..BUCKETS);
        if random.random_ratio(1, 3) {
            let write = ctx.call(gateway, move |daemon| async move {
                daemon.gateway.control.set_record(bucket, number, &()).await
            });
            written.extend(write.await.ok().map(|()| (bucket, number, world.log.now())));
            continue;
        }
        let (is_listed, source) =
            if random.random_bool(0.5) { (true, "listing") } else { (false, "cached row") };
        let read = ctx.call(gateway, move |daemon| async move {
            let control = &daemon.gateway.control;
            if is_listed {
                Ok(control.settings_listing(Freshness::Latest).await?.get(&bucket.0[..]).cloned())
            } else {
                control.settings(bucket).await.map(Some)
            }
        });
        let Ok(settings) = read.await else { continue };
        ctx.tally(&format!("control: {source}"));
        let required_at = if is_listed { began } else { began.saturating_sub(max_age) };
        for (_, number, at) in written.iter().filter(|(id, _, at)| *id == bucket && *at < required_at) {
            if settings.as_ref().is_none_or(|settings| settings.row.document(*number).is_none()) {
                let what = format!(
                    "the {source} of gateway {gateway} at {began:?} lacks a record that was acknowledged at {at:?}"
                );
                return ctx.record_violation("control", what);
            }
        }
    }
}
