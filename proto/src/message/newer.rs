//! Reads messages of a later release: of every struct, the fields that were appended since are passed over.
//!
//! Structs travel as arrays of their fields. Serde fills in what an older sender leaves out (`#[serde(default)]`); of an array
//! that is longer than the struct is here, the rest is dropped.
//!
//! Only for messages. A stored row that was read so and written back would lose what it carries; those have their
//! format byte ([`hayloft_common::codec`]). Layouts and changes to them travel as they are, and are stored by who gets them:
//! of these nothing is passed over.

use hayloft_common::codec::Reader;

/// What is stored as it was read.
const KEPT: [&str; 3] = ["ActiveLayout", "Layout", "StagedChanges"];

pub(super) fn reader(bytes: &[u8]) -> Reader<'_> {
    Reader::lenient(bytes, &KEPT)
}

#[cfg(test)]
mod tests {
    use crate::message::{decode, encode};
    use hayloft_common::crdt::Lww;
    use hayloft_common::layout::StagedChanges;
    use hayloft_common::stamp::Stamp;
    use serde::{Deserialize, Serialize};
    use std::collections::BTreeMap;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Part(u8, String);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewerPart(u8, String, Option<Vec<u8>>);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Kind<P> {
        Plain,
        One(P),
        Named { part: P, count: Option<u64> },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Today<P> {
        parts: Vec<P>,
        kinds: Vec<Kind<P>>,
        last: (bool, P),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Tomorrow<P> {
        parts: Vec<P>,
        kinds: Vec<Kind<P>>,
        last: (bool, P),
        #[serde(default)]
        more: Vec<String>,
        #[serde(default)]
        still_more: Option<f64>,
    }

    fn today<P>(part: impl Fn(u8) -> P) -> Today<P> {
        let named = Kind::Named { part: part(4), count: Some(5) };
        let kinds = vec![Kind::Plain, Kind::One(part(3)), named, Kind::Plain];
        Today { parts: vec![part(1), part(2)], kinds, last: (true, part(6)) }
    }

    #[test]
    fn fields_appended_by_a_later_release_are_passed_over_at_every_depth() {
        let Today { parts, kinds, last } = today(|n| NewerPart(n, "text".into(), Some(vec![n; 3])));
        let more = vec!["new".to_owned()];
        let sent = encode(&Tomorrow { parts, kinds, last, more, still_more: Some(1.5) });
        assert_eq!(decode::<Today<Part>>("today", &sent).unwrap(), today(|n| Part(n, "text".into())));
    }

    #[test]
    fn of_what_is_stored_as_it_came_nothing_is_passed_over() {
        #[derive(Serialize)]
        struct LaterChanges(BTreeMap<u8, u8>, Lww<Option<u8>>, bool);
        let parameters = Lww::new(Stamp::default(), None);
        let sent = encode(&(LaterChanges(BTreeMap::new(), parameters, true), 7));
        let error = decode::<(StagedChanges, u8)>("changes", &sent).unwrap_err().to_string();
        assert!(error.contains("upgrade this program"), "{error}");
    }

    #[test]
    fn fields_that_an_earlier_release_leaves_out_have_their_defaults() {
        let sent = encode(&today(|n| n));
        let Today { parts, kinds, last } = today(|n| n);
        let read: Tomorrow<u8> = decode("tomorrow", &sent).unwrap();
        assert_eq!(read, Tomorrow { parts, kinds, last, more: vec![], still_more: None });
    }
}
