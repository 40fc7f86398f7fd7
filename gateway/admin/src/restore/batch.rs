//! Runs one batch of a restore, records it for the audit trail, and describes it.

use super::Restoring;
use super::cursor::Cursor;
use super::past::{explain, points_read};
use crate::audit::record_object;
use crate::{AdminError, AdminResult};
use hayloft_common::boxed;
use hayloft_common::schema::Quotas;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::restore::{Job, Past, PastBucket, Position};
use hayloft_gateway_data::store::undo::Undo;
use hayloft_gateway_data::{Bucket, DomainResult, Restore, Restored, bucket_name};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{DeletedGroup, DeletedObjects, RestoreExample, RestoreFailure, RestoredObjects};
use std::sync::Arc;

/// What the plan has found.
#[derive(Default)]
pub(super) struct Sources {
    /// The bucket or its successor. `None` if there is none yet.
    pub(super) source: Option<Arc<Bucket>>,
    pub(super) earlier: Option<PastBucket>,
    pub(super) versions_decide: bool,
    pub(super) is_recreated: bool,
    pub(super) readers: Option<Vec<String>>,
    pub(super) withheld: Vec<String>,
    pub(super) granted: Vec<String>,
    pub(super) warnings: Vec<String>,
}

type Step = (Restored, Option<Position>);

async fn step(past: &Past, job: &Job<'_>, cursor: &Cursor) -> DomainResult<Step> {
    match (&cursor.position, &cursor.search) {
        (Position::Deleted { query, from }, Some(search)) if search.since_ms.is_some() => {
            past.restore_missing(job, search, *query, from.clone()).await
        }
        // Only the count of earlier deletions is left.
        (Position::Deleted { .. }, _) => Ok((Restored::default(), None)),
        (position, _) => past.restore(job, position).await,
    }
}

/// After the last step of a restore to a time, counts what was deleted earlier. Returns where that continues.
async fn count_earlier(
    past: &Past,
    job: &Job<'_>,
    cursor: &Cursor,
    done: &mut Restored,
) -> DomainResult<Option<Position>> {
    let Some(search) = cursor.search.as_ref().filter(|search| search.since_ms.is_none()) else {
        return Ok(None);
    };
    let (query, from) = match &cursor.position {
        Position::Deleted { query, from } => (*query, from.clone()),
        _ => (0, Vec::new()),
    };
    let (counted, next) = past.restore_missing(job, search, query, from).await?;
    done.deleted_earlier = counted.deleted_earlier;
    Ok(next)
}

fn lost_point() -> AdminError {
    let text = "this restore can no longer be undone, because the recovery point from before it was released or has expired, or its nodes are down";
    AdminError::conflict("Conflict", text)
}

/// Checks a step of the dry run that precedes some restores. After the last, it fails unless the whole restore fits the quotas.
async fn check_step(past: &Past, job: &Job<'_>, cursor: &mut Cursor, (done, next): &Step) -> AdminResult<()> {
    let Some((growth, bucket)) = cursor.growth.as_mut().zip(job.destination) else { return Ok(()) };
    if job.restore.undoes.is_some() {
        cursor.growth.take_if(|_| next.is_none());
        return if done.failed.is_empty() { Ok(()) } else { Err(lost_point()) };
    }
    *growth = [0, 1].map(|n| growth[n].saturating_add(done.growth[n]));
    if next.is_none() {
        past.check_quota(bucket, *growth).await?;
        cursor.growth = None;
    }
    Ok(())
}

impl Restoring<'_> {
    #[boxed]
    pub(super) async fn run(
        &self,
        past: &Past,
        sources: Sources,
        cursor: &mut Cursor,
    ) -> AdminResult<RestoredObjects> {
        let (request, admin, source) = (self.request, self.admin, sources.source.as_ref());
        let other = match request.to_bucket_id.filter(|id| source.is_none_or(|source| source.id() != *id)) {
            Some(id) => Some(admin.stored_bucket(id).await?),
            None => None,
        };
        let restore = &Restore {
            prefix: request.key.as_ref().unwrap_or(&request.prefix).clone(),
            is_one_key: request.key.is_some(),
            at_ms: cursor.at_ms,
            exact: request.exact,
            dry_run: request.dry_run,
            after: None,
            // An undo gives back what was in effect.
            with_access: request.with_access && request.to_bucket_id.is_none() || self.undoes.is_some(),
            versions_decide: sources.versions_decide,
            fits_quota: cursor.id.is_some(),
            undoes: self.undoes,
        };
        let (env, cluster) = (admin.gateway.env().clone(), admin.membership.cluster().clone());
        let undo = Undo::new(env, cluster, cursor.undo.clone()).with_id(cursor.id).lazy_if(request.missing);
        let job = Job {
            restore,
            source,
            past: sources.earlier.as_ref(),
            destination: other.as_ref().or(source),
            is_into_other: other.is_some(),
            undo: Some(&undo),
            began_ms: cursor.began_ms,
        };
        let has_quotas = job.destination.is_some_and(|bucket| bucket.row.quotas.value != Quotas::default());
        if self.is_first && restore.fits_quota && has_quotas && !sources.is_recreated && self.undoes.is_none()
        {
            cursor.growth = Some([0; 2]);
        }
        if self.is_first && self.undoes.is_some() && job.past.is_none() {
            // Without its point, an undo is refused as a whole if the restore has replaced or deleted anything that versions lack.
            if request.exact && !self.has_versions {
                return Err(lost_point());
            }
            cursor.growth = Some([0; 2]);
        }
        let readers = match job.destination.filter(|_| self.is_first && sources.readers.is_none()) {
            Some(bucket) => Some(past.readers(bucket.id(), None).await?),
            None => sources.readers.clone(),
        };
        self.record_subjects(&job, cursor);
        let (mut done, mut next) = self.advance(past, &job, cursor).await?;
        (cursor.undo, cursor.has_changes) =
            (undo.outcome(), cursor.has_changes || done.objects + done.removed > 0);
        let mut warnings = sources.warnings.clone();
        if next.is_none() {
            match self.finish(past, &job, cursor, &mut done).await {
                Ok(more) => next = more,
                Err(error) => warnings.push(format!("Earlier deletions could not be counted: {error}.")),
            }
        }
        if undo.newer_writes() > 0 {
            warnings.push("Some objects are kept, because the recovery point for the undo lacks their last write. Repeat the restore to replace them too.".to_owned());
        }
        let undo_ms = self.undo_time(&job, cursor, &done, &mut warnings);
        warnings.extend(past.points.findings().warnings);
        Ok(RestoredObjects {
            at: Some(date::iso(cursor.at_ms)),
            age_secs: Some(admin.monitor.now_ms().saturating_sub(cursor.at_ms) / 1000),
            has_versions: self.has_versions,
            is_recreated: sources.is_recreated,
            is_of_missing: cursor.missing_since_ms().is_some(),
            points: Some(points_read(past, job.past, source.map(AsRef::as_ref)))
                .filter(|points| !points.available.is_empty() || !points.used.is_empty()),
            restore_id: cursor.id.filter(|_| !request.dry_run).map(|id| id.to_string()),
            undo_at: undo_ms.map(date::iso),
            readers,
            withheld: sources.withheld.clone(),
            granted: sources.granted.clone(),
            destination: job.destination.map(|bucket| bucket_name(&bucket.row)),
            warnings,
            next: next.map(|position| Cursor { position, ..cursor.clone() }.encode()),
            ..counts(done)
        })
    }

    /// If a restore may be refused, a dry run of all of it comes first, so that the refusal precedes any change.
    async fn advance(&self, past: &Past, job: &Job<'_>, cursor: &mut Cursor) -> AdminResult<Step> {
        if cursor.growth.is_some() && !job.restore.dry_run {
            let dry_run = Job { restore: &Restore { dry_run: true, ..job.restore.clone() }, ..*job };
            let checked = step(past, &dry_run, cursor).await.map_err(|error| explain(past, error))?;
            check_step(past, job, cursor, &checked).await?;
            if checked.1.is_some() {
                self.call.record_no_change();
                return Ok((Restored::default(), checked.1));
            }
            cursor.position = match cursor.position {
                Position::Deleted { .. } => Position::Deleted { query: 0, from: Vec::new() },
                _ => Position::Objects { after: self.request.after.clone().filter(|_| self.is_first) },
            };
        }
        let stepped = step(past, job, cursor).await.map_err(|error| {
            // A batch of objects fails only if it has changed nothing, but one of K2V items can fail midway.
            if !job.restore.dry_run && !matches!(cursor.position, Position::Objects { .. }) {
                self.call.record_begun();
            }
            explain(past, error)
        })?;
        check_step(past, job, cursor, &stepped).await?;
        let done = &stepped.0;
        if !job.restore.dry_run {
            self.call.record_counts([
                ("restored", done.objects),
                ("deleted", done.removed),
                ("failed", done.failed.len() as u64),
            ]);
        }
        // A restore that changes nothing is listed once, not for each batch.
        if done.objects + done.removed == 0 && !self.is_first {
            self.call.record_no_change();
        }
        Ok(stepped)
    }

    /// Counts what explains the result.
    async fn finish(
        &self,
        past: &Past,
        job: &Job<'_>,
        cursor: &Cursor,
        done: &mut Restored,
    ) -> DomainResult<Option<Position>> {
        match cursor.missing_since_ms().zip(job.source) {
            Some((since_ms, source)) if !cursor.has_changes => {
                (done.unchanged, done.kept) = past.count_existing(job, source, since_ms).await?;
                Ok(None)
            }
            _ => count_earlier(past, job, cursor, done).await,
        }
    }

    fn record_subjects(&self, job: &Job<'_>, cursor: &Cursor) {
        // The cursor of a later batch decides, whatever the request says.
        self.call.record_subject(match self.undoes {
            Some(id) => format!("its state before the restore {id}"),
            None if cursor.missing_since_ms().is_some() => "the last state of its missing objects".to_owned(),
            None => date::iso(cursor.at_ms),
        });
        self.call.record_details(cursor.id.map(|id| format!("restore {id}")));
        if let Some(source) = job.source {
            self.call.record_bucket(&source.row);
        }
        if let Some(other) = job.destination.filter(|_| job.is_into_other) {
            self.call.record_destination(bucket_name(&other.row));
        }
        record_object(&job.restore.prefix);
    }

    /// The time to which the bucket can return, for callers that do not undo by ID.
    fn undo_time(
        &self,
        job: &Job<'_>,
        cursor: &Cursor,
        done: &Restored,
        warnings: &mut Vec<String>,
    ) -> Option<u64> {
        match &cursor.undo {
            // A point from a clock that is far ahead would select the wrong versions.
            Some(Ok(taken_ms))
                if !self.has_versions || *taken_ms < self.admin.gateway.env().wall_millis() =>
            {
                Some(*taken_ms)
            }
            Some(Err(error)) if !self.has_versions || job.is_into_other => {
                warnings
                    .extend(cursor.id.is_none().then(|| format!("This restore cannot be undone: {error}.")));
                None
            }
            _ => (!job.restore.dry_run && done.objects + done.removed > 0)
                .then(|| cursor.began_ms.saturating_sub(1)),
        }
    }
}

fn counts(done: Restored) -> RestoredObjects {
    let deletions = done.still_deleted_ms.iter().copied();
    let group = |((day_ms, folder), (count, bytes))| DeletedGroup {
        day: date::iso(day_ms).chars().take("2030-01-31".len()).collect(),
        folder,
        count,
        bytes,
    };
    RestoredObjects {
        groups: done.groups.into_iter().map(group).collect(),
        deleted_earlier: done.deleted_earlier,
        only_in_points: done.only_in_points,
        without_acl: done.without_acl,
        with_acl: done.with_acl,
        restored: done.objects,
        removed: done.removed,
        replaced: done.replaced,
        bytes: done.bytes,
        unchanged: Some(done.unchanged),
        kept: done.kept,
        examples: done.examples.into_iter().map(|(key, action)| RestoreExample { key, action }).collect(),
        failed: done.failed.into_iter().map(|(key, reason)| RestoreFailure { key, reason }).collect(),
        still_deleted: deletions.clone().min().zip(deletions.max()).map(|(first, last)| DeletedObjects {
            count: done.still_deleted_ms.len() as u64,
            first: date::iso(first),
            last: date::iso(last),
        }),
        ..RestoredObjects::default()
    }
}
