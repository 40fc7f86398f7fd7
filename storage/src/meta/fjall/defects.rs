//! One test per defect of fjall that this crate works around, run against fjall alone. Each passes while the defect exists; when
//! one fails after an upgrade, its workaround can be removed. `storage/docs/fjall.md` lists them.

use fjall::{
    AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions, PersistMode,
    Readable as _,
};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Opens a database with a single worker thread, so that flushes and their follow-up work run in order.
fn open(dir: &Path) -> fjall::Result<Database> {
    Database::builder(dir).worker_threads(1).open()
}

fn keyspace(db: &Database, name: &str) -> Keyspace {
    db.keyspace(name, KeyspaceCreateOptions::default).unwrap()
}

fn flush_row(keyspace: &Keyspace) {
    keyspace.insert("key", "value").unwrap();
    keyspace.rotate_memtable_and_wait().unwrap();
}

/// A closed database whose journal holds the keys `first`, `second` and `third`.
fn three_rows() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path()).unwrap();
    let rows = keyspace(&db, "rows");
    for key in ["first", "second", "third"] {
        rows.insert(key, "value").unwrap();
    }
    db.persist(PersistMode::SyncAll).unwrap();
    dir
}

#[test]
fn manifest_pins_the_documented_versions() {
    let (manifest, list) = (include_str!("../../../../Cargo.toml"), include_str!("../../../docs/fjall.md"));
    for name in ["fjall", "lsm-tree"] {
        let (_, rest) =
            manifest.split_once(&format!("\n{name} = {{ version = \"=")).expect("an exact version");
        let (version, _) = rest.split_once('"').unwrap();
        assert!(list.contains(&format!("{name} {version}")), "{name} {version}");
    }
}

#[test]
fn journal_damage_drops_later_records_or_prevents_opening() {
    let damaged = |before_key: usize| {
        let dir = three_rows();
        let path = dir.path().join("0.jnl");
        let mut bytes = fs::read(&path).unwrap();
        bytes.truncate(4096);
        let key = memchr::memmem::find(&bytes, b"second").unwrap();
        bytes[key - before_key] ^= 0x55;
        fs::write(path, bytes).unwrap();
        open(dir.path()).map(|db| keyspace(&db, "rows").len().unwrap())
    };
    let (item_tag, key) = (21, 0);
    assert_eq!(damaged(item_tag).unwrap(), 1);
    assert!(damaged(key).is_err());
}

#[test]
fn an_interrupted_creation_prevents_opening() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("0.jnl"), []).unwrap();
    assert!(open(dir.path()).is_err());
}

#[test]
fn a_damaged_keyspace_is_dropped_silently() {
    let dir = three_rows();
    let tables = keyspace(&open(dir.path()).unwrap(), "rows").path().to_owned();
    fs::remove_file(tables.join("current")).unwrap();
    assert!(!open(dir.path()).unwrap().keyspace_exists("rows"));
}

#[test]
fn a_flush_publishes_an_unfinished_batch() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path()).unwrap();
    let (rows, other) = (keyspace(&db, "rows"), keyspace(&db, "other"));
    other.insert("key", "value").unwrap();
    // Imitate the first steps of a batch commit: insert an item, but do not yet publish the batch's sequence number.
    rows.tree.insert("half", "value", db.supervisor.seqno.next());
    assert!(db.snapshot().get(&rows, "half").unwrap().is_none());
    other.rotate_memtable_and_wait().unwrap();
    assert!(db.snapshot().get(&rows, "half").unwrap().is_some());
}

#[test]
fn a_snapshot_keeps_later_memtables() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path()).unwrap();
    let rows = keyspace(&db, "rows");
    flush_row(&rows);
    let _snapshot = db.snapshot();
    flush_row(&rows);
    let later = std::sync::Arc::downgrade(&rows.tree.active_memtable());
    (0..5).for_each(|_| flush_row(&rows));
    assert!(later.strong_count() > 0);
}

#[test]
fn an_emptied_keyspace_keeps_its_journal() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path()).unwrap();
    let [emptied, late, filler] = ["emptied", "late", "filler"].map(|name| keyspace(&db, name));
    emptied.insert("key", "value").unwrap();
    emptied.remove("key").unwrap();
    late.insert("key", "value").unwrap();
    // A flush begins a new journal once the old one has 64 MB. Values this short are not compressed there.
    for n in 0..16_100u32 {
        filler.insert(n.to_be_bytes(), [0; 4000]).unwrap();
    }
    flush_row(&filler);
    emptied.rotate_memtable_and_wait().unwrap();
    emptied.tree.major_compact(u64::MAX, u64::MAX).unwrap();
    // Journals are released after a flush, so flush twice: the second flush waits for the first one's release.
    let journals_after_flushing = |keyspace: &Keyspace| {
        flush_row(keyspace);
        flush_row(keyspace);
        db.journal_count()
    };
    assert_eq!(journals_after_flushing(&late), 2);
    assert_eq!(journals_after_flushing(&emptied), 1);
}

#[test]
fn one_major_compaction_leaves_overwritten_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path()).unwrap();
    let blobs = KvSeparationOptions::default().separation_threshold(100);
    let rows =
        db.keyspace("rows", || KeyspaceCreateOptions::default().with_kv_separation(Some(blobs))).unwrap();
    for count in [100u8, 90] {
        for key in 0..count {
            rows.insert([key], [count; 1000]).unwrap();
        }
        rows.rotate_memtable_and_wait().unwrap();
    }
    rows.tree.major_compact(u64::MAX, u64::MAX).unwrap();
    assert!(rows.fragmented_blob_bytes() > 0);
}

#[test]
fn replaced_files_are_deleted_under_the_version_lock() {
    let dir = tempfile::tempdir().unwrap();
    // Without workers, nothing else holds the file.
    let db = Database::builder(dir.path()).worker_threads_unchecked(0).open().unwrap();
    let rows = keyspace(&db, "rows");
    rows.insert("key", "value").unwrap();
    rows.tree.flush_active_memtable(0).unwrap();
    let replaced = rows.tree.current_version().iter_tables().next().unwrap().path.to_path_buf();
    rows.tree.major_compact(u64::MAX, 0).unwrap();
    let mut locked = rows.tree.get_version_history_lock();
    assert!(replaced.exists());
    locked.maintenance(rows.path(), u64::MAX).unwrap();
    assert!(!replaced.exists());
}

#[test]
#[cfg(target_os = "linux")]
fn reads_wait_while_the_table_list_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::builder(dir.path()).worker_threads_unchecked(0).open().unwrap();
    let rows = keyspace(&db, "rows");
    rows.insert("key", "value").unwrap();
    // Creating the next list blocks until a reader opens this pipe, like a disk that hangs.
    let pipe = rows.path().join(format!("v{}", rows.tree.current_version().id() + 1));
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let (reads, should_stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let (stalled, _open_pipe) = std::thread::scope(|scope| {
        scope.spawn(|| rows.tree.flush_active_memtable(0).unwrap_err());
        scope.spawn(|| {
            while !should_stop.load(Ordering::Relaxed) {
                rows.get("key").unwrap();
                reads.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let stalled = (0..60).any(|_| {
            let before = reads.load(Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(500));
            reads.load(Ordering::Relaxed) == before
        });
        should_stop.store(true, Ordering::Relaxed);
        // Opening both ends never blocks.
        (stalled, fs::File::options().read(true).write(true).open(&pipe).unwrap())
    });
    assert!(stalled);
}

#[test]
fn a_reopened_journal_is_no_longer_preallocated() {
    let dir = three_rows();
    let length = || fs::metadata(dir.path().join("0.jnl")).unwrap().len();
    assert_eq!(length(), 64 << 20);
    let _db = open(dir.path()).unwrap();
    assert!(length() < 4096);
}
