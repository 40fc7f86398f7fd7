//! Checks the versions of one key: a version exists until it is deleted and never returns afterwards, and the newest is the current object.
//!
//! The ids of versions and delete markers sort in write order.

use crate::history::Outcome;
use hayloft_common::id::VersionId;
use std::fmt;
use std::time::Duration;

/// How long a request with an unknown outcome may still take effect.
const UNKNOWN_OUTCOME_WINDOW: Duration = Duration::from_mins(3);

/// What a client did, or saw.
#[derive(Clone, PartialEq, Eq)]
pub enum VersionOp {
    /// Created a version or a delete marker. `version` is its id, if the response gave one.
    Created { version: Option<VersionId>, is_marker: bool },
    /// Deleted a version permanently.
    Removed(VersionId),
    /// Began or ended a legal hold.
    Held(VersionId, bool),
    /// Read the object.
    ReadObject(Option<VersionId>),
    /// Read a version by id. The flag says whether it was found.
    ReadVersion(VersionId, bool),
    /// Listed all versions.
    Listed(Vec<VersionId>),
}

impl fmt::Debug for VersionOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |version: &Option<VersionId>| version.map_or("(none)".to_owned(), |v| v.to_string());
        match self {
            Self::Created { version, is_marker: false } => write!(f, "created version {}", name(version)),
            Self::Created { version, is_marker: true } => write!(f, "created marker {}", name(version)),
            Self::Removed(version) => write!(f, "removed {version}"),
            Self::Held(version, on) => write!(f, "hold on {version}: {on}"),
            Self::ReadObject(version) => write!(f, "the object is {}", name(version)),
            Self::ReadVersion(version, found) => write!(f, "{version} exists: {found}"),
            Self::Listed(versions) => {
                write!(f, "listed")?;
                versions.iter().try_for_each(|version| write!(f, " {version}"))
            }
        }
    }
}

/// One client operation on a key, with its timing and outcome. Reads have the outcome `Acked`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub op: VersionOp,
    pub start: Duration,
    pub end: Duration,
    pub outcome: Outcome,
}

impl Event {
    fn may_take_effect(&self) -> bool {
        self.outcome != Outcome::Refused
    }

    /// The latest time at which the operation may have taken effect.
    fn until(&self) -> Duration {
        if self.outcome == Outcome::Unknown {
            self.start.max(self.end) + UNKNOWN_OUTCOME_WINDOW
        } else {
            self.end
        }
    }
}

struct Checker<'a>(&'a [Event]);

impl Checker<'_> {
    /// Whether a legal hold protected the version for the whole period in which `removal` could take effect.
    fn is_held(&self, version: VersionId, removal: &Event) -> bool {
        let holds = self.0.iter().filter(|event| event.op == VersionOp::Held(version, true));
        holds.filter(|hold| hold.outcome == Outcome::Acked && hold.end <= removal.start).any(|hold| {
            let ends =
                |event: &&Event| event.op == VersionOp::Held(version, false) && event.may_take_effect();
            !self.0.iter().filter(ends).any(|end| end.until() >= hold.start && end.start <= removal.until())
        })
    }

    /// Whether `read` may miss the version.
    fn may_be_gone(&self, version: VersionId, read: &Event) -> bool {
        self.0.iter().any(|event| {
            let is_visible = event.start <= read.end && event.may_take_effect();
            let removes = event.op == VersionOp::Removed(version) && is_visible;
            removes && !self.is_held(version, event)
        })
    }

    /// Whether the version's id was returned to the client that created it.
    fn is_acked(&self, version: VersionId) -> bool {
        let creates_version = |event: &Event| matches!(event.op, VersionOp::Created { version: Some(created), .. } if created == version);
        self.0.iter().any(creates_version)
    }

    fn is_gone(&self, version: VersionId, read: &Event) -> bool {
        let removed = VersionOp::Removed(version);
        self.0.iter().any(|e| e.op == removed && e.outcome == Outcome::Acked && e.end < read.start)
    }

    /// The versions that `read` must see, and whether each is a delete marker.
    fn required(&self, read: &Event) -> Vec<(VersionId, bool)> {
        let created = self.0.iter().filter(|e| e.outcome == Outcome::Acked && e.end < read.start);
        let created = created.filter_map(|event| match event.op {
            VersionOp::Created { version: Some(version), is_marker } => Some((version, is_marker)),
            _ => None,
        });
        created.filter(|(version, _)| !self.may_be_gone(*version, read)).collect()
    }

    /// Whether a delete marker newer than `version` may exist.
    fn may_have_newer_marker(&self, version: VersionId, read: &Event) -> bool {
        self.0.iter().filter(|event| event.may_take_effect() && event.start <= read.end).any(|event| {
            match event.op {
                VersionOp::Created { version: None, is_marker } => is_marker,
                VersionOp::Created { version: Some(marker), is_marker: true } => {
                    marker > version && !self.is_gone(marker, read)
                }
                _ => false,
            }
        })
    }

    fn find_violation(&self, event: &Event) -> Option<String> {
        match &event.op {
            VersionOp::Removed(version)
                if event.outcome == Outcome::Acked && self.is_held(*version, event) =>
            {
                Some(format!("version {version} was deleted under a legal hold"))
            }
            VersionOp::ReadObject(Some(seen)) if self.is_gone(*seen, event) => {
                Some(format!("the object is version {seen}, which was deleted"))
            }
            VersionOp::ReadObject(Some(seen)) => {
                let newer = self.required(event).into_iter().find(|(version, _)| version > seen)?;
                Some(format!("the object is version {seen}, though {} is newer", newer.0))
            }
            VersionOp::ReadObject(None) => {
                let objects = self.required(event).into_iter().filter(|(_, is_marker)| !is_marker);
                let lost =
                    objects.map(|(version, _)| version).find(|v| !self.may_have_newer_marker(*v, event))?;
                Some(format!(
                    "there is no object, though version {lost} exists and no delete marker is newer"
                ))
            }
            VersionOp::ReadVersion(version, true) => self
                .is_gone(*version, event)
                .then(|| format!("version {version} reappeared after its deletion")),
            VersionOp::ReadVersion(version, false) => {
                let must_exist = self.required(event).iter().any(|(id, _)| id == version);
                must_exist.then(|| format!("version {version} is lost"))
            }
            VersionOp::Listed(listed) => {
                // Check the order of acknowledged versions only. The others may still be rewritten under another id, or withdrawn.
                let acked: Vec<&VersionId> =
                    listed.iter().filter(|version| self.is_acked(**version)).collect();
                if let Some([one, other, ..]) = acked.windows(2).find(|pair| pair[0] <= pair[1]) {
                    return Some(format!("versions {one} and {other} are listed in the wrong order"));
                }
                if let Some(resurrected) = listed.iter().find(|version| self.is_gone(**version, event)) {
                    return Some(format!("version {resurrected} was deleted, and is listed"));
                }
                let lost = self.required(event).into_iter().find(|(version, _)| !listed.contains(version))?;
                Some(format!("version {} is not listed", lost.0))
            }
            VersionOp::Created { .. } | VersionOp::Removed(_) | VersionOp::Held(..) => None,
        }
    }
}

/// Returns one line for each violation in the history of one key.
pub fn versions(events: &[Event]) -> Vec<String> {
    let checker = Checker(events);
    let describe = |event: &Event| {
        let (start, end) = (event.start.as_secs_f64(), event.end.as_secs_f64());
        checker.find_violation(event).map(|violation| format!("from {start:.3} to {end:.3}: {violation}"))
    };
    events.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::stamp::Stamp;

    fn id(n: u64) -> VersionId {
        VersionId::versioned(Stamp { micros: n, writer: 0 })
    }

    fn at(start: u64, op: VersionOp, outcome: Outcome) -> Event {
        Event { op, start: Duration::from_secs(start), end: Duration::from_secs(start + 1), outcome }
    }

    fn created(n: u64, is_marker: bool) -> VersionOp {
        VersionOp::Created { version: Some(id(n)), is_marker }
    }

    /// The number of violations in a history of two versions followed by `extra_ops`.
    fn violation_count(extra_ops: &[(VersionOp, Outcome)]) -> usize {
        let first = [(created(1, false), Outcome::Acked), (created(2, false), Outcome::Acked)];
        let all = first.iter().chain(extra_ops).enumerate();
        let events: Vec<Event> =
            all.map(|(n, (op, outcome))| at(10 * n as u64, op.clone(), *outcome)).collect();
        versions(&events).len()
    }

    #[test]
    fn versions_exist_exactly_until_they_are_deleted() {
        use Outcome::{Acked, Refused, Unknown};
        let seen = |found| (VersionOp::ReadVersion(id(1), found), Acked);
        assert_eq!(violation_count(&[seen(true)]), 0);
        assert_eq!(violation_count(&[seen(false)]), 1);
        for (outcome, present, gone) in [(Acked, 1, 0), (Unknown, 0, 0), (Refused, 0, 1)] {
            let removed = (VersionOp::Removed(id(1)), outcome);
            assert_eq!(violation_count(&[removed.clone(), seen(true)]), present, "{outcome:?}");
            assert_eq!(violation_count(&[removed, seen(false)]), gone, "{outcome:?}");
        }
        let listed = |ids: &[u64]| (VersionOp::Listed(ids.iter().map(|n| id(*n)).collect()), Acked);
        assert_eq!(violation_count(&[listed(&[2, 1])]), 0);
        assert_eq!(
            [
                violation_count(&[listed(&[1, 2])]),
                violation_count(&[listed(&[2])]),
                violation_count(&[listed(&[2, 2, 1])])
            ],
            [1; 3]
        );
    }

    #[test]
    fn the_current_object_is_the_newest_remaining_version() {
        use Outcome::{Acked, Unknown};
        let object = |n: Option<u64>| (VersionOp::ReadObject(n.map(id)), Acked);
        assert_eq!(
            [
                violation_count(&[object(Some(2))]),
                violation_count(&[object(Some(1))]),
                violation_count(&[object(None)])
            ],
            [0, 1, 1]
        );
        let removed = (VersionOp::Removed(id(2)), Acked);
        assert_eq!(violation_count(&[removed.clone(), object(Some(1))]), 0);
        assert_eq!(violation_count(&[removed, object(Some(2))]), 1);
        assert_eq!(violation_count(&[(created(3, true), Acked), object(None)]), 0);
        assert_eq!(violation_count(&[(created(3, true), Acked), object(Some(2))]), 1);
        let marker = VersionOp::Created { version: None, is_marker: true };
        assert_eq!(violation_count(&[(marker, Unknown), object(None)]), 0);
    }

    #[test]
    fn a_refused_deletion_is_never_seen() {
        for (is_held, read_at, violations) in [(false, 20, 1), (false, 10, 1), (false, 21, 1), (true, 20, 1)]
        {
            let events = [
                at(0, created(1, false), Outcome::Acked),
                at(5, VersionOp::Held(id(1), is_held), Outcome::Acked),
                at(20, VersionOp::Removed(id(1)), Outcome::Refused),
                at(read_at, VersionOp::Listed(Vec::new()), Outcome::Acked),
            ];
            assert_eq!(versions(&events).len(), violations, "{is_held}, {read_at}");
        }
    }

    #[test]
    fn a_legal_hold_keeps_a_version() {
        use Outcome::{Acked, Unknown};
        let hold = |on| (VersionOp::Held(id(1), on), Acked);
        let removed = |outcome| (VersionOp::Removed(id(1)), outcome);
        assert_eq!(violation_count(&[hold(true), removed(Acked)]), 1);
        assert_eq!(violation_count(&[hold(true), hold(false), removed(Acked)]), 0);
        let lost = (VersionOp::ReadVersion(id(1), false), Acked);
        assert_eq!(violation_count(&[hold(true), removed(Unknown), lost]), 1);
    }
}
