//! Gateways with skewed clocks overwrite and delete objects. Every gateway must return acknowledged writes, accept requests signed with the true
//! time, and report a correct `Last-Modified`. Only the order of a gateway's writes depends on its own clock.

use super::args::CrashArgs;
use crate::check;
use crate::cluster::Daemon;
use crate::faults::{Fault, HOUR_MS, TEN_YEARS_MS};
use crate::testbed::{Testbed, no_failures};
use crate::workload::{Keys, WorkloadContext, observe};
use anyhow::{Context as _, Result, bail};
use jiff::fmt::rfc2822::DateTimeParser;

const MINUTE_MS: i64 = 60_000;

pub(super) async fn run(setup: &mut Testbed, args: &CrashArgs) -> Result<String> {
    setup.require_gateways(2).await?;
    let (ctx, prefix) = setup.workload_context("clock");
    let keys = Keys::new(&prefix, args.keys.clamp(4, 40));
    let unskewed = ctx.with_client(setup.s3.pinned(0));
    let offsets = [HOUR_MS, -HOUR_MS, TEN_YEARS_MS, -TEN_YEARS_MS, 0];
    for offset in offsets {
        Fault::ClockSkew(Daemon::gateway(1), offset).inject(setup).await?;
        let skewed = ctx.with_client(setup.s3.pinned(1));
        setup.healthy_through(&skewed.s3).await.with_context(|| format!("offset {offset} ms"))?;
        for (index, key) in keys.all().enumerate() {
            // Alternate between inline objects and objects with blocks.
            let len = if index % 2 == 0 { 1_000 } else { 200_000 };
            alternate_writes(&unskewed, &skewed, &key, len).await;
            alternate_writes(&skewed, &unskewed, &key, len).await;
        }
        let modified = last_modified(setup, &skewed, &keys.name(0)).await;
        let modified = modified.with_context(|| format!("offset {offset} ms"))?;
        no_failures(&ctx).with_context(|| format!("offset {offset} ms"))?;
        let mut violations = std::mem::take(&mut *ctx.violations.lock());
        for (name, key) in &ctx.history.snapshot() {
            violations.extend(check::reads(name, key));
        }
        if let Some(first) = violations.first() {
            bail!("offset {offset} ms: {} violations, the first: {first}", violations.len());
        }
        println!("  offset {offset} ms: {} keys verified, Last-Modified {modified}", keys.count());
    }
    let (writes, reads) = ctx.history.counts();
    Ok(format!("{} offsets, {writes} writes, {reads} reads, no violation", offsets.len()))
}

/// Checks that an object just written through `ctx` has about the current time as its `Last-Modified`.
async fn last_modified(setup: &Testbed, ctx: &WorkloadContext, key: &str) -> Result<String> {
    ctx.write(key, 10, None).await;
    let modified = ctx.s3.head(key).await?.last_modified;
    let time = DateTimeParser::new()
        .parse_timestamp(&modified)
        .with_context(|| format!("Last-Modified {modified:?}"))?;
    let now = i64::try_from(setup.env.wall_micros())? / 1000;
    if (time.as_millisecond() - now).abs() > MINUTE_MS {
        bail!("an object written now has Last-Modified {modified}");
    }
    Ok(modified)
}

/// `a` and `b` take turns writing and deleting; both read after each.
async fn alternate_writes(a: &WorkloadContext, b: &WorkloadContext, key: &str, len: u64) {
    let read_both = async || {
        observe(a, key).await;
        observe(b, key).await;
    };
    a.write(key, len, None).await;
    read_both().await;
    b.write(key, len + 1, None).await;
    read_both().await;
    a.delete(key).await;
    read_both().await;
    b.write(key, len + 2, None).await;
    read_both().await;
    b.delete(key).await;
    read_both().await;
    a.write(key, len + 3, None).await;
    read_both().await;
}
