//! Nodes restore lost blocks, disks and indexes automatically, and release unreferenced blocks.
use crate::blocks_support::on_node::*;
use crate::blocks_support::{IDENTITY, block, inline_env, put, small};
use crate::support::{Machine, join, start_all};
use hayloft_common::hash::Hash;
use hayloft_storage::blocks::format::segment_path;
use hayloft_storage::blocks::{BlockIndex, DiskAddress, DiskConfig, DiskId, MemoryIndex};
use hayloft_storage::commit::Job;
use hayloft_storage::data_disks::{self, EngineIndex};
use hayloft_storage::disk::{Access, Disk, MemoryDisk};
use hayloft_storage::meta::{Engine, Space};
use hayloft_storage::node::{Node, index_entry};
use hayloft_storage::workers::disks::compaction;
use hayloft_storage::workers::repair::scrub;
use std::sync::Arc;

fn memory(disks: &[MemoryDisk]) -> Vec<DiskConfig> {
    disks.iter().map(|disk| DiskConfig::disk(Arc::new(disk.clone()))).collect()
}

fn disks(names: &[&str]) -> Vec<MemoryDisk> {
    names.iter().map(|name| MemoryDisk::new(*name)).collect()
}

async fn put_some(running: &[hayloft_storage::daemon::Running], count: u64) -> Vec<Hash> {
    let mut hashes = Vec::new();
    for seed in 0..count {
        hashes.push(put_on_all(running, seed, if seed % 3 == 0 { 3000 } else { 300 }).await);
    }
    hashes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_directory_is_recreated_and_its_blocks_are_resynced() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let paths: Vec<_> = dirs.iter().map(|dir| dir.path().join("data")).collect();
    let own = paths.iter().map(DiskConfig::path).collect();
    let machines =
        [Machine::new(own), Machine::in_memory(&disks(&["b"])), Machine::in_memory(&disks(&["c"]))];
    let running = start_all(&machines).await;
    let hashes = put_some(&running, 60).await;
    let node = &running[0].node;
    let before = node.blocks.store.readable_disks();
    remove(&paths[0]);
    until("the disk is replaced", async || {
        let now = node.blocks.store.readable_disks();
        now.len() == 2 && now != before
    })
    .await;
    until_has_all(node, &hashes).await;
    until("both disks are used", async || {
        node.blocks.store.stats().await.unwrap().iter().all(|disk| disk.blocks > 0)
    })
    .await;
    until_has_all(node, &hashes).await;
    assert!(paths[0].join("hayloft-disk").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn many_blocks_are_fetched_in_disk_order() {
    let mut machines = [Machine::in_memory(&disks(&["a"])), Machine::in_memory(&disks(&["b"]))];
    machines[0].settings.resync_parallel = 1;
    // The source has its blocks before their references, and must not release them meanwhile.
    machines[1].settings.block_grace = std::time::Duration::from_hours(1);
    let running = start_all(&machines).await;
    let (node, source) = (&running[0].node, &running[1].node);
    let mut hashes = Vec::new();
    for seed in 0..300 {
        let (hash, envelope) = block(seed, 300);
        let location = source.blocks.store.put(hash, envelope).await.unwrap();
        let entry = Job::entries(index_entry(hash, &location));
        source.rows.plane().unwrap().commit.submit(entry).await.unwrap();
        hashes.push(hash);
    }
    for node in [source, node] {
        let references = Job::references(hashes.iter().map(|hash| reference(*hash, false)).collect());
        node.rows.plane().unwrap().commit.submit(references).await.unwrap();
    }
    running[0].background.check_blocks(&hashes).await.unwrap();
    until_has_all(node, &hashes).await;
    let mut arrivals = Vec::new();
    for hash in hashes {
        arrivals.push((packed_at(node, hash).await, packed_at(source, hash).await.0));
    }
    arrivals.sort_unstable();
    // The newest segment comes first, apart from reordering among the 64 concurrent fetches.
    for (n, (_, segment)) in arrivals.iter().enumerate() {
        let overtaken = arrivals[n..].iter().filter(|(_, other)| other > segment).count();
        assert!(overtaken < 64, "{arrivals:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unmounted_disk_is_left_alone_and_its_blocks_go_to_the_other_one() {
    let own = disks(&["a0", "a1"]);
    let machines = [Machine::in_memory(&own), Machine::in_memory(&disks(&["b"]))];
    let running = start_all(&machines).await;
    let hashes = put_some(&running, 40).await;
    own[0].unmount();
    let node = &running[0].node;
    until_has_all(node, &hashes).await;
    assert!(own[0].files().is_empty(), "nothing is written below a mount point");
    assert_eq!(node.blocks.store.readable_disks().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_copies_found_by_a_scrub_are_replaced_and_unneeded_files_removed() {
    let own = disks(&["a"]);
    let machines = [Machine::in_memory(&own), Machine::in_memory(&disks(&["b"]))];
    let running = start_all(&machines).await;
    let hashes = put_some(&running, 30).await;
    let node = &running[0].node;
    // Add an unindexed file, corrupt one block file, and remove another.
    let (_, envelope) = block(1000, 5000);
    let stray = node.blocks.store.put(block(1000, 5000).0, envelope).await.unwrap();
    assert_eq!(stray.place, DiskAddress::Plain);
    let mut large = own[0].files().into_iter().filter(|path| path.starts_with("blocks/"));
    assert!(own[0].flip_bit(&large.next().unwrap(), 4000));
    own[0].remove(&large.next().unwrap()).unwrap();
    // Corrupt the payload of one packed block, and the header of another.
    corrupt_record(node, &own[0], hashes[1], 100).await;
    corrupt_record(node, &own[0], hashes[2], 20).await;
    // Zero a record in another segment.
    let (segment, offset) = packed_at(node, hashes[29]).await;
    let file = own[0].open(&segment_path(segment), Access::Write).unwrap();
    file.write_at(&[0; 384], offset).unwrap();
    // The automatic scrub round may already be past the damage, so request a new one.
    let background = &running[0].background;
    scrub::cancel(background).await.unwrap();
    scrub::start(background).await.unwrap();
    until("the scrub has ended", async || {
        let scrub = scrub::variables(background).await.unwrap();
        scrub["scrub-began"] == "never" && scrub["scrub-bad-copies"] != "0"
    })
    .await;
    until_has_all(node, &hashes).await;
    assert_eq!(scrub::variables(background).await.unwrap()["scrub-bad-copies"], "4");
    assert!(node.blocks.store.get(&block(1000, 5000).0, &stray).await.unwrap_err().is_lost_copy());
}

#[tokio::test(flavor = "multi_thread")]
async fn released_blocks_leave_nothing_on_disk() {
    let own = disks(&["a"]);
    let machines = [Machine::in_memory(&own), Machine::in_memory(&disks(&["b"]))];
    let running = start_all(&machines).await;
    let node = &running[0].node;
    let hashes = put_some(&running, 120).await;
    let kept = &hashes[..10];
    let without_mirror = || own[0].used() - own[0].salvage(hayloft_storage::recovery::DIRECTORY).used();
    let used = without_mirror();
    for hash in &hashes[10..] {
        drop_reference(node, *hash).await;
    }
    until("unreferenced blocks are released", async || locations(node, &hashes[10..]).await.is_empty()).await;
    compaction::start(&running[0].background).await.unwrap();
    until("space is reclaimed", async || without_mirror() < used / 6).await;
    for hash in kept {
        assert!(has(node, hash).await);
    }
    until("only the kept blocks count", async || node.blocks.store.stats().await.unwrap()[0].blocks == 10)
        .await;
    assert_eq!(node.blocks.store.stats().await.unwrap()[0].corrupt, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_disk_ends_up_empty_and_a_new_one_gets_its_share() {
    let own = disks(&["a", "b"]);
    let mut machine = Machine::in_memory(&own[..1]);
    let running = start_all(std::slice::from_ref(&machine)).await;
    let hashes = put_some(&running, 80).await;
    running.into_iter().next().unwrap().stop().await;
    machine.metadata.crash(0);
    machine.disks = memory(&own);
    let running = start_all(std::slice::from_ref(&machine)).await;
    let node = &running[0].node;
    let (a, b) = (stats_id(node, "a").await, stats_id(node, "b").await);
    let share = hashes.iter().filter(|hash| node.blocks.store.preferred(hash) == Some(b)).count();
    assert!((21..60).contains(&share), "{share}");
    // Wait for the whole rebalance: in tests, workers outlive their node, and would write concurrently with the restarted one.
    until("the new disk has its share", async || count_on_disk(node, b, &hashes).await == share).await;
    assert_eq!(count_on_disk(node, a, &hashes).await, 80 - share);
    until_has_all(node, &hashes).await;
    running.into_iter().next().unwrap().stop().await;
    machine.metadata.crash(0);
    machine.disks[0].read_only = true;
    let running = start_all(std::slice::from_ref(&machine)).await;
    let node = &running[0].node;
    until("the old disk is empty", async || count_on_disk(node, b, &hashes).await == 80).await;
    until_has_all(node, &hashes).await;
}

/// How many of the blocks lie on a disk.
async fn count_on_disk(node: &Arc<Node>, disk: DiskId, hashes: &[Hash]) -> usize {
    locations(node, hashes).await.iter().filter(|location| location.disk == disk).count()
}

async fn stats_id(node: &Arc<Node>, path: &str) -> DiskId {
    let stats = node.blocks.store.stats().await.unwrap();
    stats.iter().find(|disk| disk.path == path).unwrap().id.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lost_its_metadata_finds_its_blocks_again_and_keeps_those_that_are_needed() {
    let own = disks(&["a", "b"]);
    let machine = Machine::in_memory(&own);
    let running = start_all(std::slice::from_ref(&machine)).await;
    let hashes = put_some(&running, 50).await;
    running.into_iter().next().unwrap().stop().await;
    machine.metadata.wipe();
    let restored = machine.start().await;
    assert!(!restored.node.control.cluster.layout().is_empty(), "the mirror was not restored");
    assert_eq!(locations(&restored.node, &hashes).await.len(), hashes.len());
    restored.stop().await;
    for disk in &own {
        disk.wipe_dir(hayloft_storage::recovery::DIRECTORY);
    }
    machine.metadata.wipe();
    let again = machine.start().await;
    for hash in &hashes {
        assert!(has(&again.node, hash).await);
    }
    assert!(again.node.rows.engine.get(Space::Node, b"block index").unwrap().is_some());
    // Once the node is synced, it knows that only this block is referenced.
    join(std::slice::from_ref(&again), false).await;
    put_on_all(std::slice::from_ref(&again), 0, 3000).await;
    until("one block is left", async || locations(&again.node, &hashes).await.len() == 1).await;
    assert!(has(&again.node, &hashes[0]).await);
}

#[tokio::test]
async fn rebuilding_the_index_from_the_disks_is_idempotent() {
    let (own, machine) = (disks(&["a", "b"]), Machine::new(Vec::new()));
    let index = MemoryIndex::default();
    let store = crate::blocks_support::open(&[&own[0], &own[1]], &index);
    let mut hashes = Vec::new();
    for seed in 0..40 {
        hashes.push(put(&store, &index, seed, if seed % 3 == 0 { 3000 } else { 300 }).await);
    }
    let engine: Arc<dyn Engine> = Arc::new(machine.metadata.open().unwrap());
    for dropped in [0, 40] {
        let (env, mut progress) = (inline_env(), |_: &data_disks::Rebuilt| {});
        let done = data_disks::rebuild_stopped(&engine, memory(&own), IDENTITY, small(), &env, &mut progress);
        let found = done.await.unwrap();
        assert_eq!((found.blocks, found.duplicates, found.damaged, found.dropped), (40, 0, 0, dropped));
        let rebuilt = EngineIndex(engine.clone());
        for hash in &hashes {
            assert_eq!(rebuilt.get(hash), index.get(hash));
        }
    }
}

#[tokio::test]
async fn a_replacement_disk_is_used_once_its_path_is_accepted() {
    let (own, machine) = (disks(&["a", "b"]), Machine::new(Vec::new()));
    let engine: Arc<dyn Engine> = Arc::new(machine.metadata.open().unwrap());
    let open = async || {
        let opened = data_disks::open(&engine, memory(&own), IDENTITY, small(), &inline_env()).await;
        opened.unwrap().readable_disks().len()
    };
    assert_eq!(open().await, 2);
    own[0].wipe();
    assert_eq!(open().await, 1, "an empty directory may be an unmounted disk");
    assert!(data_disks::accept(&*engine, "a".as_ref()).unwrap().is_some());
    assert_eq!(data_disks::accept(&*engine, "a".as_ref()).unwrap(), None);
    assert_eq!(open().await, 2);
}
