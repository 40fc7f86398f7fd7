//! Slow clients: uploads and downloads that pause for seconds. There are more of them than a small memory budget has blocks.

use super::clients::{BUCKET, SimContext};
use super::content::ContentSpec;
use super::knobs::rng;
use super::options::Options;
use futures::StreamExt as _;
use futures::future::{join_all, join3};
use hayloft_gateway::data::DomainError;
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const UPLOADS: usize = 4;
const DOWNLOADS: usize = 9;
/// An upload pauses this many milliseconds before each of its three chunks (see `content::body`).
const UPLOAD_PAUSE_MS: u64 = 3002;
/// The pauses of a download after its first chunks.
const DOWNLOAD_PAUSES: [Duration; 3] =
    [Duration::from_secs(9), Duration::from_millis(150), Duration::from_millis(150)];
/// When the other client starts: by then the slow ones all hold memory.
const HEAD_START: Duration = Duration::from_millis(3500);
/// Beside slow clients, a request may take twice as long as alone, plus this. It is shorter than their pauses.
const MARGIN: Duration = Duration::from_secs(2);
/// How many more objects are timed alone before a request counts as delayed.
const MORE_BASELINES: usize = 8;

/// Whether a run has slow clients. Thin links have a load of their own.
pub(super) fn are_drawn(options: &Options, has_thin_links: bool) -> bool {
    options.bug.is_none() && !has_thin_links && rng(options.seed, "slow clients").random_bool(0.3)
}

/// Reads an object with pauses, and checks the bytes. Returns whether all arrived.
async fn download(ctx: &SimContext, gateway: usize, key: &str) -> bool {
    let name = key.to_owned();
    let result = ctx.call(gateway, move |daemon| async move {
        let bucket = daemon.gateway.control.resolve(BUCKET).await?;
        let object = daemon.gateway.objects.open(&bucket, &name, None).await?;
        let Some(content) = ContentSpec::of(&object.head) else { return Ok(true) };
        let (mut chunks, mut pauses, mut bytes) =
            (object.read(0..content.len), DOWNLOAD_PAUSES.into_iter(), Vec::new());
        while let Some(chunk) = chunks.next().await.transpose()? {
            // The chunk is held during the pause, as by an HTTP connection.
            sleep(pauses.next().unwrap_or_default()).await;
            bytes.extend_from_slice(&chunk);
        }
        Ok::<_, DomainError>(content.bytes(0..content.len) == bytes)
    });
    let result = result.await;
    ctx.count("slow get", &result);
    if matches!(result, Ok(false)) {
        ctx.record_violation(key, "a slow download got wrong bytes".into());
    }
    result.is_ok()
}

/// Reads the workload's objects slowly, among the faults.
pub(super) async fn read_until(ctx: &SimContext, until: Duration) {
    let (keys, gateways) = (ctx.keys(), ctx.world.knobs.gateways.len());
    let (keys, last_start) = (&keys, until.saturating_sub(DOWNLOAD_PAUSES[0]));
    let reader = |n: usize| async move {
        let mut random = ctx.world.rng(&format!("slow reader {n}"));
        while ctx.world.log.now() < last_start && !keys.is_empty() {
            sleep(Duration::from_millis(random.random_range(1000..5000))).await;
            download(ctx, n % gateways, &keys[random.random_range(0..keys.len())]).await;
        }
    };
    join_all((0..UPLOADS).map(reader)).await;
}

/// On a quiescent cluster, slow transfers must all succeed, and must not hold up another client of their gateway.
pub(super) async fn check(ctx: &SimContext) {
    let len = 2 * ctx.world.knobs.domain.block_size as u64 + 1;
    let put_and_get = async |key: &str| {
        let began = Instant::now();
        (ctx.put("t", 0, key, len, 0).await && ctx.get("t", 0, key, None).await.is_ok())
            .then(|| began.elapsed())
    };
    // Writing this key again in a later round can meet an ambiguous conflict, which the other checks judge.
    let Some(mut alone) = put_and_get("slow/source").await else { return };
    let round = ctx.history.generation();
    let upload =
        |n| async move { ctx.put("slow", 0, &format!("slow/{round}/{n}"), len, UPLOAD_PAUSE_MS).await };
    let other = async {
        sleep(HEAD_START).await;
        put_and_get(&format!("slow/{round}/other")).await
    };
    let downloads = (0..DOWNLOADS).map(|_| download(ctx, 0, "slow/source"));
    let (uploads, downloads, beside) =
        join3(join_all((0..UPLOADS).map(upload)), join_all(downloads), other).await;
    ctx.tally("slow clients: checks");
    if uploads.contains(&false) || downloads.contains(&false) {
        ctx.world.fail_run("a slow transfer failed on a quiescent cluster".into());
    }
    let is_delayed = |alone: Duration| beside.is_none_or(|beside| beside > 2 * alone + MARGIN);
    // With few copies, the first object's blocks may have been nearer to the gateway than the other's.
    for n in 0..MORE_BASELINES {
        if beside.is_some() && is_delayed(alone) {
            alone = alone.max(put_and_get(&format!("slow/{round}/alone{n}")).await.unwrap_or_default());
        }
    }
    if is_delayed(alone) {
        ctx.world.fail_run(format!(
            "a put and a get took {alone:.1?} alone, and {beside:.1?} beside slow clients"
        ));
    }
}
