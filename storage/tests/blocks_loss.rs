//! The block store when another program destroys many blocks at once.
use crate::blocks_support::*;
use futures::future::join_all;
use hayloft_common::env::Env;
use hayloft_storage::blocks::format::segment_path;
use hayloft_storage::blocks::{BlockConfig, BlockIndex, DiskConfig, MemoryIndex};
use std::collections::BTreeSet;
use std::path::Path;

#[tokio::test]
async fn truncated_blocks_of_any_size_are_absent_even_after_further_appends() {
    let (dir, index) = (tempfile::tempdir().unwrap(), MemoryIndex::default());
    let config = BlockConfig { data_fsync: false, ..without_reserve() };
    let store =
        open_store(vec![DiskConfig::path(dir.path())], IDENTITY, config, Env::real(), &index).unwrap();
    let mut blocks = Vec::new();
    for (seed, len) in (0..).zip([17_000, 3 << 20, 100, 17_000, 3 << 20, 3 << 20]) {
        blocks.push(put(&store, &index, seed, len).await);
    }
    let present = |at: usize| store.is_present(&blocks[at], &index.get(&blocks[at]).unwrap()).unwrap();
    assert!((0..6).all(present));
    std::fs::File::options()
        .write(true)
        .open(dir.path().join(segment_path(1)))
        .unwrap()
        .set_len(18_000)
        .unwrap();
    assert!(present(0) && !(1..6).any(present));
    put(&store, &index, 6, 100).await;
    // The file system may round the hole inwards, which hides it from the blocks at its ends.
    assert!(present(0) && !(2..5).any(present));
}

#[tokio::test]
async fn segments_damaged_while_the_store_was_closed_are_detected_and_not_appended_to() {
    let intact: fn(&Path) = |_| {};
    let delete: fn(&Path) = |path| std::fs::remove_file(path).unwrap();
    let truncate: fn(&Path) =
        |path| std::fs::File::options().write(true).open(path).unwrap().set_len(9000).unwrap();
    let cases = [(intact, 0), (delete, 1), (truncate, 1)];
    for ((damage, losses), is_mounted_late) in
        cases.into_iter().flat_map(|case| [(case, false), (case, true)])
    {
        let (dir, index) = (tempfile::tempdir().unwrap(), MemoryIndex::default());
        let (mounted, unmounted) = (dir.path().join("mounted"), dir.path().join("unmounted"));
        std::fs::create_dir(&mounted).unwrap();
        let open = |known_id| {
            let disk = DiskConfig { known_id, ..DiskConfig::path(&mounted) };
            open_store(vec![disk], IDENTITY, without_reserve(), Env::real(), &index).unwrap()
        };
        let store = open(None);
        let block = put(&store, &index, 0, 17_000).await;
        store.close();
        drop(store);
        damage(&mounted.join(segment_path(1)));
        if is_mounted_late {
            std::fs::rename(&mounted, &unmounted).unwrap();
        }
        let store = open(Some(index.get(&block).unwrap().disk));
        if is_mounted_late {
            assert_eq!(store.file_losses(), 0);
            std::fs::rename(&unmounted, &mounted).unwrap();
            assert!(store.reopen_missing_disks(store.returned(), &index, &BTreeSet::new()));
        }
        assert_eq!(store.file_losses(), losses);
        put(&store, &index, 1, 20_000).await;
        assert_eq!(store.is_present(&block, &index.get(&block).unwrap()).unwrap(), losses == 0);
    }
}

#[tokio::test]
async fn concurrent_checks_all_see_the_true_state_of_the_disk() {
    let (dir, index) = (tempfile::tempdir().unwrap(), MemoryIndex::default());
    let path = dir.path().join("data");
    let store = open_store(vec![DiskConfig::path(&path)], IDENTITY, small(), Env::real(), &index).unwrap();
    let location = index.get(&put(&store, &index, 0, 100).await).unwrap();
    let check_all =
        || join_all((0..256).map(|_| async { store.is_still_readable(&location).await.unwrap() }));
    assert_eq!(check_all().await, [true; 256]);
    std::fs::rename(&path, dir.path().join("unmounted")).unwrap();
    assert_eq!(check_all().await, [false; 256]);
}
