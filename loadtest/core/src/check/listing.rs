//! Checks a listing against the write history: it must contain exactly the existing keys, in order and with the right sizes.

use super::states_at;
use super::violation::{Fault, Violation};
use crate::history::{KeyHistory, State};
use std::collections::BTreeMap;
use std::time::Duration;

/// A listed key and its size in bytes.
pub type ListedSize = (String, u64);

/// Checks a listing, made between `start` and `end`, against the histories in `keys`. It must be in byte order. A key that changes during the listing
/// may be present or absent.
pub fn listing(
    keys: &BTreeMap<String, KeyHistory>,
    listed: &[ListedSize],
    start: Duration,
    end: Duration,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for pair in listed.windows(2) {
        if let [(before, _), (after, _)] = pair
            && before.as_bytes() >= after.as_bytes()
        {
            let what = Fault::Content(format!("listed after {before:?}: not in order, or twice"));
            violations.push(Violation { key: after.clone(), what });
        }
    }
    let sizes: BTreeMap<_, _> = listed.iter().map(|(key, size)| (key.as_str(), *size)).collect();
    for (key, size) in &sizes {
        if !keys.contains_key(*key) {
            let what = Fault::Listed { size: *size, allowed: vec![State::Absent] };
            violations.push(Violation { key: (*key).to_owned(), what });
        }
    }
    for (key, history) in keys {
        let allowed = states_at(history, start, end);
        let what = match sizes.get(key.as_str()) {
            Some(&size) => {
                let fits = |state: &State| matches!(state, State::Present { len, .. } if *len == size);
                (!allowed.iter().any(fits)).then_some(Fault::Listed { size, allowed })
            }
            None => (!allowed.contains(&State::Absent)).then_some(Fault::NotListed { allowed }),
        };
        violations.extend(what.map(|what| Violation { key: key.clone(), what }));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::super::testing::ms;
    use super::*;
    use crate::history::{History, Outcome};

    /// A history in which `a` exists with 5 bytes, `b` was deleted, and a write of 7 bytes to `c` has an unknown outcome.
    fn keys() -> BTreeMap<String, KeyHistory> {
        let history = History::new();
        let put = |key, len, outcome, at| {
            let state = State::Present { generation: history.generation(), len };
            let pending = history.begin(key, state, ms(at));
            history.end(pending, outcome, ms(at + 1));
        };
        put("a", 5, Outcome::Acked, 1);
        put("b", 6, Outcome::Acked, 1);
        let pending = history.begin("b", State::Absent, ms(3));
        history.end(pending, Outcome::Acked, ms(4));
        put("c", 7, Outcome::Unknown, 1);
        history.snapshot()
    }

    fn violating_keys(listed: &[(&str, u64)]) -> Vec<String> {
        let listed: Vec<_> = listed.iter().map(|(key, size)| ((*key).to_owned(), *size)).collect();
        listing(&keys(), &listed, ms(8), ms(9)).into_iter().map(|violation| violation.key).collect()
    }

    #[test]
    fn a_key_with_an_unknown_outcome_may_be_listed_or_not() {
        assert!(violating_keys(&[("a", 5)]).is_empty());
        assert!(violating_keys(&[("a", 5), ("c", 7)]).is_empty());
    }

    #[test]
    fn missing_deleted_foreign_and_resized_keys_are_found() {
        assert_eq!(violating_keys(&[]), ["a"]);
        assert_eq!(violating_keys(&[("a", 5), ("b", 6)]), ["b"]);
        assert_eq!(violating_keys(&[("a", 5), ("x", 1)]), ["x"]);
        assert_eq!(violating_keys(&[("a", 4)]), ["a"]);
    }

    #[test]
    fn disorder_and_repetition_are_found() {
        assert_eq!(violating_keys(&[("c", 7), ("a", 5)]), ["a"]);
        assert_eq!(violating_keys(&[("a", 5), ("a", 5)]), ["a"]);
    }
}
