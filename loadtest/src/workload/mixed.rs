//! The mixed workload: puts of all sizes, overwrites, deletes, multipart uploads and reads on shared keys.

use super::Keys;
use super::context::WorkloadContext;
use super::object::{Retries, observe, observe_head};
use crate::check;
use crate::client::{Content, Payload};
use hayloft_loadtest_core::tasks::run_concurrently;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt as _, SeedableRng as _};

/// S3's minimum size for every part except the last.
const MIN_PART_SIZE: u64 = 5 << 20;

/// The relative weights of the operations.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    pub put: u32,
    pub delete: u32,
    pub multipart: u32,
    pub abandoned_upload: u32,
    pub get: u32,
    pub head: u32,
    pub list: u32,
    pub copy: u32,
    /// Full listings that are checked. They are expensive, because they read all keys and the whole history.
    pub checked_list: u32,
    /// Largest object of a put, in bytes.
    pub max_size: u64,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            put: 45,
            delete: 15,
            multipart: 2,
            abandoned_upload: 1,
            get: 30,
            head: 5,
            list: 2,
            copy: 3,
            checked_list: 0,
            max_size: 3 << 20,
        }
    }
}

impl Mix {
    /// Picks an object size up to `max_size`. The distribution covers empty, inline and multi-block objects, and the boundaries between them.
    pub fn size(&self, random: &mut impl Rng) -> u64 {
        let upper_bound = match random.random_range(0..10) {
            0 => return 0,
            1 => {
                return [1, 16 << 10, (16 << 10) + 1, 1 << 20, (1 << 20) + 1][random.random_range(0..5)]
                    .min(self.max_size);
            }
            2..=5 => 4 << 10,
            6..=7 => 256 << 10,
            _ => self.max_size,
        };
        random.random_range(0..=upper_bound.min(self.max_size))
    }
}

/// Runs `clients` clients until [`WorkloadContext::stop`] is called. All their random choices derive from `seed`.
pub async fn mixed(ctx: &WorkloadContext, keys: &Keys, mix: Mix, clients: u64, seed: u64) {
    let work = (0..clients).map(|client| {
        let (ctx, keys) = (ctx.clone(), keys.clone());
        let mut random = SmallRng::seed_from_u64(seed.wrapping_mul(0x1_0001).wrapping_add(client));
        async move {
            while !ctx.stopped() {
                step(&ctx, &keys, mix, &mut random).await;
            }
        }
    });
    run_concurrently(&ctx.env, "mixed-client", work).await;
}

async fn step(ctx: &WorkloadContext, keys: &Keys, mix: Mix, random: &mut SmallRng) {
    let key = keys.pick(random);
    let size = mix.size(random);
    let weights = [
        mix.put,
        mix.delete,
        mix.multipart,
        mix.abandoned_upload,
        mix.get,
        mix.head,
        mix.list,
        mix.copy,
        mix.checked_list,
    ];
    let mut draw = random.random_range(0..weights.iter().sum::<u32>().max(1));
    let chosen = weights.iter().position(|weight| {
        let hit = draw < *weight;
        draw = draw.saturating_sub(*weight);
        hit
    });
    match chosen {
        Some(0) => drop(ctx.write(&key, size, None).await),
        Some(1) => drop(ctx.delete(&key).await),
        Some(2) => drop(ctx.write(&key, MIN_PART_SIZE + size, Some(MIN_PART_SIZE)).await),
        Some(3) => abandon(ctx, &key, size, random.random_bool(0.5)).await,
        Some(5) => observe_head(ctx, &key).await,
        Some(6) => list(ctx, keys).await,
        Some(7) => ctx.copy(&key, &keys.pick(random)).await,
        Some(8) => list_checked(ctx, keys).await,
        _ => drop(observe(ctx, &key).await),
    }
}

/// Starts a multipart upload and never completes it. The history records no write, because the object must not change.
async fn abandon(ctx: &WorkloadContext, key: &str, size: u64, abort: bool) {
    let content = Content::of(key, 0, size);
    let result = async {
        let upload = ctx.s3.create_upload(key, &[]).await?;
        ctx.s3.upload_part(key, &upload, 1, Payload::whole(content)).await?;
        if abort { ctx.s3.abort_upload(key, &upload).await } else { Ok(()) }
    };
    ctx.count("abandoned upload", &result.await);
}

async fn list(ctx: &WorkloadContext, keys: &Keys) {
    // Listings are checked once writes have stopped. This one only adds load, and must not fail.
    let mut retries = Retries::new(ctx, "list");
    let result = loop {
        let result = retries.client().list_page(keys.prefix(), Some("/"), None, 100).await;
        if !retries.should_retry(&result).await {
            break result;
        }
    };
    ctx.count("list", &result);
}

/// Lists all keys and checks the listing against earlier and concurrent writes.
async fn list_checked(ctx: &WorkloadContext, keys: &Keys) {
    let mut retries = Retries::new(ctx, "list");
    let (start, result) = loop {
        let start = ctx.env.now();
        let result = retries.client().list_all(keys.prefix()).await;
        if !retries.should_retry(&result).await {
            break (start, result);
        }
    };
    match result {
        Ok(listed) => {
            let end = ctx.env.now();
            let listed: Vec<_> = listed.into_iter().map(|object| (object.key, object.size)).collect();
            let found = check::listing(&ctx.history.writes_under(keys.prefix()), &listed, start, end);
            ctx.violations.lock().extend(found);
            ctx.succeeded();
        }
        Err(error) => ctx.failed("list", &error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_stay_in_bounds_and_cover_empty_inline_and_blocks() {
        let mix = Mix::default();
        let mut random = SmallRng::seed_from_u64(1);
        let sizes: Vec<_> = (0..2_000).map(|_| mix.size(&mut random)).collect();
        assert!(sizes.iter().all(|size| *size <= mix.max_size));
        for range in [0..1, 1..16 << 10, 16 << 10..1 << 20, 1 << 20..u64::MAX] {
            assert!(sizes.iter().any(|size| range.contains(size)), "{range:?}");
        }
    }
}
