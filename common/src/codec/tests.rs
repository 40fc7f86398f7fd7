//! Compares the reader with plain `rmp-serde` on every type of serde's data model.

use super::{Reader, msgpack};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::Index;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Empty;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Wrapped(Option<Box<Shape>>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Fields {
    empty: Option<Empty>,
    pair: (bool, Option<u128>),
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Shape {
    Plain,
    Fields(Fields),
    Tuple(i64, String, ()),
    Named { first: Wrapped, rest: Option<Vec<Shape>> },
    Map(BTreeMap<u16, Shape>),
    Inside(Box<Shape>),
}

fn shapes() -> impl Strategy<Value = Shape> {
    let fields =
        |(has, pair, bytes): (bool, _, _)| Shape::Fields(Fields { empty: has.then_some(Empty), pair, bytes });
    let leaves = prop_oneof![
        Just(Shape::Plain),
        (any::<bool>(), any::<(bool, Option<u128>)>(), vec(any::<u8>(), 0..4)).prop_map(fields),
        any::<(i64, char)>().prop_map(|(number, letter)| Shape::Tuple(number, letter.into(), ())),
    ];
    // With 16 or more elements, msgpack encodes the length in separate bytes.
    leaves.prop_recursive(3, 200, 10, |inner| {
        prop_oneof![
            (prop::option::of(inner.clone()), prop::option::of(vec(inner.clone(), 0..20)))
                .prop_map(|(first, rest)| Shape::Named { first: Wrapped(first.map(Box::new)), rest }),
            btree_map(any::<u16>(), inner, 0..20).prop_map(Shape::Map),
        ]
    })
}

proptest! {
    #[test]
    fn values_round_trip_and_truncated_input_is_rejected(shape in shapes(), end in any::<Index>()) {
        let bytes = msgpack(&[], &shape);
        prop_assert_eq!(&Reader::strict(&bytes).read::<Shape>().unwrap(), &shape);
        prop_assert_eq!(&Reader::lenient(&bytes, &[]).read::<Shape>().unwrap(), &shape);
        prop_assert!(Reader::lenient(&bytes[..end.index(bytes.len())], &[]).read::<Shape>().is_err());
    }

    #[test]
    fn corrupt_input_is_rejected_or_decodes_as_in_rmp_serde(shape in shapes(), corruptions in vec(any::<(Index, u8)>(), 8)) {
        let encoded = msgpack(&[], &shape);
        for (at, byte) in corruptions {
            let mut bytes = encoded.clone();
            *at.get_mut(&mut bytes) = byte;
            if let Ok(read) = Reader::strict(&bytes).read::<Shape>() {
                prop_assert_eq!(read, rmp_serde::from_slice::<Shape>(&bytes).unwrap());
            }
        }
    }
}

#[test]
fn appended_fields_are_skipped_only_in_lenient_mode() {
    let bytes = msgpack(&[], &([1, 2], 3));
    assert_eq!(Reader::lenient(&bytes, &[]).read::<(Empty, u8)>().unwrap(), (Empty, 3));
    for reader in [Reader::strict(&bytes), Reader::lenient(&bytes, &["Empty"])] {
        assert!(reader.read::<(Empty, u8)>().unwrap_err().to_string().contains("more fields"));
    }
    let after_strict_type = msgpack(&[], &(Empty, 3, 4));
    assert_eq!(Reader::lenient(&after_strict_type, &["Empty"]).read::<(Empty, u8)>().unwrap(), (Empty, 3));
}

#[test]
fn excessive_lengths_and_depths_are_rejected() {
    let error_message = |bytes: &[u8]| Reader::strict(bytes).read::<Shape>().unwrap_err().to_string();
    assert_eq!(error_message(b"\x81\xa5Tuple\xdd\xff\xff\xff\xff"), "the declared length exceeds the input");
    assert_eq!(error_message(b"\x81\xa3Map\xdf\xff\xff\xff\xff"), "the declared length exceeds the input");
    assert_eq!(error_message(&b"\x81\xa6Inside".repeat(100_000)), "depth limit exceeded");
}
