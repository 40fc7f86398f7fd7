//! The replication state of a bucket, stored with its settings as `REPLICATION_STATE`: the progress of the full comparison, and the objects
//! that could not be sent. Does no I/O.

use super::position::Position;
use hayloft_common::date::write_iso;
use hayloft_common::schema::setting::number::{LIFECYCLE, LIFECYCLE_LEASE, REPLICATION, REPLICATION_STATE};
use hayloft_gateway_data::control::cached_settings::{Settings, read_record};
use hayloft_proto::admin::ReplicationProgress;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const MINUTE_MS: u64 = 60 * 1000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// Limits on the failures listed in the record, which every gateway reads once a second while the bucket is in use.
const MAX_LISTED_FAILURES: usize = 20;
const MAX_LISTED_BYTES: usize = 8 << 10;
const MAX_REASON: usize = 250;

/// Why both sides are compared in full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reason {
    FirstCopy,
    RulesChanged,
    Gap,
    /// The destination bucket was missing or had been emptied.
    ReplicaLost,
    /// More objects have failed than the record can list.
    Retry,
    Weekly,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Comparison {
    pub(super) reason: Reason,
    pub(super) started_ms: u64,
    /// Everything before this position has been compared and sent. `None` at the start.
    pub(super) position: Option<Position>,
    pub(super) objects: u64,
    /// The replica-only objects found so far. Becomes [`State::extra`] when the comparison ends.
    pub(super) extra: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    /// The [`rules_id`] and the store that this state belongs to.
    pub(super) rules: (u64, u64),
    pub(super) store: String,
    /// Counts the comparisons that have begun.
    pub(super) run: u64,
    pub(super) comparison: Option<Comparison>,
    /// When the last comparison ended.
    compared_ms: Option<u64>,
    /// The bucket was written to after the last comparison began.
    pub(super) is_written: bool,
    /// At least one job has succeeded. If the replica is later found empty, it may have lost its objects.
    pub(super) is_used: bool,
    /// The number of replica-only objects that were kept, although deletions are replicated, because there is no record that a client
    /// deleted them.
    pub(super) extra: u64,
    /// The keys that could not be replicated, each with its error message.
    failed: BTreeMap<String, String>,
    /// Failures that did not fit into `failed`. An object may be counted more than once.
    unnamed: u64,
    /// The number of consecutive comparisons that ended with `unnamed` above zero.
    failed_runs: u32,
    pub(super) skipped_versions: u64,
    pub(super) skipped_encrypted: u64,
    pub(super) vanished: u64,
}

/// Identifies a revision of the replication rules by its timestamp. Setting identical rules again gives a new id, because events may have
/// been missed in between.
pub(super) fn rules_id(settings: &Settings) -> (u64, u64) {
    let stamp = settings.row.documents.get(&REPLICATION).map(|document| document.stamp);
    stamp.map_or((0, 0), |stamp| (stamp.micros, stamp.writer))
}

impl State {
    pub(super) fn new(rules: (u64, u64), store: String) -> Self {
        Self { rules, store, ..Self::default() }
    }

    /// The stored state. An unreadable record counts as none, which leads to a full comparison.
    pub(super) fn stored(settings: &Settings) -> Option<Self> {
        read_record(&settings.row, REPLICATION_STATE)
    }

    /// The stored state, if it belongs to the present rules.
    pub(super) fn current(settings: &Settings) -> Option<Self> {
        Self::stored(settings).filter(|state| state.rules == rules_id(settings))
    }

    /// Forgets what is known about the replica, and starts the first copy again.
    pub(super) fn start_over(&mut self, now_ms: u64) {
        (self.compared_ms, self.is_used, self.extra) = (None, false, 0);
        self.begin(Reason::ReplicaLost, now_ms);
    }

    /// Whether nothing has been compared or sent since [`State::start_over`].
    pub(super) fn is_starting_over(&self) -> bool {
        let comparison = self.comparison.as_ref().filter(|comparison| comparison.position.is_none());
        !self.is_used && comparison.is_some_and(|comparison| comparison.reason == Reason::ReplicaLost)
    }

    /// Starts a comparison, replacing any that is running. Resets `unnamed` and `skipped_encrypted`, which the comparison counts again.
    pub(super) fn begin(&mut self, reason: Reason, now_ms: u64) {
        self.run += 1;
        self.comparison =
            Some(Comparison { reason, started_ms: now_ms, position: None, objects: 0, extra: 0 });
        (self.is_written, self.unnamed, self.skipped_encrypted) = (false, 0, 0);
    }

    pub(super) fn end(&mut self, extra: u64, now_ms: u64) {
        (self.comparison, self.compared_ms, self.extra) = (None, Some(now_ms), extra);
        self.failed_runs = if self.unnamed > 0 { self.failed_runs.saturating_add(1) } else { 0 };
    }

    /// The reason to begin a comparison now, if there is one.
    pub(super) fn due(&self, now_ms: u64) -> Option<Reason> {
        // Use the absolute difference, so that a clock that was wrong does not postpone the comparison for years.
        let age_ms = self.compared_ms.filter(|_| self.comparison.is_none())?.abs_diff(now_ms);
        let retry_ms = MINUTE_MS.saturating_mul(2_u64.saturating_pow(self.failed_runs)).min(DAY_MS);
        if self.unnamed > 0 && age_ms >= retry_ms {
            return Some(Reason::Retry);
        }
        (self.is_written && age_ms >= WEEK_MS).then_some(Reason::Weekly)
    }

    pub(super) fn add_failure(&mut self, key: &str, reason: &str) {
        // Keep the first message. The store's message may differ in each response, and updating it would rewrite the record on every retry.
        if self.has_failure(key) {
            return;
        }
        let bytes: usize = self.failed.iter().map(|(key, reason)| key.len() + reason.len()).sum();
        if self.failed.len() < MAX_LISTED_FAILURES && bytes < MAX_LISTED_BYTES {
            self.failed.insert(key.to_owned(), reason.chars().take(MAX_REASON).collect());
        } else {
            self.unnamed += 1;
        }
    }

    pub(super) fn has_failure(&self, key: &str) -> bool {
        self.failed.contains_key(key)
    }

    /// Whether the replica may lack the key even though no event is pending for it.
    pub(super) fn may_lack(&self, key: &str) -> bool {
        let is_catching_up =
            self.comparison.as_ref().is_some_and(|comparison| comparison.reason != Reason::Weekly);
        self.compared_ms.is_none() || is_catching_up || self.unnamed > 0 || self.has_failure(key)
    }

    pub(super) fn clear_failure(&mut self, key: &str) {
        self.failed.remove(key);
    }

    pub(super) fn keys_to_retry(&self) -> Vec<String> {
        self.failed.keys().cloned().collect()
    }

    fn status(self, remote_bucket: &str) -> ReplicationProgress {
        ReplicationProgress {
            remote_bucket: remote_bucket.to_owned(),
            comparing: self.comparison.is_some(),
            compared_objects: self.comparison.map(|comparison| comparison.objects),
            compared_at: self.compared_ms.map(write_iso),
            failed_objects: self.failed.len() as u64 + self.unnamed,
            failures: self.failed.iter().map(|(key, reason)| format!("{key}: {reason}")).collect(),
            skipped_versions: self.skipped_versions,
            skipped_encrypted: self.skipped_encrypted,
            extra_objects: self.extra,
            vanished_objects: self.vanished,
            ..ReplicationProgress::default()
        }
    }
}

/// The status of a bucket's replication under its present rules.
pub fn status(settings: &Settings, remote_bucket: &str) -> ReplicationProgress {
    let status = State::current(settings).unwrap_or_default().status(remote_bucket);
    ReplicationProgress { deferred_expirations: deferred_expirations(settings), ..status }
}

/// Whether a bucket's replication has nothing to compare or to retry, so that only an event can give it work.
pub fn is_at_rest(settings: &Settings, now_ms: u64) -> bool {
    State::current(settings).is_some_and(|state| {
        state.comparison.is_none()
            && state.failed.is_empty()
            && state.due(now_ms).is_none()
            && (state.is_written || deferred_expirations(settings) == 0)
    })
}

/// How many expirations the last lifecycle round deferred, because the replica may lack those versions.
pub(super) fn deferred_expirations(settings: &Settings) -> u64 {
    #[derive(Deserialize)]
    struct Round {
        deferred: u64,
    }
    let round = settings.row.document(LIFECYCLE).and(read_record::<Round>(&settings.row, LIFECYCLE_LEASE));
    round.map_or(0, |round| round.deferred)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::limits::MAX_SETTING;

    fn compared() -> State {
        let mut state = State::default();
        state.begin(Reason::FirstCopy, 0);
        state.end(0, 0);
        state
    }

    #[test]
    fn only_a_bucket_that_was_written_to_is_checked_weekly() {
        let mut state = compared();
        assert_eq!(state.due(50 * WEEK_MS), None);
        state.is_written = true;
        assert_eq!((state.due(WEEK_MS - 1), state.due(WEEK_MS)), (None, Some(Reason::Weekly)));
        state.begin(Reason::Weekly, WEEK_MS);
        state.end(0, WEEK_MS);
        assert_eq!(state.due(50 * WEEK_MS), None);
    }

    #[test]
    fn failures_beyond_the_list_limit_are_retried_by_a_comparison() {
        let mut state = compared();
        for number in 0..MAX_LISTED_FAILURES {
            state.add_failure(&format!("{number}"), "403");
        }
        assert_eq!((state.due(WEEK_MS), state.keys_to_retry().len()), (None, MAX_LISTED_FAILURES));
        state.add_failure("refused", "403");
        assert_eq!((state.due(0), state.due(MINUTE_MS)), (None, Some(Reason::Retry)));
        state.clear_failure("0");
        let status = state.status("copy");
        assert_eq!(
            (status.failed_objects, status.failures.len()),
            (MAX_LISTED_FAILURES as u64, MAX_LISTED_FAILURES - 1)
        );
    }

    #[test]
    fn worst_case_record_is_within_the_setting_size_limit() {
        let mut state = compared();
        for number in 0..100 {
            state.add_failure(&format!("{number}{}", "\u{1}".repeat(1020)), &"\u{1}".repeat(9999));
        }
        assert!(serde_json::to_vec(&state).unwrap().len() < MAX_SETTING / 2);
    }
}
