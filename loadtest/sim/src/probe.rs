//! Checks that every kind of write succeeds on a quiescent cluster.

use super::clients::SimContext;
use super::knobs::rng;
use hayloft_planted::PlantedBug;

/// Runs every kind of write through a gateway, on separate keys. Returns the names of those that failed.
pub(super) async fn failed_writes(ctx: &SimContext, gateway: usize) -> Vec<&'static str> {
    let (block, inline) = (ctx.world.knobs.size_unit(), ctx.world.knobs.domain.inline_max as u64);
    let multipart = || async {
        let random = &mut rng(ctx.world.seed(), "every write");
        ctx.multipart("t", random, "probe/parts", 3 * block).await
    };
    let results = [
        ("put of a small object", succeeds(ctx, || ctx.put("t", gateway, "probe/small", inline, 0)).await),
        ("put of blocks", succeeds(ctx, || ctx.put("t", gateway, "probe/blocks", 9 * block + 1, 0)).await),
        ("multipart upload", succeeds(ctx, multipart).await),
        ("copy", succeeds(ctx, || ctx.copy("t", gateway, "probe/blocks", "probe/copy")).await),
        ("delete", succeeds(ctx, || ctx.delete("t", gateway, "probe/parts", false)).await),
    ];
    results.into_iter().filter(|(_, has_succeeded)| !has_succeeded).map(|(name, _)| name).collect()
}

/// Whether a write succeeds. A gateway whose clock is behind can be left with an unknown outcome without any fault, and then repeats the write.
/// In runs in which monotonic reads or [`PlantedBug::NeverRepeat`] prevent that, this function repeats it once, as a client would.
async fn succeeds<F: Future<Output = bool>>(ctx: &SimContext, write: impl Fn() -> F) -> bool {
    let before = ambiguous_conflicts(ctx);
    if write().await {
        return true;
    }
    let knobs = &ctx.world.knobs;
    let never_repeats = knobs.monotonic || knobs.domain.planted.has(PlantedBug::NeverRepeat);
    never_repeats && ambiguous_conflicts(ctx) > before && write().await
}

fn ambiguous_conflicts(ctx: &SimContext) -> u64 {
    let counts = ctx.counts.lock();
    counts.iter().filter(|(result, _)| result.ends_with("AmbiguousConflict")).map(|(_, count)| count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quiet::{GATEWAY, QuietCluster, SECOND};
    use std::time::Duration;

    /// Node 0 refuses the outdated delete, node 1 stores it, and node 2 replies too late.
    #[test]
    fn an_ambiguous_delete_is_repeated_by_the_gateway_or_else_by_the_probe() {
        let modes = [(false, false), (true, false), (false, true)];
        for (versions, (monotonic, never_repeats)) in
            [true, false].into_iter().flat_map(|v| modes.map(|mode| (v, mode)))
        {
            let clocks = [Duration::from_hours(1), Duration::ZERO];
            let cluster = QuietCluster::with(|knobs| {
                (knobs.victims, knobs.versions, knobs.rpc.max_bridged) = (None, versions, 0);
                knobs.monotonic = monotonic;
            });
            cluster.gateways(&clocks).repeat_overtaken(!never_repeats).run(|ctx| async move {
                assert!(ctx.delete("t", 1, "warm", false).await);
                ctx.world.network.set_extra_delay(GATEWAY, 1, SECOND);
                // A plain write in both kinds of bucket, so it leaves no lineage.
                assert!(ctx.delete("t", 0, "key", false).await);
                ctx.world.network.set_extra_delay(GATEWAY + 1, 2, 4 * SECOND);
                let result =
                    (succeeds(&ctx, || ctx.delete("t", 1, "key", false)).await, ambiguous_conflicts(&ctx));
                assert_eq!(result, (true, u64::from(monotonic || never_repeats)), "{}", ctx.world.log.text());
            });
        }
    }
}
