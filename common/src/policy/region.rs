//! Splits a bucket's key space into *regions*: sets of object keys that a policy treats differently (unrelated to S3 regions).
//! Evaluating the policy on one sample key per region shows a caller's effective access.

use super::condition::Condition;
use super::document::{Effect, Policy};
use super::evaluation::Evaluation;
use super::pattern::{Pattern, WILDCARD_SAMPLE};
use super::{PolicyQuery, actions};

/// Object keys, or prefixes of listings, that match one pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    /// With `*` and `?` as wildcards.
    pub pattern: String,
    /// A key that matches this pattern and as few others as possible. `None` for a request without an object key or listing prefix.
    pub sample: Option<String>,
    /// Whether the policy mentions this pattern in order to exclude it from access.
    pub is_excluded: bool,
}

impl Region {
    /// All objects that no other region covers.
    pub fn everything(action: &str) -> Self {
        let has_object = !is_listing(action) && !action.starts_with(actions::K2V);
        let sample = has_object.then(|| WILDCARD_SAMPLE.to_string());
        Self { pattern: "*".to_owned(), sample, is_excluded: false }
    }

    /// A conservative overlap test: returns false only if no key can be in both regions.
    pub fn may_overlap(&self, other: &Self) -> bool {
        let (a, b) = (self.literal_start(), other.literal_start());
        a.starts_with(b) || b.starts_with(a)
    }

    /// Whether the other region's sample is in this one. Returns false once the evaluation budget is exhausted.
    pub fn contains(&self, other: &Self, request: &Evaluation<'_>) -> bool {
        let matches = |sample: &String| Pattern::plain(&self.pattern).matches(sample, request);
        self.pattern == "*" || other.sample.as_ref().is_some_and(matches)
    }

    fn literal_start(&self) -> &str {
        self.pattern.split(['*', '?']).next().unwrap_or_default()
    }
}

/// Whether an action is limited by `s3:prefix` rather than by its resource.
pub fn is_listing(action: &str) -> bool {
    action.starts_with("s3:ListBucket")
}

impl Policy {
    /// Up to `limit` regions from the statements that apply to this caller and action, excluding [`Region::everything`].
    pub fn regions(&self, query: &PolicyQuery<'_>, request: &Evaluation<'_>, limit: usize) -> Vec<Region> {
        if query.action.starts_with(actions::K2V) {
            return Vec::new();
        }
        // `required` holds negated `Deny` patterns. Keys outside them are denied, so access is possible only where they overlap `allowed`.
        let (mut allowed, mut required, mut excluded) = (Vec::new(), Vec::new(), Vec::new());
        for statement in self.statements.iter().filter(|statement| self.applies_to(statement, query)) {
            let mut add = |pattern: Option<Pattern>, is_negated: bool| match (statement.effect, is_negated) {
                (Effect::Allow, false) => allowed.extend(pattern),
                (Effect::Deny, true) => required.extend(pattern),
                _ => excluded.extend(pattern),
            };
            if is_listing(query.action) {
                for (patterns, is_negated) in statement.conditions.iter().filter_map(Condition::prefixes) {
                    for pattern in patterns {
                        add(pattern.with_values(request), is_negated);
                    }
                    // Add a catch-all region for the prefixes that no pattern matches.
                    add(Some(Pattern::plain("?*")), statement.effect == Effect::Deny);
                }
            } else {
                for pattern in &statement.resources.patterns {
                    let pattern = pattern.with_values(request).and_then(|all| all.below(self.bucket()));
                    add(pattern, statement.resources.negated);
                }
            }
        }
        let pairs = allowed.iter().flat_map(|a| required.iter().chain(&excluded).map(move |b| (a, b)));
        let overlaps = pairs.flat_map(|(a, b)| [a.narrowed(b), b.narrowed(a)]).flatten();
        let exclusions = excluded.iter().map(|pattern| (pattern.clone(), true));
        let others = allowed.iter().chain(&required).cloned().chain(overlaps).map(|pattern| (pattern, false));
        let mut regions: Vec<Region> = Vec::new();
        for (pattern, is_excluded) in exclusions.chain(others) {
            let (pattern, sample) = pattern.text_and_sample();
            if regions.len() == limit {
                break;
            }
            if pattern != "*" && regions.iter().all(|known| known.pattern != pattern) {
                regions.push(Region { pattern, sample: Some(sample), is_excluded });
            }
        }
        regions
    }
}
