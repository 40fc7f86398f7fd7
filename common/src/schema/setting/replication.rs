//! S3 replication rules: which objects are copied to a bucket of another store, and whether deletions are replicated too.
//!
//! `Role` names a *target*: a remote store that the operator has defined. A bucket's owner therefore cannot choose the address.

use super::lifecycle::{Filter, Status};
use super::{Refusal, Setting};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const MAX_RULES: usize = 1000;
const MAX_ID: usize = 255;
const MAX_BUCKET_NAME: usize = 255;
const MAX_PREFIX: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replication {
    /// The target's name, or an ARN that ends with it.
    #[serde(rename = "Role")]
    role: String,
    #[serde(rename = "Rule", default)]
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Rule {
    #[serde(rename = "ID", default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    priority: Option<u32>,
    /// The V1 form of `Filter.Prefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    filter: Option<Filter>,
    status: Status,
    destination: Destination,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    delete_marker_replication: Option<Switch>,
    /// MinIO's extension for deletions of versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    delete_replication: Option<Switch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    existing_object_replication: Option<Switch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source_selection_criteria: Option<SourceSelection>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Switch {
    status: Status,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct SourceSelection {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replica_modifications: Option<Switch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sse_kms_encrypted_objects: Option<Switch>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Destination {
    /// `arn:aws:s3:::NAME`, or the name alone.
    bucket: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    storage_class: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    metrics: Option<Metrics>,
    #[serde(default, skip_serializing)]
    account: Option<String>,
    #[serde(default, skip_serializing)]
    access_control_translation: Option<Unsupported>,
    #[serde(default, skip_serializing)]
    encryption_configuration: Option<Unsupported>,
    #[serde(default, skip_serializing)]
    replication_time: Option<Unsupported>,
}

/// Metrics are always collected, whatever the status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Metrics {
    status: Status,
    #[serde(default, skip_serializing)]
    event_threshold: Option<Unsupported>,
}

/// An element that is parsed only so that the error can name it. Its children are ignored, but `Time` must be declared because it has children too.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct Unsupported {
    #[serde(rename = "Time")]
    _time: Option<Box<Self>>,
}

/// The operations that the enabled rules replicate for an object key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replicated {
    Writes,
    WritesAndDeletions,
}

fn has_status(switch: Option<Switch>, status: Status) -> bool {
    switch == Some(Switch { status })
}

/// The last part of an ARN, or all of a plain name.
fn last_part(name: &str) -> &str {
    if name.starts_with("arn:") { name.rsplit([':', '/']).next().unwrap_or(name) } else { name }
}

impl Setting for Replication {
    const NUMBER: u16 = super::number::REPLICATION;
    const NAME: &'static str = "replication";
    const ELEMENT: &'static str = "ReplicationConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        let invalid = |text: &str| Err(Refusal::Argument(text.to_owned()));
        let len = self.rules.len();
        if len == 0 || len > MAX_RULES {
            return Err(Refusal::Malformed(format!("expected 1 to {MAX_RULES} rules, found {len}")));
        }
        if self.target().is_empty() {
            return invalid("Role must name a target: NAME, or an ARN such as arn:aws:iam:::role/NAME");
        }
        let mut ids = BTreeSet::new();
        for rule in &self.rules {
            rule.check()?;
            if rule.destination.name() != self.destination() {
                return Err(Refusal::NotSupported("replication to more than one destination bucket"));
            }
            if rule.id.as_ref().is_some_and(|id| id.len() > MAX_ID || !ids.insert(id)) {
                return invalid("each rule's ID must be unique, and at most 255 bytes long");
            }
        }
        let rules: Vec<&Rule> = self.enabled().collect();
        let conflict = |a: &Rule, b: &Rule| {
            a.priority() == b.priority() && a.effect() != b.effect() && a.prefix().starts_with(b.prefix())
        };
        if rules.iter().any(|a| rules.iter().any(|b| conflict(a, b))) {
            return invalid(
                "rules with overlapping prefixes differ in DeleteMarkerReplication: give them different priorities",
            );
        }
        Ok(())
    }
}

impl Replication {
    /// A configuration with one rule. It is not validated.
    pub fn new(target: &str, destination: &str, prefix: &str, with_deletions: bool) -> Self {
        let status = if with_deletions { Status::Enabled } else { Status::Disabled };
        let rule = Rule {
            id: Some("replicate".into()),
            priority: Some(1),
            prefix: None,
            filter: Some(Filter { prefix: Some(prefix.to_owned()), ..Filter::default() }),
            status: Status::Enabled,
            destination: Destination {
                bucket: format!("arn:aws:s3:::{destination}"),
                ..Destination::default()
            },
            delete_marker_replication: Some(Switch { status }),
            delete_replication: None,
            existing_object_replication: None,
            source_selection_criteria: None,
        };
        Self { role: target.to_owned(), rules: vec![rule] }
    }

    /// The name of the target.
    pub fn target(&self) -> &str {
        last_part(&self.role)
    }

    /// The name of the bucket in the target's store.
    pub fn destination(&self) -> &str {
        self.rules.first().map_or("", |rule| rule.destination.name())
    }

    /// Whether any rule is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled().next().is_some()
    }

    /// The operations to replicate for an object key, according to the matching rule with the highest priority.
    pub fn for_key(&self, key: &str) -> Option<Replicated> {
        let matching = self.enabled().filter(|rule| key.starts_with(rule.prefix()));
        matching.max_by_key(|rule| rule.priority()).map(Rule::effect)
    }

    /// [`Replication::for_key`] for the prefix of each enabled rule.
    pub fn effects(&self) -> BTreeMap<&str, Replicated> {
        self.enabled().filter_map(|rule| Some((rule.prefix(), self.for_key(rule.prefix())?))).collect()
    }

    /// Whether an enabled rule replicates deletions.
    pub fn has_deletions(&self) -> bool {
        self.enabled().any(|rule| rule.effect() == Replicated::WritesAndDeletions)
    }

    /// Sorted prefixes that do not overlap, and cover exactly the replicated keys.
    pub fn prefixes(&self) -> Vec<&str> {
        let mut prefixes: Vec<&str> = self.enabled().map(Rule::prefix).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(*earlier));
        prefixes
    }

    fn enabled(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(|rule| rule.status == Status::Enabled)
    }
}

impl Rule {
    fn prefix(&self) -> &str {
        let filter = self.filter.as_ref().map(|filter| filter.and.as_deref().unwrap_or(filter));
        filter.and_then(|filter| filter.prefix.as_deref()).or(self.prefix.as_deref()).unwrap_or_default()
    }

    fn priority(&self) -> u32 {
        self.priority.unwrap_or_default()
    }

    /// The operations that the rule replicates. Unlike at AWS, a V1 rule does not imply deletions, because a destination without
    /// versioning would lose the data.
    fn effect(&self) -> Replicated {
        if has_status(self.delete_marker_replication, Status::Enabled) {
            Replicated::WritesAndDeletions
        } else {
            Replicated::Writes
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        if let Some(filter) = &self.filter {
            if self.prefix.is_some() {
                return Err(Refusal::Malformed("a rule cannot have both Prefix and Filter".into()));
            }
            check_filter(filter)?;
        }
        if self.prefix().len() > MAX_PREFIX {
            return Err(Refusal::Argument(format!("a rule's Prefix may have at most {MAX_PREFIX} bytes")));
        }
        let selection = self.source_selection_criteria.unwrap_or_default();
        for (switch, status, name) in [
            (
                self.delete_replication,
                Status::Enabled,
                "replicating deletions of versions (DeleteReplication)",
            ),
            (self.existing_object_replication, Status::Disabled, "disabling ExistingObjectReplication"),
            (selection.replica_modifications, Status::Enabled, "two-way replication (ReplicaModifications)"),
            (selection.sse_kms_encrypted_objects, Status::Disabled, "excluding SseKmsEncryptedObjects"),
        ] {
            if has_status(switch, status) {
                return Err(Refusal::NotSupported(name));
            }
        }
        self.destination.check()
    }
}

fn check_filter(filter: &Filter) -> Result<(), Refusal> {
    if !filter.tags.is_empty() {
        return Err(Refusal::NotSupported("a replication filter by Tag"));
    }
    if filter.object_size_greater_than.or(filter.object_size_less_than).is_some() {
        return Err(Refusal::NotSupported("a replication filter by object size"));
    }
    match filter.and.as_deref() {
        Some(and) if filter.prefix.is_some() || and.and.is_some() => {
            Err(Refusal::Malformed("a Filter must have either one Prefix or one And".into()))
        }
        Some(and) => check_filter(and),
        None => Ok(()),
    }
}

impl Destination {
    fn name(&self) -> &str {
        let resource = self.bucket.strip_prefix("arn:").and_then(|arn| arn.split_once(":s3:::"));
        resource.map_or(&self.bucket, |(_, name)| name)
    }

    fn check(&self) -> Result<(), Refusal> {
        let name = self.name();
        // The name becomes part of a path or host name, and must not be able to redirect the request.
        let is_valid = name.len() <= MAX_BUCKET_NAME
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        if !is_valid {
            let bucket = self.bucket.escape_debug();
            return Err(Refusal::Argument(format!(
                "the destination `{bucket}` is not a bucket: write arn:aws:s3:::NAME"
            )));
        }
        let has_class = self.storage_class.as_deref().is_some_and(|class| !["", "STANDARD"].contains(&class));
        let unsupported = [
            (has_class, "a destination StorageClass other than STANDARD"),
            (self.account.as_ref().is_some_and(|account| !account.is_empty()), "a destination Account"),
            (self.access_control_translation.is_some(), "AccessControlTranslation"),
            (self.encryption_configuration.is_some(), "a destination EncryptionConfiguration"),
            (self.replication_time.is_some(), "ReplicationTime"),
            (
                self.metrics.as_ref().is_some_and(|metrics| metrics.event_threshold.is_some()),
                "EventThreshold",
            ),
        ];
        unsupported
            .into_iter()
            .find(|(is_set, _)| *is_set)
            .map_or(Ok(()), |(_, name)| Err(Refusal::NotSupported(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// A configuration whose rules are enabled, have a destination, and have these further fields.
    fn parse(rules: &[Value]) -> Result<Replication, Refusal> {
        let complete = |fields: &Value| {
            let mut rule = json!({"Status": "Enabled", "Destination": {"Bucket": "arn:aws:s3:::copy"}});
            rule.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            rule
        };
        let rules: Vec<Value> = rules.iter().map(complete).collect();
        let document = json!({"Role": "arn:aws:iam::123456789012:role/team/offsite", "Rule": rules});
        let replication: Replication = serde_json::from_value(document).unwrap();
        replication.check().map(|()| replication)
    }

    #[test]
    fn the_role_names_the_target_and_the_arn_the_bucket() {
        for replication in [parse(&[json!({})]).unwrap(), Replication::new("offsite", "copy", "", false)] {
            assert_eq!((replication.target(), replication.destination()), ("offsite", "copy"));
            assert_eq!(replication.for_key("any"), Some(Replicated::Writes));
        }
        assert!(Replication::new("", "copy", "", false).check().is_err());
        for name in ["", "..", "a/b", "a?b", "a@b"] {
            assert!(Replication::new("offsite", name, "", false).check().is_err(), "{name}");
        }
    }

    #[test]
    fn the_matching_rule_with_the_highest_priority_decides() {
        let deletes = json!({"Status": "Enabled"});
        let replication = parse(&[
            json!({"Priority": 1, "Filter": {"Prefix": "a/"}, "DeleteMarkerReplication": deletes}),
            json!({"Priority": 2, "Filter": {"And": {"Prefix": "a/keep/"}}}),
            json!({"Prefix": "b/"}),
            json!({"Prefix": "c/", "Status": "Disabled"}),
        ])
        .unwrap();
        assert_eq!(replication.for_key("a/1"), Some(Replicated::WritesAndDeletions));
        assert_eq!(replication.for_key("a/keep/1"), Some(Replicated::Writes));
        assert_eq!(replication.for_key("b/1"), Some(Replicated::Writes));
        assert_eq!(replication.for_key("c/1"), None);
        assert_eq!(replication.prefixes(), ["a/", "b/"]);
        assert!(parse(&[json!({"DeleteMarkerReplication": deletes}), json!({"Prefix": "a"})]).is_err());
    }

    #[test]
    fn unsupported_elements_are_rejected_by_name() {
        let (on, off) = (json!({"Status": "Enabled"}), json!({"Status": "Disabled"}));
        let to = |name: &str, value: Value| json!({"Destination": {"Bucket": "copy", name: value}});
        for (name, rule) in [
            ("Tag", json!({"Filter": {"And": {"Tag": [{"Key": "a", "Value": "1"}]}}})),
            ("DeleteReplication", json!({"DeleteReplication": on})),
            ("ExistingObjectReplication", json!({"ExistingObjectReplication": off})),
            ("ReplicaModifications", json!({"SourceSelectionCriteria": {"ReplicaModifications": on}})),
            ("StorageClass", to("StorageClass", json!("GLACIER"))),
            ("Account", to("Account", json!("1"))),
            ("AccessControlTranslation", to("AccessControlTranslation", json!({"Owner": "Destination"}))),
            ("ReplicationTime", to("ReplicationTime", json!({"Status": "Enabled", "Time": {"Minutes": 15}}))),
            ("more than one destination", json!({"Destination": {"Bucket": "other"}})),
        ] {
            let refusal = parse(&[json!({}), rule]).unwrap_err();
            assert!(
                matches!(refusal, Refusal::NotSupported(text) if text.contains(name)),
                "{name}: {refusal}"
            );
        }
        assert!(parse(&[json!({"ExistingObjectReplication": on, "DeleteReplication": off})]).is_ok());
    }
}
