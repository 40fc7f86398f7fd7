//! Tests of dotted version vector sets against a model that records every write, and of tokens, markers and ranges.

use super::*;
use crate::limits::K2V_WRITERS;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// One operation on the replicas of an item. Each replica has its own writer ID.
#[derive(Clone, Debug)]
enum Step {
    /// A write at replica `at`, with the causality token of replica `read`, if any.
    Write { read: Option<usize>, at: usize, value: Option<u8> },
    /// Replica `to` merges the state of replica `from`.
    Replicate { from: usize, to: usize },
}

const REPLICAS: usize = 3;

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = (proptest::option::of(0..REPLICAS), 0..REPLICAS, proptest::option::of(0u8..3))
        .prop_map(|(read, at, value)| Step::Write { read, at, value });
    let replicate = (0..REPLICAS, 0..REPLICAS).prop_map(|(from, to)| Step::Replicate { from, to });
    proptest::collection::vec(prop_oneof![write, replicate], 0..24)
}

fn bytes(value: Option<u8>) -> Option<Bytes> {
    value.map(|v| Bytes::from(vec![v]))
}

type Dot = (WriterId, u64);

/// An explicit model of a replica: every dot that it has received, and those that were superseded.
#[derive(Clone, Default)]
struct Model {
    known: BTreeMap<Dot, Option<u8>>,
    superseded: BTreeSet<Dot>,
}

impl Model {
    fn visible(&self) -> BTreeMap<Dot, Option<u8>> {
        self.known.iter().filter(|(dot, _)| !self.superseded.contains(dot)).map(|(d, v)| (*d, *v)).collect()
    }
}

/// Applies the steps to both items and models, and returns each replica's final state.
fn run(steps: &[Step]) -> Vec<(Item, Model)> {
    let mut replicas = vec![(Item::new(), Model::default()); REPLICAS];
    for (now, step) in (1u64..).zip(steps) {
        match step {
            Step::Write { read, at, value } => {
                let (seen, dots) = match read {
                    Some(read) => {
                        let (item, model) = &replicas[*read];
                        let known = model.known.keys().chain(&model.superseded).copied();
                        (item.context(), known.collect::<BTreeSet<_>>())
                    }
                    None => (Context::new(), BTreeSet::new()),
                };
                let writer = WriterId(*at as u64 + 1);
                let (item, model) = &mut replicas[*at];
                assert!(item.insert(writer, now, &seen, bytes(*value)));
                model.superseded.extend(dots);
                model.known.insert((writer, now), *value);
            }
            Step::Replicate { from, to } => {
                let (item, model) = replicas[*from].clone();
                replicas[*to].0.merge(&item);
                replicas[*to].1.known.extend(model.known);
                replicas[*to].1.superseded.extend(model.superseded);
            }
        }
    }
    replicas
}

fn visible(item: &Item) -> BTreeMap<Dot, Option<u8>> {
    item.dots().map(|(writer, time, value)| ((writer, time), value.map(|v| v[0]))).collect()
}

fn merged(a: &Item, b: &Item) -> Item {
    let mut out = a.clone();
    out.merge(b);
    out
}

/// An arbitrary item, including states that no real history produces.
fn any_item() -> impl Strategy<Value = Item> {
    let write =
        (1u64..4, 1u64..9, proptest::collection::vec((1u64..4, 1u64..9), 0..3), any::<Option<bool>>());
    proptest::collection::vec(write, 0..6).prop_map(|writes| {
        let mut item = Item::new();
        for (writer, time, seen, value) in writes {
            let seen = seen.into_iter().map(|(writer, time)| (WriterId(writer), time)).collect();
            item.insert(WriterId(writer), time, &seen, bytes(value.map(u8::from)));
        }
        item
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn merge_is_associative_commutative_and_idempotent(a in any_item(), b in any_item(), c in any_item()) {
        prop_assert_eq!(merged(&a, &a), a.clone());
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert!(merged(&a, &b).is_valid());
    }

    #[test]
    fn a_write_supersedes_what_its_token_covers_and_nothing_else(steps in steps()) {
        let replicas = run(&steps);
        for (item, model) in &replicas {
            prop_assert_eq!(visible(item), model.visible());
        }
        let all = replicas.iter().fold(Item::new(), |all, (item, _)| merged(&all, item));
        let mut model = Model::default();
        for (_, other) in replicas {
            model.known.extend(other.known);
            model.superseded.extend(other.superseded);
        }
        prop_assert_eq!(visible(&all), model.visible());
    }

    #[test]
    fn equal_concurrent_values_are_shown_once(steps in steps()) {
        for (item, model) in run(&steps) {
            let shown: Vec<Option<u8>> = item.values().into_iter().map(|v| v.map(|v| v[0])).collect();
            let distinct: BTreeSet<Option<u8>> = model.visible().into_values().collect();
            prop_assert_eq!(shown.len(), distinct.len());
            prop_assert_eq!(shown.into_iter().collect::<BTreeSet<_>>(), distinct.clone());
            prop_assert_eq!(item.is_conflict(), distinct.len() > 1);
            prop_assert_eq!(item.is_tombstone(), distinct.iter().all(Option::is_none));
        }
    }

    #[test]
    fn item_is_newer_only_than_tokens_that_miss_a_value(steps in steps(), other in steps()) {
        for ((item, _), (older, _)) in run(&steps).into_iter().zip(run(&other)) {
            prop_assert!(!item.is_newer_than(&item.context()));
            prop_assert_eq!(item.is_newer_than(&Context::new()), !visible(&item).is_empty());
            let unseen = visible(&item).keys().any(|(writer, time)| older.context().get(*writer) < *time);
            prop_assert_eq!(item.is_newer_than(&older.context()), unseen);
        }
    }

    #[test]
    fn tokens_round_trip_and_bit_flips_are_detected(
        pairs in proptest::collection::btree_map(any::<u64>(), 1..=MAX_TIME, 0..6),
        at in any::<prop::sample::Index>(),
        bit in 0u32..8,
    ) {
        let context: Context = pairs.into_iter().map(|(writer, time)| (WriterId(writer), time)).collect();
        let token = context.to_token();
        prop_assert_eq!(Context::from_token(&token), Ok(context.clone()));
        use base64::Engine as _;
        let engine = base64::engine::general_purpose::URL_SAFE_NO_PAD;
        let mut raw = engine.decode(&token).unwrap();
        let at = at.index(raw.len());
        raw[at] ^= 1 << bit;
        prop_assert!(Context::from_token(&engine.encode(&raw)).is_err());
        prop_assert!(Context::from_token(&engine.encode(&raw[1..])).is_err());
    }

    #[test]
    fn ranges_match_the_api_specification(
        prefix in proptest::option::of("[ab]{0,2}"),
        start in proptest::option::of("[abc]{0,3}"),
        end in proptest::option::of("[abc]{0,3}"),
        reverse: bool,
        key in "[abc]{0,3}",
        next in "[abc]{0,3}",
    ) {
        let range = KeyRange::new(prefix.as_deref(), start.as_deref(), end.as_deref(), reverse);
        let Ok(range) = range else {
            let (start, end) = (start.unwrap(), end.unwrap());
            let crossed = if reverse { end > start } else { end < start };
            prop_assert!(crossed);
            return Ok(());
        };
        let is_from_start = |key: &str| start.as_deref().is_none_or(|s| if reverse { key <= s } else { key >= s });
        let before_end = end.as_deref().is_none_or(|e| if reverse { &*key > e } else { &*key < e });
        let expected = key.starts_with(prefix.as_deref().unwrap_or("")) && is_from_start(&key) && before_end;
        prop_assert_eq!(range.contains(key.as_bytes()), expected);
        let rest = range.resume_from(next.as_bytes());
        let is_from_next = if reverse { key <= next } else { key >= next };
        prop_assert_eq!(rest.contains(key.as_bytes()), expected && is_from_next);
        prop_assert!(range.includes(&rest));
    }
}

#[test]
fn token_encoding_is_stable() {
    let context: Context = [(WriterId(1), 2), (WriterId(0xff), 0x0102)].into_iter().collect();
    assert_eq!(context.to_token(), "AAAAAAAAAf4AAAAAAAAAAQAAAAAAAAACAAAAAAAAAP8AAAAAAAABAg");
    assert_eq!(Context::new().to_token(), "AAAAAAAAAAA");
    for (text, error) in [
        ("", TokenError::Length(0)),
        ("AAAAAAAAAA", TokenError::Length(7)),
        ("AAAAAAAAAAA=", TokenError::NotBase64),
        ("häh", TokenError::NotBase64),
        ("AAAAAAAAAAE", TokenError::Checksum),
    ] {
        assert_eq!(Context::from_token(text), Err(error), "{text}");
    }
    let too_far = Context([(WriterId(1), MAX_TIME + 1)].into());
    assert_eq!(Context::from_token(&too_far.to_token()), Err(TokenError::Content));
    let limit = crate::limits::MAX_K2V_WRITERS as u64;
    let context_with_writers = |count: u64| (0..count).map(|n| (WriterId(n), 1)).collect::<Context>();
    assert!(Context::from_token(&context_with_writers(limit).to_token()).is_ok());
    assert!(Context::from_token(&context_with_writers(limit + 1).to_token()).is_err());
}

#[test]
fn insert_rejects_dots_below_the_latest_known_time() {
    let mut item = Item::new();
    let w = WriterId(7);
    assert!(item.insert(w, 5, &Context::new(), None));
    assert!(!item.insert(w, 5, &Context::new(), None));
    assert!(!item.insert(w, 6, &[(w, 6)].into_iter().collect(), None));
    assert!(!item.insert(w, MAX_TIME + 1, &Context::new(), None));
    assert!(item.insert(w, MAX_TIME, &Context::new(), None));
    assert!(item.is_valid());
}

/// An item overwritten by each writer in turn, each having seen all earlier writes.
fn rewritten(by: std::ops::Range<u64>) -> Item {
    let mut item = Item::new();
    for n in by {
        let seen = item.context();
        // Writer IDs are random, so their order is unrelated to write order.
        let writer = WriterId(n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        assert!(item.insert(writer, n + 1, &seen, Some(n.to_string().into())));
        assert!(item.values().len() == 1 && item.writers().len() <= K2V_WRITERS && item.is_valid());
    }
    item
}

#[test]
fn item_evicts_old_writers_but_never_values() {
    let max_writers = K2V_WRITERS as u64;
    let item = rewritten(0..3 * max_writers);
    assert_eq!(item.writers().len(), K2V_WRITERS);
    assert!(
        item.writers().values().all(|state| state.latest() > 2 * max_writers),
        "the most recent writers are retained"
    );
    // Merging a replica that lags by less than the writer limit changes nothing, in either order.
    let lagging = rewritten(0..2 * max_writers + 1);
    for (a, b) in [(&item, &lagging), (&lagging, &item)] {
        let mut merged = a.clone();
        merged.merge(b);
        assert_eq!(merged, item);
    }
    // A replica that lags further resurrects its old value as a sibling of the new one. No data is lost.
    let mut merged = item.clone();
    merged.merge(&rewritten(0..1));
    assert_eq!(merged.values().len(), 2);
    assert!(merged.is_newer_than(&item.context()));
    // Values are never evicted, however many there are. A write that has seen them all resolves the conflict.
    let mut item = item;
    for n in 0..2 * max_writers {
        assert!(item.insert(WriterId(n), 1, &Context::new(), Some(n.to_string().into())));
    }
    assert_eq!(item.values().len() as u64, 2 * max_writers + 1);
    let seen = item.context();
    assert!(item.insert(WriterId(1), 9 * max_writers, &seen, None));
    assert_eq!((item.values().len(), item.writers().len()), (1, K2V_WRITERS));
}

fn marker() -> Marker {
    let mut marker =
        Marker::new(crate::hash::Hash::of(b"pk"), KeyRange::new(Some("a"), None, None, false).unwrap());
    marker.logs.insert(LogId(3), 9);
    marker.mark_seen(b"ab", [(WriterId(1), 2)].into_iter().collect());
    marker
}

#[test]
fn markers_round_trip_and_reject_other_ranges_and_corruption() {
    let marker = marker();
    let text = marker.to_text();
    assert_eq!(Marker::from_text(&text), Ok(marker.clone()));
    for at in 0..text.len() {
        let mut damaged = text.clone().into_bytes();
        damaged[at] = if damaged[at] == b'A' { b'B' } else { b'A' };
        let damaged = String::from_utf8(damaged).unwrap();
        // The last character has padding bits, which the decoder requires to be 0.
        assert_eq!(Marker::from_text(&damaged), Err(MarkerError::Damaged), "at {at}");
    }
    let placement_hash = crate::hash::Hash::of(b"pk");
    let range = |prefix, end| KeyRange::new(Some(prefix), None, end, false).unwrap();
    assert_eq!(marker.check(placement_hash, &range("ab", Some("abc"))), Ok(()));
    assert_eq!(marker.check(placement_hash, &range("", None)), Err(MarkerError::OtherRange));
    assert_eq!(marker.check(crate::hash::Hash::of(b"x"), &range("ab", None)), Err(MarkerError::OtherRange));
}

#[test]
fn a_marker_is_bounded_and_keeps_the_latest() {
    use crate::limits::{MAX_MARKER_BYTES, MAX_MARKER_SEEN};
    let mut marker = marker();
    for n in 0..2 * MAX_MARKER_SEEN as u64 {
        let mut key = crate::hash::Hash::of(&n.to_be_bytes()).0.to_vec();
        key.extend(crate::hash::Hash::of(&key).0);
        marker.mark_seen(
            &key,
            [(WriterId(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)), n + 1)].into_iter().collect(),
        );
    }
    assert_eq!(marker.seen.len(), MAX_MARKER_SEEN);
    let text = marker.to_text();
    assert!(text.len() <= MAX_MARKER_BYTES);
    let read = Marker::from_text(&text).unwrap();
    assert_eq!((read.logs, read.seen.last()), (marker.logs, marker.seen.last()));
}
