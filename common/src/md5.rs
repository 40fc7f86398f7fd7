//! Multi-buffer MD5: hashes several streams at once, one in each SIMD lane.
//!
//! MD5 is sequential, so one stream cannot use SIMD, but eight streams in parallel take little longer than one. The gateway often has
//! that many, because clients send several uploads or parts at a time and each needs an MD5 for its ETag.
//!
//! The module is in this crate because this crate is optimised even in development builds.

use crate::env::{Dropped, Env};
use bytes::Bytes;
use md5::block_api::compress;
use parking_lot::Mutex;
use std::array::from_fn;
use std::collections::VecDeque;
use std::sync::Arc;
use steps::LANES;
use tokio::sync::oneshot;

#[cfg(target_arch = "x86_64")]
mod avx;
mod lanes;
#[cfg(all(target_arch = "aarch64", target_endian = "little"))]
mod neon;
mod steps;

const BLOCK: usize = 64;
/// The number of blocks hashed before waiting streams can join a batch.
const BLOCKS_PER_STEP: usize = 256;

/// The incremental MD5 state of one stream.
#[derive(Clone, Debug)]
pub struct Md5 {
    state: [u32; 4],
    /// The buffered partial block: the last `length % BLOCK` bytes.
    rest: [u8; BLOCK],
    length: u64,
}

impl Default for Md5 {
    fn default() -> Self {
        Self { state: [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476], rest: [0; BLOCK], length: 0 }
    }
}

impl Md5 {
    /// Hashes the next bytes of the stream.
    pub fn update(&mut self, data: &[u8]) {
        let full_blocks = self.buffer_partial_blocks(data);
        compress(&mut self.state, full_blocks.as_chunks().0);
    }

    /// Completes the buffered block and buffers the tail of `data`. Returns the whole blocks in between, which the caller must hash.
    fn buffer_partial_blocks<'a>(&mut self, data: &'a [u8]) -> &'a [u8] {
        let buffered = self.buffered();
        self.length += data.len() as u64;
        let (first, data) = data.split_at(((BLOCK - buffered) % BLOCK).min(data.len()));
        self.rest[buffered..][..first.len()].copy_from_slice(first);
        if buffered + first.len() == BLOCK {
            compress(&mut self.state, &[self.rest]);
        }
        let (full_blocks, rest) = data.split_at(data.len() - data.len() % BLOCK);
        self.rest[..rest.len()].copy_from_slice(rest);
        full_blocks
    }

    fn buffered(&self) -> usize {
        (self.length % BLOCK as u64) as usize
    }

    pub fn finish(mut self) -> [u8; 16] {
        let (buffered, mut last) = (self.buffered(), [0; 2 * BLOCK]);
        last[..buffered].copy_from_slice(&self.rest[..buffered]);
        last[buffered] = 0x80;
        let end = (buffered + 9).next_multiple_of(BLOCK);
        last[end - 8..end].copy_from_slice(&self.length.wrapping_mul(8).to_le_bytes());
        compress(&mut self.state, last[..end].as_chunks().0);
        let mut digest = [0; 16];
        for (chunk, word) in digest.as_chunks_mut().0.iter_mut().zip(self.state) {
            *chunk = word.to_le_bytes();
        }
        digest
    }
}

/// Batches concurrent streams into the SIMD lanes of one thread. Another thread is used only when all lanes are busy.
#[derive(Default)]
pub struct Md5Batcher(Mutex<Shared>);

#[derive(Default)]
struct Shared {
    /// Jobs that wait until there are enough to fill the lanes, or until one of them reaches its deadline.
    gathering: Vec<Job>,
    /// Jobs that no hashing thread has taken yet.
    waiting: VecDeque<Job>,
    /// Unused lanes of the threads that are hashing now.
    free_lanes: usize,
}

struct Job {
    md5: Md5,
    /// The bytes left to hash, always a multiple of [`BLOCK`].
    data: Bytes,
    done: oneshot::Sender<Md5>,
}

impl Md5Batcher {
    /// Hashes the next bytes of a stream. Until `deadline` completes, it waits for other streams to fill the lanes, because hashing two
    /// streams takes as long as hashing eight.
    pub async fn update(
        self: &Arc<Self>,
        env: &Env,
        mut md5: Md5,
        data: &Bytes,
        deadline: impl Future<Output = ()>,
    ) -> Result<Md5, Dropped> {
        let data = data.slice_ref(md5.buffer_partial_blocks(data));
        let (done, mut result) = oneshot::channel();
        let is_full = {
            let mut shared = self.0.lock();
            shared.gathering.push(Job { md5, data, done });
            shared.gathering.len() >= lanes::count()
        };
        if !is_full {
            tokio::select! { biased;
                md5 = &mut result => return md5.map_err(|_| Dropped),
                () = deadline => {}
            }
        }
        self.dispatch(env);
        result.await.map_err(|_| Dropped)
    }

    /// Submits all gathered jobs to hashing threads.
    fn dispatch(self: &Arc<Self>, env: &Env) {
        let mut shared = self.0.lock();
        let gathered = std::mem::take(&mut shared.gathering);
        shared.waiting.extend(gathered);
        let threads = shared.waiting.len().saturating_sub(shared.free_lanes).div_ceil(lanes::count());
        shared.free_lanes += threads * lanes::count();
        drop(shared);
        for _ in 0..threads {
            let this = self.clone();
            env.tasks.run_blocking(Box::new(move || this.hash()));
        }
    }

    /// Hashes until the queue is empty.
    fn hash(&self) {
        let mut jobs: Vec<Job> = Vec::with_capacity(LANES);
        loop {
            let mut shared = self.0.lock();
            while jobs.len() < lanes::count()
                && let Some(job) = shared.waiting.pop_front()
            {
                shared.free_lanes -= 1;
                jobs.push(job);
            }
            if jobs.is_empty() {
                shared.free_lanes -= lanes::count();
                return;
            }
            drop(shared);
            step(&mut jobs);
            for job in jobs.extract_if(.., |job| job.data.is_empty()) {
                self.0.lock().free_lanes += 1;
                // The upload may have been cancelled.
                let _ = job.done.send(job.md5);
            }
        }
    }
}

/// Hashes as many blocks of each job as the shortest has, at most [`BLOCKS_PER_STEP`].
fn step(jobs: &mut [Job]) {
    let count = jobs.iter().map(|job| job.data.len() / BLOCK).min().unwrap_or(0).min(BLOCKS_PER_STEP);
    if let [job] = jobs {
        compress(&mut job.md5.state, job.data[..count * BLOCK].as_chunks().0);
    } else {
        // Lanes without a job hash a copy of the first job, and their results are discarded.
        let lane = |lane: usize| &jobs[if lane < jobs.len() { lane } else { 0 }];
        let mut states = from_fn(|word| from_fn(|n| lane(n).md5.state[word]));
        let blocks = from_fn(|n| &lane(n).data.as_chunks().0[..count]);
        lanes::compress(&mut states, &blocks);
        for (n, job) in jobs.iter_mut().enumerate() {
            job.md5.state = from_fn(|word| states[word][n]);
        }
    }
    for job in jobs {
        drop(job.data.split_to(count * BLOCK));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use md5::Digest as _;
    use tokio::task::JoinSet;

    fn data(seed: u64, len: usize) -> Bytes {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
        bytes.into()
    }

    fn expected(data: &[u8]) -> [u8; 16] {
        md5::Md5::digest(data).into()
    }

    #[test]
    fn digest_does_not_depend_on_chunk_size() {
        for len in [0, 1, 55, 56, 63, 64, 65, 119, 120, 128, 1000, 100_000] {
            let data = data(len as u64, len);
            for piece in [1, 63, 64, 100, 50_000] {
                let mut md5 = Md5::default();
                data.chunks(piece).for_each(|piece| md5.update(piece));
                assert_eq!(md5.finish(), expected(&data), "{len} by {piece}");
            }
        }
    }

    /// The digest of a stream of `pieces` times the same data.
    async fn digest(batcher: &Arc<Md5Batcher>, pieces: usize, data: &Bytes) -> [u8; 16] {
        let mut md5 = Md5::default();
        for _ in 0..pieces {
            md5 = batcher.update(&Env::real(), md5, data, tokio::task::yield_now()).await.unwrap();
        }
        md5.finish()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_streams_get_correct_digests() {
        let batcher = Arc::new(Md5Batcher::default());
        let mut streams = JoinSet::new();
        for stream in 0..20 {
            let batcher = batcher.clone();
            streams.spawn(async move {
                let data = data(stream, 100 + 30_001 * stream as usize);
                let all = data.repeat(1 + stream as usize % 4);
                assert_eq!(
                    digest(&batcher, 1 + stream as usize % 4, &data).await,
                    expected(&all),
                    "{stream}"
                );
            });
        }
        streams.join_all().await;
        // The last hashing thread may not have exited yet.
        while batcher.0.lock().free_lanes > 0 {
            tokio::task::yield_now().await;
        }
        assert!(batcher.0.lock().waiting.is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "benchmark; run it in a release build"]
    async fn speed_of_several_streams() {
        let data = data(1, 1 << 20);
        for streams in [1, 2, 4, 8, 16] {
            let (env, batcher) = (Env::real(), Arc::new(Md5Batcher::default()));
            let started = env.now();
            let mut digests = JoinSet::new();
            for _ in 0..streams {
                let (batcher, data) = (batcher.clone(), data.clone());
                digests.spawn(async move { digest(&batcher, 200, &data).await });
            }
            digests.join_all().await;
            let rate = f64::from(200 * streams) * 1.048_576 / env.now().saturating_sub(started).as_secs_f64();
            println!("{streams} streams: {rate:.0} MB/s");
        }
    }
}
