//! The clients of runs with low-bandwidth links: they transfer the parts of an object concurrently, as backup tools do.

use super::clients::{BUCKET, SimContext};
use super::content::{ContentSpec, read};
use futures::future::{join, join_all};
use hayloft_common::limits::{DEFAULT_BLOCK_SIZE, MIN_PART_SIZE};
use rand::RngExt as _;
use std::ops::Range;

const ACTOR: &str = "x";
const BLOCK: u64 = DEFAULT_BLOCK_SIZE as u64;

fn ranges(len: u64, size: u64) -> impl Iterator<Item = Range<u64>> {
    (0..len.div_ceil(size)).map(move |index| index * size..len.min((index + 1) * size))
}

impl SimContext {
    /// Uploads all parts of an object at once through one gateway. Returns whether it was stored.
    pub(super) async fn upload_in_parts(&self, gateway: usize, key: &str, len: u64) -> bool {
        let content = ContentSpec::fresh(key, self.history.generation(), len);
        let Some(target) = self.create_upload(gateway, key, content.metadata()).await else { return false };
        let parts = (1..).zip(ranges(len, MIN_PART_SIZE));
        let parts =
            join_all(parts.map(|(number, range)| self.part(gateway, &target, number, &content, range))).await;
        let Some(parts) = parts.into_iter().collect() else { return false };
        self.complete(ACTOR, &target, &content, parts, || gateway).await
    }

    /// Reads all ranges of `size` bytes at once, and checks them. Returns whether all arrived. The object must not be replaced meanwhile.
    pub(super) async fn download_in_ranges(&self, gateway: usize, key: &str, len: u64, size: u64) -> bool {
        let reads = ranges(len, size).map(|range| self.read_range(gateway, key, range));
        !join_all(reads).await.contains(&false)
    }

    async fn read_range(&self, gateway: usize, key: &str, range: Range<u64>) -> bool {
        let name = key.to_owned();
        let result =
            self.request(("get range", range.end - range.start), gateway, move |daemon| async move {
                let bucket = daemon.gateway.control.resolve(BUCKET).await?;
                let object =
                    daemon.gateway.objects.open_at(&bucket, &name, None, Some(range.clone())).await?;
                match ContentSpec::of(&object.head) {
                    Some(content) => read(object, &content, range).await,
                    None => Ok(Some("an object has no content header".into())),
                }
            });
        let result = result.await;
        self.count("get range", &result);
        match result {
            Ok(None) => return true,
            Ok(Some(what)) => self.record_violation(key, what),
            Err(failure) => self.world.log.event(ACTOR, format!("get range [{key}] failed: {failure}")),
        }
        false
    }
}

/// Runs a multipart upload and a put concurrently, and downloads both objects. Does nothing unless the run has low-bandwidth links.
pub(super) async fn run(ctx: &SimContext) {
    if ctx.world.knobs.thin.is_none() {
        return;
    }
    let random = &mut ctx.world.rng("transfers");
    let name = random.random::<u16>();
    let [multipart_writer, put_writer, reader] =
        [(); 3].map(|()| random.random_range(0..ctx.world.knobs.gateways.len()));
    let download = async |key: &str, len, size| {
        ctx.tally("transfer: upload");
        if ctx.download_in_ranges(reader, key, len, size).await {
            ctx.tally("transfer: download");
        }
    };
    let (multipart_len, put_len) =
        (MIN_PART_SIZE + random.random_range(1..2 * BLOCK), random.random_range(BLOCK..3 * BLOCK));
    let multipart = async {
        let key = format!("transfer/{name}/parts");
        if ctx.upload_in_parts(multipart_writer, &key, multipart_len).await {
            download(&key, multipart_len, 2 * BLOCK).await;
            // Delete this large object to save time, because the final checks read every object through every gateway.
            ctx.delete(ACTOR, multipart_writer, &key, false).await;
        }
    };
    let put = async {
        let key = format!("transfer/{name}/whole");
        if ctx.put(ACTOR, put_writer, &key, put_len, 3).await {
            download(&key, put_len, BLOCK + 1).await;
        }
    };
    Box::pin(join(multipart, put)).await;
}
