//! Parses and evaluates the `Condition` element of a policy statement. Each condition has an operator, a condition key and a list of values.

use super::PolicyError;
use super::condition_key::ConditionKey;
use super::evaluation::Evaluation;
use super::pattern::Pattern;
use crate::network::Network;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use std::cmp::Ordering;

/// Whether any or all values of a multi-valued key must match.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Quantifier {
    Any,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Relation {
    Equal,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

impl Relation {
    fn holds<T: PartialOrd>(self, actual: &T, expected: &T) -> bool {
        let Some(order) = actual.partial_cmp(expected) else { return false };
        match self {
            Self::Equal => order == Ordering::Equal,
            Self::Less => order == Ordering::Less,
            Self::AtMost => order != Ordering::Greater,
            Self::Greater => order == Ordering::Greater,
            Self::AtLeast => order != Ordering::Less,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Comparison {
    Text {
        expected: Vec<Pattern>,
        ignore_case: bool,
    },
    Number(Relation, Vec<f64>),
    /// In milliseconds since the epoch.
    Date(Relation, Vec<i64>),
    Bool(Vec<bool>),
    Address(Vec<Network>),
    /// `true` matches a request that lacks the key, and `false` one that has it.
    Missing(Vec<bool>),
}

/// One operator and key of a `Condition` element, with its values.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Condition {
    condition_key: ConditionKey,
    test: Comparison,
    /// `Not…`: none of the values may match.
    negated: bool,
    /// `ForAnyValue:` and `ForAllValues:`.
    quantifier: Option<Quantifier>,
    /// Set by the `IfExists` suffix: the condition also holds for requests that lack the key.
    if_exists: bool,
}

impl Condition {
    pub(super) fn parse(
        at: &str,
        operator: &str,
        key: &str,
        values: Vec<String>,
    ) -> Result<Self, PolicyError> {
        let unknown = || PolicyError::new(at, format!("unknown operator `{operator}`"));
        let (quantifier, name) = match operator.split_once(':') {
            None => (None, operator),
            Some(("ForAnyValue", name)) => (Some(Quantifier::Any), name),
            Some(("ForAllValues", name)) => (Some(Quantifier::All), name),
            Some(_) => return Err(unknown()),
        };
        let (name, if_exists) = name.strip_suffix("IfExists").map_or((name, false), |name| (name, true));
        let path = format!("{at}.{operator}.{key}");
        let condition_key = ConditionKey::find(key)
            .ok_or_else(|| PolicyError::new(&path, "this condition key is not supported"))?;
        if values.is_empty() {
            return Err(PolicyError::new(&path, "at least one value is required"));
        }
        let (test, negated) = parse_operator(name, &values)
            .ok_or_else(unknown)?
            .map_err(|(value, expected)| PolicyError::new(&path, format!("`{value}` is not {expected}")))?;
        if matches!(test, Comparison::Missing(_)) && (if_exists || quantifier.is_some()) {
            return Err(unknown());
        }
        Ok(Self { condition_key, test, negated, quantifier, if_exists })
    }

    /// Whether the request satisfies the condition.
    pub(super) fn holds(&self, request: &Evaluation<'_>) -> bool {
        let actual = request.values(&self.condition_key);
        if let Comparison::Missing(values) = &self.test {
            return values.contains(&actual.is_empty());
        }
        if actual.is_empty() {
            return self.if_exists
                || self.quantifier == Some(Quantifier::All)
                || (self.negated && self.quantifier.is_none());
        }
        let mut actual = actual.iter().map(|value| self.test.is_met(value, request) != self.negated);
        // Without a set operator, a negated condition requires that no value matches.
        let quantifier =
            self.quantifier.unwrap_or(if self.negated { Quantifier::All } else { Quantifier::Any });
        match quantifier {
            Quantifier::Any => actual.any(|met| met),
            Quantifier::All => actual.all(|met| met),
        }
    }

    fn patterns(&self) -> &[Pattern] {
        if let Comparison::Text { expected, .. } = &self.test { expected } else { &[] }
    }

    pub(super) fn key(&self) -> &ConditionKey {
        &self.condition_key
    }

    /// The key that the condition tests, and the keys that variables in its values refer to.
    pub(super) fn condition_keys(&self) -> impl Iterator<Item = &ConditionKey> {
        std::iter::once(&self.condition_key).chain(self.patterns().iter().flat_map(Pattern::variables))
    }

    /// For a condition on `s3:prefix`, returns its patterns and whether it is negated.
    pub(super) fn prefixes(&self) -> Option<(&[Pattern], bool)> {
        (self.condition_key == ConditionKey::Prefix).then(|| (self.patterns(), self.negated))
    }

    /// Whether the condition tests an existing object's tags.
    pub(super) fn needs_object_tags(&self) -> bool {
        matches!(self.condition_key, ConditionKey::ExistingObjectTag(_))
    }

    /// Whether the condition restricts access to specific callers, so that S3 would not consider the statement public.
    pub(super) fn restricts_callers(&self) -> bool {
        if self.negated || self.if_exists || self.quantifier == Some(Quantifier::All) {
            return false;
        }
        match (&self.condition_key, &self.test) {
            (ConditionKey::SourceIp, Comparison::Address(networks)) => {
                !networks.iter().any(|network| network.is_public())
            }
            // Anonymous callers also have a value for this key, so only an exact match on the account excludes them.
            (ConditionKey::PrincipalAccount, Comparison::Text { expected, .. }) => {
                expected.iter().all(|pattern| *pattern == Pattern::exact(super::ACCOUNT))
            }
            (
                ConditionKey::UserId | ConditionKey::Username | ConditionKey::PrincipalArn,
                Comparison::Text { expected, .. },
            ) => !expected.iter().any(Pattern::is_everything),
            _ => false,
        }
    }
}

/// Parses an operator into its test and whether it is negated. The error holds the invalid value and what was expected. Returns `None` for an unknown
/// operator.
fn parse_operator(name: &str, values: &[String]) -> Option<Result<(Comparison, bool), (String, String)>> {
    fn all<T>(
        values: &[String],
        expected: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, (String, String)> {
        let read = |value: &String| read(value.trim()).ok_or_else(|| (value.clone(), expected.to_owned()));
        values.iter().map(read).collect()
    }
    let text = |wildcards, ignore_case| {
        let read = |value: &String| {
            Pattern::parse(value, wildcards).map_err(|why| (value.clone(), format!("valid: {why}")))
        };
        let expected = values.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        Ok(Comparison::Text { expected, ignore_case })
    };
    let address = || all(values, "an IP address or CIDR range", Network::parse).map(Comparison::Address);
    let bools = || all(values, "`true` or `false`", |value| value.to_ascii_lowercase().parse().ok());
    let number = |relation| {
        let read = |value: &str| value.parse::<f64>().ok().filter(|number| number.is_finite());
        all(values, "a number", read).map(|numbers| Comparison::Number(relation, numbers))
    };
    let date = |relation| all(values, "a date", parse_date).map(|dates| Comparison::Date(relation, dates));
    let test = match name {
        "StringEquals" | "StringNotEquals" => text(false, false),
        "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => text(false, true),
        "StringLike" | "StringNotLike" | "ArnEquals" | "ArnLike" | "ArnNotEquals" | "ArnNotLike" => {
            text(true, false)
        }
        "NumericEquals" | "NumericNotEquals" => number(Relation::Equal),
        "NumericLessThan" => number(Relation::Less),
        "NumericLessThanEquals" => number(Relation::AtMost),
        "NumericGreaterThan" => number(Relation::Greater),
        "NumericGreaterThanEquals" => number(Relation::AtLeast),
        "DateEquals" | "DateNotEquals" => date(Relation::Equal),
        "DateLessThan" => date(Relation::Less),
        "DateLessThanEquals" => date(Relation::AtMost),
        "DateGreaterThan" => date(Relation::Greater),
        "DateGreaterThanEquals" => date(Relation::AtLeast),
        "Bool" => bools().map(Comparison::Bool),
        "IpAddress" | "NotIpAddress" => address(),
        "Null" => bools().map(Comparison::Missing),
        _ => return None,
    };
    Some(test.map(|test| (test, name.contains("Not"))))
}

/// Parses a date, a date and time, or epoch seconds into milliseconds since the epoch.
fn parse_date(text: &str) -> Option<i64> {
    if let Ok(seconds) = text.parse::<i64>() {
        return seconds.checked_mul(1000);
    }
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Some(timestamp.as_millisecond());
    }
    let day: Date = text.parse().ok()?;
    Some(day.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp().as_millisecond())
}

impl Comparison {
    fn is_met(&self, actual: &str, request: &Evaluation<'_>) -> bool {
        match self {
            Self::Text { expected, ignore_case: false } => {
                expected.iter().any(|expected| expected.matches(actual, request))
            }
            Self::Text { expected, ignore_case: true } => {
                expected.iter().any(|expected| expected.matches_ignore_case(actual, request))
            }
            Self::Number(relation, expected) => actual
                .parse()
                .is_ok_and(|actual: f64| expected.iter().any(|expected| relation.holds(&actual, expected))),
            Self::Date(relation, expected) => parse_date(actual)
                .is_some_and(|actual| expected.iter().any(|expected| relation.holds(&actual, expected))),
            Self::Bool(expected) => actual.parse().is_ok_and(|actual: bool| expected.contains(&actual)),
            Self::Address(networks) => {
                actual.parse().is_ok_and(|actual| networks.iter().any(|network| network.has(actual)))
            }
            Self::Missing(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{MAX_STEPS, PolicyContext};

    /// A request with some values for every key.
    struct FixedValues(&'static [&'static str]);

    impl PolicyContext for FixedValues {
        fn values(&self, _: &ConditionKey) -> Vec<String> {
            self.0.iter().map(ToString::to_string).collect()
        }
    }

    fn holds(operator: &str, expected: &[&str], actual: &'static [&'static str]) -> bool {
        let values = expected.iter().map(ToString::to_string).collect();
        Condition::parse("C", operator, "s3:RequestObjectTagKeys", values)
            .unwrap()
            .holds(&Evaluation::new(&FixedValues(actual), MAX_STEPS))
    }

    #[test]
    fn operators() {
        for (operator, expected, met, not_met) in [
            ("StringEquals", &["a", "b"][..], "b", "c"),
            ("StringEquals", &["a*"], "a*", "ab"),
            ("StringNotEquals", &["a", "b"], "c", "b"),
            ("StringEqualsIgnoreCase", &["Ä"], "ä", "a"),
            ("StringLike", &["a*", "b"], "ab", "ba"),
            ("StringNotLike", &["a*", "b"], "ba", "ab"),
            ("NumericEquals", &["10"], "10.0", "11"),
            ("NumericLessThanEquals", &["10"], "10", "11"),
            ("NumericGreaterThan", &["10"], "11", "10"),
            ("NumericLessThan", &["10"], "9", "many"),
            ("DateGreaterThan", &["2026-12-18T10:00:00Z"], "2026-12-18T10:00:01Z", "2026-12-18T10:00:00Z"),
            ("DateLessThan", &["2026-12-18"], "2026-12-17T23:59:59Z", "2026-12-18T00:00:00Z"),
            ("DateEquals", &["1"], "1970-01-01T00:00:01Z", "1970-01-01T00:00:02Z"),
            ("Bool", &["False"], "false", "true"),
            ("IpAddress", &["192.0.2.0/24"], "192.0.2.9", "192.0.3.1"),
            ("IpAddress", &["192.0.2.0/24"], "::ffff:192.0.2.9", "::1"),
            ("IpAddress", &["2001:db8::/32", "10.0.0.1"], "2001:db8::1", "10.0.0.2"),
            ("NotIpAddress", &["0.0.0.0/0"], "::1", "10.0.0.2"),
        ] {
            let (met, not_met): (&'static [&str], &'static [&str]) =
                (Box::leak(Box::new([met])), Box::leak(Box::new([not_met])));
            assert!(holds(operator, expected, met), "{operator} {expected:?} {met:?}");
            assert!(!holds(operator, expected, not_met), "{operator} {expected:?} {not_met:?}");
        }
    }

    #[test]
    fn operators_handle_a_missing_condition_key() {
        for (operator, expected, holds_without) in [
            ("StringEquals", "a", false),
            ("StringNotEquals", "a", true),
            ("StringEqualsIfExists", "a", true),
            ("ForAllValues:StringEquals", "a", true),
            ("ForAnyValue:StringEquals", "a", false),
            ("ForAnyValue:StringNotEquals", "a", false),
            ("Null", "true", true),
            ("Null", "false", false),
        ] {
            assert_eq!(holds(operator, &[expected], &[]), holds_without, "{operator}");
        }
        assert!(!holds("Null", &["true"], &["a"]));
        assert!(holds("Null", &["false"], &["a"]));
        assert!(holds("Null", &["true", "true"], &[]) && !holds("Null", &["true", "true"], &["a"]));
        assert!(holds("Null", &["true", "false"], &[]) && holds("Null", &["true", "false"], &["a"]));
    }

    #[test]
    fn several_values() {
        assert!(holds("ForAllValues:StringEquals", &["a", "b"], &["a", "b"]));
        assert!(!holds("ForAllValues:StringEquals", &["a", "b"], &["a", "c"]));
        assert!(holds("ForAnyValue:StringEquals", &["a", "b"], &["a", "c"]));
        assert!(!holds("StringNotEquals", &["a"], &["a", "c"]));
    }

    #[test]
    fn invalid_conditions_are_rejected_with_their_path() {
        let error = |operator, key, value: &str| {
            Condition::parse("C", operator, key, vec![value.to_owned()]).unwrap_err().to_string()
        };
        assert_eq!(error("StringSame", "s3:prefix", "a"), "C: unknown operator `StringSame`");
        assert_eq!(error("NullIfExists", "s3:prefix", "true"), "C: unknown operator `NullIfExists`");
        assert_eq!(
            error("IpAddress", "aws:SourceIp", "10.0.0.0/33"),
            "C.IpAddress.aws:SourceIp: `10.0.0.0/33` is not an IP address or CIDR range"
        );
        assert_eq!(
            error("StringLike", "aws:SourceVpc", "vpc-1"),
            "C.StringLike.aws:SourceVpc: this condition key is not supported"
        );
        assert!(error("DateLessThan", "aws:CurrentTime", "soon").ends_with("`soon` is not a date"));
        assert!(error("StringLike", "s3:prefix", "${a}").ends_with("unknown variable `a`"));
    }
}
