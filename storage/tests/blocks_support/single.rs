//! A cluster of one node in virtual time, on disks in memory.

use super::on_node::{call, reference};
use super::{block, inline_env, memory};
use crate::support::{Machine, join};
use hayloft_common::env::{BlockingJob, Clock, Entropy, Env, RealTasks, TaskFuture, TaskHandle, Tasks};
use hayloft_common::hash::Hash;
use hayloft_proto_rpc::message::block::{GetBlock, PutBlock};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::node::Node;
use hayloft_storage::workers::Background;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Follows tokio's paused clock, which advances when all tasks are idle.
struct PausedClock(tokio::time::Instant);

impl Clock for PausedClock {
    fn wall_micros(&self) -> u64 {
        1_700_000_000_000_000 + self.0.elapsed().as_micros() as u64
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Disk ids are random and decide where blocks go, so a failure can only be repeated with seeded randomness.
struct Seeded(AtomicU64);

impl Entropy for Seeded {
    fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(32) {
            let next = Hash::of(&self.0.fetch_add(1, Ordering::Relaxed).to_le_bytes());
            chunk.copy_from_slice(&next.as_bytes()[..chunk.len()]);
        }
    }
}

/// Delays each blocking job by the time that the reads of the earlier ones would have taken.
struct SlowReads {
    disks: Vec<MemoryDisk>,
    per_byte: Duration,
    /// When those reads end.
    owed: Arc<Mutex<Option<tokio::time::Instant>>>,
}

impl Tasks for SlowReads {
    fn spawn(&self, name: &'static str, task: TaskFuture) -> TaskHandle {
        RealTasks.spawn(name, task)
    }

    fn run_blocking(&self, job: BlockingJob) {
        let (disks, per_byte, owed) = (self.disks.clone(), self.per_byte, self.owed.clone());
        let work = move |owed: &Mutex<_>| {
            let read = || disks.iter().map(MemoryDisk::read_bytes).sum::<u64>();
            let before = read();
            job();
            if read() > before {
                *owed.lock().unwrap() =
                    Some(tokio::time::Instant::now() + per_byte * (read() - before) as u32);
            }
        };
        let until = *owed.lock().unwrap();
        match until.filter(|until| *until > tokio::time::Instant::now()) {
            Some(until) => drop(RealTasks.spawn(
                "slow read",
                Box::pin(async move {
                    tokio::time::sleep_until(until).await;
                    work(&owed);
                }),
            )),
            None => work(&owed),
        }
    }
}

/// A single-node cluster whose process can be killed.
pub(crate) struct SingleNode {
    pub(crate) machine: Machine,
    pub(crate) env: Env,
    pub(crate) disks: Vec<MemoryDisk>,
}

impl SingleNode {
    pub(crate) async fn start(disks: &[MemoryDisk], used: usize) -> Self {
        Self::start_seeded(disks, used, 0).await
    }

    pub(crate) async fn start_seeded(disks: &[MemoryDisk], used: usize, seed: u64) -> Self {
        let entropy = Arc::new(Seeded(AtomicU64::new(seed << 32)));
        let machine = Machine::in_memory(&disks[..used]);
        let env = Env { clock: Arc::new(PausedClock(tokio::time::Instant::now())), entropy, ..inline_env() };
        let mut single = Self { machine, env, disks: disks.to_vec() };
        single.restart().await;
        single
    }

    pub(crate) async fn restart(&mut self) {
        join(std::slice::from_ref(self.machine.boot(self.env.clone()).await), false).await;
    }

    /// Simulates a power cut and a restart.
    pub(crate) async fn crash(&mut self, seed: u64) {
        self.machine.kill();
        tokio::task::yield_now().await;
        self.machine.metadata.crash(seed);
        for (disk, salt) in self.disks.iter().zip(1..) {
            disk.crash(seed * 31 + salt);
        }
        self.restart().await;
    }

    /// Puts 60 blocks, and restarts after a crash with all disks in use. Returns the blocks' seeds.
    pub(crate) async fn fill_and_add_disks(&mut self, crash_seed: u64) -> BTreeSet<u64> {
        for seed in 0..60 {
            assert!(put(self.node(), seed).await);
        }
        self.machine.disks = self.disks.iter().map(memory).collect();
        self.crash(crash_seed).await;
        (0..60).collect()
    }

    /// From the next start on, each byte that is read from a disk takes `per_byte` of virtual time. The result tells whether a read is in progress.
    pub(crate) fn slow_down_reads(&mut self, per_byte: Duration) -> impl Fn() -> bool + use<> {
        let owed = Arc::<Mutex<_>>::default();
        self.env.tasks = Arc::new(SlowReads { disks: self.disks.clone(), per_byte, owed: owed.clone() });
        move || owed.lock().unwrap().is_some_and(|until| until > tokio::time::Instant::now())
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        self.machine.node()
    }

    pub(crate) fn background(&self) -> &Arc<Background> {
        self.machine.background()
    }
}

pub(crate) fn len_of(seed: u64) -> usize {
    [200, 700, 3000][seed as usize % 3]
}

/// Puts a block; `false` if it was not acknowledged.
pub(crate) async fn put(node: &Arc<Node>, seed: u64) -> bool {
    let (hash, envelope) = block(seed, len_of(seed));
    let message = PutBlock::new(hash, reference(hash, false));
    call(node, &message, Body::from(envelope)).await.is_ok()
}

pub(crate) async fn read(node: &Arc<Node>, seed: u64) -> bool {
    let (hash, envelope) = block(seed, len_of(seed));
    let message = GetBlock { block: hash };
    match call(node, &message, Body::empty()).await {
        Ok(((), body)) => body.collect(1 << 20).await.unwrap() == envelope,
        Err(error) => {
            eprintln!("block {seed}: {error}");
            false
        }
    }
}
