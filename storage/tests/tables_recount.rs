//! A recount corrects wrong or corrupt fingerprints and counters, even if rows change before the correction is applied.

use crate::support::{Dump, dump_spaces, inline_object, row_bytes, scan_all, transact};
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode};
use hayloft_storage::meta::memory::{MemoryDisk, MemoryEngine};
use hayloft_storage::meta::{Batch, Engine, Space, View};
use hayloft_storage::tables::recount::{Correction, recount};
use hayloft_storage::tables::{Overlay, Tables};
use proptest::prelude::*;

const TABLES: fn() -> Tables = || Tables::new(0);

fn object(key: &str, micros: u64, size: u64) -> RowBytes {
    row_bytes(&inline_object(1, key, micros, size as usize, "e"))
}

fn apply(engine: &MemoryEngine, rows: &[RowBytes]) {
    transact(engine, |overlay| assert!(TABLES().apply(overlay, WriteMode::Merge, rows, 1).unwrap().kept));
}

fn correct(engine: &MemoryEngine, correction: &Correction) {
    transact(engine, |overlay| TABLES().correct(overlay, correction).unwrap());
}

fn sums(view: &dyn View) -> Dump {
    dump_spaces(view, [Space::Fingerprint, Space::Counters])
}

fn rows() -> impl Strategy<Value = Vec<RowBytes>> {
    let row = ("[a-f]{1,2}", 1u64..8, 0u64..50).prop_map(|(key, micros, size)| object(&key, micros, size));
    prop::collection::vec(row, 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Entries are replaced by those of other rows, or removed.
    #[test]
    fn a_correction_stays_valid_while_rows_change(
        (before, other, after) in (rows(), rows(), rows()),
        remove in any::<prop::sample::Index>(),
    ) {
        let engine = MemoryDisk::new().open().unwrap();
        apply(&engine, &before);
        prop_assert!(recount(&engine, 0).unwrap().is_empty(), "nothing is wrong");
        let other_engine = MemoryDisk::new().open().unwrap();
        apply(&other_engine, &other);
        let mut damage = Batch::new();
        for space in [Space::Fingerprint, Space::Counters] {
            for (key, value) in scan_all(&other_engine, space) {
                damage.put(space, key, value);
            }
        }
        let present: Vec<_> = sums(&engine).into_keys().filter(|(space, _)| *space == "fingerprint").collect();
        damage.delete(Space::Fingerprint, remove.get(&present).1.clone());
        engine.commit(damage, true).unwrap();

        let correction = recount(&engine, 0).unwrap();
        prop_assert!(!correction.is_empty());
        apply(&engine, &after);
        correct(&engine, &correction);
        let expected = MemoryDisk::new().open().unwrap();
        apply(&expected, &[before, after].concat());
        prop_assert_eq!(sums(&engine), sums(&expected));
        prop_assert!(recount(&engine, 0).unwrap().is_empty());
    }
}

#[test]
fn entries_that_cannot_be_read_are_replaced() {
    let engine = MemoryDisk::new().open().unwrap();
    let rows = [object("a", 1, 10), object("b", 1, 20)];
    apply(&engine, &rows);
    let expected = sums(&engine);
    let mut damage = Batch::new();
    for (space, key) in expected.keys() {
        let space = if *space == "counters" { Space::Counters } else { Space::Fingerprint };
        damage.put(space, key.clone(), "?");
    }
    engine.commit(damage, true).unwrap();
    let snapshot = engine.snapshot();
    let mut overlay = Overlay::new(&*snapshot);
    assert!(TABLES().apply(&mut overlay, WriteMode::Merge, &[object("a", 2, 5)], 1).is_err());
    let correction = recount(&engine, 0).unwrap();
    assert_eq!(correction.len(), expected.len());
    correct(&engine, &correction);
    assert_eq!(sums(&engine), expected);
}
