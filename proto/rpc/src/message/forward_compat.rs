//! Forward compatibility: decodes messages of a later release by skipping the fields that it has appended to any struct.
//!
//! Structs are encoded as arrays of their fields. Serde fills in the fields that an older sender omits (`#[serde(default)]`), and this reader
//! drops the extra elements that a newer one sends.
//!
//! This is only for messages. A stored row that was decoded this way and written back would lose data, so rows have a format byte instead
//! ([`hayloft_common::codec`]). Layouts and staged changes are stored by their receiver, so they are decoded strictly even inside a message.

use hayloft_common::codec::Reader;

/// The types that the receiver stores, in which unknown fields are an error.
const STRICT_TYPES: [&str; 3] = ["ActiveLayout", "Layout", "StagedChanges"];

pub(super) fn reader(bytes: &[u8]) -> Reader<'_> {
    Reader::lenient(bytes, &STRICT_TYPES)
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
    struct Current<P> {
        parts: Vec<P>,
        kinds: Vec<Kind<P>>,
        last: (bool, P),
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Newer<P> {
        parts: Vec<P>,
        kinds: Vec<Kind<P>>,
        last: (bool, P),
        #[serde(default)]
        added_list: Vec<String>,
        #[serde(default)]
        added_option: Option<f64>,
    }

    fn current<P>(part: impl Fn(u8) -> P) -> Current<P> {
        let named = Kind::Named { part: part(4), count: Some(5) };
        let kinds = vec![Kind::Plain, Kind::One(part(3)), named, Kind::Plain];
        Current { parts: vec![part(1), part(2)], kinds, last: (true, part(6)) }
    }

    #[test]
    fn fields_appended_by_a_later_release_are_skipped_at_every_depth() {
        let Current { parts, kinds, last } = current(|n| NewerPart(n, "text".into(), Some(vec![n; 3])));
        let added_list = vec!["new".to_owned()];
        let sent = encode(&Newer { parts, kinds, last, added_list, added_option: Some(1.5) });
        assert_eq!(decode::<Current<Part>>("current", &sent).unwrap(), current(|n| Part(n, "text".into())));
    }

    #[test]
    fn unknown_fields_of_stored_types_are_rejected() {
        #[derive(Serialize)]
        struct LaterChanges(BTreeMap<u8, u8>, Lww<Option<u8>>, bool);
        let parameters = Lww::new(Stamp::default(), None);
        let sent = encode(&(LaterChanges(BTreeMap::new(), parameters, true), 7));
        let error = decode::<(StagedChanges, u8)>("changes", &sent).unwrap_err().to_string();
        assert!(error.contains("upgrade this program"), "{error}");
    }

    #[test]
    fn fields_that_an_earlier_release_leaves_out_have_their_defaults() {
        let sent = encode(&current(|n| n));
        let Current { parts, kinds, last } = current(|n| n);
        let read: Newer<u8> = decode("newer", &sent).unwrap();
        assert_eq!(read, Newer { parts, kinds, last, added_list: vec![], added_option: None });
    }
}
