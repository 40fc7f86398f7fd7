//! The result of a simulated run.

use super::log;
use hayloft_loadtest_core::check::Violation;
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of failures that are printed.
pub(super) const MAX_REPORTED_FAULTS: usize = 20;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub log: String,
    pub violations: Vec<Violation>,
    /// Failures that concern no single key.
    pub faults: Vec<String>,
    /// Results by operation and kind.
    pub counts: BTreeMap<String, u64>,
    /// The duration of the run in simulated time.
    pub took: Duration,
}

impl Report {
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.faults.is_empty()
    }

    /// The hash that all runs of the same seed share.
    pub fn hash(&self) -> String {
        log::hash(&self.log)
    }

    /// What went wrong, with the history of each key concerned (at most `keys` of them).
    pub fn explain(&self, keys: usize) -> String {
        let mut lines: Vec<String> =
            self.faults.iter().take(MAX_REPORTED_FAULTS).map(|fault| format!("  {fault}\n")).collect();
        if self.faults.len() > MAX_REPORTED_FAULTS {
            lines.push(format!("  and {} more\n", self.faults.len() - MAX_REPORTED_FAULTS));
        }
        let mut by_key: BTreeMap<&str, Vec<&Violation>> = BTreeMap::new();
        for violation in &self.violations {
            by_key.entry(&violation.key).or_default().push(violation);
        }
        for (key, violations) in by_key.into_iter().take(keys) {
            lines.extend(violations.iter().take(3).map(|violation| format!("  {violation}\n")));
            lines.push(format!("history of {key} ({} violations):\n", violations.len()));
            lines.push(log::filter_by_key(&self.log, key));
        }
        lines.concat()
    }
}
