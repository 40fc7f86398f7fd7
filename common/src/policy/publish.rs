//! Generates common policies: public read access, and create-only access for a key.

use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The `Sid` of the statements of `hayloft bucket publish`.
pub const PUBLISHED: &str = "HayloftPublish";
/// The `Sid` of the statements for a website that was enabled through the admin API.
pub const WEBSITE: &str = "HayloftWebsite";
/// The `Sid` prefix for `hayloft bucket allow --create`. The key's ID follows it.
const CREATE: &str = "HayloftCreate";

/// Updates the policy setting `old` to allow public reads under a prefix, and optionally listing. If `publish` is `None`, it revokes that access.
/// Only the statements with this `sid` are replaced. Returns `None` if no statement remains.
pub fn publish(
    sid: &str,
    old: Option<&Value>,
    name: &str,
    publish: Option<(&str, bool)>,
) -> Result<Option<Value>, serde_json::Error> {
    with_statements(sid, old, name, |arn| {
        let Some((prefix, list)) = publish else { return Vec::new() };
        let key_pattern = format!("{}*", escaped(prefix));
        let mut statements = vec![json!({
            "Sid": sid, "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": format!("{arn}/{key_pattern}"),
        })];
        if list {
            let mut statement = json!({"Sid": sid, "Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket", "Resource": arn});
            if !prefix.is_empty() {
                statement["Condition"] = json!({"StringLike": {"s3:prefix": key_pattern}});
            }
            statements.push(statement);
        }
        statements
    })
}

/// Updates a policy setting to grant or revoke a key's permission to create objects without overwriting existing ones.
pub fn set_create_only(
    key: &str,
    old: Option<&Value>,
    name: &str,
    is_allowed: bool,
) -> Result<Option<Value>, serde_json::Error> {
    let sid = format!("{CREATE}{key}");
    with_statements(&sid, old, name, |arn| {
        if !is_allowed {
            return Vec::new();
        }
        let statement = |actions: Value, condition: Value| {
            let mut statement = json!({
                "Sid": sid, "Effect": "Allow", "Principal": {"AWS": key}, "Action": actions, "Resource": format!("{arn}/*"),
            });
            if !condition.is_null() {
                statement["Condition"] = condition;
            }
            statement
        };
        let non_creating_write = json!({"Bool": {"s3:ObjectCreationOperation": "false"}});
        vec![
            statement(json!("s3:PutObject"), json!({"StringEquals": {"s3:if-none-match": "*"}})),
            statement(json!("s3:PutObject"), non_creating_write),
            statement(json!(["s3:ListMultipartUploadParts", "s3:AbortMultipartUpload"]), Value::Null),
        ]
    })
}

/// A policy setting with only its `Deny` statements. Returns `None` if it has none.
pub fn without_grants(policy: &Value) -> Result<Option<Value>, serde_json::Error> {
    edit(Some(policy), "", |statements, _| statements.retain(|statement| statement["Effect"] == "Deny"))
}

/// The keys that have create-only access through [`set_create_only`].
pub fn creators(policy: &Value) -> BTreeSet<String> {
    let document: Value = policy["Policy"].as_str().and_then(|text| parse(text).ok()).unwrap_or_default();
    let sids = document["Statement"].as_array().into_iter().flatten().filter_map(|one| one["Sid"].as_str());
    sids.filter_map(|sid| sid.strip_prefix(CREATE)).map(str::to_owned).collect()
}

/// Parses a stored policy. It is stored as the client sent it, so it may begin with a byte order mark.
fn parse(text: &str) -> Result<Value, serde_json::Error> {
    serde_json::from_str(text.trim_start_matches('\u{feff}'))
}

/// Replaces the statements marked by `sid` in a policy setting. The new ones are built from the bucket's ARN.
fn with_statements(
    sid: &str,
    old: Option<&Value>,
    name: &str,
    make: impl FnOnce(&str) -> Vec<Value>,
) -> Result<Option<Value>, serde_json::Error> {
    edit(old, name, |statements, arn| {
        statements.retain(|statement| statement["Sid"] != sid);
        statements.extend(make(arn));
    })
}

/// Changes the statements of a policy setting. `change` also gets the bucket's ARN.
fn edit(
    old: Option<&Value>,
    name: &str,
    change: impl FnOnce(&mut Vec<Value>, &str),
) -> Result<Option<Value>, serde_json::Error> {
    // A policy's resources use the name that the bucket had when the policy was set.
    let name = old.and_then(|old| old["Bucket"].as_str()).unwrap_or(name);
    let mut document = match old.and_then(|old| old["Policy"].as_str()) {
        Some(text) => parse(text)?,
        None => json!({"Version": "2012-10-17", "Statement": []}),
    };
    let mut statements = match document["Statement"].take() {
        Value::Array(statements) => statements,
        one => vec![one],
    };
    change(&mut statements, &format!("arn:aws:s3:::{name}"));
    if statements.is_empty() {
        return Ok(None);
    }
    document["Statement"] = statements.into();
    Ok(Some(json!({"Bucket": name, "Policy": serde_json::to_string_pretty(&document)?})))
}

/// Escapes `text` so that it matches literally.
fn escaped(text: &str) -> String {
    text.replace('$', "${$}").replace('*', "${*}").replace('?', "${?}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{ConditionKey, PolicyContext, PolicyQuery, Verdict};
    use crate::schema::setting::{BucketPolicy, Setting as _};

    /// A request with these condition values.
    struct FixedContext(&'static [(ConditionKey, &'static str)]);

    impl PolicyContext for FixedContext {
        fn values(&self, key: &ConditionKey) -> Vec<String> {
            self.0.iter().filter(|(known, _)| known == key).map(|(_, value)| (*value).to_owned()).collect()
        }
    }

    fn read(policy: &Value) -> BucketPolicy {
        let policy: BucketPolicy = serde_json::from_value(policy.clone()).unwrap();
        assert_eq!(policy.check(), Ok(()));
        policy
    }

    #[test]
    fn publish_preserves_unrelated_statements() {
        let policy = |old, name, wanted| publish(PUBLISHED, old, name, wanted);
        let one = policy(None, "photos", Some(("2026/*", true))).unwrap().unwrap();
        assert!(read(&one).policy.contains("arn:aws:s3:::photos/2026/${*}*"));
        let mut document: Value = serde_json::from_str(&read(&one).policy).unwrap();
        document["Statement"].as_array_mut().unwrap().push(json!({
            "Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::photos/*",
        }));
        let mixed = json!({"Bucket": "photos", "Policy": document.to_string()});
        let all = policy(Some(&mixed), "another name", Some(("", false))).unwrap().unwrap();
        let text = read(&all).policy;
        assert_eq!((text.matches(PUBLISHED).count(), text.matches("Deny").count()), (1, 1), "{text}");
        assert!(text.contains("arn:aws:s3:::photos/*"));
        let rest = policy(Some(&all), "photos", None).unwrap().unwrap();
        assert!(!read(&rest).policy.contains(PUBLISHED));
        assert_eq!(policy(Some(&one), "photos", None).unwrap(), None);
    }

    #[test]
    fn create_only_allows_new_objects_and_parts_but_not_overwrites() {
        let evaluate = |policy: &BucketPolicy, key, action, entries: &'static [(ConditionKey, &str)]| {
            let context = FixedContext(entries);
            policy
                .read()
                .unwrap()
                .decide(&PolicyQuery { key: Some(key), action, object: Some("a") }, &context)
        };
        const NEW: &[(ConditionKey, &str)] =
            &[(ConditionKey::Header("if-none-match"), "*"), (ConditionKey::ObjectCreationOperation, "true")];
        const OVERWRITE: &[(ConditionKey, &str)] = &[(ConditionKey::ObjectCreationOperation, "true")];
        const PART: &[(ConditionKey, &str)] = &[(ConditionKey::ObjectCreationOperation, "false")];
        let one = set_create_only("GK1", None, "drop", true).unwrap().unwrap();
        let both = set_create_only("GK2", Some(&one), "drop", true).unwrap().unwrap();
        assert_eq!(creators(&both), ["GK1".to_owned(), "GK2".to_owned()].into());
        let policy = read(&both);
        for key in ["GK1", "GK2"] {
            assert_eq!(evaluate(&policy, key, "s3:PutObject", NEW), Verdict::Allowed);
            assert_eq!(evaluate(&policy, key, "s3:PutObject", PART), Verdict::Allowed);
            assert_eq!(evaluate(&policy, key, "s3:PutObject", OVERWRITE), Verdict::NoMatch);
            assert_eq!(evaluate(&policy, key, "s3:DeleteObject", NEW), Verdict::NoMatch);
        }
        assert_eq!(evaluate(&policy, "GK3", "s3:PutObject", NEW), Verdict::NoMatch);
        let rest = set_create_only("GK1", Some(&both), "drop", false).unwrap().unwrap();
        assert_eq!(creators(&rest), ["GK2".to_owned()].into());
        assert_eq!(set_create_only("GK2", Some(&rest), "drop", false).unwrap(), None);
    }

    #[test]
    fn a_byte_order_mark_is_ignored() {
        let plain = set_create_only("GK1", None, "drop", true).unwrap().unwrap();
        let with_bom = json!({"Bucket": "drop", "Policy": format!("\u{feff}{}", read(&plain).policy)});
        read(&with_bom);
        assert_eq!(creators(&with_bom), creators(&plain));
        let published = |old: &Value| publish(PUBLISHED, Some(old), "drop", Some(("", false))).unwrap();
        assert_eq!(published(&with_bom), published(&plain));
    }
}
