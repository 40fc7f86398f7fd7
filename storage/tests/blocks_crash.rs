//! A crash at any step of a workload loses no acknowledged block and exposes no torn one. The disk stays usable.
use crate::blocks_support::*;
use hayloft_common::hash::Hash;
use hayloft_storage::blocks::{BlockIndex, BlockStore, DiskConfig, MemoryIndex};
use hayloft_storage::disk::MemoryDisk;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Puts and deletes blocks until an operation fails. `live` collects the blocks that were acknowledged and not deleted. A block whose
/// deletion has started may or may not survive.
async fn work(store: &BlockStore, index: &MemoryIndex, live: &mut BTreeMap<Hash, (u64, usize)>, from: u64) {
    for seed in from..from + 8 {
        // A small packed block, a packed block that spans several pages, and a block in its own file.
        for (kind, len) in [(0, 300), (1, 1000), (2, 9000)] {
            let seed = seed * 3 + kind;
            let (hash, envelope) = block(seed, len);
            let Ok(location) = store.put(hash, envelope).await else { return };
            index.insert(hash, location);
            live.insert(hash, (seed, len));
        }
        // Twice: preallocation runs only if nothing was put since the last call.
        store.preallocate();
        store.preallocate();
        let oldest = live.iter().min_by_key(|(_, (seed, _))| *seed).map(|(hash, _)| *hash);
        if let Some(hash) = oldest.filter(|_| seed % 2 == 0) {
            live.remove(&hash);
            let location = index.remove(&hash).unwrap();
            if store.delete(&hash, &location).await.is_err() {
                return;
            }
        }
    }
}

async fn check(store: &BlockStore, index: &MemoryIndex, live: &BTreeMap<Hash, (u64, usize)>) {
    for (hash, (seed, len)) in live {
        let read = store.get(hash, &index.get(hash).unwrap()).await.unwrap();
        assert_eq!(read, block(*seed, *len).1);
    }
    let (rebuilt, _) = rebuild(store);
    for (hash, (seed, len)) in live {
        let location = rebuilt.get(hash).expect("a scan finds every acknowledged block");
        assert_eq!(store.get(hash, &location).await.unwrap(), block(*seed, *len).1);
    }
    // Unacknowledged blocks that the scan finds are intact too.
    for (hash, location) in rebuilt.entries() {
        store.get(&hash, &location).await.unwrap();
    }
}

/// Crashes after `step` operations, then in each of some further `rounds`.
async fn crash_at(step: u64, seed: u64, rounds: u64, is_slow: bool) -> bool {
    let (disk, index, mut live) = (MemoryDisk::new("a"), MemoryIndex::default(), BTreeMap::new());
    disk.set_preallocation(is_slow);
    disk.crash_after(step);
    if let Ok(store) = try_open(vec![memory(&disk)], &index) {
        work(&store, &index, &mut live, 0).await;
    }
    let crashed = disk.has_crashed();
    disk.crash(seed);
    // Recovery must be repeatable, even after a crash during it.
    for again in 1..=rounds {
        let store = open(&[&disk], &index);
        check(&store, &index, &live).await;
        disk.crash_after(seed % 97 + 20);
        work(&store, &index, &mut live, again * 100).await;
        drop(store);
        disk.crash(seed + again);
    }
    let store = open(&[&disk], &index);
    check(&store, &index, &live).await;
    let stats = store.stats().await.unwrap();
    assert_eq!(stats[0].blocks, index.entries().len() as u64);
    crashed
}

#[tokio::test]
async fn no_acknowledged_block_is_lost_at_any_step() {
    // The first 500 steps only create directories, so they are sampled.
    for is_slow in [false, true] {
        let mut step = 0;
        while crash_at(step, step * 31, 0, is_slow).await {
            step += if step < 500 { 13 } else { 1 };
        }
        assert!(step > 600, "the workload takes {step} steps");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn no_acknowledged_block_is_lost_with_random_torn_writes(step in 0_u64..1100, seed: u32, is_slow: bool) {
        crate::support::block_on(crash_at(step, u64::from(seed), 3, is_slow));
    }
}

/// After a process crash, writes are visible but may not be durable. Blocks that a scan then indexes must survive a power cut.
#[tokio::test]
async fn blocks_scanned_after_a_kill_survive_a_power_cut() {
    for step in (530..760).step_by(3) {
        let (disk, index, mut live) = (MemoryDisk::new("a"), MemoryIndex::default(), BTreeMap::new());
        disk.crash_after(step);
        let store = open(&[&disk], &index);
        work(&store, &index, &mut live, 0).await;
        drop(store);
        disk.kill();
        let store = open(&[&disk], &index);
        let (found, _) = rebuild(&store);
        disk.lose_power();
        let store = open(&[&disk], &found);
        for (hash, location) in found.entries() {
            store.get(&hash, &location).await.unwrap();
        }
    }
}

/// There are 256 block directories, and a sync may take seconds.
#[tokio::test]
async fn a_scan_syncs_no_empty_directory() {
    let disk = MemoryDisk::new("a");
    let store = open(&[&disk], &MemoryIndex::default());
    let before = disk.syncs();
    rebuild(&store);
    assert!(disk.syncs() - before <= 2);
}

#[tokio::test]
async fn a_lost_disk_loses_only_its_own_blocks() {
    let disks = [MemoryDisk::new("a"), MemoryDisk::new("b")];
    let (index, mut live) = (MemoryIndex::default(), BTreeMap::new());
    let store = open(&[&disks[0], &disks[1]], &index);
    let ids: Vec<_> = store.stats().await.unwrap().iter().map(|disk| disk.id).collect();
    work(&store, &index, &mut live, 0).await;
    let kept = store.stats().await.unwrap()[0].path.clone();
    let kept = disks.iter().find(|disk| hayloft_storage::disk::Disk::name(*disk) == kept).unwrap();
    let gone = DiskConfig { known_id: ids[1], ..memory(&MemoryDisk::new("new and empty")) };
    let store = try_open(vec![memory(kept), gone], &index).unwrap();
    let mut lost = 0;
    for hash in live.keys() {
        let location = index.get(hash).unwrap();
        assert_eq!(store.is_readable(&location), Some(location.disk) == ids[0]);
        match store.get(hash, &location).await {
            Ok(_) => assert_eq!(Some(location.disk), ids[0]),
            Err(error) => {
                assert!(error.is_lost_copy() && Some(location.disk) == ids[1]);
                lost += 1;
            }
        }
    }
    assert!(lost > 0 && lost < live.len());
}
