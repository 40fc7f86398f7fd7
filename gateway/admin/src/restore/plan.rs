//! Chooses what a restore reads and writes: its points, the bucket in them, and its destination.

use super::Restoring;
use super::batch::Sources;
use super::cursor::Cursor;
use super::past::{explain, find, no_point};
use crate::{AdminError, AdminResult};
use hayloft_common::boxed;
use hayloft_common::config::moment::Moment;
use hayloft_common::id::BucketId;
use hayloft_gateway_data::restore::{FormerBucket, Past, Position, Search, Searched};
use hayloft_gateway_data::{Bucket, DomainError, bucket_name};
use hayloft_proto::admin::RestoredObjects;
use hayloft_proto::message::point::point_before;
use std::sync::Arc;

/// How far back `now` looks for missing objects.
const NOW_MS: u64 = 2 * 24 * 60 * 60 * 1000;

impl Restoring<'_> {
    fn name(&self) -> String {
        let of_source = || self.source.as_ref().map(|source| bucket_name(&source.row));
        self.request.bucket.clone().or_else(of_source).unwrap_or_default()
    }

    async fn past(&self, last_ms: u64, pinned: Option<&[u64]>) -> AdminResult<Past> {
        self.admin.past(last_ms, pinned, self.request.consent.as_deref()).await
    }

    #[boxed]
    pub(super) async fn with_points(
        &self,
        moment: Moment,
        cursor: &mut Cursor,
    ) -> AdminResult<RestoredObjects> {
        let request = self.request;
        if let Some(id) = self.undoes {
            let source =
                self.source.clone().ok_or_else(|| DomainError::NoSuchBucket { name: self.name() })?;
            let past = self.past(u64::MAX, Some(&[point_before(id)])).await?;
            let sources = Sources {
                earlier: past.view(source.row.clone()),
                source: Some(source),
                ..Sources::default()
            };
            return self.run(&past, sources, cursor).await;
        }
        let is_now = ["now", "today"].iter().any(|word| request.at.trim().eq_ignore_ascii_case(word));
        let is_of_missing = request.missing
            || is_now && cursor.id.is_some() && request.to_bucket_id.is_none() && request.after.is_none();
        if cursor.missing_since_ms().is_some() || self.is_first && is_of_missing {
            return self.missing(cursor).await;
        }
        // Versions have the start of a day or a minute. Without them, its last point is the nearest state.
        let last_ms = if self.has_versions { moment.first_ms } else { moment.last_ms };
        let mut past = self.past(last_ms, cursor.points.as_deref()).await?;
        if cursor.points.is_none() && !self.has_versions {
            past = self.with_bucket(past, last_ms).await?;
            cursor.at_ms = cursor.at_ms.max(past.points.newest_ms().unwrap_or(0));
        }
        self.at_time(&past, cursor).await
    }

    /// If `chosen` lacks the bucket, the newest points up to `last_ms` that have it.
    #[boxed]
    async fn with_bucket(&self, chosen: Past, last_ms: u64) -> AdminResult<Past> {
        let (name, present) = (self.name(), self.source.as_deref());
        if find(&chosen, &name, present).await?.is_none() {
            let mut times = chosen.points.times();
            if self
                .admin
                .gateway
                .control
                .require(hayloft_common::capability::Capability::RecentlyDeleted)
                .is_ok()
            {
                times.extend(self.formers(&chosen).await?.iter().map(|former| former.seen_ms));
                times.sort_unstable();
            }
            times.retain(|ms| *ms <= last_ms);
            while let Some(ms) = times.pop() {
                let other = self.past(ms, None).await?;
                if matches!(find(&other, &name, present).await, Ok(Some(_))) {
                    return Ok(other);
                }
            }
        }
        Ok(chosen)
    }

    #[boxed]
    pub(super) async fn at_time(&self, past: &Past, cursor: &mut Cursor) -> AdminResult<RestoredObjects> {
        let (name, request) = (self.name(), self.request);
        let earlier = find(past, &name, self.source.as_deref()).await?;
        let had_points = cursor.points.as_ref().is_some_and(|points| !points.is_empty());
        if earlier.is_none() && (had_points || !self.has_versions) {
            return Err(no_point(past, &name));
        }
        let mut sources = Sources { source: self.source.clone(), ..Sources::default() };
        if let Some(earlier) = &earlier {
            self.call.record_bucket(&earlier.bucket.row);
            self.find_successor(past, earlier.bucket.id(), &mut sources, cursor).await?;
        }
        if let Some(source) = &sources.source {
            let is_own = earlier.as_ref().is_none_or(|earlier| earlier.bucket.id() == source.id());
            sources.versions_decide = self.has_versions
                && is_own
                && !request.from_points
                && (earlier.is_none()
                    || past
                        .is_versioned_at(source.id(), cursor.at_ms)
                        .await
                        .map_err(|error| explain(past, error))?);
        }
        if cursor.points.is_none() && cursor.id.is_some() && self.is_first {
            let searched = earlier.as_ref().map(|earlier| &earlier.bucket).or(sources.source.as_deref());
            let buckets = Vec::from_iter(searched.map(|bucket| Searched::of(&bucket.row)));
            cursor.search = Some(Search { buckets, since_ms: None, counts_earlier: true });
        }
        cursor.points.get_or_insert_with(|| if earlier.is_some() { past.points.ids() } else { Vec::new() });
        self.run(past, Sources { earlier, ..sources }, cursor).await
    }

    /// The deleted buckets that had the requested name, the most recent first.
    async fn formers(&self, past: &Past) -> AdminResult<Vec<FormerBucket>> {
        let names = self.source.as_ref().map_or(vec![self.name()], |source| source.row.names());
        let mut formers = past.deleted_buckets().await?;
        formers.retain(|former| names.iter().any(|name| former.is_named(name)));
        Ok(formers)
    }

    #[boxed]
    async fn missing(&self, cursor: &mut Cursor) -> AdminResult<RestoredObjects> {
        let (past, request) = (self.past(u64::MAX, None).await?, self.request);
        let mut sources = Sources { source: self.source.clone(), ..Sources::default() };
        if !self.is_first {
            let first =
                cursor.search.as_ref().and_then(|search| search.buckets.first()).map(|bucket| bucket.id);
            let id = cursor.recreated.or(first).ok_or_else(|| no_point(&past, &self.name()))?;
            sources.source = past.existing(id).await?.map(Arc::new);
            return self.run(&past, sources, cursor).await;
        }
        let since_ms = match &request.since {
            Some(since) => {
                let moment = self.admin.parse_time(since)?;
                self.admin.refuse_future(moment).await?;
                moment.first_ms
            }
            None if request.missing => 0,
            None => cursor.at_ms.saturating_sub(NOW_MS),
        };
        let formers = self.formers(&past).await?;
        if sources.source.is_none() && formers.is_empty() {
            // The bucket may only have been renamed.
            let renamed = find(&past, &self.name(), None).await?.map(|earlier| earlier.bucket.id());
            let id = renamed.ok_or_else(|| no_point(&past, &self.name()))?;
            sources.source =
                Some(Arc::new(past.existing(id).await?.ok_or_else(|| no_point(&past, &self.name()))?));
        }
        let mut buckets = Vec::from_iter(sources.source.as_ref().map(|source| Searched::of(&source.row)));
        for former in &formers {
            let id = former.row.id;
            match buckets.first() {
                Some(first)
                    if request.to_bucket_id.is_none() && !past.has_same_owners(id, first.id).await? =>
                {
                    sources.warnings.push(format!(
                        "The deleted bucket is left out: {}.",
                        crossing(&past, id, first.id).await?
                    ));
                }
                _ => buckets.push(Searched::of(&former.row)),
            }
        }
        if let Some(former) =
            formers.iter().find(|former| buckets.iter().any(|bucket| bucket.id == former.row.id))
        {
            self.call.record_bucket(&former.row);
            self.find_successor(&self.past(former.seen_ms, None).await?, former.row.id, &mut sources, cursor)
                .await?;
        }
        cursor.search = Some(Search { buckets, since_ms: Some(since_ms), counts_earlier: !request.missing });
        cursor.position = Position::Deleted { query: 0, from: Vec::new() };
        let response = self.run(&past, sources, cursor).await?;
        if !cursor.has_changes && !self.has_versions && past.points.newest_ms().is_none() {
            return Err(no_point(&past, &self.name()));
        }
        Ok(response)
    }

    /// Finds or creates the bucket that gets the objects of `earlier`, a bucket in the points of `past`.
    #[boxed]
    async fn find_successor(
        &self,
        past: &Past,
        earlier: BucketId,
        sources: &mut Sources,
        cursor: &mut Cursor,
    ) -> AdminResult<()> {
        let request = self.request;
        if sources.source.is_none() || cursor.recreated.is_some() {
            // The bucket may only have been renamed.
            sources.source = past.existing(cursor.recreated.unwrap_or(earlier)).await?.map(Arc::new);
        }
        if sources.source.is_none() && request.to_bucket_id.is_none() {
            sources.source = past.successor_of(earlier).await?.map(Arc::new);
            cursor.recreated = sources.source.as_ref().map(|source| source.id());
        }
        let successor = sources.source.as_ref().map(|source| source.id());
        if successor == Some(earlier) || request.to_bucket_id.is_some() {
            return Ok(());
        }
        match successor {
            Some(id) if cursor.recreated.is_none() && !past.has_same_owners(earlier, id).await? => {
                return Err(AdminError::conflict(
                    "Conflict",
                    format!("nothing was restored: {}", crossing(past, earlier, id).await?),
                ));
            }
            Some(_) => {}
            None => {
                sources.is_recreated = true;
                if !request.dry_run {
                    let bucket = self.recreate(past, earlier, cursor).await?;
                    cursor.recreated = Some(sources.source.insert(Arc::new(bucket)).id());
                }
            }
        }
        if self.is_first {
            let successor = sources.source.as_ref().map(|source| source.id());
            let asked = request.with_access.then_some(earlier);
            sources.readers = Some(past.readers(successor.unwrap_or(earlier), asked).await?);
            let access =
                past.former_access(earlier, successor, request.with_access && !request.dry_run).await;
            let access = access.map_err(|error| explain(past, error))?;
            if !request.with_access {
                sources.withheld = access;
                return Ok(());
            }
            if !access.is_empty() && !request.dry_run {
                self.call.record_begun();
                self.call.record_counts([("access settings restored", access.len() as u64)]);
            }
            sources.granted = access;
        }
        Ok(())
    }

    async fn recreate(&self, past: &Past, former: BucketId, cursor: &Cursor) -> AdminResult<Bucket> {
        let deleted = if cursor.id.is_some() { past.deleted_buckets().await? } else { Vec::new() };
        let last = match deleted.iter().find(|deleted| deleted.row.id == former) {
            Some(deleted) => self.past(deleted.seen_ms, None).await?,
            None => self.with_bucket(self.past(u64::MAX, None).await?, u64::MAX).await?,
        };
        let has_it = matches!(last.find(&former.to_string()).await, Ok(Some(_)));
        let bucket = past
            .recreate_after(former, if has_it { &last } else { past })
            .await
            .map_err(|error| explain(past, error))?;
        self.call.record_begun();
        self.call.record_counts([("recreated", 1)]);
        Ok(bucket)
    }
}

/// Explains why the objects of `former` do not go to `present`, which has its name.
async fn crossing(past: &Past, former: BucketId, present: BucketId) -> AdminResult<String> {
    let list =
        |readers: Vec<String>| if readers.is_empty() { "no key".to_owned() } else { readers.join(", ") };
    Ok(format!(
        "this name belonged to the bucket {former}, readable by {}, and now belongs to {present}, readable by {}. Their owners differ. Restore \
         the deleted bucket by its ID, or choose where its objects go with --to-bucket",
        list(past.readers(former, None).await?),
        list(past.readers(present, None).await?)
    ))
}
