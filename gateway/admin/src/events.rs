//! Records health problems and layout changes in the event log, and serves ListEvents.

use super::health::legacy::legacy_key;
use super::health::problem::gateway_of;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::layout::Phase;
use hayloft_proto::admin::{EventKind, EventList, ProblemDetail, ProblemKey};
use std::collections::BTreeMap;

/// The maximum number of events in one response.
const MAX_EVENTS: usize = 1000;
/// Consecutive polls in which a problem must be present, or absent, before it is logged, because connections flap.
const CONFIRMING_POLLS: u32 = 3;

/// Turns successive health polls into events.
#[derive(Default)]
pub(super) struct HealthTracker {
    /// The sentences of the logged problems that are not resolved.
    logged: BTreeMap<ProblemKey, String>,
    /// For each problem that has appeared or disappeared but is not logged yet, the number of consecutive polls that showed the change.
    unconfirmed: BTreeMap<ProblemKey, u32>,
    layout: Option<(u64, Phase)>,
}

impl HealthTracker {
    /// Starts from the unresolved problems in the log, so that a restarted gateway does not log them again. Those of a gateway on another
    /// than this `machine` are left to that one.
    pub(super) fn of(events: &EventList, machine: &str) -> Self {
        let mut logged = BTreeMap::new();
        for event in events
            .events
            .iter()
            .rev()
            .filter(|event| [EventKind::Problem, EventKind::Over].contains(&event.kind))
        {
            // A gateway of release 0.5 logs only the sentence.
            let legacy = legacy_key(&event.what);
            logged.retain(|key, what: &mut String| {
                *key != legacy
                    && event.problem.as_ref().map_or_else(|| legacy_key(what) != legacy, |own| own != key)
            });
            let key = event.problem.clone().unwrap_or(legacy);
            if event.kind == EventKind::Problem && gateway_of(&key).is_none_or(|other| other == machine) {
                logged.insert(key, event.what.clone());
            }
        }
        Self { logged, ..Self::default() }
    }

    /// The events to log after a poll.
    pub(super) fn observe(&mut self, problems: &[ProblemDetail]) -> Vec<(EventKind, ProblemKey, String)> {
        for problem in problems {
            if let Some(what) = self.logged.remove(&legacy_key(&problem.what)) {
                self.logged.insert(problem.key.clone(), what);
            }
        }
        let current: BTreeMap<_, _> = problems.iter().map(|problem| (&problem.key, &problem.what)).collect();
        let new = current.keys().copied().filter(|key| !self.logged.contains_key(key));
        let resolved = self.logged.keys().filter(|key| !current.contains_key(key));
        let changed: Vec<ProblemKey> = new.chain(resolved).cloned().collect();
        self.unconfirmed.retain(|key, _| changed.contains(key));
        let mut to_log = Vec::new();
        for key in changed {
            let polls = self.unconfirmed.entry(key.clone()).or_default();
            *polls += 1;
            if *polls < CONFIRMING_POLLS {
                continue;
            }
            self.unconfirmed.remove(&key);
            if let Some(what) = self.logged.remove(&key) {
                to_log.push((EventKind::Over, key, what));
            } else if let Some(what) = current.get(&key).copied() {
                self.logged.insert(key.clone(), what.clone());
                to_log.push((EventKind::Problem, key, what.clone()));
            }
        }
        to_log
    }

    /// The news to log if the layout has changed since the last poll.
    pub(super) fn layout_news(&mut self, version: u64, phase: Phase) -> Option<String> {
        self.layout.replace((version, phase)).filter(|before| *before != (version, phase))?;
        match phase {
            Phase::Stable => Some(format!("Layout version {version} is active.")),
            Phase::Introduced => Some(format!("Data is moving to layout version {version}.")),
            Phase::Synced => None,
        }
    }
}

impl Admin {
    pub(super) async fn list_events(&self, call: &Call) -> AdminResult<EventList> {
        let limit = call.query.get("limit").map_or(Ok(100), str::parse);
        let limit: usize = limit.map_err(|_| AdminError::bad_request("`limit` must be a number"))?;
        let (events, items) = (&self.gateway.events, &self.gateway.items);
        let failed = |e: hayloft_gateway_data::ItemError| AdminError::unavailable(e.to_string());
        events.write(items).await.map_err(failed)?;
        events.list(items, call.query.get("before"), limit.min(MAX_EVENTS)).await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_proto::admin::Event;

    fn problem(subject: &str, what: &str) -> ProblemDetail {
        let key = ProblemKey { kind: "DiskNearlyFull".into(), subject: subject.into() };
        ProblemDetail { key, measure: None, what: what.into(), advice: String::new(), manual: String::new() }
    }

    fn event(kind: EventKind, subject: Option<&str>, what: &str) -> Event {
        let problem = subject.map(|subject| problem(subject, what).key);
        Event { at: String::new(), kind, who: None, what: what.into(), problem }
    }

    /// What nine polls with these problems log.
    fn logged(tracker: &mut HealthTracker, problems: &[ProblemDetail]) -> Vec<(EventKind, String)> {
        (0..9).flat_map(|_| tracker.observe(problems)).map(|(kind, _, what)| (kind, what)).collect()
    }

    #[test]
    fn a_problem_and_its_resolution_are_each_logged_once_whatever_their_wording() {
        let mut tracker = HealthTracker::default();
        assert!(tracker.observe(&[problem("a", "Full.")]).is_empty());
        assert!(tracker.observe(&[]).is_empty(), "a problem seen in one poll is not logged");
        assert_eq!(logged(&mut tracker, &[problem("a", "Full.")]), [(EventKind::Problem, "Full.".into())]);
        assert_eq!(logged(&mut tracker, &[problem("a", "No space is left.")]), []);
        assert_eq!(logged(&mut tracker, &[]), [(EventKind::Over, "Full.".into())]);
        assert_eq!(tracker.layout_news(1, Phase::Stable), None);
        assert_eq!(tracker.layout_news(2, Phase::Introduced).unwrap(), "Data is moving to layout version 2.");
    }

    #[test]
    fn subjects_that_differ_only_in_numbers_are_logged_separately() {
        let both = [problem("1st", "Zone 1st is full."), problem("2nd", "Zone 2nd is full.")];
        assert_eq!(logged(&mut HealthTracker::default(), &both).len(), 2);
        let events =
            both.iter().map(|one| event(EventKind::Problem, Some(&one.key.subject), &one.what)).collect();
        assert_eq!(logged(&mut HealthTracker::of(&EventList { events, next: None }, "paris"), &both), []);
    }

    #[test]
    fn a_restarted_gateway_does_not_log_a_problem_again_whichever_release_logged_it() {
        for (began, ended) in [(true, true), (true, false), (false, true), (false, false)] {
            let events = vec![
                event(EventKind::Over, ended.then_some("a"), "a is down."),
                event(EventKind::Problem, began.then_some("b"), "b is down."),
                event(EventKind::Problem, began.then_some("a"), "a is down."),
            ];
            let mut tracker = HealthTracker::of(&EventList { events, next: None }, "paris");
            assert_eq!(logged(&mut tracker, &[problem("b", "b is down.")]), []);
            assert_eq!(logged(&mut tracker, &[]), [(EventKind::Over, "b is down.".into())]);
        }
    }

    #[test]
    fn a_gateway_does_not_resolve_the_problem_of_another() {
        let events = vec![event(EventKind::Problem, Some("gateway:lyon"), "Expired.")];
        for (machine, resolved) in [("paris", 0), ("lyon", 1)] {
            let mut tracker = HealthTracker::of(&EventList { events: events.clone(), next: None }, machine);
            assert_eq!(logged(&mut tracker, &[]).len(), resolved);
        }
    }
}
