//! The endpoints that browse recovery points and restore objects (`common/docs/restore.md`). The gateway keeps no state between batches.

use super::audit::record_object;
use super::{Admin, AdminError, AdminResult, Call};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::config::moment::Moment;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::Snapshots;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::restore::{Job, Past, PastBucket, Position};
use hayloft_gateway_data::store::points::Points;
use hayloft_gateway_data::store::undo::{NoPoint, Undo};
use hayloft_gateway_data::{
    Bucket, DomainError, DomainResult, ListRequest, ListStart, Restore, Restored, VersioningMode, bucket_name,
};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    DeletedObjects, Endpoint, PastFolder, PointsRead, RECOVERY_KEY_REQUIRED, RestoreExample, RestoreFailure,
    RestoreObjects, RestoredObjects,
};
use hayloft_proto::message;
use hayloft_proto::roster::retired_keys;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const FULL: &str = "InsufficientStorage";
const FOLDER_PAGE: usize = 200;
/// Tells a cursor from a key, which `after` may also be.
const CURSOR_PREFIX: &str = "hayloft-cursor:";

/// What the first batch has decided for all later ones.
#[derive(Serialize, Deserialize)]
struct Cursor {
    position: Position,
    at_ms: u64,
    began_ms: u64,
    points: Option<Vec<u64>>,
    recreated: Option<BucketId>,
    undo: Option<Result<u64, NoPoint>>,
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        message::decode("cursor", &BASE64.decode(text.strip_prefix(CURSOR_PREFIX)?).ok()?).ok()
    }

    fn encode(&self) -> String {
        format!("{CURSOR_PREFIX}{}", BASE64.encode(message::encode(self)))
    }
}

impl Admin {
    #[boxed]
    pub(super) async fn restore_objects(&self, call: &Call) -> AdminResult<RestoredObjects> {
        let request: RestoreObjects = call.json()?;
        if request.key.as_ref().is_some_and(|key| key.is_empty() || !request.prefix.is_empty()) {
            return Err(AdminError::bad_request("`key` must not be empty, nor be combined with `prefix`"));
        }
        let source = match &request.bucket {
            Some(name) => self.present_bucket(name).await?,
            None => Some(self.stored_bucket(request.bucket_id).await?),
        };
        let (mut snapshot_ms, mut versioning) = (None, VersioningMode::Unversioned);
        if let Some(source) = &source {
            call.record_bucket(&source.row);
            let settings = self.gateway.control.settings(source.id()).await?;
            snapshot_ms = settings.get::<Snapshots>()?.and_then(|all| Some(all.named(&request.at)?.at_ms()));
            versioning = settings.versioning_mode()?;
        }
        let moment = snapshot_ms
            .map_or_else(|| self.parse_time(&request.at), |ms| Ok(Moment { first_ms: ms, last_ms: ms }))?;
        let mut cursor = request.after.as_deref().and_then(Cursor::parse).unwrap_or_else(|| Cursor {
            position: Position::Objects { after: request.after.clone() },
            at_ms: moment.first_ms,
            began_ms: self.gateway.env().wall_millis(),
            // A snapshot keeps all of its versions.
            points: snapshot_ms.map(|_| Vec::new()),
            recreated: None,
            undo: None,
        });
        let versions_suffice = versioning == VersioningMode::Enabled && request.to_bucket_id.is_none();
        let allowed = call.caller.require(
            Endpoint::ReadRecoveryPoint.name(),
            "restore from recovery points, or into another bucket",
        );
        let allowed = allowed
            .map_err(AdminError::from)
            .and(self.gateway.control.require(Capability::PointReads).map_err(AdminError::from));
        let has_versions = versioning != VersioningMode::Unversioned;
        let result = match allowed {
            Ok(()) => {
                let mut past =
                    self.past(moment.last_ms, cursor.points.as_deref(), request.consent.as_deref()).await?;
                if cursor.points.is_none() && !has_versions {
                    past = self.past_with_bucket(past, moment.last_ms, &request, source.as_deref()).await?;
                }
                self.restore_batch(call, &past, &request, source.clone(), has_versions, &mut cursor).await
            }
            Err(error) => Err(error),
        };
        match result {
            // Unusable points must not prevent a restore from versions.
            Err(error)
                if versions_suffice
                    && error.status != http::StatusCode::SERVICE_UNAVAILABLE
                    && !["QuotaExceeded", FULL].contains(&error.code) =>
            {
                cursor.points = Some(Vec::new());
                let past = self.past(0, Some(&[]), None).await?;
                let mut response =
                    self.restore_batch(call, &past, &request, source, true, &mut cursor).await?;
                response.warnings.push(format!("Only versions are used: {error}."));
                Ok(response)
            }
            result => result,
        }
    }

    /// If `chosen` lacks the bucket, the newest points up to `last_ms` that have it.
    #[boxed]
    async fn past_with_bucket(
        &self,
        chosen: Past,
        last_ms: u64,
        request: &RestoreObjects,
        present: Option<&Bucket>,
    ) -> AdminResult<Past> {
        let name = request.bucket.as_deref().unwrap_or_default();
        if find(&chosen, name, present).await?.is_none() {
            let mut times = chosen.points.times();
            times.retain(|ms| *ms <= last_ms);
            while let Some(ms) = times.pop() {
                let other = self.past(ms, None, request.consent.as_deref()).await?;
                if matches!(find(&other, name, present).await, Ok(Some(_))) {
                    return Ok(other);
                }
            }
        }
        Ok(chosen)
    }

    async fn restore_batch(
        &self,
        call: &Call,
        past: &Past,
        request: &RestoreObjects,
        mut source: Option<Arc<Bucket>>,
        has_versions: bool,
        cursor: &mut Cursor,
    ) -> AdminResult<RestoredObjects> {
        let name = request
            .bucket
            .clone()
            .or(source.as_ref().map(|source| bucket_name(&source.row)))
            .unwrap_or_default();
        let earlier = find(past, &name, source.as_deref()).await?;
        let had_points = cursor.points.as_ref().is_some_and(|points| !points.is_empty());
        if earlier.is_none() && (had_points || !has_versions) {
            return Err(no_point(past, &name));
        }
        // The cursor of a later batch decides the time, whatever the request says.
        call.record_subject(date::iso(cursor.at_ms));
        let mut is_recreated = false;
        if let (None, Some(earlier)) = (&source, &earlier) {
            // The bucket may only have been renamed.
            source = past.existing(cursor.recreated.unwrap_or(earlier.bucket.id())).await?.map(Arc::new);
            call.record_bucket(&earlier.bucket.row);
            is_recreated = source.is_none() && request.to_bucket_id.is_none();
            if is_recreated && !request.dry_run {
                let bucket =
                    past.recreate(earlier.bucket.id()).await.map_err(|error| explain(past, error))?;
                call.record_begun();
                call.record_counts([("recreated", 1)]);
                cursor.recreated = Some(source.insert(Arc::new(bucket)).id());
            }
        }
        let other =
            match request.to_bucket_id.filter(|id| source.as_ref().is_none_or(|source| source.id() != *id)) {
                Some(id) => Some(self.stored_bucket(id).await?),
                None => None,
            };
        let restore = &Restore {
            prefix: request.key.as_ref().unwrap_or(&request.prefix).clone(),
            is_one_key: request.key.is_some(),
            at_ms: cursor.at_ms,
            exact: request.exact,
            dry_run: request.dry_run,
            after: None,
        };
        let undo =
            Undo::new(self.gateway.env().clone(), self.membership.cluster().clone(), cursor.undo.clone());
        let job = Job {
            restore,
            source: source.as_ref(),
            past: earlier.as_ref(),
            destination: other.as_ref().or(source.as_ref()),
            is_into_other: other.is_some(),
            undo: Some(&undo),
            began_ms: cursor.began_ms,
        };
        let (done, next) = run_job(call, past, &job, &cursor.position).await?;
        cursor.undo = undo.outcome();
        cursor.points.get_or_insert_with(|| if earlier.is_some() { past.points.ids() } else { Vec::new() });
        let mut warnings = Vec::from_iter(past.points.findings().warnings);
        let undo_ms = match &cursor.undo {
            // A point from a clock that is far ahead would select the wrong versions.
            Some(Ok(taken_ms)) if !has_versions || *taken_ms < self.gateway.env().wall_millis() => {
                Some(*taken_ms)
            }
            Some(Err(error)) if !has_versions || other.is_some() => {
                warnings.push(format!("This restore cannot be undone: {error}."));
                None
            }
            _ => (!request.dry_run && done.objects + done.removed > 0)
                .then(|| cursor.began_ms.saturating_sub(1)),
        };
        Ok(RestoredObjects {
            at: Some(date::iso(cursor.at_ms)),
            has_versions,
            is_recreated,
            points: Some(points_read(past, earlier.as_ref(), source.as_deref()))
                .filter(|points| !points.available.is_empty()),
            undo_at: undo_ms.map(date::iso),
            warnings,
            next: next.map(|position| {
                cursor.position = position;
                cursor.encode()
            }),
            ..counts(done)
        })
    }

    #[boxed]
    pub(super) async fn past_folder(&self, call: &Call) -> AdminResult<PastFolder> {
        let name = call.required_param("bucket")?;
        let (past, present) = (self.past_at(call.query.get("at")).await?, self.present_bucket(name).await?);
        let earlier = find(&past, name, present.as_deref()).await?;
        if let Some(bucket) = earlier.as_ref().map(|earlier| &earlier.bucket).or(present.as_deref()) {
            call.record_bucket(&bucket.row);
        }
        record_object(call.query.get("prefix").unwrap_or_default());
        let list = ListRequest {
            prefix: call.query.get("prefix").unwrap_or_default().to_owned(),
            delimiter: Some("/".to_owned()),
            start: call
                .query
                .get("after")
                .map_or(ListStart::Beginning, |after| ListStart::After(after.to_owned())),
            max: FOLDER_PAGE,
        };
        let (entries, next) = match &earlier {
            Some(earlier) => {
                past.browse(earlier, present.as_deref(), list).await.map_err(|error| explain(&past, error))?
            }
            None => (Vec::new(), None),
        };
        let points = points_read(&past, earlier.as_ref(), present.as_deref());
        Ok(PastFolder { points, entries, warnings: Vec::from_iter(past.points.findings().warnings), next })
    }

    /// A bucket as it was, for the console's downloads.
    #[boxed]
    pub(crate) async fn past_bucket(&self, name: &str, at: &str) -> AdminResult<PastBucket> {
        let (past, present) = (self.past_at(Some(at)).await?, self.present_bucket(name).await?);
        find(&past, name, present.as_deref()).await?.ok_or_else(|| no_point(&past, name))
    }

    async fn past_at(&self, at: Option<&str>) -> AdminResult<Past> {
        self.gateway.control.require(Capability::PointReads)?;
        let moment = at.map(|at| self.parse_time(at)).transpose()?;
        self.past(moment.map_or(u64::MAX, |moment| moment.last_ms), None, None).await
    }

    async fn past(&self, last_ms: u64, pinned: Option<&[u64]>, consent: Option<&str>) -> AdminResult<Past> {
        let unlock = |consent| {
            let keys =
                BASE64.decode(consent).ok().and_then(|consent| retired_keys::unlock(self.trust(), &consent));
            keys.ok_or_else(|| {
                AdminError::bad_request(
                    "`consent` was not signed with the recovery key since the last rotation",
                )
            })
        };
        let keys = consent.map(unlock).transpose()?;
        Ok(self.gateway.past(Points::choose(self.membership.cluster(), last_ms, pinned, keys).await))
    }

    /// The bucket that has this name or ID now.
    async fn present_bucket(&self, name: &str) -> DomainResult<Option<Arc<Bucket>>> {
        let control = &self.gateway.control;
        let found = match (control.bucket_access(None, name, true).await, name.parse()) {
            (Err(DomainError::NoSuchBucket { .. }), Ok(id)) => {
                control.bucket_row(id).await.map(|row| Arc::new(Bucket { name: name.to_owned(), row }))
            }
            (access, _) => access.map(|access| access.bucket),
        };
        match found {
            Err(DomainError::NoSuchBucket { .. }) => Ok(None),
            found => found.map(Some),
        }
    }
}

/// Restores one batch, and records it for the audit trail.
async fn run_job(
    call: &Call,
    past: &Past,
    job: &Job<'_>,
    position: &Position,
) -> AdminResult<(Restored, Option<Position>)> {
    if let Some(source) = job.source {
        call.record_bucket(&source.row);
    }
    if let Some(other) = job.destination.filter(|_| job.is_into_other) {
        call.record_destination(bucket_name(&other.row));
    }
    record_object(&job.restore.prefix);
    let (done, next) = past.restore(job, position).await.map_err(|error| {
        // A batch of objects fails only if it has changed nothing, but one of K2V items can fail midway.
        if matches!(position, Position::Items { .. }) {
            call.record_begun();
        }
        explain(past, error)
    })?;
    if !job.restore.dry_run {
        call.record_counts([
            ("restored", done.objects),
            ("deleted", done.removed),
            ("failed", done.failed.len() as u64),
        ]);
    }
    // A restore that changes nothing is listed once, not for each batch.
    if done.objects + done.removed == 0 && !matches!(position, Position::Objects { after: None }) {
        call.record_no_change();
    }
    Ok((done, next))
}

async fn find(past: &Past, name: &str, present: Option<&Bucket>) -> AdminResult<Option<PastBucket>> {
    let found = match present {
        Some(bucket) => past.of(&bucket.row).await,
        None => past.find(name).await,
    };
    found.map_err(|error| explain(past, error))
}

fn explain(past: &Past, error: DomainError) -> AdminError {
    match error {
        DomainError::Damaged { .. } if past.points.findings().has_retired_rows => AdminError::conflict(
            RECOVERY_KEY_REQUIRED,
            "the recovery points of that time use encryption keys that were retired since: run `hayloft bucket restore` with --recovery-key-file",
        ),
        // The usual advice is to release points.
        DomainError::NoSpace { .. } => AdminError::conflict(
            FULL,
            "the cluster is too full to accept writes. Do not release the points that have your data: add space, or copy the files out with `hayloft extract`",
        ),
        DomainError::Damaged { detail } => AdminError::conflict("Conflict", detail),
        error => error.into(),
    }
}

fn no_point(past: &Past, bucket: &str) -> AdminError {
    let times: Vec<_> = past.points.times().into_iter().map(date::iso).collect();
    let advice = match times.join(", ") {
        list if list.is_empty() => {
            "No point exists: `hayloft recovery-points` shows when the next is due".to_owned()
        }
        list => format!("Check the name, or choose one of {list}"),
    };
    let warnings = past
        .points
        .findings()
        .warnings
        .into_iter()
        .fold(String::new(), |text, warning| text + &warning + " ");
    AdminError::conflict(
        "Conflict",
        format!(
            "no recovery point of that time has a bucket `{bucket}`, and no versioning covers it. {warnings}{advice}"
        ),
    )
}

fn points_read(past: &Past, earlier: Option<&PastBucket>, present: Option<&Bucket>) -> PointsRead {
    PointsRead {
        used: past.points.findings().used_ms.into_iter().map(date::iso).collect(),
        available: past.points.times().into_iter().map(date::iso).collect(),
        is_deleted_bucket: earlier
            .is_some_and(|earlier| present.is_none_or(|present| present.id() != earlier.bucket.id())),
    }
}

fn counts(done: Restored) -> RestoredObjects {
    let deletions = done.still_deleted_ms.iter().copied();
    RestoredObjects {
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
