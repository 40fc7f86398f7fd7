//! What a restore reads and writes.

use crate::control::types::Bucket;
use crate::objects::Objects;
use crate::objects::types::{Restore, VersionName};
use crate::store::undo::Undo;
use hayloft_common::stamp::RestoreMark;
use std::sync::Arc;

#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Version(VersionName),
    Point,
}

/// A bucket as recovery points have it.
pub struct PastBucket {
    /// Read-only.
    pub objects: Objects,
    pub bucket: Bucket,
    /// The time of the newest of those points.
    pub(crate) taken_ms: u64,
}

pub struct Job<'a> {
    pub restore: &'a Restore,
    /// `None` if the bucket was deleted.
    pub source: Option<&'a Arc<Bucket>>,
    /// For an undo, the points from before the restore that it undoes.
    pub past: Option<&'a PastBucket>,
    /// `None` in the dry run for a deleted bucket.
    pub destination: Option<&'a Arc<Bucket>>,
    /// The destination is not the source, nor its successor.
    pub is_into_other: bool,
    /// `None` if only a versioned bucket may be restored.
    pub undo: Option<&'a Undo>,
    /// The time of the first batch.
    pub began_ms: u64,
}

impl Job<'_> {
    /// Whether data that was last written at `modified_ms` is closer to the requested time than the points are.
    pub(crate) fn supersedes_points(&self, modified_ms: u64) -> bool {
        let at_ms = self.restore.at_ms;
        modified_ms <= at_ms && self.past.is_none_or(|past| past.taken_ms < at_ms)
    }

    /// Keeps only the mark of the restore that this job undoes.
    pub(crate) fn undone(&self, mark: Option<RestoreMark>) -> Option<RestoreMark> {
        mark.filter(|mark| Some(mark.id) == self.restore.undoes)
    }

    /// Whether the undone restore has deleted something of this date. It decides once the tombstone, and so the mark, is collected.
    pub(crate) fn was_newer(&self, modified_ms: u64) -> bool {
        self.restore.exact && modified_ms > self.restore.at_ms
    }
}
