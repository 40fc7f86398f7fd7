//! Brings back the last state of each missing object and K2V item, and counts those that were deleted earlier. It changes nothing that exists.

use super::deleted::{RETIRED, Searched, subfolder};
use super::items::{ItemChange, item_name};
use super::{Job, Past, PastBucket, Position};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::objects::restore::Origin;
use crate::objects::restore::batch::{self, BATCH_TIME, Outcome};
use crate::objects::types::{Restored, VersionName};
use crate::rows::all;
use crate::store::points::{Deletion, DeletionPage};
use crate::store::read_only::ReadOnlyStore;
use hayloft_common::boxed;
use hayloft_common::k2v::KeyRange;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::{K2vItemRow, ObjectRow, Row, TableId};
use hayloft_proto::message::point::FindDeleted;
use hayloft_proto::quorum::k2v::IndexQuery;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Where a restore looks for what is missing. Each bucket has two queries: for its objects, and for its K2V items.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Search {
    /// The bucket itself, and then the deleted ones that had its name.
    pub buckets: Vec<Searched>,
    /// Restores what was deleted since then. `None` restores nothing.
    pub since_ms: Option<u64>,
    /// Counts the other deletions up to the restore's time.
    pub counts_earlier: bool,
}

impl Restored {
    fn record_missing(&mut self, key: &str, (deleted_ms, folder): (u64, &str), outcome: Outcome) {
        if let Outcome::Changed(change) = &outcome {
            let (count, bytes) =
                self.groups.entry((deleted_ms / DAY_MS * DAY_MS, folder.to_owned())).or_default();
            (*count, *bytes) = (*count + 1, *bytes + change.bytes);
        }
        self.record(key, outcome);
    }
}

impl Past {
    /// Handles one batch, and returns where to continue.
    #[boxed]
    pub async fn restore_missing(
        &self,
        job: &Job<'_>,
        search: &Search,
        mut query: usize,
        mut from: Vec<u8>,
    ) -> DomainResult<(Restored, Option<Position>)> {
        for bucket in job.source.into_iter().chain(job.destination) {
            self.overlay.check_restorable(bucket).await?;
        }
        let (env, mut restored) = (&self.present.rows.env, Restored::default());
        let deadline = env.now() + BATCH_TIME;
        while let Some(bucket) = search.buckets.get(query / 2) {
            let changes = restored.objects;
            let page = match query % 2 {
                0 => self.missing_objects(job, search, *bucket, from.clone(), &mut restored).await,
                _ if job.restore.is_one_key => Ok(None),
                _ => self.missing_items(job, search, *bucket, from.clone(), &mut restored).await,
            };
            (query, from) = match page {
                Ok(Some(next)) => (query, next),
                Ok(None) => (query + 1, Vec::new()),
                // The error would hide the changes. The next batch reports it if it lasts.
                Err(_) if changes > 0 && !job.restore.dry_run => {
                    return Ok((restored, Some(Position::Deleted { query, from })));
                }
                Err(error) => return Err(error),
            };
            if env.now() >= deadline {
                break;
            }
        }
        Ok((restored, (query / 2 < search.buckets.len()).then_some(Position::Deleted { query, from })))
    }

    /// Removes the deletions that are not to be restored, and returns the positions of those that count as earlier.
    fn split_earlier<R>(
        &self,
        job: &Job<'_>,
        search: &Search,
        page: &mut DeletionPage<R>,
    ) -> DomainResult<Vec<Vec<u8>>> {
        let is_wanted = |deleted_ms: u64| search.since_ms.is_some_and(|since_ms| deleted_ms >= since_ms);
        match page.retired_ms {
            Some(deleted_ms) if is_wanted(deleted_ms) => {
                return Err(DomainError::Damaged { detail: RETIRED.to_owned() });
            }
            Some(_) => self.points.warn(RETIRED.to_owned()),
            None => {}
        }
        // In a preview, what the chosen points would bring back is still missing.
        let uses_points = job.restore.dry_run && job.past.is_some() && !job.restore.versions_decide;
        let is_previewed = |it: &Deletion<R>| {
            uses_points && !it.is_version && it.points.iter().all(|point| self.points.reaches(*point))
        };
        let others = page.rows.extract_if(.., |it| !is_wanted(it.deleted_ms));
        Ok(others
            .filter(|it| it.deleted_ms <= job.restore.at_ms && !is_previewed(it))
            .map(|it| it.position)
            .collect())
    }

    fn narrow(search: &Search, query: FindDeleted, from: Vec<u8>) -> FindDeleted {
        FindDeleted {
            from: from.into(),
            since_ms: search.since_ms.filter(|_| !search.counts_earlier).unwrap_or(0),
            ..query
        }
    }

    async fn missing_objects(
        &self,
        job: &Job<'_>,
        search: &Search,
        bucket: Searched,
        from: Vec<u8>,
        restored: &mut Restored,
    ) -> DomainResult<Option<Vec<u8>>> {
        let prefix = &job.restore.prefix;
        let query = Self::narrow(search, self.object_query(bucket, prefix, job.restore.is_one_key), from);
        let mut page = self.find_objects(&query, job.destination.map(AsRef::as_ref)).await?;
        if let Some(source) = job.source.filter(|source| job.is_into_other && source.id() == bucket.id) {
            // A node that lags may have reported an object that the source has.
            let checks = page.rows.iter().map(|it| async {
                Ok::<_, DomainError>(it.is_confirmed || !self.present.exists(source, &it.row.key).await?)
            });
            let mut are_missing = all(checks.collect()).await?.into_iter();
            page.rows.retain(|_| are_missing.next().unwrap_or(false));
        }
        let earlier = self.split_earlier(job, search, &mut page)?;
        let parent = &prefix[..prefix.rfind('/').map_or(0, |slash| slash + 1)];
        let tasks = page.rows.iter().map(|found| self.restore_found(job, bucket, found)).collect();
        let record = |index: usize, outcome| {
            let Deletion { row, deleted_ms, .. } = &page.rows[index];
            restored.record_missing(
                &row.key,
                (*deleted_ms, subfolder(prefix, &row.key).unwrap_or(parent)),
                outcome,
            );
        };
        let done = batch::run(&self.present.rows.env, job.restore.dry_run, tasks, record).await?;
        let next = page.rows.get(done).map(|found| found.position.clone()).or(page.next);
        restored.deleted_earlier +=
            earlier.iter().filter(|it| next.as_ref().is_none_or(|next| *it < next)).count() as u64;
        Ok(next)
    }

    /// A point may expire during the restore, while an earlier one has the same state.
    async fn restore_found(
        &self,
        job: &Job<'_>,
        bucket: Searched,
        found: &Deletion<ObjectRow>,
    ) -> DomainResult<Outcome> {
        let outcome = self.restore_object(job, bucket, found).await?;
        if !matches!(outcome, Outcome::Failed(_)) {
            return Ok(outcome);
        }
        let again =
            self.points.find_deleted::<ObjectRow>(&self.object_query(bucket, &found.row.key, true)).await?;
        match again
            .rows
            .iter()
            .find(|again| again.row.stamp == found.row.stamp && again.points != found.points)
        {
            Some(again) => self.restore_object(job, bucket, again).await,
            None => Ok(outcome),
        }
    }

    /// Tries each source of the last state.
    async fn restore_object(
        &self,
        job: &Job<'_>,
        bucket: Searched,
        found: &Deletion<ObjectRow>,
    ) -> DomainResult<Outcome> {
        let (key, mut outcome) =
            (&found.row.key, Outcome::Failed("its bucket's versions are gone".to_owned()));
        let Some(version) = found.row.live() else { return Ok(Outcome::Absent(None)) };
        if found.is_version && job.source.is_some_and(|source| source.id() == bucket.id) {
            let wanted = (version, Origin::Version(VersionName::of(version.id)));
            outcome = self.present.change_key(job, key, Some(wanted), None).await?;
        }
        for point in &found.points {
            if !matches!(outcome, Outcome::Failed(_)) {
                break;
            }
            let store = ReadOnlyStore {
                source: Arc::new(self.points.only(*point)),
                quorum_store: self.present.rows.store.clone(),
            };
            let past = PastBucket {
                objects: self.present.over(Arc::new(store)),
                bucket: bucket.bucket(),
                taken_ms: point.taken_ms,
            };
            let job = Job { past: Some(&past), ..*job };
            outcome = self.present.change_key(&job, key, Some((version, Origin::Point)), None).await?;
        }
        Ok(outcome)
    }

    async fn missing_items(
        &self,
        job: &Job<'_>,
        search: &Search,
        bucket: Searched,
        from: Vec<u8>,
        restored: &mut Restored,
    ) -> DomainResult<Option<Vec<u8>>> {
        let partition_prefix = K2vItemRow::partition_key_of(&bucket.id, &job.restore.prefix).into();
        let query = Self::narrow(
            search,
            FindDeleted { partition_prefix, ..self.query(TableId::K2vItem, None) },
            from,
        );
        let mut page = self.points.find_deleted::<K2vItemRow>(&query).await?;
        let read = |found: &Deletion<K2vItemRow>| {
            let row = job.destination.map(|bucket| K2vItemRow { bucket: bucket.id(), ..found.row.clone() });
            async move {
                let Some(row) = row else { return DomainResult::Ok(None) };
                self.present.rows.read::<K2vItemRow>(row.partition_key(), row.sort_key()).await
            }
        };
        let present = all(page.rows.iter().map(read).collect())
            .await?
            .into_iter()
            .map(|row| row.map_or_default(|row| row.item));
        let mut tombstones: std::collections::BTreeMap<_, _> = page
            .rows
            .iter()
            .map(|it| it.position.clone())
            .zip(present)
            .filter(|(_, item)| item.is_tombstone())
            .collect();
        page.rows.retain(|it| tombstones.contains_key(&it.position));
        let earlier = self.split_earlier(job, search, &mut page)?;
        let change = |Deletion { row, position, .. }: &Deletion<K2vItemRow>| ItemChange {
            key: (row.partition_key.clone(), row.sort_key.clone()),
            wanted: row.item.clone(),
            present: tombstones.remove(position).unwrap_or_default(),
        };
        let changes: Vec<_> = page.rows.iter().map(change).collect();
        for ((change, found), outcome) in
            changes.iter().zip(&page.rows).zip(self.write_items(job, &changes).await?)
        {
            restored.record_missing(&item_name(&change.key), (found.deleted_ms, "(K2V items)"), outcome);
        }
        restored.deleted_earlier += earlier.len() as u64;
        Ok(page.next)
    }

    /// If nothing is missing: how many of the selected objects and items exist as they were, and how many were overwritten since `since_ms`.
    #[boxed]
    pub async fn count_existing(
        &self,
        job: &Job<'_>,
        bucket: &Bucket,
        since_ms: u64,
    ) -> DomainResult<(u64, u64)> {
        let (prefix, is_one_key) = (&job.restore.prefix, job.restore.is_one_key);
        let query = FindDeleted {
            since_ms,
            with_replaced: true,
            ..self.object_query(Searched::of(&bucket.row), prefix, is_one_key)
        };
        let overwritten = self
            .points
            .find_deleted::<ObjectRow>(&query)
            .await?
            .rows
            .iter()
            .filter(|it| it.is_replaced)
            .count() as u64;
        let existing = if is_one_key {
            u64::from(self.present.exists(bucket, prefix).await?)
        } else {
            let range =
                KeyRange::new(Some(prefix), None, None, false).map_err(DomainError::invalid_argument)?;
            let items = self
                .present
                .rows
                .store
                .k2v()
                .index(bucket.id(), &IndexQuery { range, limit: MAX_LIST_PAGE })
                .await?;
            let objects = match self.count_present(bucket, vec![prefix.clone()]).await?.first() {
                Some(count) => *count,
                None => self.control.counters(&bucket.row).await?.objects,
            };
            objects + items.entries.iter().map(|(_, counts)| counts.entries).sum::<u64>()
        };
        Ok((existing.saturating_sub(overwritten), overwritten))
    }
}
