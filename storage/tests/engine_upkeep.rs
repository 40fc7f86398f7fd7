//! Space reclamation in the metadata engine, and write latency during it. The ignored tests are slow, and most are benchmarks.
//! Run them alone, optimised: `cargo test --release -p hayloft-storage --test all -- --ignored --nocapture engine_upkeep`.

use crate::blocks_support::{IDENTITY, random_bytes};
use crate::support::{now, open_fjall};
use hayloft_common::schema::TableId;
use hayloft_storage::meta::fjall::{Config, FjallEngine};
use hayloft_storage::meta::{Batch, Engine, KeyRange, Space, SpaceStats, View as _};
use hayloft_storage::workers::disks::metadata_compaction::should_compact;
use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const ROWS: Space = Space::Table(TableId::Object);

/// An engine in a new directory.
fn create() -> (tempfile::TempDir, Arc<FjallEngine>) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_fjall(dir.path());
    (dir, Arc::new(engine))
}

fn commit(engine: &FjallEngine, count: u64, each: impl Fn(&mut Batch, u64)) {
    for first in (0..count).step_by(500) {
        let mut batch = Batch::new();
        for n in first..count.min(first + 500) {
            each(&mut batch, n);
        }
        engine.commit(batch, false).unwrap();
    }
}

fn of(engine: &FjallEngine, space: Space) -> (u64, u64) {
    let stats = engine.stats().spaces.into_iter().find(|stats| stats.space == space).unwrap();
    (stats.removals, stats.bytes)
}

#[test]
fn a_clean_stop_leaves_one_journal_to_replay() {
    let (dir, engine) = create();
    // A keyspace that is never flushed keeps the first journal.
    engine.commit(Batch::of_put(Space::Promise, "key", "value"), false).unwrap();
    let journals = || {
        let files = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|extension| extension == "jnl")).count()
    };
    let value = random_bytes(1, 2000);
    for _ in (0..200).take_while(|_| journals() == 1) {
        commit(&engine, 500, |batch, n| batch.put(Space::Queue, n.to_be_bytes().to_vec(), value.clone()));
    }
    assert_eq!(journals(), 2);
    // One call may time out on a busy disk.
    assert!((0..10).any(|_| engine.prepare_restart().is_ok() && journals() == 1));
    drop(engine);
    assert_eq!(open_fjall(dir.path()).get(Space::Promise, b"key").unwrap().unwrap(), "value");
}

/// If every write is deleted again, no table is newer than the journal, so fjall alone would keep the journal.
#[test]
fn journals_of_emptied_keyspaces_are_deleted() {
    let (_dir, engine) = create();
    for round in 0..40 {
        commit(&engine, 2000, |batch, n| {
            batch.put(Space::Queue, n.to_be_bytes().to_vec(), random_bytes(n + round, 2000));
        });
        commit(&engine, 2000, |batch, n| batch.delete(Space::Queue, n.to_be_bytes().to_vec()));
        engine.remove_obsolete_files().unwrap();
    }
    engine.compact(Space::Queue).unwrap();
    let journals = || engine.stats().journal_bytes;
    for _ in 0..200 {
        engine.remove_obsolete_files().unwrap();
        if journals() <= 256 << 20 {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(journals() <= 256 << 20, "{} bytes", journals());
}

fn is_in_files(dir: &std::path::Path, text: &[u8]) -> bool {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).any(|path| {
        if path.is_dir() {
            return is_in_files(&path, text);
        }
        // A journal is preallocated, and the rows are at its start.
        let mut start = Vec::new();
        std::fs::File::options()
            .read(true)
            .open(path)
            .is_ok_and(|file| file.take(1 << 20).read_to_end(&mut start).is_ok())
            && start.windows(text.len()).any(|window| window == text)
    })
}

#[test]
fn replacing_the_journal_erases_overwritten_rows() {
    let (dir, engine) = create();
    let places = [(ROWS, 100), (Space::Detail, 100), (Space::Detail, 3000)];
    let write = |seed: u64| {
        let mut batch = Batch::new();
        for (space, len) in places {
            batch.put(space, vec![5, len as u8], random_bytes(seed, len));
        }
        engine.commit(batch, true).unwrap();
    };
    write(1);
    write(2);
    assert!(is_in_files(dir.path(), &random_bytes(1, 32)));
    engine.replace_journal().unwrap();
    for space in [ROWS, Space::Detail] {
        engine.compact(space).unwrap();
    }
    assert!(!is_in_files(dir.path(), &random_bytes(1, 32)));
    assert!(of(&engine, Space::Detail).1 < 1 << 20, "the padding is gone");
    drop(engine);
    let engine = open_fjall(dir.path());
    for (space, len) in places {
        assert_eq!(engine.get(space, &[5, len as u8]).unwrap().unwrap(), random_bytes(2, len));
    }
}

fn bytes_of_files(path: &std::path::Path) -> u64 {
    if !path.is_dir() {
        return path.metadata().map_or(0, |metadata| metadata.len());
    }
    std::fs::read_dir(path).unwrap().map(|entry| bytes_of_files(&entry.unwrap().path())).sum()
}

/// Otherwise the files would stay until much more is written, and be deleted under the engine's lock.
#[test]
fn the_files_that_a_compaction_replaces_are_gone_when_it_ends() {
    let (dir, engine) = create();
    let taken = || bytes_of_files(&dir.path().join("keyspaces"));
    commit(&engine, 2000, |batch, n| batch.put(ROWS, n.to_be_bytes().to_vec(), random_bytes(n, 1000)));
    engine.compact(ROWS).unwrap();
    assert!(taken() > 2_000_000);
    commit(&engine, 2000, |batch, n| batch.delete(ROWS, n.to_be_bytes().to_vec()));
    engine.compact(ROWS).unwrap();
    assert!(taken() < 1_000_000, "{} bytes", taken());
}

fn details(engine: &FjallEngine) -> SpaceStats {
    engine.stats().spaces.into_iter().find(|stats| stats.space == Space::Detail).unwrap()
}

fn put_details(engine: &FjallEngine, numbers: std::ops::Range<u64>, step: u64, round: u64) {
    commit(engine, numbers.end - numbers.start, |batch, n| {
        let n = numbers.start + n;
        batch.put(Space::Detail, (n * step).to_be_bytes().to_vec(), random_bytes(n * 4 + round, 8000));
    });
}

/// Otherwise the engine would delete the files while holding its lock.
#[test]
fn files_held_by_a_reader_are_deleted_by_the_next_tidy() {
    let (dir, engine) = create();
    let taken = || bytes_of_files(&dir.path().join("keyspaces")) / 1_000_000;
    put_details(&engine, 0..250, 1, 0);
    engine.compact(Space::Detail).unwrap();
    put_details(&engine, 0..250, 1, 1);
    let reader = engine.snapshot();
    engine.compact(Space::Detail).unwrap();
    drop(reader);
    assert_eq!(taken(), 4);
    engine.remove_obsolete_files().unwrap();
    assert_eq!(taken(), 2);
}

/// The engine rewrites a file only if at least a quarter of it is dead.
#[test]
fn dead_bytes_left_by_a_compaction_do_not_trigger_another() {
    let (_dir, engine) = create();
    put_details(&engine, 0..250, 1, 0);
    engine.compact(Space::Detail).unwrap();
    put_details(&engine, 0..50, 5, 1);
    engine.compact(Space::Detail).unwrap();
    assert!(details(&engine).dead_bytes >= 400_000);
    assert_eq!(details(&engine).unexamined_bytes, 0);
    // Write enough to force a memtable flush.
    put_details(&engine, 0..500, 1, 2);
    let is_noticed = |_| {
        std::thread::sleep(Duration::from_millis(10));
        details(&engine).unexamined_bytes > 1_000_000
    };
    assert!((0..3000).any(is_noticed));
}

/// The latency of small synced commits during `work`: median, 99.9th percentile and maximum.
fn commit_latencies(engine: &Arc<FjallEngine>, work: impl FnOnce()) -> [Duration; 3] {
    let (stop, committing) = (Arc::new(AtomicBool::new(false)), engine.clone());
    let stopped = stop.clone();
    #[expect(clippy::disallowed_methods, reason = "a measurement")]
    let thread = std::thread::spawn(move || {
        let mut times = Vec::new();
        while !stopped.load(Ordering::Relaxed) {
            let mut batch = Batch::new();
            batch.put(ROWS, b"beside".to_vec(), random_bytes(times.len() as u64, 200));
            batch.put(Space::Detail, b"beside".to_vec(), random_bytes(times.len() as u64, 500));
            let began = now();
            committing.commit(batch, true).unwrap();
            times.push(began.elapsed());
            std::thread::sleep(Duration::from_millis(1));
        }
        times.sort();
        times
    });
    work();
    stop.store(true, Ordering::Relaxed);
    let times = thread.join().unwrap();
    [times[times.len() / 2], times[times.len() * 999 / 1000], times[times.len() - 1]]
}

#[test]
#[ignore = "a minute"]
fn snapshots_never_see_partial_batches_during_memtable_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { memtable_bytes: 1 << 20, ..Config::new(dir.path()) };
    let engine = FjallEngine::open(&config, &IDENTITY).unwrap();
    let done = AtomicBool::new(false);
    let read = |view: &dyn hayloft_storage::meta::View, space| view.get(space, b"n").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0u64.. {
                let mut batch = Batch::new();
                batch.put(ROWS, b"n".to_vec(), n.to_be_bytes().to_vec());
                for other in 0..40u64 {
                    batch.put(ROWS, random_bytes(n * 40 + other, 30), vec![7; 200]);
                }
                batch.put(Space::Detail, b"n".to_vec(), n.to_be_bytes().to_vec());
                engine.commit(batch, true).unwrap();
                if done.load(Ordering::Relaxed) {
                    println!("{n} batches");
                    return;
                }
            }
        });
        for n in 0..1_000_000 {
            let view = engine.snapshot();
            let row = read(&*view, ROWS);
            if n % 100 == 0 {
                // Let a batch commit between the two reads.
                std::thread::sleep(Duration::from_micros(50));
            }
            assert_eq!(row, read(&*view, Space::Detail), "after {n} snapshots");
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[test]
#[ignore = "a measurement"]
fn writes_while_a_million_removed_rows_are_compacted() {
    let (_dir, engine) = create();
    let key = |n: u64| [&blake3::hash(&n.to_le_bytes()).as_bytes()[..], b"/photo.jpg"].concat();
    commit(&engine, 1_000_000, |batch, n| {
        batch.put(ROWS, key(n), random_bytes(n, 250));
        batch.put(Space::Detail, key(n), random_bytes(n, 100));
    });
    let remove = commit_latencies(&engine, || {
        commit(&engine, 1_000_000, |batch, n| {
            batch.delete(ROWS, key(n));
            batch.delete(Space::Detail, key(n));
        });
    });
    // Flush the unsynced writes, which a real node would not have.
    rustix::fs::sync();
    let before = of(&engine, ROWS);
    let began = now();
    let compact = commit_latencies(&engine, || {
        engine.compact(ROWS).unwrap();
        engine.compact(Space::Detail).unwrap();
    });
    println!(
        "commits beside removals: {remove:?}; beside compaction: {compact:?}, for {:?}",
        began.elapsed()
    );
    println!("removals, bytes: {before:?}, then {:?}", of(&engine, ROWS));
}

#[test]
#[ignore = "a measurement"]
fn space_of_data_that_were_overwritten_three_times() {
    let (dir, engine) = create();
    let count = std::env::var("HAYLOFT_OVERWRITTEN").map_or(100_000, |count| count.parse().unwrap());
    let ratio = || bytes_of_files(dir.path()) as f64 / (count * 8000) as f64;
    for round in 0..4 {
        for first in (0..count).step_by(100_000) {
            put_details(&engine, first..count.min(first + 100_000), 1, round);
            engine.remove_obsolete_files().unwrap();
        }
        let before = ratio();
        // Compact as a node does, although a node would not let this much accumulate.
        let pauses = commit_latencies(&engine, || {
            if should_compact(&details(&engine), false) {
                engine.compact(Space::Detail).unwrap();
            }
            engine.remove_obsolete_files().unwrap();
        });
        let (after, journals) = (ratio(), engine.stats().journal_bytes >> 20);
        println!(
            "space for each byte: {before:.2}, then {after:.2} (journals: {journals} MiB); commits meanwhile: {pauses:?}"
        );
    }
    assert!(ratio() <= 1.3, "{:?}", details(&engine));
    assert_eq!(engine.get(Space::Detail, &0u64.to_be_bytes()).unwrap().unwrap(), random_bytes(3, 8000));
}

#[test]
#[ignore = "a measurement"]
fn a_start_with_four_million_index_entries() {
    let (dir, engine) = create();
    let key = |n: u64| blake3::hash(&n.to_le_bytes()).as_bytes().to_vec();
    commit(&engine, 4_000_000, |batch, n| batch.put(Space::BlockIndex, key(n), random_bytes(n, 20)));
    drop(engine);
    let began = now();
    let engine = open_fjall(dir.path());
    let opened = began.elapsed();
    let mut entries = 0;
    engine.for_each(Space::BlockIndex, &KeyRange::all(), &mut |_, _| entries += 1).unwrap();
    println!(
        "opened in {opened:?}; {entries} entries counted in {:?}, beside requests",
        began.elapsed().saturating_sub(opened)
    );
}
