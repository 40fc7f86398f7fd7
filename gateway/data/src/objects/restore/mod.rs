//! Returns objects to the state that they had at a given time, from versions and from recovery points (`common/docs/restore.md`).
//!
//! Each object is written as a copy that refers to the same blocks, and keeps its encryption mode and class. A batch compares one page of each
//! listing, so its cost does not depend on the size of the bucket. Repeating a batch changes nothing.
//!
//! `choose` decides what a key should have, `write` changes it, and `batch` runs many keys at once.

pub(crate) mod batch;
mod choose;
mod job;
mod write;

pub(crate) use job::Origin;
pub use job::{Job, PastBucket};

use super::Objects;
use super::snapshot::KeyVersions;
use super::types::{ListRequest, ListStart, Restore, Restored, VersionStart};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use choose::KeyState;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::ObjectVersion;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Objects {
    /// Restores one batch of a versioned bucket's objects from its versions, and returns where to continue.
    #[boxed]
    pub async fn restore(&self, bucket: &Arc<Bucket>, restore: &Restore) -> DomainResult<Restored> {
        if self.control.versioning_mode(bucket.id()).await? != VersioningMode::Enabled {
            let reason = "The bucket has no versions to restore from, because its versioning is not enabled.";
            return Err(DomainError::BucketState { reason });
        }
        let (source, destination) = (Some(bucket), Some(bucket));
        self.restore_batch(&Job {
            restore,
            source,
            past: None,
            destination,
            is_into_other: false,
            undo: None,
            began_ms: u64::MAX,
        })
        .await
    }

    #[boxed]
    pub(crate) async fn restore_batch(&self, job: &Job<'_>) -> DomainResult<Restored> {
        let (keys, next) = self.compare_listings(job).await?;
        let (keys, mut restored) = (Vec::from_iter(keys), Restored::default());
        let tasks = keys.iter().map(|(key, state)| self.restore_key(job, key, state)).collect();
        let record = |index: usize, outcome| restored.record(&keys[index].0, outcome);
        let done = &keys[..batch::run(&self.rows.env, job.restore.dry_run, tasks, record).await?];
        restored.only_in_points =
            done.iter().filter(|(_, state)| state.is_only_in_points(job)).count() as u64;
        restored.next = match done.last() {
            _ if done.len() == keys.len() => next,
            Some((key, _)) => Some(key.clone()),
            None => Some(job.restore.after.clone().unwrap_or_default()),
        };
        Ok(restored)
    }

    /// Joins a page of each listing. Also returns the key to continue after, if there are more.
    async fn compare_listings(
        &self,
        job: &Job<'_>,
    ) -> DomainResult<(BTreeMap<String, KeyState>, Option<String>)> {
        let Restore { prefix, is_one_key, at_ms, after, undoes, .. } = job.restore;
        let (mut keys, mut last) = (BTreeMap::<String, KeyState>::new(), is_one_key.then(|| prefix.clone()));
        if let Some(past) = job.past {
            let start = after.clone().map_or(ListStart::Beginning, ListStart::After);
            let max = if *is_one_key { 1 } else { MAX_LIST_PAGE };
            let page = past
                .objects
                .list(&past.bucket, ListRequest { prefix: prefix.clone(), delimiter: None, start, max })
                .await?;
            last = last.or(page.next.as_ref().and(page.last_name(|entry| &entry.key)));
            for entry in page.items() {
                keys.entry(entry.key.clone()).or_default().in_point = Some(entry.version.clone());
            }
        }
        let existed = |version: &ObjectVersion| match undoes {
            Some(_) => job.undone(version.id.restore_mark()).is_none(),
            None => version.modified_ms <= *at_ms,
        };
        let id_of = |bucket: Option<&Arc<Bucket>>| bucket.map(|bucket| bucket.id());
        let (source, destination) = (id_of(job.source), id_of(job.destination));
        for bucket in job.source.into_iter().chain(job.destination.filter(|_| source != destination)) {
            let start = after.clone().map_or(VersionStart::Beginning, VersionStart::AfterKey);
            let (page, next) = self.keys_at(bucket, prefix, start, last.as_deref(), &existed).await?;
            last = next.or(last);
            for KeyVersions { key, latest, historical } in page {
                let state = keys.entry(key).or_default();
                if source == Some(bucket.id()) {
                    state.historical = historical;
                }
                if destination == Some(bucket.id()) {
                    state.latest = Some(latest);
                }
            }
        }
        keys.retain(|key, _| last.as_ref().is_none_or(|last| key <= last));
        Ok((keys, last.filter(|_| !is_one_key)))
    }
}
