//! Golden test helper that keeps the encodings of the node's local records stable. Each record type has a test that calls it.

use hayloft_common::codec::Format;
use hayloft_common::sample::Golden;

/// Compares a record's encodings with those that earlier releases wrote.
pub(crate) fn check<T: Format>() {
    let known = include_str!("../tests/golden/records.txt").lines();
    let known = known.filter(|line| line.split('\t').next() == Some(T::NAME)).collect::<Vec<_>>().join("\n");
    let mut golden = Golden::new(&known);
    golden.check_stored::<T>();
    let problems = golden.finish();
    assert!(problems.is_empty(), "{problems}");
}
