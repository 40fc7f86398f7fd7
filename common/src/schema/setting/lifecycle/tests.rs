//! Validation and evaluation of lifecycle rules.

use super::*;

fn lifecycle(rules: &str) -> Lifecycle {
    serde_json::from_str(&format!(r#"{{"Rule": [{rules}]}}"#)).unwrap()
}

fn item(key: &str, size: u64, since_ms: u64) -> LifecycleItem<'_> {
    LifecycleItem { key, size, tags: Some(&[]), since_ms }
}

#[test]
fn rules_apply_at_their_due_time() {
    let rules = lifecycle(
        r#"{"ID": "old", "Filter": {"Prefix": "log/"}, "Status": "Enabled", "Expiration": {"Days": 2}},
           {"Filter": {}, "Status": "Enabled", "Expiration": {"Date": "1970-01-11T00:00:00.000Z"}},
           {"Filter": {}, "Status": "Disabled", "Expiration": {"Days": 1}},
           {"Prefix": "", "Status": "Enabled", "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 7}}"#,
    );
    assert_eq!(rules.check(), Ok(()));
    let first = |item| rules.first_to_expire(&item).map(|(ms, rule)| (ms / DAY_MS, rule.id.as_deref()));
    assert_eq!(first(item("log/a", 1, 0)), Some((2, Some("old"))));
    assert_eq!(first(item("log/a", 1, 1)), Some((3, Some("old"))), "at the first midnight after that");
    assert_eq!(first(item("a", 1, 0)), Some((10, None)));
    let upload = item("a", 0, 5);
    assert_eq!([8 * DAY_MS - 1, 8 * DAY_MS].map(|now| rules.aborts(&upload, now)), [false, true]);
    assert_eq!(rules.rules[3].expires_ms(&upload), None);
}

#[test]
fn noncurrent_versions_and_delete_markers_expire() {
    let rules = lifecycle(
        r#"{"Filter": {}, "Status": "Enabled",
            "NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 2}},
           {"ID": "rule-1", "Filter": {"Prefix": "m/"}, "Status": "Enabled",
            "Expiration": {"ExpiredObjectDeleteMarker": true}}"#,
    );
    assert_eq!(rules.check(), Ok(()));
    let (old, later) = (item("a", 1, 0), 2 * DAY_MS);
    assert!(rules.expires_noncurrent(&old, 2, later) && !rules.expires_noncurrent(&old, 1, later));
    assert!(!rules.expires_noncurrent(&old, 2, DAY_MS - 1));
    assert!(rules.expires_marker(&item("m/a", 0, 0), 0) && !rules.expires_marker(&old, later));
    let mut named = rules;
    named.assign_rule_ids();
    assert_eq!(named.rules[0].id.as_deref(), Some("rule-2"));
}

#[test]
fn filters() {
    let rule = |filter: &str| {
        let text = format!(r#"{{"Filter": {filter}, "Status": "Enabled", "Expiration": {{"Days": 1}}}}"#);
        let rules = lifecycle(&text);
        assert_eq!(rules.check(), Ok(()), "{filter}");
        rules.rules.into_iter().next().unwrap()
    };
    let tag = |key: &str, value: &str| Tag { key: key.into(), value: value.into() };
    let tags = [tag("a", "1"), tag("b", "2")];
    let object = LifecycleItem { key: "p/a", size: 10, tags: Some(&tags), since_ms: 0 };
    for (filter, expected) in [
        (r#"{"Tag": [{"Key": "a", "Value": "1"}]}"#, true),
        (r#"{"Tag": [{"Key": "a", "Value": "2"}]}"#, false),
        (r#"{"ObjectSizeGreaterThan": 10}"#, false),
        (r#"{"ObjectSizeLessThan": 11}"#, true),
        (
            r#"{"And": {"Prefix": "p/", "Tag": [{"Key": "a", "Value": "1"}, {"Key": "b", "Value": "2"}]}}"#,
            true,
        ),
        (r#"{"And": {"Prefix": "q/", "ObjectSizeLessThan": 11}}"#, false),
    ] {
        assert_eq!(rule(filter).applies_to(&object), expected, "{filter}");
    }
}

#[test]
fn rules_that_s3_refuses_are_refused() {
    let refused = |rules: &str| lifecycle(rules).check().unwrap_err();
    let error_for = |part: &str| refused(&format!(r#"{{"Filter": {{}}, "Status": "Enabled", {part}}}"#));
    for part in [
        r#""Expiration": {"Days": 0}"#,
        r#""Expiration": {"Date": "2026-12-18T10:00:00Z"}"#,
        r#""Transition": [{"Date": "2026-12-18T10:00:00Z", "StorageClass": "GLACIER"}]"#,
        r#""NoncurrentVersionExpiration": {"NoncurrentDays": 0}"#,
        r#""AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 0}"#,
    ] {
        assert!(matches!(error_for(part), Refusal::Argument(_)), "{part}");
    }
    assert!(matches!(error_for(r#""Expiration": {"Days": 1, "Date": "2026-12-18"}"#), Refusal::Malformed(_)));
    assert!(matches!(
        error_for(r#""Transition": [{"Days": 1, "StorageClass": "GLACIER"}]"#),
        Refusal::NotSupported(_)
    ));
    assert!(matches!(refused(r#"{"Filter": {}, "Status": "Enabled"}"#), Refusal::Argument(_)));
    assert!(matches!(refused(r#"{"Status": "Enabled", "Expiration": {"Days": 1}}"#), Refusal::Malformed(_)));
    let twice = r#"{"ID": "a", "Filter": {}, "Status": "Enabled", "Expiration": {"Days": 1}}"#;
    assert!(matches!(refused(&format!("{twice}, {twice}")), Refusal::Argument(_)));
}

fn rule_with(filter: &str, actions: &str) -> Lifecycle {
    lifecycle(&format!(r#"{{"Filter": {filter}, "Status": "Enabled", {actions}}}"#))
}

#[test]
fn transitions_are_due_by_age_or_date() {
    let transition_at = |when: &str| {
        rule_with("{}", &format!(r#""Transition": [{{{when}, "StorageClass": "STANDARD_IA"}}]"#))
    };
    let object = item("a", MIN_TRANSITION_SIZE, 5);
    for (when, due_ms) in [(r#""Days": 2"#, 3 * DAY_MS), (r#""Date": "1970-01-11T00:00:00Z""#, 10 * DAY_MS)] {
        let rules = transition_at(when);
        assert_eq!(rules.check(), Ok(()));
        assert_eq!([due_ms - 1, due_ms].map(|now| rules.transitions(&object, now)), [false, true], "{when}");
        assert!(!rules.transitions_noncurrent(&object, 0, due_ms));
    }
    let immediate = transition_at(r#""Days": 0"#);
    assert!(immediate.transitions(&object, 5));
    assert!(immediate.has_transitions());
    assert!(!rule_with("{}", r#""Expiration": {"Days": 1}"#).has_transitions());
}

#[test]
fn small_versions_transition_only_with_a_size_filter() {
    let action = r#""NoncurrentVersionTransition":
        [{"NoncurrentDays": 0, "NewerNoncurrentVersions": 1, "StorageClass": "STANDARD_IA"}]"#;
    let (unfiltered, filtered) =
        (rule_with("{}", action), rule_with(r#"{"ObjectSizeGreaterThan": 0}"#, action));
    let small = item("a", MIN_TRANSITION_SIZE - 1, 0);
    assert!(
        !unfiltered.transitions_noncurrent(&small, 1, 0) && filtered.transitions_noncurrent(&small, 1, 0)
    );
    assert!(!filtered.transitions_noncurrent(&small, 0, 0) && !filtered.transitions(&small, 0));
}

#[test]
fn invalid_transitions_are_refused() {
    let check =
        |actions: &str| rule_with("{}", &actions.replace("IA", r#""StorageClass": "STANDARD_IA""#)).check();
    for actions in [
        r#""Transition": [{"Days": 1, IA}, {"Days": 2, IA}]"#,
        r#""Transition": [{"Days": 2, IA}], "Expiration": {"Days": 2}"#,
        r#""Transition": [{"Days": 2, IA}], "Expiration": {"Date": "2030-01-01T00:00:00Z"}"#,
        r#""Transition": [{"Date": "2031-01-01T00:00:00Z", IA}], "Expiration": {"Date": "2030-01-01T00:00:00Z"}"#,
        r#""NoncurrentVersionTransition": [{"NoncurrentDays": 1, "NewerNoncurrentVersions": 0, IA}]"#,
        r#""NoncurrentVersionTransition": [{"NoncurrentDays": 1, IA}], "NoncurrentVersionExpiration": {"NoncurrentDays": 1}"#,
    ] {
        assert!(matches!(check(actions), Err(Refusal::Argument(_))), "{actions}");
    }
    assert!(matches!(check(r#""Transition": [{IA}]"#), Err(Refusal::Malformed(_))));
    assert_eq!(check(r#""Transition": [{"Days": 2, IA}], "Expiration": {"Days": 3}"#), Ok(()));
}
