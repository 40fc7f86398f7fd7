//! S3 lifecycle rules: when objects, versions and multipart uploads expire, and when versions transition to the erasure-coded storage class.
//!
//! This module only validates and evaluates rules. The gateway's lifecycle worker applies them, after checking each candidate again with a
//! quorum read.

use super::{Refusal, Setting, Tag};
use crate::date::read_iso;
use crate::schema::StorageClass;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const MAX_RULES: usize = 1000;
const MAX_ID: usize = 255;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// As in S3, smaller objects are transitioned only by a rule that has a size filter of its own.
const MIN_TRANSITION_SIZE: u64 = 128 << 10;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lifecycle {
    #[serde(rename = "Rule", default)]
    pub rules: Vec<LifecycleRule>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct LifecycleRule {
    #[serde(rename = "ID", default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The deprecated form of `Filter.Prefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<Filter>,
    pub status: Status,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiration: Option<Expiration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub noncurrent_version_expiration: Option<NoncurrentExpiration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort_incomplete_multipart_upload: Option<AbortUploads>,
    /// At most one, because there is only one class to transition to.
    #[serde(rename = "Transition", default, skip_serializing_if = "Vec::is_empty")]
    transitions: Vec<Transition>,
    #[serde(rename = "NoncurrentVersionTransition", default, skip_serializing_if = "Vec::is_empty")]
    noncurrent_transitions: Vec<NoncurrentTransition>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Transition {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    date: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    days: Option<u32>,
    storage_class: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct NoncurrentTransition {
    noncurrent_days: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    newer_noncurrent_versions: Option<u32>,
    storage_class: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Enabled,
    Disabled,
}

/// One condition, or several under `And`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Filter {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    #[serde(rename = "Tag", default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_size_greater_than: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_size_less_than: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub and: Option<Box<Filter>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Expiration {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub date: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub days: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired_object_delete_marker: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct NoncurrentExpiration {
    pub noncurrent_days: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer_noncurrent_versions: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct AbortUploads {
    pub days_after_initiation: u32,
}

/// The properties of an object, version or upload that rules evaluate.
#[derive(Clone, Copy, Debug)]
pub struct LifecycleItem<'a> {
    pub key: &'a str,
    pub size: u64,
    /// `None` if the tags have not been read. Tag filters then match.
    pub tags: Option<&'a [Tag]>,
    /// When the object was written, the noncurrent version was replaced, or the upload was initiated.
    pub since_ms: u64,
}

impl Setting for Lifecycle {
    const NUMBER: u16 = super::number::LIFECYCLE;
    const NAME: &'static str = "lifecycle";
    const ELEMENT: &'static str = "LifecycleConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        let len = self.rules.len();
        if len == 0 || len > MAX_RULES {
            return Err(Refusal::Malformed(format!("expected 1 to {MAX_RULES} rules, found {len}")));
        }
        let mut ids = BTreeSet::new();
        for id in self.rules.iter().filter_map(|rule| rule.id.as_ref()) {
            if id.len() > MAX_ID {
                return Err(Refusal::Argument("ID length should not exceed allowed limit of 255".into()));
            }
            if !ids.insert(id) {
                return Err(Refusal::Argument(
                    "Rule ID must be unique. Found same ID for more than one rule".into(),
                ));
            }
        }
        self.rules.iter().try_for_each(LifecycleRule::check)
    }
}

impl LifecycleRule {
    fn check(&self) -> Result<(), Refusal> {
        let invalid = |text: &str| Err(Refusal::Argument(text.to_owned()));
        self.check_transitions()?;
        match (&self.prefix, &self.filter) {
            (Some(_), Some(_)) => {
                return Err(Refusal::Malformed("a rule cannot have both Prefix and Filter".into()));
            }
            (None, None) => return Err(Refusal::Malformed("a rule has no Filter".into())),
            (_, Some(filter)) => filter.check()?,
            _ => {}
        }
        let actions =
            (&self.expiration, &self.noncurrent_version_expiration, &self.abort_incomplete_multipart_upload);
        if matches!(actions, (None, None, None)) && !self.has_transitions() {
            return invalid("At least one action needs to be specified in a rule");
        }
        let (by_tag, by_size) = (self.filter_has(Filter::has_tags), self.filter_has(Filter::has_sizes));
        if let Some(Expiration { date, days, expired_object_delete_marker: marker }) = &self.expiration {
            // Tools that fill in every field send `false` together with `Days` or `Date`. Treat that as unset.
            let marker = marker.filter(|&is_on| is_on || (date.is_none() && days.is_none()));
            match (date, days, marker) {
                (Some(date), None, None) if parse_midnight(date).is_none() => {
                    return invalid("'Date' must be at midnight GMT");
                }
                (None, Some(0), None) => {
                    return invalid("'Days' for Expiration action must be a positive integer");
                }
                (None, None, Some(_)) if by_tag => {
                    return invalid("ExpiredObjectDeleteMarker cannot be specified with Tags");
                }
                (Some(_), None, None) | (None, Some(_), None) | (None, None, Some(_)) => {}
                _ => {
                    return Err(Refusal::Malformed(
                        "Expiration must have exactly one of Date, Days and ExpiredObjectDeleteMarker".into(),
                    ));
                }
            }
        }
        if let Some(expiration) = &self.noncurrent_version_expiration {
            if expiration.noncurrent_days == 0 {
                return invalid(
                    "'NoncurrentDays' for NoncurrentVersionExpiration action must be a positive integer",
                );
            }
            if expiration.newer_noncurrent_versions.is_some_and(|count| !(1..=100).contains(&count)) {
                return invalid(
                    "'NewerNoncurrentVersions' for NoncurrentVersionExpiration action must be between 1 and 100",
                );
            }
        }
        if let Some(abort) = &self.abort_incomplete_multipart_upload {
            if abort.days_after_initiation == 0 {
                return invalid(
                    "'DaysAfterInitiation' for AbortIncompleteMultipartUpload action must be a positive integer",
                );
            }
            if by_tag || by_size {
                return invalid(
                    "AbortIncompleteMultipartUpload cannot be specified with Tags or object sizes",
                );
            }
        }
        Ok(())
    }

    fn check_transitions(&self) -> Result<(), Refusal> {
        let invalid = |text: &str| Err(Refusal::Argument(text.to_owned()));
        let (current, noncurrent) = (&self.transitions, &self.noncurrent_transitions);
        if current
            .iter()
            .filter_map(|transition| transition.date.as_deref())
            .any(|date| parse_midnight(date).is_none())
        {
            return invalid("'Date' must be at midnight GMT");
        }
        let mut classes = current
            .iter()
            .map(|transition| &transition.storage_class)
            .chain(noncurrent.iter().map(|transition| &transition.storage_class));
        if classes.any(|class| class != StorageClass::Coded.s3_name()) {
            return Err(Refusal::NotSupported("a transition to a storage class other than STANDARD_IA"));
        }
        if current.len() > 1 || noncurrent.len() > 1 {
            return invalid("'StorageClass' must be different for the transitions of one kind in a rule");
        }
        if let Some(transition) = current.first() {
            if transition.date.is_some() == transition.days.is_some() {
                return Err(Refusal::Malformed("Transition must have exactly one of Date and Days".into()));
            }
            let expiration = self.expiration.clone().unwrap_or_default();
            if transition.days.is_some() && expiration.date.is_some()
                || transition.date.is_some() && expiration.days.is_some()
            {
                return invalid(
                    "The Expiration and the Transition of a rule must both use 'Date' or both use 'Days'",
                );
            }
            let day = |date: &Option<String>, days: Option<u32>| {
                date.as_deref().and_then(parse_midnight).or(days.map(u64::from))
            };
            if day(&expiration.date, expiration.days)
                .is_some_and(|end| Some(end) <= day(&transition.date, transition.days))
            {
                return invalid("The Expiration of a rule must be later than its Transition");
            }
        }
        if let Some(transition) = noncurrent.first() {
            if transition.newer_noncurrent_versions.is_some_and(|count| !(1..=100).contains(&count)) {
                return invalid(
                    "'NewerNoncurrentVersions' for NoncurrentVersionTransition action must be between 1 and 100",
                );
            }
            if self
                .noncurrent_version_expiration
                .is_some_and(|end| end.noncurrent_days <= transition.noncurrent_days)
            {
                return invalid(
                    "The NoncurrentVersionExpiration of a rule must be later than its NoncurrentVersionTransition",
                );
            }
        }
        Ok(())
    }

    fn has_transitions(&self) -> bool {
        !self.transitions.is_empty() || !self.noncurrent_transitions.is_empty()
    }

    fn may_transition(&self, item: &LifecycleItem<'_>) -> bool {
        self.applies_to(item) && (item.size >= MIN_TRANSITION_SIZE || self.filter_has(Filter::has_sizes))
    }

    /// Whether the predicate holds for the filter or its `And`.
    fn filter_has(&self, predicate: fn(&Filter) -> bool) -> bool {
        self.filter.iter().any(|filter| predicate(filter) || filter.and.as_deref().is_some_and(predicate))
    }

    /// The prefix of all keys that the rule matches.
    fn key_prefix(&self) -> &str {
        let of_filter =
            self.filter.as_ref().and_then(|filter| filter.and.as_deref().unwrap_or(filter).prefix.as_ref());
        self.prefix.as_ref().or(of_filter).map_or("", String::as_str)
    }

    /// Whether the rule is enabled and its filter matches.
    pub fn applies_to(&self, item: &LifecycleItem<'_>) -> bool {
        self.status == Status::Enabled
            && self.prefix.as_ref().is_none_or(|prefix| item.key.starts_with(prefix))
            && self.filter.as_ref().is_none_or(|filter| filter.selects(item))
    }

    /// When the current version expires, in milliseconds since the epoch.
    pub fn expires_ms(&self, item: &LifecycleItem<'_>) -> Option<u64> {
        let expiration = self.expiration.as_ref().filter(|_| self.applies_to(item))?;
        match (expiration.days, &expiration.date) {
            (Some(days), _) => Some(after_days(item.since_ms, days)),
            (None, Some(date)) => parse_midnight(date),
            (None, None) => None,
        }
    }

    /// Whether a noncurrent version expires, given the number of newer noncurrent versions.
    fn expires_noncurrent(&self, noncurrent: &LifecycleItem<'_>, newer: u32, now_ms: u64) -> bool {
        self.noncurrent_version_expiration.is_some_and(|expiration| {
            self.applies_to(noncurrent)
                && newer >= expiration.newer_noncurrent_versions.unwrap_or(0)
                && after_days(noncurrent.since_ms, expiration.noncurrent_days) <= now_ms
        })
    }

    /// Whether a delete marker expires, given that its key has no older versions.
    fn expires_marker(&self, marker: &LifecycleItem<'_>, now_ms: u64) -> bool {
        let removes_markers =
            self.expiration.as_ref().and_then(|expiration| expiration.expired_object_delete_marker);
        let is_due = self.expires_ms(marker).is_some_and(|due| due <= now_ms);
        is_due || removes_markers == Some(true) && self.applies_to(marker)
    }

    /// When an unfinished upload is aborted, in milliseconds since the epoch.
    fn aborts_ms(&self, upload: &LifecycleItem<'_>) -> Option<u64> {
        let abort = self.abort_incomplete_multipart_upload.filter(|_| self.applies_to(upload))?;
        Some(after_days(upload.since_ms, abort.days_after_initiation))
    }
}

impl Lifecycle {
    /// The shortest time for which an enabled rule keeps noncurrent versions.
    pub fn shortest_noncurrent_days(&self) -> Option<u32> {
        let enabled = self.rules.iter().filter(|rule| rule.status == Status::Enabled);
        enabled.filter_map(|rule| Some(rule.noncurrent_version_expiration?.noncurrent_days)).min()
    }

    /// The rule that expires an object first, and when.
    pub fn first_to_expire(&self, item: &LifecycleItem<'_>) -> Option<(u64, &LifecycleRule)> {
        let due_times = self.rules.iter().filter_map(|rule| Some((rule.expires_ms(item)?, rule)));
        due_times.min_by_key(|(when, _)| *when)
    }

    /// Whether an object has expired.
    pub fn expires(&self, object: &LifecycleItem<'_>, now_ms: u64) -> bool {
        self.first_to_expire(object).is_some_and(|(when, _)| when <= now_ms)
    }

    /// Whether a noncurrent version has expired, given the number of newer noncurrent versions.
    pub fn expires_noncurrent(&self, noncurrent: &LifecycleItem<'_>, newer: u32, now_ms: u64) -> bool {
        self.rules.iter().any(|rule| rule.expires_noncurrent(noncurrent, newer, now_ms))
    }

    /// Whether an object is due to be erasure-coded.
    pub fn transitions(&self, object: &LifecycleItem<'_>, now_ms: u64) -> bool {
        let is_due = |transition: &Transition| match transition.days {
            Some(days) => is_old_enough_to_transition(object, days, now_ms),
            None => transition.date.as_deref().and_then(parse_midnight).is_some_and(|when| when <= now_ms),
        };
        self.rules.iter().any(|rule| rule.transitions.iter().any(is_due) && rule.may_transition(object))
    }

    /// Whether a noncurrent version is due to be erasure-coded, given the number of newer noncurrent versions.
    pub fn transitions_noncurrent(&self, noncurrent: &LifecycleItem<'_>, newer: u32, now_ms: u64) -> bool {
        let is_due = |transition: &NoncurrentTransition| {
            newer >= transition.newer_noncurrent_versions.unwrap_or(0)
                && is_old_enough_to_transition(noncurrent, transition.noncurrent_days, now_ms)
        };
        self.rules
            .iter()
            .any(|rule| rule.noncurrent_transitions.iter().any(is_due) && rule.may_transition(noncurrent))
    }

    pub fn has_transitions(&self) -> bool {
        self.rules.iter().any(LifecycleRule::has_transitions)
    }

    /// Whether a delete marker has expired, given that its key has no older versions.
    pub fn expires_marker(&self, marker: &LifecycleItem<'_>, now_ms: u64) -> bool {
        self.rules.iter().any(|rule| rule.expires_marker(marker, now_ms))
    }

    /// The rule that aborts an unfinished upload first, and when.
    pub fn first_to_abort(&self, upload: &LifecycleItem<'_>) -> Option<(u64, &LifecycleRule)> {
        let due_times = self.rules.iter().filter_map(|rule| Some((rule.aborts_ms(upload)?, rule)));
        due_times.min_by_key(|(when, _)| *when)
    }

    /// Whether an incomplete upload is due to be aborted.
    pub fn aborts(&self, upload: &LifecycleItem<'_>, now_ms: u64) -> bool {
        self.first_to_abort(upload).is_some_and(|(when, _)| when <= now_ms)
    }

    pub fn aborts_uploads(&self) -> bool {
        self.rules.iter().any(|rule| rule.abort_incomplete_multipart_upload.is_some())
    }

    /// The prefixes under which a rule can expire or transition something. `has_versions` is false if the bucket never had versioning.
    pub fn version_prefixes(&self, has_versions: bool) -> Vec<String> {
        self.prefixes(|rule| {
            let expiration = rule.expiration.clone().unwrap_or_default();
            let needs_versions = expiration.expired_object_delete_marker == Some(true)
                || rule.noncurrent_version_expiration.is_some()
                || !rule.noncurrent_transitions.is_empty();
            expiration.days.is_some()
                || expiration.date.is_some()
                || !rule.transitions.is_empty()
                || has_versions && needs_versions
        })
    }

    /// The prefixes under which a rule can abort an upload.
    pub fn upload_prefixes(&self) -> Vec<String> {
        self.prefixes(|rule| rule.abort_incomplete_multipart_upload.is_some())
    }

    /// The prefixes of some enabled rules, in order. None begins with another.
    fn prefixes(&self, is_wanted: impl Fn(&LifecycleRule) -> bool) -> Vec<String> {
        let rules = self.rules.iter().filter(|rule| rule.status == Status::Enabled && is_wanted(rule));
        let mut prefixes: Vec<String> = rules.map(|rule| rule.key_prefix().to_owned()).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        prefixes
    }

    /// Whether any rule filters by tags.
    pub fn has_tags(&self) -> bool {
        self.rules.iter().any(|rule| rule.filter_has(Filter::has_tags))
    }

    /// Gives a name to each rule that has none.
    pub fn assign_rule_ids(&mut self) {
        let names: BTreeSet<String> = self.rules.iter().filter_map(|rule| rule.id.clone()).collect();
        let mut free = (1..).map(|n| format!("rule-{n}")).filter(|name| !names.contains(name));
        for rule in self.rules.iter_mut().filter(|rule| rule.id.is_none()) {
            rule.id = free.next();
        }
    }
}

impl Filter {
    fn has_tags(&self) -> bool {
        !self.tags.is_empty()
    }

    fn has_sizes(&self) -> bool {
        self.object_size_greater_than.is_some() || self.object_size_less_than.is_some()
    }

    /// The number of conditions, not counting those under `And`.
    fn len(&self) -> usize {
        let sizes = [self.object_size_greater_than, self.object_size_less_than];
        usize::from(self.prefix.is_some()) + self.tags.len() + sizes.iter().flatten().count()
    }

    fn check(&self) -> Result<(), Refusal> {
        let malformed = |text: &str| Err(Refusal::Malformed(text.to_owned()));
        match &self.and {
            None if self.len() > 1 => {
                malformed("a Filter with several conditions must combine them with And")
            }
            Some(_) if self.len() > 0 => malformed("a Filter with And cannot have other conditions"),
            Some(and) if and.and.is_some() || and.len() < 2 => malformed("And needs at least two conditions"),
            _ => Ok(()),
        }
    }

    fn selects(&self, item: &LifecycleItem<'_>) -> bool {
        self.prefix.as_ref().is_none_or(|prefix| item.key.starts_with(prefix))
            && self.tags.iter().all(|tag| item.tags.is_none_or(|tags| tags.contains(tag)))
            && self.object_size_greater_than.is_none_or(|size| item.size > size)
            && self.object_size_less_than.is_none_or(|size| item.size < size)
            && self.and.as_ref().is_none_or(|and| and.selects(item))
    }
}

/// Adds `days` to `since_ms`, and rounds up to midnight UTC.
fn after_days(since_ms: u64, days: u32) -> u64 {
    (since_ms + u64::from(days) * DAY_MS).div_ceil(DAY_MS) * DAY_MS
}

/// Whether a transition after `days` is due. A zero-day transition is due immediately, not at the next midnight, so that a new rule
/// takes effect in the lifecycle worker's first pass.
fn is_old_enough_to_transition(item: &LifecycleItem<'_>, days: u32, now_ms: u64) -> bool {
    days == 0 || after_days(item.since_ms, days) <= now_ms
}

/// Parses a date that must be at midnight UTC into milliseconds since the epoch.
fn parse_midnight(date: &str) -> Option<u64> {
    read_iso(date).filter(|ms| ms % DAY_MS == 0)
}

#[cfg(test)]
mod tests;
