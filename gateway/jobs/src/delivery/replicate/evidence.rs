//! Decides whether replication may replace or delete an object in the replica (the *copy*). Does no I/O.
//!
//! A difference has two possible causes: a client changed the key, or this cluster lost data. Losses cannot all be detected, since a
//! restored machine does not know that it was restored. So the copy stays unless there is evidence that a client superseded it:
//!
//! 1. An event happened while this worker ran, and its result is the key's current local state.
//! 2. The copy has the `ETag` of an earlier local write, which a later change has replaced.
//! 3. A client's change is dated after the copy's upload. Only this depends on clocks.
//!
//! Rules 2 and 3 never apply to a copy whose stamp is later than the key's local state, because the cluster has lost that write.
//!
//! An event from before the worker started is a *replay*. It may come from restored metadata, so it never satisfies rule 1.

use hayloft_common::schema::feed::{Cause, ChangeKind, Event};
use hayloft_common::stamp::Stamp;
use hayloft_gateway_data::{ObjectHead, VersionName};
use std::collections::BTreeMap;

/// A timestamp more than this far in the future comes from a wrong clock, and is not accepted as evidence.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// When an event happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EventTime {
    time_ms: u64,
    is_replay: bool,
}

/// The client changes recorded by the events of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Evidence {
    /// The last write with its `ETag`, or the last deletion.
    last: Option<(Stamp, Option<String>, EventTime)>,
    /// The newest version that was deleted by its id: its creation time in microseconds (0 for the null version), and the time of the
    /// deletion.
    removed: Option<(u64, EventTime)>,
    /// The last deletion of the version `null` while it was the current object, with its stamp in microseconds.
    removed_current_null: Option<(u64, EventTime)>,
    /// `ETag`s that the key has had.
    etags: BTreeMap<String, Stamp>,
    has_deletion: bool,
    pub(super) has_new_tags: bool,
    pub(super) has_replay: bool,
    /// The stamp that the copy carries, in microseconds, or 0 if it has none.
    copy_micros: u64,
}

/// The state of a key in the local bucket.
#[derive(Clone, Debug, Default)]
pub(super) struct LocalKey<'a> {
    /// The `ETag` of the current object.
    pub(super) etag: Option<&'a str>,
    /// The stamp of the current row, which may be a tombstone.
    pub(super) stamp: Option<Stamp>,
    /// When a client wrote the current object, or deleted the key.
    pub(super) changed_ms: Option<u64>,
    /// When the newest remaining version or delete marker was created, in microseconds.
    pub(super) newest_version: Option<u64>,
    pub(super) last_purge: Option<Stamp>,
}

impl Evidence {
    pub(super) fn of(event: &Event, is_replay: bool) -> Self {
        let (change, time) = (&event.change, EventTime { time_ms: event.time_ms, is_replay });
        let mut evidence = Self { has_replay: is_replay, ..Self::default() };
        match (change.kind, change.version.as_deref().and_then(|name| name.parse().ok())) {
            (ChangeKind::Put | ChangeKind::Copy | ChangeKind::CompleteUpload, _) => {
                evidence.last = Some((event.stamp, Some(change.etag.clone()), time));
                evidence.add_etag(&change.etag, event.stamp);
            }
            (ChangeKind::Import, _) => {}
            (ChangeKind::Metadata, _) => evidence.has_new_tags = true,
            (ChangeKind::Delete, None) | (ChangeKind::DeleteMarker, _) => {
                (evidence.last, evidence.has_deletion) = (Some((event.stamp, None, time)), true);
            }
            // A lifecycle rule deletes only versions that are not the current object.
            (ChangeKind::Delete, _) if event.cause.operation == Cause::LIFECYCLE => {}
            (ChangeKind::Delete, Some(VersionName::Null)) => {
                evidence.removed = Some((0, time));
                evidence.removed_current_null =
                    (!change.etag.is_empty()).then_some((event.stamp.micros, time));
            }
            (ChangeKind::Delete, Some(VersionName::Id(id))) => {
                evidence.removed = id.created_micros().zip(Some(time));
            }
        }
        evidence
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.last = self.last.take().max(other.last);
        self.removed = self.removed.max(other.removed);
        self.removed_current_null = self.removed_current_null.max(other.removed_current_null);
        self.etags.extend(other.etags);
        self.has_deletion |= other.has_deletion;
        self.has_new_tags |= other.has_new_tags;
        self.has_replay |= other.has_replay;
    }

    pub(super) fn with_copy(&self, copy: &ObjectHead) -> Self {
        Self { copy_micros: copy.stamp.micros, ..self.clone() }
    }

    /// Whether the copy comes from a write that the cluster has lost, whatever its `ETag` suggests.
    pub(super) fn is_copy_later(&self, local_key: &LocalKey<'_>) -> bool {
        // A deletion's tombstone may be gone already.
        let latest = local_key.stamp.max(self.last.as_ref().map(|(stamp, ..)| *stamp));
        latest.is_some_and(|stamp| self.copy_micros > stamp.micros)
    }

    /// The stamp of the last write, if it has this `ETag` and the key was in another state before it.
    pub(super) fn changed_to(&self, etag: &str) -> Option<Stamp> {
        let (stamp, last, _) = self.last.as_ref()?;
        (last.as_deref() == Some(etag) && (self.has_deletion || self.etags.len() > 1)).then_some(*stamp)
    }

    pub(super) fn add_etag(&mut self, etag: &str, stamp: Stamp) {
        self.etags.insert(etag.to_owned(), stamp);
    }

    /// Whether any event, replayed or not, leaves the key with this `ETag`.
    pub(super) fn results_in(&self, etag: Option<&str>) -> bool {
        self.cause_of(etag).is_some()
    }

    pub(super) fn etag_count(&self) -> usize {
        self.etags.len()
    }

    /// The `ETag` of the newest write.
    pub(super) fn last_etag(&self) -> Option<&str> {
        self.etags.iter().max_by_key(|(_, stamp)| **stamp).map(|(etag, _)| etag.as_str())
    }

    /// The last write or deletion, if it leaves the key with this `ETag`.
    fn cause_of(&self, etag: Option<&str>) -> Option<EventTime> {
        self.last.as_ref().filter(|(_, last, _)| last.as_deref() == etag).map(|(.., time)| *time)
    }

    /// Whether a write or deletion seen while this worker ran left the key with this `ETag` (rule 1 above). Needs no lookup in the replica.
    pub(super) fn explains(&self, etag: Option<&str>) -> bool {
        self.cause_of(etag).is_some_and(|time| !time.is_replay)
    }

    /// Whether a client has superseded the copy with this `ETag` and date.
    pub(super) fn supersedes(
        &self,
        local_key: &LocalKey<'_>,
        (etag, uploaded_ms): (&str, u64),
        now_ms: u64,
    ) -> bool {
        // Ignore evidence from before the last purge. The purge may have removed a later version, of which the replica has the only copy.
        let is_after_purge = |micros: u64| local_key.last_purge.is_none_or(|purge| purge.micros < micros);
        let was_newest = |(micros, _): &(u64, EventTime)| Some(*micros) > local_key.newest_version;
        let removed_version = self.removed.filter(was_newest).filter(|(created, _)| is_after_purge(*created));
        let null = self.removed_current_null.filter(was_newest).filter(|_| local_key.last_purge.is_none());
        let removal = removed_version.max(null);
        let events = [self.cause_of(local_key.etag), removal.map(|(_, time)| time)].into_iter().flatten();
        let is_replaced =
            |written: &Stamp| Some(*written) < local_key.stamp && is_after_purge(written.micros);
        // Round down to seconds, the precision of HEAD, so that dates from HEAD and from listings lead to the same decision.
        let after_upload = uploaded_ms / 1000 * 1000..=now_ms + CLOCK_TOLERANCE_MS;
        let mut dates = events.clone().map(|time| time.time_ms).chain(local_key.changed_ms);
        events.clone().any(|time| !time.is_replay)
            || !self.is_copy_later(local_key)
                && (self.etags.get(etag).is_some_and(is_replaced)
                    || dates.any(|ms| after_upload.contains(&ms) && is_after_purge(ms * 1000)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 100_000;
    const COPY: (&str, u64) = ("theirs", 50_000);

    fn stamp(ms: u64) -> Stamp {
        Stamp { micros: ms * 1000, writer: 1 }
    }

    fn written(ms: u64) -> LocalKey<'static> {
        LocalKey {
            etag: Some("ours"),
            stamp: Some(stamp(ms)),
            changed_ms: Some(ms),
            newest_version: Some(ms * 1000),
            last_purge: None,
        }
    }

    fn event(etag: Option<&str>, time_ms: u64, is_replay: bool) -> Evidence {
        Evidence {
            last: Some((stamp(time_ms), etag.map(str::to_owned), EventTime { time_ms, is_replay })),
            ..Evidence::default()
        }
    }

    #[test]
    fn without_events_only_a_plausible_later_date_supersedes_a_copy() {
        for (local_key, expected) in [
            (written(60_000), true),
            (written(40_000), false),
            (written(NOW_MS + 2 * CLOCK_TOLERANCE_MS), false),
            (LocalKey::default(), false),
            (LocalKey { last_purge: Some(stamp(70_000)), ..written(60_000) }, false),
            (LocalKey { last_purge: Some(stamp(55_000)), ..written(60_000) }, true),
        ] {
            assert_eq!(Evidence::default().supersedes(&local_key, COPY, NOW_MS), expected, "{local_key:?}");
        }
    }

    #[test]
    fn event_must_match_the_local_state_and_a_replay_must_be_newer_than_the_copy() {
        for local_key in [written(40_000), LocalKey::default()] {
            let supersedes = |evidence: Evidence| evidence.supersedes(&local_key, COPY, NOW_MS);
            assert!(supersedes(event(local_key.etag, 40_000, false)));
            assert!(!supersedes(event(Some("lost"), 60_000, false)));
            assert!(!supersedes(event(local_key.etag, 40_000, true)));
            assert!(supersedes(event(local_key.etag, 60_000, true)));
        }
    }

    #[test]
    fn a_slow_upload_of_an_earlier_write_is_replaced_whatever_its_date() {
        for (written_ms, expected) in [(30_000, true), (45_000, false)] {
            let mut evidence = Evidence::default();
            evidence.add_etag(COPY.0, stamp(written_ms));
            assert_eq!(evidence.supersedes(&written(40_000), COPY, NOW_MS), expected);
        }
    }

    #[test]
    fn deleting_a_version_counts_only_if_it_was_the_current_one() {
        let removed = |ms: u64| Evidence {
            removed: Some((ms * 1000, EventTime { time_ms: NOW_MS, is_replay: false })),
            ..Evidence::default()
        };
        assert!(removed(45_000).supersedes(&written(40_000), COPY, NOW_MS));
        assert!(!removed(30_000).supersedes(&written(40_000), COPY, NOW_MS));
        let purged = LocalKey { last_purge: Some(stamp(70_000)), ..written(40_000) };
        assert!(!removed(45_000).supersedes(&purged, COPY, NOW_MS));
    }
}
