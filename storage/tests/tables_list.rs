//! Listings match a naive model for unusual keys, prefixes, delimiters and limits. Pagination returns every entry exactly once, and a
//! large common prefix is skipped without reading its rows.

use crate::support::{Counting, deleted, live_state, row_bytes, scan_all, transact, version};
use hayloft_common::codec;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{ObjectData, ObjectRow, ObjectState, Row, Slot, TableId, sort_key};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::table::{ListEntry, ListKeys, ReadRange, WriteMode};
use hayloft_storage::meta::memory::{MemoryDisk, MemoryEngine};
use hayloft_storage::meta::{Direction, Space};
use hayloft_storage::tables::Tables;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

fn row(key: &str, slot: Slot, live: bool) -> ObjectRow {
    let data = ObjectData::Inline(vec![]);
    let state = if live { live_state(version(1), 0, "e", data) } else { ObjectState::Tombstone };
    ObjectRow { slot, state, ..deleted(key, 1) }
}

fn store(rows: &[ObjectRow]) -> (Tables, MemoryEngine) {
    let (tables, engine) = (Tables::new(8), MemoryDisk::new().open().unwrap());
    let encoded: Vec<_> = rows.iter().map(row_bytes).collect();
    transact(&engine, |overlay| tables.apply(overlay, WriteMode::Merge, &encoded, 0).unwrap());
    (tables, engine)
}

fn short(row: &ObjectRow) -> Vec<u8> {
    let mut row = row.clone();
    row.detach();
    codec::encode(&row)
}

fn request(prefix: &str, delimiter: Option<&str>, from: Vec<u8>, limit: u32) -> ListKeys {
    let partition_key = row("x", Slot::Null, true).partition_key();
    let (prefix, delimiter) = (prefix.to_owned(), delimiter.map(str::to_owned));
    let table = TableId::Object;
    ListKeys { table, partition_key, prefix, delimiter, from, limit, tombstones: false, omit: 0 }
}

/// The reference implementation, which walks all rows in order.
fn naive(
    rows: &BTreeMap<Vec<u8>, ObjectRow>,
    prefix: &str,
    delimiter: Option<&str>,
    from: &[u8],
    tombstones: bool,
) -> Vec<ListEntry> {
    let mut out: Vec<ListEntry> = Vec::new();
    for (sort, row) in rows {
        if !row.is_current() || !row.key.starts_with(prefix) || **sort < *from {
            continue;
        }
        let rest = &row.key[prefix.len()..];
        let Some(end) = delimiter.and_then(|d| rest.find(d).map(|at| at + d.len())) else {
            out.push(ListEntry::Row(short(row)));
            continue;
        };
        let common = &row.key[..prefix.len() + end];
        if out.iter().any(|e| matches!(e, ListEntry::Prefix { prefix, .. } if prefix == common)) {
            continue;
        }
        if row.is_live() {
            out.push(ListEntry::Prefix { prefix: common.to_owned(), witness: short(row) });
        } else if tombstones {
            out.push(ListEntry::Row(short(row)));
        }
    }
    out
}

fn key() -> impl Strategy<Value = String> {
    let pieces = vec!["a", "b", "/", "//", "a/", "\0", "\u{1}", "😀", "é", "\u{7f}", "\u{10ffff}", "-"];
    proptest::collection::vec(proptest::sample::select(pieces), 1..6).prop_map(|p| p.concat())
}

fn slot() -> impl Strategy<Value = Slot> {
    let named = (0u64..3)
        .prop_map(|micros| Slot::Named { stamp: Stamp { micros, writer: 1 }, version: VersionId([3; 16]) });
    prop_oneof![3 => Just(Slot::Null), 1 => named]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn pages_equal_the_naive_model(
        rows in proptest::collection::vec((key(), slot(), prop::bool::weighted(0.7)), 0..40),
        prefix in prop_oneof![Just(String::new()), key(), Just("a".to_owned()), Just("a/".to_owned())],
        delimiter in proptest::option::of(prop_oneof![Just("/"), Just("a"), Just("\0"), Just("😀"), Just("//"), Just("/a")]),
        from in proptest::option::of((key(), any::<bool>())),
        limit in 1u32..6,
        tombstones in any::<bool>(),
    ) {
        let request = |from, limit| ListKeys { tombstones, ..request(&prefix, delimiter, from, limit) };
        let rows: Vec<_> = rows.iter().map(|(key, slot, live)| row(key, *slot, *live)).collect();
        let (tables, engine) = store(&rows);
        // Rows with the same key and stamp are merged, so build the model from the stored rows.
        let mut model = BTreeMap::new();
        for row in &rows {
            let merged: ObjectRow = tables.row(&engine, &row.partition_key(), &row.sort_key()).unwrap().unwrap();
            model.insert(row.sort_key(), merged);
        }
        let start = match &from {
            None => Vec::new(),
            Some((key, true)) => sort_key::encode(key.as_bytes()),
            Some((key, false)) => sort_key::after_prefix(&sort_key::prefix(key.as_bytes())).unwrap(),
        };
        let expected = naive(&model, &prefix, delimiter, &start, tombstones);
        let all = tables.list_keys(&engine, &request(start.clone(), 1000)).unwrap();
        prop_assert_eq!(&all.entries, &expected);
        prop_assert_eq!(all.next, None);

        let mut paged = Vec::new();
        let mut next = start;
        loop {
            let page = tables.list_keys(&engine, &request(next.clone(), limit)).unwrap();
            prop_assert!(page.entries.len() <= limit as usize);
            paged.extend(page.entries);
            let Some(ahead) = page.next else { break };
            prop_assert!(ahead.as_slice() > next.as_slice(), "a page always moves on");
            next = ahead.into_vec();
        }
        prop_assert_eq!(paged, expected);
    }

    #[test]
    fn ranges_page_through_in_both_directions(
        keys in proptest::collection::btree_set(key(), 0..30),
        limit in 1u32..6,
        bounds in (proptest::option::of(key()), proptest::option::of(key())),
    ) {
        let rows: Vec<_> = keys.iter().map(|k| row(k, Slot::Null, true)).collect();
        let (tables, engine) = store(&rows);
        let from = bounds.0.map_or_default(|k| sort_key::encode(k.as_bytes()));
        let to = bounds.1.map(|k| sort_key::encode(k.as_bytes()));
        let mut expected: Vec<_> = rows
            .iter()
            .filter(|r| r.sort_key() >= from && to.as_ref().is_none_or(|to| r.sort_key() < *to))
            .map(short)
            .collect();
        for direction in [Direction::Forward, Direction::Reverse] {
            let mut request = ReadRange {
                table: TableId::Object,
                partition_key: row("x", Slot::Null, true).partition_key(),
                from: from.clone(),
                to: to.clone().map(serde_bytes::ByteBuf::from),
                limit,
                omit: 0,
            };
            let mut seen = Vec::new();
            loop {
                let page = tables.range(&engine, &request, direction).unwrap();
                prop_assert!(page.rows.len() <= limit as usize);
                seen.extend(page.rows.into_iter().map(serde_bytes::ByteBuf::into_vec));
                match (page.next, direction) {
                    (None, _) => break,
                    (Some(next), Direction::Forward) => request.from = next.into_vec(),
                    (next, Direction::Reverse) => request.to = next,
                }
            }
            prop_assert_eq!(&seen, &expected);
            expected.reverse();
        }
    }
}

#[test]
fn a_folder_costs_one_row_however_many_it_holds() {
    let mut rows = Vec::new();
    for folder in 0..5 {
        rows.extend((0..500).map(|i| row(&format!("folder{folder}/{i:04}"), Slot::Null, true)));
    }
    rows.push(row("folder2", Slot::Null, true));
    let (tables, engine) = store(&rows);
    let view = Counting { view: Arc::new(engine), reads: &AtomicUsize::new(0) };
    let page = tables.list_keys(&view, &request("", Some("/"), Vec::new(), 100)).unwrap();
    assert_eq!((page.entries.len(), page.next), (6, None));
    assert_eq!(view.reads.load(Ordering::Relaxed), 2 * 6, "each row is a copy, so its promise is looked up");
}

#[test]
fn a_folder_of_tombstones_ends_the_page_early_and_is_left_out() {
    let mut rows: Vec<_> = (0..12_000).map(|i| row(&format!("dead/{i:05}"), Slot::Null, false)).collect();
    rows.push(row("live", Slot::Null, true));
    let (tables, engine) = store(&rows);
    let first = tables.list_keys(&engine, &request("", Some("/"), Vec::new(), 10)).unwrap();
    assert!(first.entries.is_empty());
    let next = first.next.unwrap().into_vec();
    let second = tables.list_keys(&engine, &request("", Some("/"), next, 10)).unwrap();
    assert_eq!((second.entries.len(), second.next), (1, None));
    assert_eq!(scan_all(&engine, Space::Table(TableId::Object)).len(), 12_001);
}
