//! Decides which object a key gets in a restore, or in its undo.

use super::batch::Outcome;
use super::job::{Job, Origin};
use crate::error::DomainResult;
use crate::objects::Objects;
use crate::objects::types::VersionEntry;
use crate::rows::read::Consistency;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::ObjectVersion;
use hayloft_common::stamp::RestoreMark;

/// What the listings show of one key.
#[derive(Default)]
pub(super) struct KeyState {
    /// The source's version at the requested time, if it still exists.
    pub(super) historical: Option<VersionEntry>,
    pub(super) in_point: Option<ObjectVersion>,
    /// The destination's latest version or delete marker.
    pub(super) latest: Option<VersionEntry>,
}

type Wanted<'a> = Option<(&'a ObjectVersion, Origin)>;

impl KeyState {
    fn present(&self) -> Option<&VersionEntry> {
        self.latest.as_ref().filter(|latest| !latest.version.is_marker())
    }

    fn in_versions(&self) -> Wanted<'_> {
        let entry = self.historical.as_ref().filter(|entry| !entry.version.is_marker());
        entry.map(|entry| (&entry.version, Origin::Version(entry.name)))
    }

    fn in_points(&self) -> Wanted<'_> {
        self.in_point.as_ref().map(|old| (old, Origin::Point))
    }

    /// The later of what the versions and the points have.
    fn closest(&self, job: &Job<'_>) -> Wanted<'_> {
        let is_later = |entry: &VersionEntry| match &self.in_point {
            // Without versioning, the present object has replaced the point's, whatever their dates say.
            Some(old) if entry.version.id.slot().is_none() && !old.id.is_versioned() => {
                old.id == entry.version.id || job.supersedes_points(entry.version.modified_ms)
            }
            Some(old) => {
                (old.id.created_at(), old.modified_ms)
                    <= (entry.version.id.created_at(), entry.version.modified_ms)
                    || entry.version.id.slot().is_none() && old.modified_ms <= entry.version.modified_ms
            }
            None => entry.version.id.slot().is_some() || job.supersedes_points(entry.version.modified_ms),
        };
        if self.historical.as_ref().is_some_and(is_later) { self.in_versions() } else { self.in_points() }
    }

    /// Whether the versions decide, although a point has a later object.
    pub(super) fn is_only_in_points(&self, job: &Job<'_>) -> bool {
        let is_missing =
            |old: &ObjectVersion| self.present().is_none_or(|present| present.version.etag != old.etag);
        job.restore.versions_decide
            && matches!(self.closest(job), Some((old, Origin::Point)) if is_missing(old))
    }
}

impl Objects {
    pub(super) async fn restore_key(
        &self,
        job: &Job<'_>,
        key: &str,
        state: &KeyState,
    ) -> DomainResult<Outcome> {
        if job.restore.undoes.is_some() {
            return self.undo_key(job, key, state).await;
        }
        let wanted = if job.restore.versions_decide { state.in_versions() } else { state.closest(job) };
        match (wanted, state.present()) {
            (None, None) => {
                Ok(Outcome::Absent(state.latest.as_ref().map(|marker| marker.version.modified_ms)))
            }
            (Some((wanted, _)), Some(present)) if wanted.id == present.version.id => {
                let is_newer = !wanted.id.is_versioned()
                    && job.past.is_some()
                    && state.in_point.as_ref().is_none_or(|old| old.etag != wanted.etag);
                Ok(if is_newer { Outcome::Kept } else { Outcome::Unchanged })
            }
            (None, Some(_)) if !job.restore.exact => Ok(Outcome::Kept),
            (wanted, present) => self.change_key(job, key, wanted, present).await,
        }
    }

    /// Changes only a key whose last write has the mark of the undone restore.
    async fn undo_key(&self, job: &Job<'_>, key: &str, state: &KeyState) -> DomainResult<Outcome> {
        let mark = match (&state.latest, job.destination) {
            (Some(latest), _) => job.undone(latest.version.id.restore_mark()),
            (None, Some(bucket)) => match self.row(Consistency::Plain, bucket, key).await? {
                Some(tombstone) => job.undone(RestoreMark::of(tombstone.stamp.writer)),
                None if state.in_point.as_ref().is_some_and(|old| job.was_newer(old.modified_ms)) => {
                    job.restore.undoes.map(|id| RestoreMark { id, replaces: true })
                }
                None => None,
            },
            (None, None) => None,
        };
        let is_versioned = state.latest.as_ref().is_some_and(|latest| latest.version.id.is_versioned());
        let wanted = match mark {
            None if self.rows.has_bug(PlantedBug::UndoRewinds) && state.present().is_some() => {
                state.in_points()
            }
            None => return Ok(Outcome::Unchanged),
            Some(mark) if !mark.replaces => None,
            Some(_) => match state.in_versions().filter(|_| is_versioned).or(state.in_points()) {
                None => {
                    return Ok(Outcome::Failed(
                        "what the restore replaced is in no recovery point".to_owned(),
                    ));
                }
                replaced => replaced,
            },
        };
        self.change_key(job, key, wanted, state.present()).await
    }
}
