//! K2V items on one node: counters, index and change log match the rows for any order of writes, and are removed with them.

use crate::support::{BUCKET, block_on, open_fjall, scan_all, stored_rows};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::k2v::{Context, Item, KeyRange as Keys};
use hayloft_common::schema::{K2vItemRow, Row as _, TableId};
use hayloft_proto_rpc::message::k2v::{
    K2vEntryRow, K2vInsert, ReadK2vIndex, ReadK2vRange, ReadK2vRangeReply, Want,
};
use hayloft_proto_rpc::message::table::{RowBytes, RowOutcome, WriteMode, WriteRows};
use hayloft_proto_rpc::quorum::k2v::{Dots, item_of};
use hayloft_storage::commit::{CommitQueue, Config, Job};
use hayloft_storage::meta::memory::MemoryDisk;
use hayloft_storage::meta::{Batch, Engine, Space, View};
use hayloft_storage::tables::Tables;
use hayloft_storage::tables::recount::recount;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

const TABLES: fn() -> Tables = || Tables::new(1);

fn queue(engine: &Arc<dyn Engine>) -> CommitQueue {
    CommitQueue::start(&Env::real(), engine.clone(), TABLES(), Config::default(), Arc::new(|| 0))
}

fn insert(partition_key: &str, sort_key: &str, seen: Context, value: Option<&[u8]>) -> K2vInsert {
    let value = value.map(Bytes::copy_from_slice);
    K2vInsert { partition_key: partition_key.into(), sort_key: sort_key.into(), seen, value }
}

/// Writes items as a gateway does.
async fn write_items(queue: &CommitQueue, dots: &Dots, items: Vec<K2vInsert>) {
    let write = |changes: Vec<K2vItemRow>| async move {
        let encode = |row| RowBytes { table: TableId::K2vItem, bytes: codec::encode(row) };
        let job = Job::rows(WriteRows::new(WriteMode::Put, changes.iter().map(encode).collect()));
        assert_eq!(queue.submit(job).await.unwrap().rows, vec![RowOutcome::Written; changes.len()]);
        Ok(Vec::new())
    };
    dots.insert(BUCKET, items, write).await.unwrap();
}

fn range(engine: &Arc<dyn Engine>, queue: &CommitQueue, partition_key: &str) -> ReadK2vRangeReply {
    let request = ReadK2vRange {
        bucket: BUCKET,
        partition_key: partition_key.into(),
        range: Keys::all(),
        limit: 1000,
        want: Want::All,
        marker: None,
    };
    let at = queue.k2v().log_position(&**engine).unwrap();
    TABLES().read_k2v_range(&*engine.snapshot(), &request, at).unwrap()
}

#[test]
fn items_and_their_change_log_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || -> Arc<dyn Engine> { Arc::new(open_fjall(&dir.path().join("db"))) };
    let first = block_on(async {
        let engine = open();
        let queue = queue(&engine);
        let large = vec![7; 1 << 20];
        let writes = vec![
            insert("p", "a", Context::new(), Some(b"1")),
            insert("p", "b", Context::new(), Some(&large)),
        ];
        write_items(&queue, &Dots::new(Env::real()), writes).await;
        range(&engine, &queue, "p")
    });
    block_on(async {
        let engine = open();
        let queue = queue(&engine);
        let again = range(&engine, &queue, "p");
        assert_eq!((&again.entries, again.log), (&first.entries, first.log));
        assert!(again.position >= first.position);
        let K2vEntryRow::Row(row) = &again.entries[0].row else { panic!("{again:?}") };
        let old = item_of(row).unwrap();
        let write = insert("p", "a", old.context(), Some(b"2"));
        write_items(&queue, &Dots::new(Env::real()), vec![write]).await;
        let last = range(&engine, &queue, "p");
        let K2vEntryRow::Row(row) = &last.entries[0].row else { panic!("{last:?}") };
        assert_eq!(item_of(row).unwrap().values(), [Some(&Bytes::from_static(b"2"))]);
        assert!(last.position > again.position);
    });
}

#[test]
#[expect(deprecated, reason = "a released function")]
fn the_queue_can_assign_dots_itself() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryDisk::new().open().unwrap());
    block_on(async {
        let mut items = vec![Item::new()];
        for value in [b"1", b"2"] {
            let write = insert("p", "a", items[items.len() - 1].context(), Some(value));
            let done = queue(&engine).submit(Job::insert_k2v(BUCKET, vec![write])).await.unwrap();
            items.push(item_of(done.inserted[0].as_ref().unwrap()).unwrap());
        }
        assert_eq!(items[2].values(), [Some(&Bytes::from_static(b"2"))]);
        let writer = |item: &Item| item.dots().next().unwrap().0;
        assert_ne!(writer(&items[1]), writer(&items[2]), "a restart creates a new writer ID");
    });
}

#[derive(Clone, Debug)]
struct Write {
    partition_key: String,
    sort_key: String,
    /// Whether the write carries the item's current causality token.
    seen: bool,
    value: Option<u8>,
}

fn write() -> impl Strategy<Value = Write> {
    ("[ab]{0,1}", "[xyz]{0,1}", any::<bool>(), proptest::option::of(0u8..3))
        .prop_map(|(partition_key, sort_key, seen, value)| Write { partition_key, sort_key, seen, value })
}

async fn run(engine: &Arc<dyn Engine>, queue: &CommitQueue, writes: &[Write]) {
    let dots = Dots::new(Env::real());
    for write in writes {
        let partition_key = K2vItemRow::partition_key_of(&BUCKET, &write.partition_key);
        let row: Option<K2vItemRow> =
            TABLES().row(&*engine.snapshot(), &partition_key, write.sort_key.as_bytes()).unwrap();
        let seen = row.filter(|_| write.seen).map_or_default(|row| row.item.context());
        let value = write.value.map(|v| [v]);
        let insert = insert(&write.partition_key, &write.sort_key, seen, value.as_ref().map(|v| &v[..]));
        write_items(queue, &dots, vec![insert]).await;
    }
}

/// All rows.
fn rows(view: &dyn View) -> Vec<K2vItemRow> {
    stored_rows(view, TableId::K2vItem).iter().map(|(key, row)| row.decode_short(key).unwrap()).collect()
}

fn check(engine: &Arc<dyn Engine>) {
    let view = engine.snapshot();
    let mut live: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let rows = rows(&*view);
    for row in rows.iter().filter(|row| row.is_live()) {
        let (entries, values) = live.entry(row.partition_key.clone()).or_default();
        *entries += 1;
        *values += row.item.values().iter().flatten().count() as u64;
    }
    let request = ReadK2vIndex { bucket: BUCKET, range: Keys::all(), limit: 100 };
    let (index, next) = TABLES().read_k2v_index(&*view, &request, &|_| true).unwrap();
    let listed: BTreeMap<_, _> = index.into_iter().map(|(key, c)| (key, (c.entries, c.values))).collect();
    assert_eq!((listed, next), (live.clone(), None));
    // Each row has a position entry and a log entry, and each live partition key has an index entry.
    assert_eq!(scan_all(&*view, Space::K2v).len(), 2 * rows.len() + live.len());
    for partition in 0..2 {
        assert!(recount(&*view, partition).unwrap().is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn derived_entries_match_the_items_and_are_removed_with_them(
        writes in proptest::collection::vec(write(), 0..20),
        more in proptest::collection::vec(write(), 0..5),
    ) {
        block_on(async {
            let engine: Arc<dyn Engine> = Arc::new(MemoryDisk::new().open().unwrap());
            let queue = queue(&engine);
            run(&engine, &queue, &writes).await;
            check(&engine);
            // Delete the index and the counters.
            let mut lost = Batch::new();
            for space in [Space::K2v, Space::Counters] {
                for (key, _) in scan_all(&*engine, space) {
                    if space == Space::Counters || key[0] == 2 {
                        lost.delete(space, key);
                    }
                }
            }
            engine.commit(lost, true).unwrap();
            for partition in 0..2 {
                let wrong = recount(&*engine.snapshot(), partition).unwrap();
                queue.submit(Job::correct(wrong)).await.unwrap();
            }
            run(&engine, &queue, &more).await;
            check(&engine);
            for partition in 0..2 {
                while queue.submit(Job::drop_partition(partition, 7)).await.unwrap().more {}
            }
            let view = engine.snapshot();
            for space in [Space::Table(TableId::K2vItem), Space::K2v, Space::Counters, Space::Fingerprint] {
                prop_assert_eq!(scan_all(&*view, space).len(), 0, "{:?}", space);
            }
            Ok(())
        })?;
    }
}
