//! The level of each warning, and the record of those that the operator has accepted.

use super::problem::{Problem, problem_key};
use hayloft_common::hash::Hash;
use hayloft_proto::admin::{WarningDetail, WarningLevel};
use serde::{Deserialize, Serialize};

/// The size of the record. Older acceptances are dropped, so their warnings show again if they still apply.
const MAX_ACCEPTED: usize = 2000;

pub(crate) struct Warning {
    pub(super) level: WarningLevel,
    problem: Problem,
    /// The digests of what an acceptance covers. A further subject needs another acceptance. Empty if the warning cannot be accepted.
    subjects: Vec<String>,
}

fn digest(text: &str, length: usize) -> String {
    Hash::of(text.as_bytes()).to_string()[..length].to_owned()
}

impl Warning {
    /// A fault that needs attention for as long as it lasts.
    pub(super) fn fault(problem: Problem) -> Self {
        Self { level: WarningLevel::Attention, problem, subjects: Vec::new() }
    }

    /// Events that need attention until the operator accepts them. Each has a text that identifies it.
    pub(super) fn incident(problem: Problem, events: impl IntoIterator<Item = String>) -> Self {
        Self {
            subjects: events.into_iter().map(|event| digest(&event, 12)).collect(),
            ..Self::fault(problem)
        }
    }

    pub(super) fn notice(problem: Problem) -> Self {
        Self { level: WarningLevel::Notice, ..Self::fault(problem) }
    }

    /// A standing risk. Its acceptance lasts until its text changes in more than its numbers.
    pub(super) fn risk(manual: &'static str, text: &str) -> Self {
        let (what, advice) = text.split_at(text.find(". ").map_or(text.len(), |end| end + 1));
        let problem = Problem { what: what.to_owned(), advice: advice.trim_start().to_owned(), manual };
        Self { level: WarningLevel::Risk, ..Self::incident(problem, [problem_key(text)]) }
    }

    pub(crate) fn id(&self) -> Option<String> {
        (!self.subjects.is_empty()).then(|| digest(&self.subjects.concat(), 6))
    }

    pub(super) fn into_detail(self, accepted: &Accepted) -> WarningDetail {
        let id = self.id();
        let is_accepted = id.is_some() && self.subjects.iter().all(|subject| accepted.0.contains(subject));
        let Problem { what, advice, manual } = self.problem;
        WarningDetail { level: self.level, what, advice, manual: manual.to_owned(), id, is_accepted }
    }
}

/// The subjects of the accepted warnings, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Accepted(Vec<String>);

impl Accepted {
    pub(crate) fn set(&mut self, warning: &Warning, is_accepted: bool) {
        self.0.retain(|subject| !warning.subjects.contains(subject));
        if is_accepted {
            self.0.extend_from_slice(&warning.subjects);
        }
        self.0.drain(..self.0.len().saturating_sub(MAX_ACCEPTED));
    }
}
