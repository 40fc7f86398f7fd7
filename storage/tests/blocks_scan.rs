//! Disk scans: the index can be rebuilt from the disks alone, and corruption loses only the affected blocks.
use crate::blocks_support::*;
use hayloft_common::block as envelope;
use hayloft_common::hash::Hash;
use hayloft_storage::blocks::{BlockIndex, MemoryIndex, ScanDepth, ScanItem};
use hayloft_storage::disk::{Access, Disk, MemoryDisk};

#[tokio::test]
async fn a_rebuilt_index_equals_the_lost_one() {
    let (a, b, index) = (MemoryDisk::new("a"), MemoryDisk::new("b"), MemoryIndex::default());
    let store = open(&[&a, &b], &index);
    for seed in 0..60 {
        put(&store, &index, seed, 200).await;
        put(&store, &index, 100 + seed, 1500).await;
    }
    let store = open(&[&a, &b], &MemoryIndex::default());
    for depth in [ScanDepth::Headers, ScanDepth::Full] {
        let found = MemoryIndex::default();
        for item in store.scan(depth) {
            let ScanItem::Block { hash, location } = item else { panic!("{item:?}") };
            found.insert(hash, location);
        }
        assert_eq!(found.entries(), index.entries());
    }
    assert_eq!(store.stats().await.unwrap()[0].blocks, 0);
    store.recount(&index);
    let stats = store.stats().await.unwrap();
    assert_eq!(stats.iter().map(|disk| disk.blocks).sum::<u64>(), 120);
    // Placement depends on the random disk IDs, so check the segments of both disks together.
    let segments: Vec<_> =
        stats.iter().flat_map(|disk| store.segments(disk.id.unwrap()).into_values()).collect();
    assert!(segments.len() > 4 && segments.iter().all(|s| s.dead_bytes() == 64), "{segments:?}");
}

#[tokio::test]
async fn corruption_loses_only_the_affected_blocks() {
    let (disk, index) = (MemoryDisk::new("a"), MemoryIndex::default());
    let store = open(&[&disk], &index);
    for seed in 0..40 {
        put(&store, &index, seed, 400).await;
        put(&store, &index, 100 + seed, 1500).await;
    }
    let all = index.entries().len();
    for path in disk.files().iter().filter(|path| path.contains('/')) {
        let len = disk.open(path, Access::Read).unwrap().len().unwrap();
        // Flip a bit in a record's header or payload, avoiding the segment header and padding.
        let bit = if path.starts_with("segments") { (64 + 20) * 8 } else { len * 4 };
        disk.flip_bit(path, bit);
        let (found, damaged) = rebuild(&store);
        assert_eq!((found.entries().len(), damaged), (all - 1, 1), "{path}");
        disk.flip_bit(path, bit);
    }
    assert_eq!(rebuild(&store).0.entries(), index.entries());
    // Foreign files are reported, and not treated as blocks.
    disk.create("blocks/00/notes.txt").unwrap();
    assert_eq!(rebuild(&store).1, 1);
}

/// If an object contains a copy of a segment, the scan must ignore the embedded records, even when corruption makes it search inside
/// the block.
#[tokio::test]
async fn a_scan_ignores_records_embedded_in_a_block() {
    let (disk, index) = (MemoryDisk::new("a"), MemoryIndex::default());
    let store = open(&[&disk], &index);
    let inner = put(&store, &index, 1, 100).await;
    let path = "segments/00000001.seg";
    let mut copy = vec![0; 300];
    let len = disk.open(path, Access::Read).unwrap().read_at(&mut copy, 0).unwrap();
    // The envelope adds one byte before the data, so pad with 63 bytes to align the embedded records.
    let plain = [vec![0; 63], copy[..len].to_vec()].concat();
    let hash = Hash::of(&plain);
    let location = store.put(hash, envelope::encode(&plain, None)).await.unwrap();
    index.insert(hash, location);
    assert_eq!(rebuild(&store).0.entries(), index.entries());
    // Damage the outer record's header.
    assert!(disk.flip_bit(path, (len as u64 + 8) * 8));
    let (found, damaged) = rebuild(&store);
    assert_eq!(found.entries(), [(inner, index.get(&inner).unwrap())]);
    assert_eq!(damaged, 1);
}
