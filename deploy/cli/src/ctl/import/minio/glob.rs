//! Matches, compares and intersects the wildcard patterns (`*` and `?`) that policies use for actions and resources.

use std::collections::BTreeSet;

/// Matches `prefix` against the start of `pattern`, and returns every possible unconsumed remainder of the pattern.
pub(super) fn remainders<'a>(pattern: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let mut states = BTreeSet::from([pattern]);
    for next in prefix.chars() {
        let mut following = BTreeSet::new();
        for state in states {
            if state.starts_with('*') {
                following.insert(state);
            }
            let mut rest = state.trim_start_matches('*').chars();
            if rest.next().is_some_and(|first| first == '?' || first == next) {
                following.insert(rest.as_str());
            }
        }
        states = following;
    }
    states
}

pub(super) fn matches(pattern: &str, text: &str) -> bool {
    remainders(pattern, text).iter().any(|rest| rest.is_empty() || is_everything(rest))
}

pub(super) fn is_everything(pattern: &str) -> bool {
    !pattern.is_empty() && pattern.chars().all(|c| c == '*')
}

/// The part before the first wildcard.
fn literal_prefix(pattern: &str) -> &str {
    pattern.split(['*', '?']).next().unwrap_or_default()
}

/// Whether `outer` certainly matches every text that `inner` matches.
pub(super) fn covers(outer: &str, inner: &str) -> bool {
    let prefix = literal_prefix(inner);
    outer == inner
        || remainders(outer, prefix).iter().any(|rest| is_everything(rest))
        || (prefix == inner && matches(outer, inner))
}

/// The intersection of two patterns.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Overlap<'a> {
    Empty,
    Pattern(&'a str),
    /// The patterns may overlap, but neither is known to contain the other.
    Unknown,
}

pub(super) fn overlap<'a>(a: &'a str, b: &'a str) -> Overlap<'a> {
    let excludes = |one: &str, other: &str| {
        let prefix = literal_prefix(other);
        prefix == other || remainders(one, prefix).is_empty()
    };
    if covers(a, b) {
        Overlap::Pattern(b)
    } else if covers(b, a) {
        Overlap::Pattern(a)
    } else if excludes(a, b) || excludes(b, a) {
        Overlap::Empty
    } else {
        Overlap::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_may_span_the_bucket_name() {
        assert_eq!(remainders("photos/kid/*", "photos/"), BTreeSet::from(["kid/*"]));
        assert_eq!(remainders("*/kid/*", "photos/"), BTreeSet::from(["*/kid/*", "kid/*"]));
        assert!(remainders("photos/*", "photos-old/").is_empty());
    }

    #[test]
    fn an_overlap_is_exact_or_unknown() {
        assert_eq!(overlap("a/*", "a/b/*"), Overlap::Pattern("a/b/*"));
        assert_eq!(overlap("a.jpg", "*.jpg"), Overlap::Pattern("a.jpg"));
        assert_eq!(overlap("a/*", "b/*"), Overlap::Empty);
        assert_eq!(overlap("a/*", "*.jpg"), Overlap::Unknown);
    }
}
