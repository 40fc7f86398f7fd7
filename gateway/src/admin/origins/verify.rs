//! Verifies that what the origin has is here. It follows the origin's listing and looks each key up, so key order does not matter.

use super::cursor::{Cursor, start};
use crate::domain::{
    Bucket, DomainError, Gateway, Keeps, ListRequest, ObjectEntry, Origin, VersionEntry, VersionMarker,
};
use crate::origin::listing::{current, local_versions, objects};
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::ObjectVersion;
use hayloft_proto::admin::Comparison;
use serde::{Deserialize, Serialize};

/// `shared` counts the keys that have an object on both sides: all other local objects are here only.
#[derive(Serialize, Deserialize)]
pub(super) enum Phase {
    Objects { token: Option<String>, shared: u64 },
    Local { token: Option<String>, shared: u64 },
    Versions { marker: Option<VersionMarker> },
}

impl Default for Phase {
    fn default() -> Self {
        Self::Objects { token: None, shared: 0 }
    }
}

pub(super) struct Verify<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) bucket: &'a Bucket,
    pub(super) other: &'a dyn Origin,
}

fn has_content(entry: &VersionEntry, theirs: &ObjectVersion) -> bool {
    (entry.version.size, &entry.version.etag) == (theirs.size, &theirs.etag)
}

impl Verify<'_> {
    /// Compares one page.
    pub(super) async fn step(&self, cursor: Cursor<Phase>) -> Result<Comparison, DomainError> {
        let Cursor { from, phase } = cursor;
        let mut found = Comparison::default();
        let is_versioned = self.gateway.control.keeps(self.bucket.id()).await? == Keeps::Versions;
        let next = match phase {
            Phase::Objects { token, shared } => {
                let page = self.other.page("", &start(token, &from), MAX_LIST_PAGE).await?;
                let shared = shared
                    .saturating_add(self.compare(objects(page.entries), is_versioned, &mut found).await?);
                Some(match page.next {
                    None => Phase::Local { token: None, shared },
                    token => Phase::Objects { token, shared },
                })
            }
            Phase::Local { token, shared } => {
                let list =
                    ListRequest { start: start(token, &from), max: MAX_LIST_PAGE, ..ListRequest::default() };
                let page = self.gateway.objects.list_stored(self.bucket, list).await?;
                let count = page.entries.len() as u64;
                found.only_here = count.saturating_sub(shared);
                match page.next {
                    None if is_versioned && self.other.keeps_versions().await? => {
                        Some(Phase::Versions { marker: None })
                    }
                    None => None,
                    token => Some(Phase::Local { token, shared: shared.saturating_sub(count) }),
                }
            }
            Phase::Versions { marker } => {
                let (mut page, marker) = self.other.versions(marker.as_ref(), MAX_LIST_PAGE).await?;
                // Current versions were compared as objects.
                page.retain(|theirs| !theirs.is_latest && !theirs.version.is_marker() && theirs.key > from);
                let keys = page.iter().map(|theirs| theirs.key.clone()).collect();
                let local = local_versions(self.gateway, self.bucket, keys).await?;
                for theirs in page {
                    if !local
                        .get(&theirs.key)
                        .into_iter()
                        .flatten()
                        .any(|ours| has_content(ours, &theirs.version))
                    {
                        found.missing.push(format!("{} (version {})", theirs.key, theirs.name));
                    }
                }
                marker.is_some().then_some(Phase::Versions { marker })
            }
        };
        Ok(Comparison { next: Cursor::write(from, next)?, ..found })
    }

    /// Compares objects of the origin with their keys here. Returns how many of those keys have an object.
    async fn compare(
        &self,
        there: Vec<ObjectEntry>,
        is_versioned: bool,
        found: &mut Comparison,
    ) -> Result<u64, DomainError> {
        let keys = there.iter().map(|entry| entry.key.clone()).collect();
        let local = local_versions(self.gateway, self.bucket, keys).await?;
        let mut shared = 0;
        for ObjectEntry { key, version: theirs } in there {
            let versions = local.get(&key).map_or(&[][..], Vec::as_slice);
            // In a versioned bucket, an object that was overwritten or deleted must still be here as an earlier version.
            let is_lost = is_versioned && !versions.iter().any(|ours| has_content(ours, &theirs));
            let ours = current(versions);
            shared += u64::from(ours.is_some());
            match ours.map(|entry| &entry.version) {
                Some(ours) if (ours.size, &ours.etag) == (theirs.size, &theirs.etag) => found.same += 1,
                Some(ours) if ours.modified_ms > theirs.modified_ms && is_lost => found.missing.push(key),
                Some(ours) if ours.modified_ms > theirs.modified_ms => found.newer += 1,
                Some(ours) => found.different.push(format!(
                    "{key}: {} bytes with ETag {} here, {} bytes with ETag {} there",
                    ours.size, ours.etag, theirs.size, theirs.etag
                )),
                None if !versions.is_empty() && !is_lost => found.newer += 1,
                None => found.missing.push(key),
            }
        }
        Ok(shared)
    }
}
