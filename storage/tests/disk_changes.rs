//! Disks that are added, retired, left out of the configuration, or have bad sectors, on a running node with one copy.

use crate::blocks_support::on_node::{call, drop_reference, packed_at};
use crate::blocks_support::single::{SingleNode, len_of, put, read};
use crate::blocks_support::{block, memory};
use hayloft_proto_rpc::message::block::GetBlock;
use hayloft_proto_rpc::resources::DiskDetail;
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::blocks::format::segment_path;
use hayloft_storage::blocks::{DiskConfig, Health};
use hayloft_storage::data_disks;
use hayloft_storage::disk::{Disk as _, MemoryDisk};
use hayloft_storage::disk_changes::{self, Request};
use hayloft_storage::recovery::Catalog;
use hayloft_storage::workers::repair::scrub;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const BLOCKS: u64 = 60;
const MINUTE: Duration = Duration::from_mins(1);

fn retiring(disk: &MemoryDisk) -> DiskConfig {
    DiskConfig { read_only: true, ..memory(disk) }
}

/// A node with blocks on the first of two disks.
async fn filled() -> (SingleNode, [MemoryDisk; 2]) {
    let disks = [MemoryDisk::new("old"), MemoryDisk::new("new")];
    let single = SingleNode::start(&disks, 1).await;
    for seed in 0..BLOCKS {
        assert!(put(single.node(), seed).await);
    }
    (single, disks)
}

async fn change(single: &mut SingleNode, disks: Vec<DiskConfig>, lost: &[&str]) {
    single.machine.disks.clone_from(&disks);
    let request = Request { lost: lost.iter().map(ToString::to_string).collect() };
    disk_changes::apply(single.background(), disks, request).await.unwrap();
}

async fn details(single: &SingleNode) -> BTreeMap<String, DiskDetail> {
    let disks = single.node().blocks.store.stats().await.unwrap();
    disks.iter().map(|disk| (disk.path.clone(), disk_changes::detail(single.background(), disk))).collect()
}

async fn unreadable(single: &SingleNode) -> Vec<u64> {
    let mut seeds = Vec::new();
    for seed in 0..BLOCKS {
        if !read(single.node(), seed).await {
            seeds.push(seed);
        }
    }
    seeds
}

/// Makes a sector unreadable that holds nothing but the middle of the packed block `seed`.
async fn scratch(single: &SingleNode, disk: &MemoryDisk, seed: u64) {
    let (segment, offset) = packed_at(single.node(), block(seed, len_of(seed)).0).await;
    assert!(disk.fail_sector(&segment_path(segment), offset + 400));
}

#[tokio::test(start_paused = true)]
async fn a_retirement_takes_blocks_and_points_wherever_a_crash_interrupts_it() {
    for operations in (0..400).step_by(37) {
        let (mut single, [old, new]) = filled().await;
        single.background().recovery.enable().await.unwrap();
        drop_reference(single.node(), block(0, len_of(0)).0).await;
        sleep(MINUTE).await;
        single.background().recovery.take_point().await.unwrap();
        let (points, retained) =
            (single.background().recovery.point_ids(), single.node().blocks.store.retained_bytes());
        assert!(points.len() >= 2 && retained > 0);
        change(&mut single, vec![retiring(&old), memory(&new)], &[]).await;
        new.crash_after(operations);
        sleep(Duration::from_secs(20)).await;
        single.crash(operations).await;
        sleep(MINUTE).await;
        assert_eq!(single.node().blocks.store.retired_disks(), ["old"], "{:?}", details(&single).await);
        old.unmount();
        single.crash(0).await;
        sleep(MINUTE).await;
        assert!(
            details(&single).await.keys().eq(["new"])
                && single.node().blocks.store.retired_disks().is_empty()
        );
        assert_eq!(
            (unreadable(&single).await, single.node().blocks.store.retained_bytes()),
            (vec![0], retained)
        );
        let stored = Catalog::load(&new).unwrap().unwrap().states;
        assert!(points.iter().all(|id| stored.iter().any(|state| state.id == *id && state.is_point)));
        let status = single.background().recovery.status();
        assert!(
            status.damaged_points.is_empty()
                && points.iter().all(|id| status.points.iter().any(|point| point.id == *id))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_retirement_without_space_says_what_is_left_and_can_be_cancelled() {
    let (mut single, [old, new]) = filled().await;
    let small = DiskConfig { capacity: Some(20_000), ..memory(&new) };
    change(&mut single, vec![retiring(&old), small.clone()], &[]).await;
    sleep(MINUTE).await;
    let stuck = &details(&single).await["old"];
    assert!(
        stuck.used_bytes > 0 && stuck.obstacle.as_ref().is_some_and(|text| text.contains("full")),
        "{stuck:?}"
    );
    assert!(single.node().blocks.store.retired_disks().is_empty());
    single.crash(1).await;
    change(&mut single, vec![memory(&old), small], &[]).await;
    assert!(put(single.node(), 101).await && unreadable(&single).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_the_index_uses_is_missing_until_it_returns_or_is_given_up() {
    let (mut single, [old, new]) = filled().await;
    single.background().recovery.enable().await.unwrap();
    let points = single.background().recovery.point_ids();
    for lost in [&[][..], &["old"]] {
        single.machine.disks = vec![memory(&new)];
        for seed in 0..2 {
            single.crash(seed).await;
            sleep(MINUTE).await;
            let missing = &details(&single).await["old"];
            assert!(missing.is_offline && !missing.is_listed && missing.used_bytes > 0, "{missing:?}");
        }
        if lost.is_empty() {
            assert!(single.background().recovery.point_ids().starts_with(&points));
            change(&mut single, vec![memory(&new), memory(&old)], lost).await;
            assert!(unreadable(&single).await.is_empty());
        } else {
            change(&mut single, vec![memory(&new)], lost).await;
            single.crash(2).await;
            assert!(details(&single).await.keys().eq(["new"]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_sector_costs_only_its_blocks_and_is_counted_across_restarts() {
    let (mut single, [old, new]) = filled().await;
    scratch(&single, &old, 1).await;
    let lost = unreadable(&single).await;
    assert!(lost.contains(&1) && lost.len() <= 3, "{lost:?}");
    for _ in 0..100 {
        assert!(!read(single.node(), 1).await);
    }
    scrub::start(single.background()).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(unreadable(&single).await, lost);
    assert!(put(single.node(), 100).await);
    let detail = details(&single).await.remove("old").unwrap();
    assert!(detail.errors == 1 && detail.last_scrub_ms.is_some(), "{detail:?}");

    single.background().recovery.enable().await.unwrap();
    let points = single.background().recovery.point_ids();
    change(&mut single, vec![retiring(&old), memory(&new)], &[]).await;
    sleep(MINUTE).await;
    single.crash(0).await;
    sleep(MINUTE).await;
    let stuck = &details(&single).await["old"];
    assert!(
        stuck.errors >= 1 && stuck.obstacle.as_ref().is_some_and(|text| text.contains("cannot be read")),
        "{stuck:?}"
    );
    change(&mut single, vec![retiring(&old), memory(&new)], &["old"]).await;
    assert_eq!(
        (single.node().blocks.store.retired_disks(), unreadable(&single).await),
        (vec!["old".into()], lost)
    );
    single.crash(1).await;
    sleep(MINUTE).await;
    assert!(!points.is_empty() && single.background().recovery.point_ids().starts_with(&points));
}

#[tokio::test(start_paused = true)]
async fn a_node_stores_new_blocks_after_a_restart_wherever_a_segment_has_a_bad_sector() {
    for fifth in 0..=5 {
        let disks = [MemoryDisk::new("old")];
        let mut single = SingleNode::start(&disks, 1).await;
        (single.machine.blocks.pack_below, single.machine.blocks.segment_size) = (1 << 20, 1 << 20);
        single.crash(0).await;
        for seed in 0..BLOCKS {
            assert!(put(single.node(), seed).await);
        }
        sleep(MINUTE).await;
        let last = disks[0].files().into_iter().filter(|path| path.starts_with("segments/")).max().unwrap();
        let len = disks[0].contents(&last).unwrap().len() as u64;
        assert!(disks[0].fail_sector(&last, (len - 1) * fifth / 5));
        single.crash(1).await;
        assert!(put(single.node(), 100).await && read(single.node(), 100).await, "{fifth}");
        assert_eq!(single.node().blocks.store.stats().await.unwrap()[0].health, Health::Healthy);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_bad_sector_makes_an_unreadable_block_lost() {
    let (single, [old, _]) = filled().await;
    let is_lost = async |seed| {
        let block = block(seed, len_of(seed)).0;
        single.background().check_blocks(&[block]).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        let errors = single.background().block_work.resync_errors(100);
        errors.into_iter().find(|(failed, _)| *failed == block).unwrap().1.lost
    };
    scratch(&single, &old, 31).await;
    assert!(is_lost(31).await);
    old.fail_reads(true);
    assert!(!is_lost(20).await);
}

#[tokio::test(start_paused = true)]
async fn a_rebuilt_index_has_the_blocks_behind_a_bad_sector() {
    let disks = [MemoryDisk::new("old")];
    let mut single = SingleNode::start(&disks, 1).await;
    (single.machine.blocks.pack_below, single.machine.blocks.segment_size) = (1 << 20, 1 << 20);
    single.crash(0).await;
    for seed in 0..BLOCKS {
        assert!(put(single.node(), seed).await);
    }
    scratch(&single, &disks[0], 2).await;
    let node = single.node();
    let rebuilt = data_disks::rebuild(&node.rows.engine, &node.blocks.store, &node.env, &mut |_| {}).unwrap();
    assert!(rebuilt.blocks >= BLOCKS - 8 && read(node, BLOCKS - 1).await, "{rebuilt:?}");
}

#[tokio::test(start_paused = true)]
async fn a_disk_with_many_bad_sectors_is_drained_only_if_another_has_space() {
    let (mut single, [old, new]) = filled().await;
    let large = old.files().into_iter().filter(|path| path.starts_with("blocks/"));
    assert_eq!(large.filter(|path| old.fail_sector(path, 1000)).count(), 20);
    let lost = unreadable(&single).await;
    sleep(MINUTE).await;
    assert_eq!(single.node().blocks.store.stats().await.unwrap()[0].health, Health::Healthy);
    change(&mut single, vec![memory(&old), memory(&new)], &[]).await;
    sleep(MINUTE).await;
    assert_eq!(unreadable(&single).await, lost);
    old.unplug();
    assert_eq!((lost.len(), unreadable(&single).await), (20, lost));
}

#[tokio::test(start_paused = true)]
async fn a_directory_with_the_only_copies_is_not_recreated_while_it_is_moved_away() {
    let (single, [old, _]) = filled().await;
    let files: Vec<String> = old.files();
    let move_all = |from: &dyn Fn(usize) -> String, to: &dyn Fn(usize) -> String| {
        (0..files.len()).for_each(|at| old.rename(&from(at), &to(at)).unwrap());
    };
    let (home, away) = (|at: usize| files[at].clone(), |at| format!("tmp/{at}"));
    move_all(&home, &away);
    sleep(MINUTE).await;
    assert_eq!(unreadable(&single).await.len() as u64, BLOCKS);
    sleep(30 * MINUTE).await;
    assert!(details(&single).await["old"].is_offline && !single.background().block_work.lost().is_empty());

    move_all(&away, &home);
    let (store, back_by) = (&single.node().blocks.store, tokio::time::Instant::now() + MINUTE / 4);
    while store.readable_disks().is_empty() {
        assert!(tokio::time::Instant::now() < back_by);
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!((single.background().block_work.lost().len(), unreadable(&single).await), (0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_bad_sector_is_a_bad_copy_but_an_unreadable_disk_is_not() {
    let (single, [old, _]) = filled().await;
    let is_bad_copy = async |seed| {
        let get = GetBlock { block: block(seed, len_of(seed)).0 };
        call(single.node(), &get, Body::empty()).await.err().unwrap().is_bad_copy()
    };
    scratch(&single, &old, 31).await;
    assert!(is_bad_copy(31).await && read(single.node(), 0).await);
    old.unplug();
    old.plug_in();
    assert!(!is_bad_copy(0).await && read(single.node(), 0).await, "a handle from before the disk returned");
    old.fail_syncs(1);
    assert!(!is_bad_copy(31).await, "only its cache may be working");
    old.fail_reads(true);
    assert!(!is_bad_copy(20).await);
}

#[tokio::test(start_paused = true)]
async fn a_bad_sector_in_a_retained_block_marks_its_point_as_damaged() {
    let (single, [old, _]) = filled().await;
    let recovery = &single.background().recovery;
    recovery.enable().await.unwrap();
    scratch(&single, &old, 31).await;
    drop_reference(single.node(), block(31, len_of(31)).0).await;
    sleep(MINUTE).await;
    scrub::start(single.background()).await.unwrap();
    sleep(MINUTE).await;
    assert!(!recovery.status().damaged_points.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_rewrite_of_the_mirror_stays_within_the_hosts_limit() {
    let (single, _disks) = filled().await;
    let recovery = &single.background().recovery;
    recovery.enable().await.unwrap();
    let growth_below = async |limit| {
        single.node().blocks.store.space_limit().update(limit, 0, 0);
        let before = recovery.status().mirror_bytes;
        recovery.rewrite().await.unwrap();
        sleep(MINUTE).await;
        recovery.status().mirror_bytes.saturating_sub(before)
    };
    let (limited, unlimited) = (growth_below(Some(1000)).await, growth_below(None).await);
    assert!(limited < unlimited / 4, "{limited} {unlimited}");
}
