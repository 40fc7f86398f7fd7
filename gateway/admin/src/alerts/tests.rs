//! Tests of the alert state machine with synthetic timelines.

use super::state::{Alert, AlertProblem, AlertScope, MAX_PROBLEMS, Observation, Record, Tracker};
use hayloft_proto::admin::ProblemKey;
use std::time::Duration;

const TARGET: &str = "phone";
const DOWN: &str = "Storage node lyon is down.";
const REFILL: &str = "Storage node lyon is being refilled.";
const OUTAGE: &str = "Requests fail.";

/// A problem whose key is its sentence up to a colon.
pub(super) fn problem(what: &str) -> AlertProblem {
    let key = ProblemKey { kind: what.split(':').next().unwrap().to_owned(), subject: "cluster".to_owned() };
    AlertProblem { what: what.to_owned(), problem: Some(key), advice: String::new(), gateway: None }
}

fn texts(problems: &[AlertProblem]) -> Vec<&str> {
    problems.iter().map(|problem| problem.what.as_str()).collect()
}

/// A gateway that observes every two seconds.
struct Gateway {
    tracker: Tracker,
    now: Duration,
    scope: AlertScope,
    has_quorum: bool,
    is_receiver_up: bool,
    lingering: Vec<AlertProblem>,
    writes: usize,
}

impl Gateway {
    fn start(name: &str) -> Self {
        let tracker = Tracker::new(name.to_owned(), Duration::ZERO);
        Self {
            tracker,
            now: Duration::ZERO,
            scope: AlertScope::Cluster,
            has_quorum: true,
            is_receiver_up: true,
            lingering: Vec::new(),
            writes: 0,
        }
    }

    fn run(&mut self, record: &mut Record, secs: u64, problems: &[&str]) -> Vec<Alert> {
        self.run_with(record, secs, &problems.iter().copied().map(problem).collect::<Vec<_>>())
    }

    fn run_with(&mut self, record: &mut Record, secs: u64, problems: &[AlertProblem]) -> Vec<Alert> {
        let mut sent = Vec::new();
        for _ in 0..secs / 2 {
            self.now += Duration::from_secs(2);
            let observation = Observation {
                problems: problems.to_vec(),
                lingering: self.lingering.clone(),
                is_partial: !self.has_quorum,
            };
            self.tracker.observe(self.now, observation);
            if self.has_quorum
                && let Some(next) = self.tracker.merge(record, &[TARGET])
            {
                *record = serde_json::from_slice(&serde_json::to_vec(&next).unwrap()).unwrap();
                self.writes += 1;
            }
            if let Some(alert) = self.tracker.due(TARGET, self.scope).filter(|_| self.is_receiver_up) {
                self.tracker.delivered(TARGET, &alert);
                sent.push(alert);
            }
        }
        sent
    }
}

#[test]
fn a_problem_and_its_resolution_each_cause_one_message_and_one_write() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    assert_eq!(gateway.run(record, 600, &[]), []);
    assert_eq!(gateway.run(record, 34, &[DOWN]), [Alert { began: vec![problem(DOWN)], ..Alert::default() }]);
    assert_eq!(gateway.run(record, 3600, &[DOWN]), []);
    assert_eq!(gateway.run(record, 600, &[]), [Alert { ended: vec![problem(DOWN)], ..Alert::default() }]);
    assert_eq!((gateway.writes, &*record), (2, &Record::default()));
    assert!(!gateway.tracker.has_unsaved());
}

#[test]
fn short_flaps_are_suppressed_but_a_crash_loop_is_reported_once() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    let mut flap = |down, up| -> usize {
        (0..20).map(|_| gateway.run(record, down, &[DOWN]).len() + gateway.run(record, up, &[]).len()).sum()
    };
    assert_eq!(flap(20, 60), 0);
    assert_eq!(flap(20, 6), 1);
}

#[test]
fn a_new_kind_of_problem_alerts_but_changed_numbers_do_not() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    assert_eq!(gateway.run(record, 100, &["Disk /a is nearly full: 1.2 GB of 2.0 TB left."]).len(), 1);
    assert_eq!(gateway.run(record, 100, &["Disk /a is nearly full: 900.0 MB of 2.0 TB left."]), []);
    let sent = gateway.run(record, 100, &["Disk /a is full."]);
    assert_eq!((sent.len(), texts(&sent[0].began), sent[0].ended.len()), (1, vec!["Disk /a is full."], 1));
}

#[test]
fn problems_are_told_apart_by_their_keys_and_not_their_sentences() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    assert_eq!(gateway.run(record, 100, &["Zone 1st: is down."]).len(), 1);
    assert_eq!(gateway.run(record, 100, &["Zone 1st: cannot be reached."]), []);
    assert_eq!(
        texts(&gateway.run(record, 100, &["Zone 1st: down", "Zone 2nd: down"])[0].began),
        ["Zone 2nd: down"]
    );
}

#[test]
fn an_alert_that_release_0_5_has_recorded_is_not_repeated_and_ends_once() {
    let stored = || {
        serde_json::from_str::<Record>(r#"{"reported":{"phone":[{"what":"Disk /a is low: 2 GB left."}]}}"#)
            .unwrap()
    };
    let (mut gateway, present) = (Gateway::start("a"), ["Disk /a is low: 1 GB left."]);
    // A gateway of that release may rewrite the record at any time.
    for _ in 0..2 {
        assert_eq!(gateway.run(&mut stored(), 200, &present), []);
    }
    let record = &mut stored();
    assert_eq!(gateway.run(record, 20, &[]), [], "the end is debounced");
    assert_eq!(gateway.run(record, 600, &[]).len(), 1);
    assert_eq!(*record, Record::default());
}

#[test]
fn simultaneous_problems_share_a_message() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    assert_eq!(gateway.run(record, 8, &[DOWN]), []);
    let sent = gateway.run(record, 100, &[DOWN, OUTAGE]);
    assert_eq!((sent.len(), texts(&sent[0].began)), (1, vec![DOWN, OUTAGE]));
}

#[test]
fn resolution_waits_while_a_new_problem_is_unconfirmed() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    gateway.run(record, 100, &[DOWN]);
    assert_eq!(gateway.run(record, 26, &[]), []);
    let sent = gateway.run(record, 100, &[REFILL]);
    assert_eq!((sent.len(), texts(&sent[0].began), texts(&sent[0].ended)), (1, vec![REFILL], vec![DOWN]));
}

#[test]
fn a_restart_or_a_new_lease_holder_repeats_nothing() {
    let record = &mut Record::default();
    let mut follower = Gateway { scope: AlertScope::Own, ..Gateway::start("b") };
    assert_eq!(follower.run(record, 100, &[DOWN]), []);
    assert_eq!(Gateway::start("a").run(record, 100, &[DOWN]).len(), 1);
    let mut restarted = Gateway::start("a");
    assert_eq!(restarted.run(record, 10, &[]), [], "it has no reports yet");
    assert_eq!(restarted.run(record, 100, &[DOWN]), []);
    follower.scope = AlertScope::Cluster;
    assert_eq!(follower.run(record, 100, &[DOWN]), []);
    assert_eq!(texts(&follower.run(record, 100, &[])[0].ended), [DOWN]);
}

#[test]
fn a_failure_timer_reset_by_a_restart_is_not_a_resolution() {
    let record = &mut Record::default();
    let start = || Gateway { lingering: vec![problem("It has been failing: 14 s.")], ..Gateway::start("a") };
    let mut gateway = start();
    assert_eq!(gateway.run(record, 300, &[]), []);
    assert_eq!(gateway.run(record, 100, &["It has been failing: 5 min."]).len(), 1);
    let mut restarted = start();
    assert_eq!(restarted.run(record, 300, &[]), []);
    restarted.lingering.clear();
    assert_eq!(restarted.run(record, 100, &[])[0].ended.len(), 1);
}

#[test]
fn a_message_stays_due_until_the_receiver_takes_it() {
    let (mut gateway, record) =
        (Gateway { is_receiver_up: false, ..Gateway::start("a") }, &mut Record::default());
    gateway.run(record, 600, &[DOWN]);
    assert_eq!(gateway.writes, 0);
    gateway.is_receiver_up = true;
    assert_eq!(gateway.run(record, 600, &[DOWN]).len(), 1);
}

#[test]
fn an_outage_is_reported_without_a_quorum_and_any_gateway_can_report_its_end() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    gateway.run(record, 100, &["Disk /a is full."]);
    gateway.has_quorum = false;
    let sent = gateway.run(record, 600, &[OUTAGE]);
    assert_eq!(sent, [Alert { began: vec![problem(OUTAGE)], ..Alert::default() }], "disk alert stays open");
    (gateway.has_quorum, gateway.scope) = (true, AlertScope::Own);
    assert_eq!(gateway.run(record, 10, &[]), []);
    let sent = Gateway::start("b").run(record, 100, &["Disk /a is full."]);
    assert_eq!((sent.len(), texts(&sent[0].ended), sent[0].ongoing.len()), (1, vec![OUTAGE], 1));
}

#[test]
fn a_problem_masked_by_an_outage_is_not_resolved_early() {
    let (mut gateway, record) = (Gateway::start("a"), &mut Record::default());
    gateway.run(record, 100, &["Disk /a is full."]);
    gateway.has_quorum = false;
    gateway.run(record, 600, &[OUTAGE]);
    gateway.has_quorum = true;
    assert_eq!(gateway.run(record, 10, &[]), []);
    let sent = gateway.run(record, 100, &["Disk /a is full."]);
    assert_eq!((sent.len(), texts(&sent[0].ended)), (1, vec![OUTAGE]));
}

#[test]
fn only_the_affected_gateway_reports_a_local_problem() {
    let record = &mut Record::default();
    let own = [AlertProblem { gateway: Some("b".into()), ..problem("The certificate has expired.") }];
    let mut follower = Gateway { scope: AlertScope::Own, ..Gateway::start("b") };
    assert_eq!(follower.run_with(record, 100, &own).len(), 1);
    assert_eq!(Gateway::start("a").run(record, 600, &[]), []);
    assert_eq!(follower.run(record, 100, &[])[0].ended, own);
}

#[test]
fn a_write_that_another_gateway_overwrote_is_repeated() {
    let mut tracker = Tracker::new("a".into(), Duration::ZERO);
    tracker.delivered(TARGET, &Alert { began: vec![problem(DOWN)], ..Alert::default() });
    let written = tracker.merge(&Record::default(), &[TARGET]).unwrap();
    assert_eq!(tracker.merge(&Record::default(), &[TARGET]).as_ref(), Some(&written));
    assert_eq!(tracker.merge(&written, &[TARGET]), None);
    assert_eq!(tracker.merge(&written, &[]), Some(Record::default()), "the target was removed");
}

#[test]
fn the_number_of_problems_is_bounded() {
    let many: Vec<AlertProblem> = (0..500).map(|n| problem(&format!("Node n{n} is down."))).collect();
    let sent = Gateway::start("a").run_with(&mut Record::default(), 40, &many);
    assert_eq!((sent.len(), sent[0].began.len()), (1, MAX_PROBLEMS));
}
