//! Detects policy elements that a 0.2 gateway cannot parse. Such a gateway refuses every request to a bucket whose policy has one.

use super::actions;
use super::condition::Condition;
use super::condition_key::ConditionKey;
use super::document::{Policy, Statement};
use super::pattern::Pattern;
use crate::capability::{Capability, Requirement};

/// The S3 actions that release 0.3 added.
const NEW_ACTIONS: &[&str] =
    &["ListAllMyBuckets", "ListTagsForResource", "ListenBucketNotification", "TagResource", "UntagResource"];

fn is_new(key: &ConditionKey) -> bool {
    matches!(
        key,
        ConditionKey::PrincipalAccount
            | ConditionKey::ResourceAccount
            | ConditionKey::S3ResourceAccount
            | ConditionKey::TlsVersion
            | ConditionKey::LockMode
            | ConditionKey::LockRetainUntilDate
            | ConditionKey::LockRemainingRetentionDays
            | ConditionKey::LockLegalHold
            | ConditionKey::Header("x-amz-server-side-encryption-aws-kms-key-id")
    )
}

impl Policy {
    /// The cluster capability that this policy requires, with the first element that needs it. `None` if release 0.2 can parse the policy.
    pub fn requirement(&self) -> Option<Requirement> {
        let element = self.statements.iter().find_map(|statement| new_element(statement, self.bucket()))?;
        let feature = format!("a bucket policy with {element}");
        Some(Requirement { capability: Capability::ExtendedPolicies, feature })
    }
}

fn new_element(statement: &Statement, bucket: &str) -> Option<String> {
    if statement.names_account {
        return Some("the account as a principal".to_owned());
    }
    // Release 0.2 accepts an action pattern only if it matches an action that the release knows, and that action applies to the
    // statement's resources.
    let is_unreadable = |action: &&Pattern| {
        let levels = actions::s3_levels(action, NEW_ACTIONS);
        !levels.into_iter().any(|level| statement.accepts_level(level, bucket))
    };
    if let Some(action) = statement.actions.patterns.iter().find(is_unreadable) {
        return Some(format!("the action `{}`", action.text_and_sample().0));
    }
    let variables = statement.resources.patterns.iter().flat_map(Pattern::variables);
    let mut condition_keys = variables.chain(statement.conditions.iter().flat_map(Condition::condition_keys));
    condition_keys.find(|key| is_new(key)).map(|key| format!("the condition key `{key}`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Overrides `fields` in a minimal statement (`null` removes a field), and returns the element that release 0.2 cannot parse, if any.
    fn feature(fields: &Value) -> Option<String> {
        let mut statement =
            json!({"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::b"});
        let all = statement.as_object_mut().unwrap();
        all.extend(fields.as_object().unwrap().clone());
        all.retain(|_, value| !value.is_null());
        let text = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
        Policy::parse(text.as_bytes(), "b").unwrap().requirement().map(|requirement| requirement.feature)
    }

    #[test]
    fn policies_readable_by_release_0_2_need_no_capability() {
        for fields in [
            json!({}),
            json!({"Action": ["*", "s3:List*", "s3:*Tag*"]}),
            json!({"Action": null, "NotAction": "s3:GetObject"}),
            json!({"Principal": {"AWS": "arn:aws:iam::000000000000:user/HK1"}}),
            json!({"Condition": {"Null": {"s3:ObjectCreationOperation": "true"}}}),
        ] {
            assert_eq!(feature(&fields), None, "{fields}");
        }
    }

    #[test]
    fn new_elements_are_reported_in_any_position() {
        for (fields, named) in [
            (json!({"Action": ["s3:ListBucket", "k2v:*"]}), "`k2v:*`"),
            (json!({"Action": "s3:tagresource"}), "`s3:tagresource`"),
            (json!({"Action": "s3:ListenBucketNotification"}), "`s3:ListenBucketNotification`"),
            (json!({"Action": "s3:*Resource"}), "`s3:*Resource`"),
            (json!({"Action": null, "NotAction": "s3:ListAllMyBuckets"}), "`s3:ListAllMyBuckets`"),
            (json!({"Principal": {"AWS": ["000000000000", "*"]}}), "account"),
            (
                json!({"Principal": null, "NotPrincipal": {"AWS": "arn:aws:iam::000000000000:root"}}),
                "account",
            ),
            (json!({"Condition": {"NumericLessThan": {"s3:tlsversion": "1.3"}}}), "`s3:TlsVersion`"),
            (json!({"Condition": {"StringEquals": {"s3:prefix": "${aws:PrincipalAccount}"}}}), "Account`"),
            (json!({"Resource": "arn:aws:s3:::b/${aws:ResourceAccount}"}), "`aws:ResourceAccount`"),
        ] {
            assert!(feature(&fields).is_some_and(|feature| feature.contains(named)), "{fields}");
        }
    }
}
