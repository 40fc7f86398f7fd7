//! Decides which alerts are due. Pure: the caller supplies the time, the current problems and the stored record.

use crate::health::legacy::legacy_key;
use hayloft_proto::admin::ProblemKey;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a problem must be present before it is reported, or absent before it is resolved. Longer than a node restart.
const DEBOUNCE_TIME: Duration = Duration::from_secs(30);
/// The most debounce time that one observation can add, so that a single delayed poll cannot trigger an alert.
const MAX_STEP: Duration = Duration::from_secs(10);
/// No alert is resolved for this long after startup, because the gateway cannot yet tell whether the problem persists.
const WARM_UP: Duration = Duration::from_mins(1);
/// The maximum number of problems tracked at once. The most severe take priority.
pub(super) const MAX_PROBLEMS: usize = 50;
/// The maximum number of reported problems stored per target. The oldest are evicted, including those of a gateway that is gone.
const MAX_REPORTED: usize = 4 * MAX_PROBLEMS;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AlertProblem {
    pub what: String,
    /// Absent if a gateway of release 0.5 has written the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ProblemKey>,
    #[serde(skip)]
    pub advice: String,
    /// The reporting gateway, for a problem that only that gateway can detect, such as one with its certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
}

impl AlertProblem {
    fn key(&self) -> Key {
        (self.problem.clone().unwrap_or_else(|| legacy_key(&self.what)), self.gateway.clone())
    }
}

type Key = (ProblemKey, Option<String>);

/// The stored record: for each target, the problems that it has been alerted to, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(default)]
    pub reported: BTreeMap<String, Vec<AlertProblem>>,
}

impl Record {
    /// Gives each entry that has only a sentence the key of the problem in `known` with that sentence.
    fn identify<'a>(&mut self, known: impl Iterator<Item = &'a AlertProblem> + Clone) {
        for entry in self.reported.values_mut().flatten().filter(|entry| entry.problem.is_none()) {
            let key = entry.key();
            let same = known.clone().find(|other| (legacy_key(&other.what), other.gateway.clone()) == key);
            entry.problem = same.and_then(|other| other.problem.clone());
        }
    }

    fn set(&mut self, target: &str, key: &Key, problem: Option<&AlertProblem>) {
        let reported = self.reported.entry(target.to_owned()).or_default();
        match problem {
            None => reported.retain(|known| known.key() != *key),
            Some(problem) if reported.iter().all(|known| known.key() != *key) => {
                reported.push(AlertProblem { advice: String::new(), ..problem.clone() });
                reported.drain(..reported.len().saturating_sub(MAX_REPORTED));
            }
            Some(_) => {}
        }
        self.reported.retain(|_, reported| !reported.is_empty());
    }
}

/// The problems to report in one alert message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Alert {
    pub began: Vec<AlertProblem>,
    pub ended: Vec<AlertProblem>,
    /// Reported earlier, and still present.
    pub ongoing: Vec<AlertProblem>,
}

/// Which problems a gateway sends alerts for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AlertScope {
    /// Cluster-wide problems and its own.
    Cluster,
    /// Only its own: another gateway holds the lease.
    Own,
}

/// The problems that a gateway detects in one poll.
#[derive(Clone, Debug, Default)]
pub(super) struct Observation {
    pub problems: Vec<AlertProblem>,
    /// Problems that count only if already reported: they delay a resolution, but never trigger an alert.
    pub lingering: Vec<AlertProblem>,
    /// Some problems may be undetectable, as during an outage, so a missing one does not count as resolved.
    pub is_partial: bool,
}

/// The alerts of one gateway.
pub(super) struct Tracker {
    gateway: String,
    started: Duration,
    observed_at: Duration,
    present: Observation,
    /// Debounce level per problem, from zero to `DEBOUNCE_TIME`: rises while it is present, falls while absent. Unlike a timer that restarts,
    /// this also confirms a node that crashes again and again.
    levels: BTreeMap<Key, Duration>,
    /// The stored record, with `unsaved` applied.
    record: Record,
    /// Alerts that this gateway has sent but has not yet read back from the stored record. `None` means that the problem was resolved.
    unsaved: BTreeMap<(String, Key), Option<AlertProblem>>,
}

impl Tracker {
    pub(super) fn new(gateway: String, now: Duration) -> Self {
        Self {
            gateway,
            started: now,
            observed_at: now,
            present: Observation::default(),
            levels: BTreeMap::new(),
            record: Record::default(),
            unsaved: BTreeMap::new(),
        }
    }

    pub(super) fn observe(&mut self, now: Duration, mut observation: Observation) {
        let step = now.saturating_sub(self.observed_at).min(MAX_STEP);
        self.record.identify(observation.problems.iter().chain(&observation.lingering));
        let is_reported = |problem: &AlertProblem| {
            self.record.reported.values().flatten().any(|known| known.key() == problem.key())
        };
        observation
            .problems
            .extend(std::mem::take(&mut observation.lingering).into_iter().filter(is_reported));
        let mut levels = BTreeMap::new();
        observation.problems.retain(|problem| {
            let level = self.levels.get(&problem.key()).map_or(Duration::ZERO, |level| *level + step);
            levels.len() < MAX_PROBLEMS && levels.insert(problem.key(), level.min(DEBOUNCE_TIME)).is_none()
        });
        let decay = if observation.is_partial { Duration::ZERO } else { step };
        for (key, level) in std::mem::take(&mut self.levels) {
            if level > decay {
                levels.entry(key).or_insert(level.saturating_sub(decay));
            }
        }
        (self.levels, self.present, self.observed_at) = (levels, observation, now);
    }

    /// The message that `target` should get now.
    pub(super) fn due(&self, target: &str, scope: AlertScope) -> Option<Alert> {
        let reported = self.record.reported.get(target).map_or(&[][..], Vec::as_slice);
        let contains_problem = |problems: &[AlertProblem], candidate: &AlertProblem| {
            problems.iter().any(|other| other.key() == candidate.key())
        };
        let level = |problem: &AlertProblem| self.levels.get(&problem.key()).copied().unwrap_or_default();
        let is_in_scope = |problem: &AlertProblem| match &problem.gateway {
            Some(gateway) => *gateway == self.gateway,
            None => scope == AlertScope::Cluster,
        };
        let (ongoing, mut began): (Vec<_>, Vec<_>) =
            self.present.problems.iter().cloned().partition(|problem| contains_problem(reported, problem));
        began.retain(is_in_scope);
        let has_unconfirmed = !began.is_empty();
        // Include problems that are at least halfway through their debounce time, so that related problems are reported in one message.
        began.retain(|problem| level(problem) >= DEBOUNCE_TIME / 2);
        let can_end = !self.present.is_partial && self.observed_at.saturating_sub(self.started) >= WARM_UP;
        let is_ending = |problem: &&AlertProblem| {
            can_end
                && is_in_scope(problem)
                && !contains_problem(&self.present.problems, problem)
                && level(problem) <= DEBOUNCE_TIME / 2
        };
        let ended: Vec<AlertProblem> = reported.iter().filter(is_ending).cloned().collect();
        let is_due = began.iter().any(|problem| level(problem) == DEBOUNCE_TIME)
            || ended.iter().any(|problem| level(problem).is_zero());
        let is_false_all_clear = began.is_empty() && ongoing.is_empty() && has_unconfirmed;
        (is_due && !is_false_all_clear).then_some(Alert { began, ended, ongoing })
    }

    pub(super) fn delivered(&mut self, target: &str, alert: &Alert) {
        let began = alert.began.iter().map(|problem| (problem.key(), Some(problem.clone())));
        for (key, problem) in began.chain(alert.ended.iter().map(|problem| (problem.key(), None))) {
            self.record.set(target, &key, problem.as_ref());
            self.unsaved.insert((target.to_owned(), key), problem);
        }
    }

    pub(super) fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Merges unsaved deliveries into the freshly read record and drops unsubscribed targets. Returns the record to store, if it changed.
    pub(super) fn merge(&mut self, stored: &Record, targets: &[&str]) -> Option<Record> {
        // An entry keeps its key although a gateway of release 0.5 has rewritten the record without it.
        let earlier = std::mem::replace(&mut self.record, stored.clone());
        self.record.identify(earlier.reported.values().flatten().chain(&self.present.problems));
        for ((target, key), problem) in &self.unsaved {
            self.record.set(target, key, problem.as_ref());
        }
        self.record.reported.retain(|target, _| targets.contains(&target.as_str()));
        if self.record == *stored {
            self.unsaved.clear();
            return None;
        }
        Some(self.record.clone())
    }
}
