//! Tests that each change feed check accepts correct histories and reports incorrect ones.

use super::*;
use Outcome::{Acked, Refused, Unknown};
use hayloft_common::schema::feed::Cause;

const KEY: &str = "key";

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Builds puts of one key from their start, end and outcome. Each put uses its index as its size and ETag.
fn puts(times: &[(u64, u64, Outcome)]) -> Vec<Write> {
    let put = |(request, (start, end, outcome)): (usize, &(u64, u64, Outcome))| Write {
        request,
        key: KEY.into(),
        kind: ChangeKind::Put,
        version: None,
        size: Some(request as u64),
        etag: (*outcome == Acked).then(|| request.to_string()),
        start: seconds(*start),
        end: seconds(*end),
        outcome: *outcome,
    };
    times.iter().enumerate().map(put).collect()
}

/// Deletions of one version.
fn removals(times: &[(u64, u64, Outcome)]) -> Vec<Write> {
    let removal =
        |put| Write { kind: ChangeKind::Delete, version: Some("v".into()), size: None, etag: None, ..put };
    puts(times).into_iter().map(removal).collect()
}

/// The event of one of [`puts`], with this date and sequencer.
fn event(request: usize, date: u64) -> Event {
    let (size, etag) = (request as u64, request.to_string());
    Event {
        date,
        stamp: Stamp { micros: date, writer: 0 },
        time_ms: 0,
        change: Change { kind: ChangeKind::Put, key: KEY.into(), version: None, size, etag },
        cause: Cause { request_id: request.to_string(), ..Cause::default() },
    }
}

#[test]
fn only_acknowledged_writes_after_the_subscription_need_an_event() {
    let writes = puts(&[(1, 9, Acked), (6, 7, Acked), (6, 7, Unknown), (6, 7, Refused), (8, 9, Acked)]);
    let received = Received { since: seconds(5), writes: [4].into(), gaps: Vec::new() };
    assert_eq!(missing(&writes, &received, &Dates::new(), |_| true), [1]);
    assert!(missing(&writes, &received, &Dates::new(), |key| key != KEY).is_empty());
}

#[test]
fn a_gap_covers_only_its_dates_and_no_later_write() {
    let writes = puts(&[(1, 2, Acked), (1, 2, Acked), (1, 2, Acked), (8, 9, Acked)]);
    let gaps = vec![ReportedGap { dates: 10..=20, at: seconds(5) }];
    let dates = [(0, [5, 15].into()), (1, [25].into())].into();
    assert_eq!(missing(&writes, &Received { gaps, ..Received::default() }, &dates, |_| true), [1, 3]);
}

#[test]
fn one_of_the_first_deletions_of_a_version_is_certain() {
    let concurrent =
        removals(&[(1, 4, Acked), (2, 3, Acked), (2, 3, Refused), (5, 6, Acked), (5, 6, Unknown)]);
    assert_eq!(certain_changes(&concurrent), [[0, 1]]);
    assert!(certain_changes(&removals(&[(1, 2, Unknown), (3, 4, Acked)])).is_empty());
}

#[test]
fn the_events_of_a_batch_are_told_apart_by_their_versions() {
    let mut writes = removals(&[(1, 2, Acked), (1, 2, Acked), (3, 4, Acked)]);
    (writes[1].request, writes[1].version) = (0, Some("w".into()));
    assert_eq!(write_of(&writes, "0", Some("v")), Some(0));
    assert_eq!(write_of(&writes, "0", Some("w")), Some(1));
    assert_eq!(write_of(&writes, "1", Some("w")), None);
    assert_eq!(write_of(&writes, "", None), None);
}

#[test]
fn a_batch_is_sorted_and_lies_between_its_cursors() {
    let at = |date| Cursor { generation: 1, date };
    assert_eq!(order_violation(at(1), &[event(0, 2), event(1, 2), event(2, 5)], at(5)), None);
    assert!(order_violation(at(5), &[], at(4)).is_some());
    assert!(order_violation(at(1), &[event(0, 3), event(1, 2)], at(5)).is_some());
    assert!(order_violation(at(2), &[event(0, 2)], at(5)).is_some());
    assert!(order_violation(at(2), &[event(0, 6)], at(5)).is_some());
}

#[test]
fn an_event_must_describe_a_write_that_was_not_refused() {
    let writes = puts(&[(1, 2, Acked), (1, 2, Unknown), (1, 2, Refused)]);
    let is_wrong = |event| !wrong_events(&writes, &[event]).is_empty();
    assert!(!is_wrong(event(0, 1)) && !is_wrong(event(1, 1)));
    assert!(is_wrong(event(2, 1)) && is_wrong(event(3, 1)));
    assert_eq!(refused(&writes, &Received { writes: [0, 1, 2].into(), ..Received::default() }).len(), 1);
    let changes: [fn(&mut Change); 5] = [
        |change| change.kind = ChangeKind::Copy,
        |change| change.key.push('x'),
        |change| change.version = Some("v".into()),
        |change| change.size += 1,
        |change| change.etag.push('x'),
    ];
    for change in changes {
        let mut event = event(0, 1);
        change(&mut event.change);
        assert!(is_wrong(event));
    }
}

#[test]
fn only_a_slow_write_may_also_have_an_event_with_the_version_of_an_earlier_attempt() {
    let mut attempt = event(0, 1);
    attempt.change.version = Some("attempt".into());
    let (both, slow) = ([attempt, event(0, 2)], puts(&[(1, 30, Acked)]));
    assert!(wrong_events(&slow, &both).is_empty());
    assert_eq!(wrong_events(&slow, &both[..1]).len(), 1);
    assert_eq!(wrong_events(&puts(&[(1, 19, Acked)]), &both).len(), 1);
}

#[test]
fn sequencers_follow_real_time_but_concurrent_writes_have_any_order() {
    let writes = puts(&[(1, 4, Acked), (2, 3, Acked), (5, 6, Acked), (7, 8, Unknown)]);
    let found = |stamps: [u64; 4]| {
        let events: Vec<Event> = stamps.into_iter().enumerate().map(|(n, stamp)| event(n, stamp)).collect();
        misordered(&writes, &events).len()
    };
    assert_eq!([found([1, 2, 3, 0]), found([2, 1, 3, 0])], [0, 0]);
    assert_eq!([found([3, 1, 2, 0]), found([1, 2, 2, 0]), found([2, 3, 1, 0])], [1, 1, 2]);
}

#[test]
fn the_highest_sequencer_determines_the_final_state_unless_an_outcome_is_unknown() {
    let writes = puts(&[(1, 4, Acked), (2, 3, Acked), (2, 3, Unknown), (2, 3, Refused)]);
    let events = [event(0, 1), event(1, 2)];
    let is_wrong = |current| wrong_last_event(&writes, &events, KEY, &current).is_some();
    let left_by = |request: u64| Some((request, request.to_string()));
    assert!(!is_wrong(left_by(1)) && !is_wrong(left_by(2)));
    assert!(is_wrong(left_by(0)) && is_wrong(left_by(3)) && is_wrong(None));
}

#[test]
fn a_waiter_must_read_between_the_start_of_a_write_and_its_deadline() {
    let writes = puts(&[(10, 12, Acked), (30, 31, Unknown)]);
    let found = |key, read_times: [u64; 2]| {
        unnoticed(&writes, key, &read_times.map(seconds), |write| Some(write.end + seconds(5))).len()
    };
    assert_eq!([found(KEY, [1, 11]), found(KEY, [1, 17]), found("other", [1, 2])], [0, 0, 0]);
    assert_eq!([found(KEY, [1, 9]), found(KEY, [9, 18])], [1, 1]);
}
