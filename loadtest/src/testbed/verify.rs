//! Reads all data back through every gateway, and checks it against the history.

use super::Testbed;
use super::load::read_keys;
use crate::check;
use crate::workload::{Keys, WorkloadContext};
use anyhow::{Result, bail};

/// The numbers of recorded operations that were checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verified {
    pub reads: usize,
    pub writes: usize,
}

/// Reads every key through every gateway, lists them, and checks all reads so far against the history; afterwards
/// prunes the history. Nothing may be writing meanwhile.
pub async fn verify(
    testbed: &Testbed,
    ctx: &WorkloadContext,
    keys: &Keys,
    monotonic: bool,
) -> Result<Verified> {
    for gateway in 0..testbed.s3.endpoints() {
        let pinned = ctx.with_client(testbed.s3.pinned(gateway));
        read_keys(&pinned, keys).await?;
        let violations = check_listing(&pinned, keys.prefix()).await?;
        ctx.violations.lock().extend(violations);
    }
    check_history(ctx, monotonic)
}

/// Checks all reads so far against the history, and prunes the history. Nothing may be running meanwhile.
pub fn check_history(ctx: &WorkloadContext, monotonic: bool) -> Result<Verified> {
    let snapshot = ctx.history.snapshot();
    let mut violations = std::mem::take(&mut *ctx.violations.lock());
    for (name, key) in &snapshot {
        violations.extend(check::reads(name, key));
        if monotonic {
            violations.extend(check::monotonic(name, key));
        }
    }
    let (writes, reads) = ctx.history.counts();
    let now = ctx.env.now();
    ctx.history.replace(snapshot.into_iter().map(|(name, key)| (name, check::prune(&key, now))).collect());
    if violations.is_empty() {
        return Ok(Verified { reads, writes });
    }
    for violation in violations.iter().take(20) {
        println!("  VIOLATION {violation}");
    }
    bail!("{} violations, the first: {}", violations.len(), violations[0])
}

/// Lists a prefix, and compares the listing with the history.
pub async fn check_listing(ctx: &WorkloadContext, prefix: &str) -> Result<Vec<check::Violation>> {
    let start = ctx.env.now();
    let listed = ctx.s3.list_all(prefix).await?;
    let end = ctx.env.now();
    let listed: Vec<_> = listed.into_iter().map(|object| (object.key, object.size)).collect();
    Ok(check::listing(&ctx.history.writes_under(prefix), &listed, start, end))
}

/// Fails if any request had an error other than a connection error. Used with faults that break connections.
pub fn ensure_only_connection_errors(ctx: &WorkloadContext) -> Result<()> {
    let is_connection_error =
        |kind: &str| ["connect", "transport"].iter().any(|cause| kind.ends_with(&format!(": {cause}")));
    let refused: Vec<_> =
        ctx.failures.lock().clone().into_iter().filter(|(kind, _)| !is_connection_error(kind)).collect();
    if refused.is_empty() { Ok(()) } else { bail!("requests were refused: {refused:?}") }
}
