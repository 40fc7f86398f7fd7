//! The level of each warning, and the record of those that the operator has accepted.

use super::legacy::text_key;
use super::problem::Problem;
use hayloft_common::hash::Hash;
use hayloft_proto::admin::{Measure, ProblemDetail, WarningDetail, WarningLevel};
use serde::{Deserialize, Serialize};

/// The size of the record. Older acceptances are dropped, so their warnings show again if they still apply.
const MAX_ACCEPTED: usize = 2000;
/// An accepted risk shows again when its measure has grown by this factor.
const WORSENING_FACTOR: u64 = 2;
const KEY_LENGTH: usize = 12;
const ID_LENGTH: usize = 6;

pub(crate) struct Warning {
    pub(super) level: WarningLevel,
    pub(super) problem: Problem,
    /// `None` if the warning cannot be accepted.
    id: Option<String>,
    /// What an acceptance covers. A further item needs another acceptance.
    items: Vec<Item>,
}

/// One standing risk, or one occurrence of an incident.
struct Item {
    key: String,
    severity: Option<u64>,
    /// The key under which release 0.5 has stored the acceptance of a risk.
    legacy_key: Option<String>,
}

fn digest(text: &str, length: usize) -> String {
    Hash::of(text.as_bytes()).to_string()[..length].to_owned()
}

fn key_of(problem: &Problem) -> String {
    let key = problem.key();
    digest(&format!("{} {}", key.kind, key.subject), KEY_LENGTH)
}

/// The measure as one number: in thousandths of what it is compared with, if anything.
fn severity(Measure { value, of, .. }: Measure) -> u64 {
    of.map_or(value, |of| u64::try_from(u128::from(value) * 1000 / u128::from(of.max(1))).unwrap_or(u64::MAX))
}

impl Warning {
    /// A fault that needs attention for as long as it lasts.
    pub(super) fn fault(problem: Problem) -> Self {
        Self { level: WarningLevel::Attention, problem, id: None, items: Vec::new() }
    }

    /// An incident that needs attention until the operator accepts it. Each occurrence has a text that identifies it among those of all kinds.
    pub(super) fn incident(problem: Problem, occurrences: impl IntoIterator<Item = String>) -> Self {
        let keys: Vec<String> = occurrences.into_iter().map(|text| digest(&text, KEY_LENGTH)).collect();
        Self {
            id: (!keys.is_empty()).then(|| digest(&keys.concat(), ID_LENGTH)),
            items: keys.into_iter().map(|key| Item { key, severity: None, legacy_key: None }).collect(),
            ..Self::fault(problem)
        }
    }

    pub(super) fn notice(problem: Problem) -> Self {
        Self { level: WarningLevel::Notice, ..Self::fault(problem) }
    }

    /// A standing risk. Its acceptance holds for its kind and subject, until its measure has doubled.
    pub(super) fn risk(problem: Problem) -> Self {
        let text = problem.text();
        Self::reworded_risk(problem, &text)
    }

    /// A standing risk whose text was `legacy_text` in release 0.5.
    pub(super) fn reworded_risk(problem: Problem, legacy_text: &str) -> Self {
        let item = Item {
            key: key_of(&problem),
            severity: problem.measure.map(severity),
            legacy_key: Some(digest(&text_key(legacy_text), KEY_LENGTH)),
        };
        Self::risks(problem, vec![item])
    }

    /// One warning in place of several risks with one cause. It counts as accepted if each of them is.
    pub(super) fn merged(problem: Problem, parts: impl IntoIterator<Item = Self>) -> Self {
        Self::risks(problem, parts.into_iter().flat_map(|part| part.items).collect())
    }

    fn risks(problem: Problem, items: Vec<Item>) -> Self {
        Self { level: WarningLevel::Risk, id: Some(digest(&key_of(&problem), ID_LENGTH)), problem, items }
    }

    /// Whether this is the warning's ID, or the one that release 0.5 printed for it.
    pub(crate) fn has_id(&self, id: &str) -> bool {
        let mut legacy_keys = self.items.iter().filter_map(|item| item.legacy_key.as_ref());
        self.id.as_deref() == Some(id) || legacy_keys.any(|key| digest(key, ID_LENGTH) == id)
    }

    pub(crate) fn into_detail(self, accepted: &Accepted) -> WarningDetail {
        let is_accepted = self.id.is_some() && self.items.iter().all(|item| accepted.covers(item));
        let ProblemDetail { key, measure, what, advice, manual } = self.problem.into_detail();
        WarningDetail { level: self.level, what, advice, manual, id: self.id, is_accepted, key, measure }
    }
}

/// The accepted items, oldest first, each as `KEY` or `KEY SEVERITY`. They are strings, so that release 0.5 can read and rewrite the record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Accepted(Vec<String>);

impl Item {
    /// If `entry` of the record is about this item, the severity that it has accepted.
    fn accepted_by(&self, entry: &str) -> Option<u64> {
        let (key, severity) = entry.split_once(' ').unwrap_or((entry, ""));
        (key == self.key || Some(key) == self.legacy_key.as_deref())
            .then(|| severity.parse().unwrap_or(u64::MAX))
    }
}

impl Accepted {
    fn covers(&self, item: &Item) -> bool {
        let severity = item.severity.unwrap_or(0);
        let accepted = self.0.iter().rev().find_map(|entry| item.accepted_by(entry));
        accepted.is_some_and(|accepted| severity <= accepted || severity / WORSENING_FACTOR < accepted)
    }

    pub(crate) fn set(&mut self, warning: &Warning, is_accepted: bool) {
        self.0.retain(|entry| warning.items.iter().all(|item| item.accepted_by(entry).is_none()));
        if is_accepted {
            self.0.extend(warning.items.iter().map(|Item { key, severity, .. }| {
                severity.map_or_else(|| key.clone(), |severity| format!("{key} {severity}"))
            }));
        }
        self.0.drain(..self.0.len().saturating_sub(MAX_ACCEPTED));
    }
}
