//! Checks the events that change feed consumers received against the clients' writes. All checks are pure functions.
//!
//! N1 to N4 are the invariants in `common/docs/change-feed.md`. An event's date is its position in the feed, and its sequencer orders the writes of
//! one key. A gap tells a consumer that the events in a range of dates were lost.

#[cfg(test)]
mod tests;

use crate::journal::Write;
use hayloft_common::schema::feed::{Change, ChangeKind, Cursor, Event};
use hayloft_common::stamp::Stamp;
use hayloft_loadtest_core::check::{Fault, Violation};
use hayloft_loadtest_core::history::Outcome;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

/// A range of dates whose events were reported to a consumer as lost.
#[derive(Clone, Debug)]
pub(super) struct ReportedGap {
    pub(super) dates: RangeInclusive<u64>,
    pub(super) at: Duration,
}

/// What one consumer has received.
#[derive(Clone, Debug, Default)]
pub(super) struct Received {
    /// When the consumer subscribed. Only writes that begin later must be delivered to it.
    pub(super) since: Duration,
    /// The journal positions of the writes for which the consumer has received an event.
    pub(super) writes: BTreeSet<usize>,
    pub(super) gaps: Vec<ReportedGap>,
}

/// The dates of each write's events, wherever they were seen.
pub(super) type Dates = BTreeMap<usize, BTreeSet<u64>>;

/// The size and ETag of a key's current object. `None` if it has none.
pub(super) type Current = Option<(u64, String)>;

impl Write {
    fn is_acked(&self) -> bool {
        self.outcome == Outcome::Acked
    }

    fn removes_version(&self) -> bool {
        self.kind == ChangeKind::Delete && self.version.is_some()
    }

    /// Whether this write could have left its key in the state `current`.
    pub(super) fn may_cause(&self, current: &Current) -> bool {
        let size = current.as_ref().map(|(size, _)| *size);
        let can_produce_state =
            self.removes_version() || self.kind == ChangeKind::Metadata || self.size == size;
        self.outcome != Outcome::Refused && can_produce_state
    }
}

pub(super) fn violation(key: &str, what: String) -> Violation {
    Violation { key: key.to_owned(), what: Fault::Content(what) }
}

/// The position of the write that an event with this request id and version belongs to.
pub(super) fn write_of(writes: &[Write], request_id: &str, version: Option<&str>) -> Option<usize> {
    let request: usize = request_id.parse().ok()?;
    let mut batch = (request..writes.len()).take_while(|position| writes[*position].request == request);
    let first = batch.next()?;
    Some(batch.find(|position| writes[*position].version.as_deref() == version).unwrap_or(first))
}

pub(super) fn write_of_event(writes: &[Write], event: &Event) -> Option<usize> {
    write_of(writes, &event.cause.request_id, event.change.version.as_deref())
}

/// Groups the acknowledged writes so that at least one write in each group certainly changed the bucket.
///
/// Deleting a version succeeds even if the version is already gone, so all deletions of one version form one group. That group is omitted if a
/// deletion with an unknown outcome may have come first. Every other acknowledged write is a group of its own.
pub(super) fn certain_changes(writes: &[Write]) -> Vec<Vec<usize>> {
    let (mut groups, mut removals) = (Vec::new(), BTreeMap::<_, Vec<usize>>::new());
    for (position, write) in writes.iter().enumerate() {
        if write.removes_version() && write.outcome != Outcome::Refused {
            removals.entry((&write.key, &write.version)).or_default().push(position);
        } else if write.is_acked() {
            groups.push(vec![position]);
        }
    }
    for mut group in removals.into_values() {
        let acked = group.iter().map(|position| &writes[*position]).filter(|write| write.is_acked());
        let Some(gone_at) = acked.map(|write| write.end).min() else { continue };
        group.retain(|position| writes[*position].start <= gone_at);
        if group.iter().all(|position| writes[*position].is_acked()) {
            groups.push(group);
        }
    }
    groups
}

/// Checks N1 to N3. Returns the writes for which a consumer has received neither an event nor a gap, among the keys that `covers` selects.
///
/// A gap accounts for a write only if it was reported after the write began, and contains the date of one of the write's events. If nobody has seen
/// such an event, the first condition is enough.
pub(super) fn missing(
    writes: &[Write],
    received: &Received,
    dates: &Dates,
    covers: impl Fn(&str) -> bool,
) -> Vec<usize> {
    let is_accounted_for = |position: &usize| {
        let (write, dates) = (&writes[*position], dates.get(position));
        let covers_write = |gap: &ReportedGap| {
            gap.at >= write.start
                && dates.is_none_or(|dates| dates.iter().any(|date| gap.dates.contains(date)))
        };
        write.start <= received.since
            || !covers(&write.key)
            || received.writes.contains(position)
            || received.gaps.iter().any(covers_write)
    };
    let groups = certain_changes(writes).into_iter().filter(|group| !group.iter().any(is_accounted_for));
    groups.filter_map(|group| group.first().copied()).collect()
}

/// Checks the order of a batch that moved the cursor from `before` to `after`. Dates of different feed generations are not compared.
pub(super) fn order_violation(before: Cursor, events: &[Event], after: Cursor) -> Option<String> {
    let floor = if before.generation == after.generation { before.date } else { 0 };
    if after < before {
        Some(format!("the cursor went back from {before} to {after}"))
    } else if !events.is_sorted_by_key(|event| event.date) {
        Some("its events are not sorted by date".into())
    } else {
        let outside = events.iter().find(|event| event.date <= floor || event.date > after.date)?;
        Some(format!("the date {} is not between the cursors {before} and {after}", outside.date))
    }
}

/// If a write attempt is still undecided after this long, readers deliver its event anyway.
const RESOLVE_DELAY: Duration = Duration::from_secs(20);

/// Whether `event` is a permitted extra event from an earlier attempt of `write`. It must equal a correct event except for its version.
///
/// `change-feed.md` permits two cases under "Limits": the attempt's event was withdrawn too late, or a competing write replaced the attempt and
/// caused a retry.
fn is_of_earlier_attempt(event: &Event, write: &Write, events: &[Event]) -> bool {
    let is_correct = |other: &&Event| {
        let with_its_version = Change { version: other.change.version.clone(), ..event.change.clone() };
        other.cause.request_id == event.cause.request_id
            && other.change == with_its_version
            && describes(other, write)
    };
    let is_overdue = write.end.saturating_sub(write.start) > RESOLVE_DELAY;
    let was_replaced_before = |last: &Event| {
        let mut competing = events.iter().filter(|competitor| {
            competitor.change.key == write.key && competitor.cause.request_id != event.cause.request_id
        });
        competing.any(|competitor| event.stamp < competitor.stamp && competitor.stamp < last.stamp)
    };
    events.iter().filter(is_correct).any(|last| is_overdue || was_replaced_before(last))
}

/// Reports the events that match no write, belong to a refused write, or describe their write incorrectly.
pub(super) fn wrong_events(writes: &[Write], events: &[Event]) -> Vec<Violation> {
    let find_violation = |event: &Event| {
        let what = match write_of_event(writes, event).map(|position| &writes[position]) {
            None => format!("an event matches no client write: {event:?}"),
            Some(write) if write.outcome == Outcome::Refused => format!("an event of the refused {write}"),
            Some(write) if !describes(event, write) && !is_of_earlier_attempt(event, write, events) => {
                format!("{:?} does not describe {write}", event.change)
            }
            Some(_) => return None,
        };
        Some(violation(&event.change.key, what))
    };
    events.iter().filter_map(find_violation).collect()
}

/// Reports the refused writes for which a consumer has received an event.
pub(super) fn refused(writes: &[Write], received: &Received) -> Vec<Violation> {
    let all = received.writes.iter().map(|position| &writes[*position]);
    let refused = all.filter(|write| write.outcome == Outcome::Refused);
    refused.map(|write| violation(&write.key, format!("an event of the refused {write}"))).collect()
}

fn describes(Event { change, .. }: &Event, write: &Write) -> bool {
    let knows_version = write.is_acked() || write.version.is_some();
    (&change.key, change.kind) == (&write.key, write.kind)
        && (!knows_version || change.version.as_ref().filter(|id| *id != "null") == write.version.as_ref())
        && write.size.is_none_or(|size| size == change.size)
        && write.etag.as_ref().is_none_or(|etag| *etag == change.etag)
}

/// The highest sequencer of each write that has certainly changed something and has an event.
fn sequencers(writes: &[Write], events: &[Event]) -> BTreeMap<usize, Stamp> {
    let certain: BTreeSet<usize> =
        certain_changes(writes).into_iter().filter(|group| group.len() == 1).flatten().collect();
    let mut stamps = BTreeMap::new();
    for event in events {
        if let Some(position) = write_of_event(writes, event).filter(|position| certain.contains(position)) {
            let stamp = stamps.entry(position).or_insert(event.stamp);
            *stamp = event.stamp.max(*stamp);
        }
    }
    stamps
}

/// Checks N4: if one write of a key ended before another began, the later write must have the higher sequencer.
pub(super) fn misordered(writes: &[Write], events: &[Event]) -> Vec<Violation> {
    let mut by_key: BTreeMap<&str, Vec<(Stamp, &Write)>> = BTreeMap::new();
    for (position, stamp) in sequencers(writes, events) {
        by_key.entry(&writes[position].key).or_default().push((stamp, &writes[position]));
    }
    let mut found = Vec::new();
    for (key, mut sequence) in by_key {
        sequence.sort_by_key(|(stamp, write)| (*stamp, std::cmp::Reverse(write.start)));
        let mut latest_started: Option<&Write> = None;
        for (_, write) in sequence {
            if let Some(later) = latest_started.filter(|other| write.end < other.start) {
                found.push(violation(
                    key,
                    format!("N4: {later} has no higher sequencer than the earlier {write}"),
                ));
            }
            latest_started = latest_started.into_iter().chain([write]).max_by_key(|write| write.start);
        }
    }
    found
}

/// Checks N4 for concurrent writes. A key's final state must come from the write with the highest sequencer, or from a write whose sequencer is
/// unknown.
pub(super) fn wrong_last_event(
    writes: &[Write],
    events: &[Event],
    key: &str,
    current: &Current,
) -> Option<Violation> {
    let stamps = sequencers(writes, events);
    let of_key = || writes.iter().enumerate().filter(|(_, write)| write.key == key);
    let (_, last) = of_key().filter_map(|(position, _)| Some((stamps.get(&position)?, position))).max()?;
    let etag = current.as_ref().map(|(_, etag)| etag);
    let explains = |(position, write): (usize, &Write)| {
        (position == last || !stamps.contains_key(&position))
            && write.may_cause(current)
            && write.etag.as_ref().is_none_or(|own| Some(own) == etag)
    };
    let what = || format!("N4: {} has the highest sequencer, but the key ends as {current:?}", writes[last]);
    (!of_key().any(explains)).then(|| violation(key, what()))
}

/// Reports the changes of `key` that a waiter (a long-polling client) has not noticed in time. `read_times` are the times at which its reads ended,
/// in order. `deadline` gives the time by which it must have noticed a write, if there is one.
pub(super) fn unnoticed(
    writes: &[Write],
    key: &str,
    read_times: &[Duration],
    deadline: impl Fn(&Write) -> Option<Duration>,
) -> Vec<Violation> {
    let find_violation = |group: Vec<usize>| {
        let group = || group.iter().map(|position| &writes[*position]);
        let (first, last) =
            (group().min_by_key(|write| write.start)?, group().max_by_key(|write| write.end)?);
        let deadline = deadline(last).filter(|_| first.key == key)?;
        let read_at = read_times.get(read_times.partition_point(|read_at| *read_at < first.start));
        let what = || format!("a waiter had not noticed {first} at {deadline:.3?}");
        read_at.is_none_or(|read_at| *read_at > deadline).then(|| violation(key, what()))
    };
    certain_changes(writes).into_iter().filter_map(find_violation).collect()
}
