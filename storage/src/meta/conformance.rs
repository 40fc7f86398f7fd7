//! The conformance test suite that every metadata engine must pass.

use super::{Batch, Direction, Engine, KeyRange, MAX_KEY, MetaError, Space, Step, View};
use hayloft_common::schema::TableId;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Reopens the same directory on each call.
pub(super) type Reopen = Box<dyn Fn() -> Box<dyn Engine>>;

/// Runs the suite; `fresh` makes an empty directory each time.
pub(super) fn run(fresh: impl Fn() -> Reopen) {
    batches_span_keyspaces_and_survive_reopening(&fresh());
    snapshots_ignore_later_writes(&*fresh()());
    a_full_scan_ignores_later_writes_and_compactions(&*fresh()());
    scans_stop_and_seek(&*fresh()());
    large_values_survive_reopening(&fresh());
    oversized_keys_are_refused_by_every_call(&*fresh()());
    random_batches_and_scans_equal_a_plain_map(&*fresh()());
    no_snapshot_shows_half_a_batch(&*fresh()());
}

const OBJECT: Space = Space::Table(TableId::Object);

fn keys(view: &dyn View, range: &KeyRange) -> Vec<Vec<u8>> {
    let mut out = Vec::new();
    view.for_each(OBJECT, range, &mut |key, _| out.push(key.to_vec())).unwrap();
    out
}

fn batches_span_keyspaces_and_survive_reopening(open: &Reopen) {
    let engine = open();
    let mut batch = Batch::new();
    batch.put(OBJECT, "k", "1");
    batch.put(Space::Detail, "k", "2");
    engine.commit(batch, true).unwrap();
    let mut batch = Batch::new();
    batch.put(Space::Queue, "q", "");
    batch.delete(OBJECT, "k");
    batch.delete(OBJECT, "never there");
    engine.commit(batch, false).unwrap();
    engine.commit(Batch::new(), true).unwrap();
    engine.sync().unwrap();
    let check = |engine: &dyn Engine| {
        assert_eq!(engine.get(OBJECT, b"k").unwrap(), None);
        assert_eq!(engine.get(Space::Detail, b"k").unwrap().as_deref(), Some(&b"2"[..]));
        assert_eq!(engine.get(Space::Queue, b"q").unwrap().as_deref(), Some(&b""[..]));
        assert!(!engine.is_poisoned());
        assert_eq!(engine.stats().spaces.len(), Space::COUNT);
    };
    check(&*engine);
    drop(engine);
    check(&*open());
}

fn oversized_keys_are_refused_by_every_call(engine: &dyn Engine) {
    let (longest, oversized) = (vec![b'k'; MAX_KEY], vec![b'k'; MAX_KEY + 1]);
    let refusal = Err(MetaError::KeyTooLong { len: MAX_KEY + 1 });
    for mut batch in
        [Batch::of_put(OBJECT, oversized.clone(), "v"), Batch::of_delete(OBJECT, oversized.clone())]
    {
        batch.put(OBJECT, "beside it", "v");
        assert_eq!(engine.commit(batch, true), refusal);
    }
    engine.commit(Batch::of_put(OBJECT, longest.clone(), "v"), true).unwrap();
    for view in [engine as &dyn View, &*engine.snapshot()] {
        assert_eq!(keys(view, &KeyRange::all()), std::slice::from_ref(&longest));
        assert_eq!(view.get(OBJECT, &oversized).map(drop), refusal);
        for direction in [Direction::Forward, Direction::Reverse] {
            for range in
                [KeyRange::prefix(&oversized), KeyRange::new("a", oversized.clone()), KeyRange::all()]
            {
                let seek = &mut |_: &_, _: &_| Step::Seek(oversized.clone());
                assert_eq!(view.scan(OBJECT, &range, direction, seek), refusal);
            }
        }
    }
}

fn snapshots_ignore_later_writes(engine: &dyn Engine) {
    engine.commit(Batch::of_put(OBJECT, "a", "old"), false).unwrap();
    let before = engine.snapshot();
    let mut batch = Batch::new();
    batch.put(OBJECT, "a", "new");
    batch.put(OBJECT, "b", "new");
    engine.commit(batch, true).unwrap();
    assert_eq!(before.get(OBJECT, b"a").unwrap().as_deref(), Some(&b"old"[..]));
    assert_eq!(keys(&*before, &KeyRange::all()).len(), 1);
    assert_eq!(engine.get(OBJECT, b"a").unwrap().as_deref(), Some(&b"new"[..]));
}

fn a_full_scan_ignores_later_writes_and_compactions(engine: &dyn Engine) {
    const SPACES: [Space; 2] = [OBJECT, Space::Detail];
    // Values of this size are stored in blob files.
    let write = |keys: std::ops::Range<u8>, byte: u8| {
        for (space, key) in keys.flat_map(|key| SPACES.map(|space| (space, key))) {
            engine.commit(Batch::of_put(space, vec![key], vec![byte; 3000]), false).unwrap();
        }
    };
    let compact = || SPACES.into_iter().for_each(|space| engine.compact(space).unwrap());
    write(1..4, 0);
    compact();
    write(4..6, 0);
    let scan = engine.snapshot().full_scan();
    for byte in 1..3 {
        write(1..9, byte);
        engine.commit(Batch::of_delete(OBJECT, vec![2]), false).unwrap();
        compact();
    }
    for (space, entries) in scan {
        let keys = (1..6).filter(|_| SPACES.contains(&space));
        assert!(entries.eq(keys.map(|key| Ok((vec![key].into(), vec![0; 3000].into())))), "{space:?}");
    }
}

/// Checks that snapshots never see a partial batch, even during memtable flushes.
fn no_snapshot_shows_half_a_batch(engine: &dyn Engine) {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut snapshots = 0u64;
            while !done.load(Ordering::Relaxed) {
                let view = engine.snapshot();
                let value = |space| view.get(space, b"n").unwrap();
                let first = value(OBJECT);
                // Let a batch commit between the two reads.
                std::thread::sleep(Duration::from_micros(300 * (snapshots % 8)));
                assert_eq!(first, value(Space::Detail), "after {snapshots} snapshots");
                snapshots += 1;
            }
            snapshots
        });
        for n in 0..300u32 {
            let mut batch = Batch::new();
            batch.put(OBJECT, "n", n.to_be_bytes().to_vec());
            for space in Space::ALL.into_iter().filter(|space| *space > OBJECT) {
                batch.put(space, "filler", vec![0; 40_000]);
            }
            batch.put(Space::Detail, "n", n.to_be_bytes().to_vec());
            engine.commit(batch, true).unwrap();
            // The engine needs a gap between commits to start a flush.
            std::thread::sleep(Duration::from_micros(300));
        }
        done.store(true, Ordering::Relaxed);
        assert!(reader.join().unwrap() > 0);
    });
}

fn scans_stop_and_seek(engine: &dyn Engine) {
    let mut batch = Batch::new();
    for i in 0..100u8 {
        batch.put(OBJECT, vec![1, i], vec![i]);
    }
    engine.commit(batch, false).unwrap();
    let mut seen = Vec::new();
    let mut visit = |key: &bytes::Bytes, _: &bytes::Bytes| {
        seen.push(key[1]);
        match key[1] {
            2 => Step::Seek(vec![1, 4]),
            4 => Step::Seek(vec![1, 60]),
            60 => Step::Seek(vec![1, 3]),
            62 => Step::Stop,
            _ => Step::Next,
        }
    };
    engine.scan(OBJECT, &KeyRange::prefix(&[1]), Direction::Forward, &mut visit).unwrap();
    assert_eq!(seen, [0, 1, 2, 4, 60, 61, 62]);
    let mut seen = Vec::new();
    let mut visit = |key: &bytes::Bytes, _: &bytes::Bytes| {
        seen.push(key[1]);
        match key[1] {
            18 => Step::Seek(vec![1, 17]),
            16 => Step::Seek(vec![1, 3]),
            2 => Step::Seek(vec![1, 90]),
            _ => Step::Next,
        }
    };
    engine.scan(OBJECT, &KeyRange::new([1], [1, 20]), Direction::Reverse, &mut visit).unwrap();
    assert_eq!(seen, [19, 18, 16, 2, 1, 0]);
    let none = keys(engine, &KeyRange::new([9], [2]));
    assert!(none.is_empty());
}

fn large_values_survive_reopening(open: &Reopen) {
    let engine = open();
    for i in 0..20u8 {
        engine.commit(Batch::of_put(Space::Detail, vec![i % 10], vec![i; 300_000]), i == 19).unwrap();
    }
    drop(engine);
    let engine = open();
    for i in 10..20u8 {
        assert_eq!(engine.get(Space::Detail, &[i % 10]).unwrap(), Some(vec![i; 300_000].into()));
    }
}

fn random_batches_and_scans_equal_a_plain_map(engine: &dyn Engine) {
    let key = proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(7), Just(0xff)], 1..5);
    let op = (key.clone(), proptest::option::of(any::<u8>()));
    let batches = proptest::collection::vec(proptest::collection::vec(op, 1..8), 1..12);
    let scans = proptest::collection::vec((key.clone(), key.clone(), key, any::<bool>()), 4);
    let mut runner = TestRunner::new(Config::with_cases(40));
    runner
        .run(&(batches, scans), |(batches, scans)| {
            // Opening is slow on a real disk: each case empties the engine instead.
            engine.commit(Batch::of_deletes(OBJECT, keys(engine, &KeyRange::all())), false).unwrap();
            let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            for ops in batches {
                let mut batch = Batch::new();
                for (key, value) in ops {
                    if let Some(v) = value {
                        batch.put(OBJECT, key.clone(), vec![v]);
                        model.insert(key, vec![v]);
                    } else {
                        batch.delete(OBJECT, key.clone());
                        model.remove(&key);
                    }
                }
                engine.commit(batch, false).unwrap();
            }
            for (from, to, target, forward) in scans {
                check_scan(engine, &model, &KeyRange::new(from, to), &target, forward);
            }
            Ok(())
        })
        .unwrap();
}

/// Scans with a seek at the second entry and compares the result with `model`.
fn check_scan(
    engine: &dyn Engine,
    model: &BTreeMap<Vec<u8>, Vec<u8>>,
    range: &KeyRange,
    target: &[u8],
    forward: bool,
) {
    let mut expected: Vec<_> = model.keys().filter(|k| range.contains(k)).cloned().collect();
    let direction = if forward { Direction::Forward } else { Direction::Reverse };
    if !forward {
        expected.reverse();
    }
    let mut position = 0;
    expected.retain(|key| {
        position += 1;
        position <= 2 || if forward { **key >= *target } else { **key < *target }
    });
    let mut seen = Vec::new();
    engine
        .scan(OBJECT, range, direction, &mut |key, value| {
            assert_eq!(model.get(&key[..]).map(Vec::as_slice), Some(&value[..]));
            seen.push(key.to_vec());
            if seen.len() == 2 { Step::Seek(target.to_vec()) } else { Step::Next }
        })
        .unwrap();
    assert_eq!(seen, expected);
}
