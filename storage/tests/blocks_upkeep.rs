//! Compaction, rebalance, release and scrub with crashes and concurrent readers: referenced blocks stay readable, and the others are freed.
use crate::blocks_support::block;
use crate::blocks_support::on_node::*;
use crate::blocks_support::single::{SingleNode, len_of, put, read};
use crate::support::keys;
use hayloft_proto_rpc::message::sync::DiskPosition;
use hayloft_storage::blocks::Purpose;
use hayloft_storage::commit::Job;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::meta::Space;
use hayloft_storage::node::{Node, index_entry};
use hayloft_storage::workers::disks::{compaction, rebalance};
use hayloft_storage::workers::repair::{read_ahead, scrub};
use hayloft_storage::workers::{self, Background, Next, Report, Worker, WorkerError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Runs a rebalance onto a new disk, releases, compaction and new puts concurrently.
async fn run_maintenance(single: &mut SingleNode, live: &mut BTreeSet<u64>) {
    let (node, background) = (single.node().clone(), single.background().clone());
    for seed in (0..60).filter(|seed| seed % 5 != 0) {
        live.remove(&seed);
        let (hash, _) = block(seed, len_of(seed));
        // It may fail once the disk has crashed; the metadata has not.
        drop_reference(&node, hash).await;
    }
    let _ = rebalance::start(&background).await;
    for seed in 100..112 {
        if put(&node, seed).await {
            live.insert(seed);
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        let _ = compaction::start(&background).await;
    }
}

async fn all_readable(node: &Arc<Node>, live: &BTreeSet<u64>) {
    for seed in live {
        assert!(read(node, *seed).await, "block {seed} is lost");
    }
}

/// Crashes the disks after `step` operations of [`run_maintenance`].
async fn crash_at(step: u64, seed: u64) -> bool {
    let disks = [MemoryDisk::new("a"), MemoryDisk::new("b")];
    let mut single = SingleNode::start_seeded(&disks, 1, seed).await;
    let mut live = single.fill_and_add_disks(seed).await;
    for disk in &disks {
        disk.crash_after(step);
    }
    run_maintenance(&mut single, &mut live).await;
    let crashed = disks.iter().any(MemoryDisk::has_crashed);
    single.crash(seed + 1).await;
    let node = single.node().clone();
    all_readable(&node, &live).await;
    tokio::time::sleep(Duration::from_mins(3)).await;
    let background = single.background();
    compaction::start(background).await.unwrap();
    scrub::start(background).await.unwrap();
    tokio::time::sleep(Duration::from_mins(11)).await;
    all_readable(&node, &live).await;
    assert_eq!(scrub::variables(background).await.unwrap()["scrub-bad-copies"], "0");
    // Apart from the live blocks, only unacknowledged puts may remain in the index.
    let entries = keys(&node, Space::BlockIndex).len() as u64;
    assert!((live.len() as u64..=live.len() as u64 + 12).contains(&entries), "{entries} of {}", live.len());
    let stats = node.blocks.store.stats().await.unwrap();
    assert_eq!(stats.iter().map(|disk| disk.blocks).sum::<u64>(), entries, "{stats:?}");
    let dead: u64 = stats.iter().map(|disk| disk.dead_bytes).sum();
    assert!(dead < 4096, "dead bytes are reclaimed: {dead}");
    let files = disks.iter().flat_map(MemoryDisk::files).filter(|path| path.starts_with("blocks/")).count();
    let large = live.iter().filter(|seed| len_of(**seed) > 1024).count();
    assert!((large..=large + 12).contains(&files), "{files} files for {large} large blocks");
    crashed
}

#[tokio::test(start_paused = true)]
async fn no_crash_at_any_step_loses_a_block_that_is_referred_to() {
    let mut step = 0;
    while crash_at(step, step * 7 + 3).await {
        step += if step < 150 { 31 } else { step / 3 };
    }
    assert!(step > 200, "the workload takes {step} steps");
}

/// A crash between writing a block and committing its index entry leaves such bytes behind.
#[tokio::test(start_paused = true)]
async fn a_block_written_over_unindexed_bytes_is_counted_once() {
    let disks = [MemoryDisk::new("a"), MemoryDisk::new("b")];
    let mut single = SingleNode::start(&disks, 2).await;
    for seed in 0..12 {
        let (hash, envelope) = block(seed, len_of(seed));
        let store = &single.node().blocks.store;
        for disk in store.disks() {
            store.put_to(disk.disk, Purpose::Store, hash, envelope.clone()).await.unwrap();
        }
    }
    single.crash(0).await;
    // Written by clients, and then by a rebalance, which moves the second disk's blocks onto leftovers on the first.
    for seed in 0..12 {
        assert!(put(single.node(), seed).await);
    }
    let counted = async |node: &Node| -> Vec<u64> {
        node.blocks.store.stats().await.unwrap().iter().map(|disk| disk.blocks).collect()
    };
    assert_eq!(counted(single.node()).await.iter().sum::<u64>(), 12);
    single.machine.disks[1].read_only = true;
    single.crash(1).await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert_eq!(counted(single.node()).await.iter().max(), Some(&12));
}

/// The bytes of a put that is cancelled or refused get no index entry, and of two concurrent puts one replaces the other's.
#[tokio::test(start_paused = true)]
async fn only_indexed_bytes_count_as_live() {
    let single = SingleNode::start(&[MemoryDisk::new("a")], 1).await;
    let (store, commit) = (&single.node().blocks.store, &single.node().rows.plane().unwrap().commit);
    // One packed block, and one with a file of its own.
    for seed in [0, 2] {
        let (hash, envelope) = block(seed, len_of(seed));
        commit.submit(Job::references(vec![reference(hash, false)])).await.unwrap();
        store.put(hash, envelope.clone()).await.unwrap();
        assert_eq!(store.live_bytes(), 0);
        for _ in 0..2 {
            let location = store.put(hash, envelope.clone()).await.unwrap();
            commit.submit(Job::entries(index_entry(hash, &location))).await.unwrap();
            assert_eq!(store.stats().await.unwrap()[0].blocks, 1);
        }
        commit.submit(Job::release_ignoring_references(hash)).await.unwrap();
        assert_eq!(store.live_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_requested_scrub_also_reads_what_the_periodic_one_has_passed() {
    let disks = [MemoryDisk::new("a")];
    let mut single = SingleNode::start(&disks, 1).await;
    for seed in (0..90).step_by(3) {
        assert!(put(single.node(), seed).await);
    }
    // The next periodic round begins with these blocks on the disk. It has read the first segment after a minute, but not the last.
    tokio::time::sleep(Duration::from_mins(1)).await;
    scrub::cancel(single.background()).await.unwrap();
    single.machine.settings.scrub_interval = Duration::from_hours(6);
    let _ = single.slow_down_reads(Duration::from_millis(10));
    single.crash(0).await;
    let variable = async |name: &str| scrub::variables(single.background()).await.unwrap()[name].clone();
    while variable("scrub-began").await == "never" {
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert_ne!(variable("scrub-began").await, "never");
    corrupt_record(single.node(), &disks[0], block(0, len_of(0)).0, 100).await;
    scrub::start(single.background()).await.unwrap();
    tokio::time::sleep(Duration::from_mins(10)).await;
    assert_eq!(variable("scrub-bad-copies").await, "1");
}

#[tokio::test(start_paused = true)]
async fn reads_succeed_while_blocks_are_moved() {
    let disks = [MemoryDisk::new("a"), MemoryDisk::new("b")];
    let mut single = SingleNode::start(&disks, 1).await;
    let mut live = single.fill_and_add_disks(1).await;
    let node = single.node().clone();
    let (done, reader) = tokio::sync::oneshot::channel();
    single.node().env.spawn("reader", async move {
        let mut reads = 0;
        for _ in 0..4000 {
            for seed in (0..60).step_by(5) {
                assert!(read(&node, seed).await, "block {seed} could not be read");
                reads += 1;
            }
            tokio::time::sleep(Duration::from_millis(7)).await;
        }
        done.send(reads).unwrap();
    });
    run_maintenance(&mut single, &mut live).await;
    assert_eq!(reader.await.unwrap(), 48_000);
    let moved = single.node().blocks.store.stats().await.unwrap();
    assert!(moved.iter().all(|disk| disk.blocks > 0), "{moved:?}");
}

/// A worker that takes one second per step and is never idle.
struct Busy(Arc<AtomicU64>);

impl Worker<Background> for Busy {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        "busy"
    }

    fn tranquility(&self) -> u32 {
        4
    }

    async fn step(&self, _: &Arc<Background>, _: &Report) -> Result<Next, WorkerError> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Next::Again)
    }
}

#[tokio::test(start_paused = true)]
async fn background_work_is_throttled_while_the_node_is_in_use() {
    let single = SingleNode::start(&[MemoryDisk::new("a")], 1).await;
    let steps = Arc::new(AtomicU64::new(0));
    workers::start(single.background(), Busy(steps.clone()));
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert!(steps.swap(0, Ordering::Relaxed) > 90, "nobody waits");
    for seed in 0..100 {
        assert!(put(single.node(), seed).await);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let in_use = steps.swap(0, Ordering::Relaxed);
    assert!((15..=25).contains(&in_use), "{in_use} steps in 100 seconds");
}

#[tokio::test(start_paused = true)]
async fn read_ahead_is_throttled_by_clients_but_not_by_resync() {
    let mut single = SingleNode::start(&[MemoryDisk::new("a")], 1).await;
    (single.machine.blocks.pack_below, single.machine.blocks.segment_size) = (4 << 20, 64 << 20);
    single.crash(0).await;
    let node = single.node();
    tokio::time::sleep(Duration::from_secs(1)).await;
    for (hash, envelope) in (1..=6).map(|seed| block(seed, 1 << 20)) {
        put_on(node, hash, envelope).await;
    }
    assert!(put(node, 0).await);
    let batch = async || read_ahead::respond(node, DiskPosition::before(0)).await.unwrap().blocks.len();
    assert_eq!(batch().await, 4);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(read(node, 0).await);
    assert_eq!(batch().await, 7);
}
