//! The endpoints that read recovery points: a folder as it was, and what was deleted.

use super::FULL;
use crate::audit::record_object;
use crate::{Admin, AdminError, AdminResult, Call};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_gateway_data::restore::{Past, PastBucket, Searched};
use hayloft_gateway_data::store::points::Points;
use hayloft_gateway_data::{Bucket, DomainError, DomainResult, ListRequest, ListStart};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    FormerBucket, PastFolder, PointsRead, PresentState, RECOVERY_KEY_REQUIRED, RecentlyDeleted,
};
use hayloft_proto::roster::retired_keys;
use std::sync::Arc;

const FOLDER_PAGE: usize = 200;
const MAX_TIMES: usize = 8;

impl Admin {
    #[boxed]
    pub(crate) async fn list_deleted(&self, call: &Call) -> AdminResult<RecentlyDeleted> {
        self.gateway.control.require(Capability::RecentlyDeleted)?;
        let since_ms = call
            .query
            .get("since")
            .map(|since| self.parse_time(since))
            .transpose()?
            .map_or(0, |since| since.first_ms);
        let past = self.past(u64::MAX, None, None).await?;
        let (mut formers, mut response) = (past.deleted_buckets().await?, RecentlyDeleted::default());
        if let Some(name) = call.query.get("bucket") {
            let (present, prefix) =
                (self.present_bucket(name).await?, call.query.get("prefix").unwrap_or_default());
            let former = formers.iter().find(|former| former.is_named(name)).map(|former| &former.row);
            let row = present
                .as_ref()
                .map(|present| &present.row)
                .or(former)
                .ok_or_else(|| DomainError::NoSuchBucket { name: name.to_owned() })?;
            call.record_bucket(row);
            record_object(prefix);
            let from = hex::decode(call.query.get("after").unwrap_or_default());
            let from = from.map_err(|_| {
                AdminError::bad_request("`after` must be the `next` of the previous response")
            })?;
            let (entries, next) = past
                .deleted_entries((Searched::of(row), present.as_deref()), (prefix, since_ms), from)
                .await?;
            response = RecentlyDeleted {
                entries,
                is_deleted_bucket: present.is_none(),
                next: next.map(hex::encode),
                ..response
            };
        } else {
            formers.retain(|former| former.deleted_ms >= since_ms);
            let describe = |former: &hayloft_gateway_data::restore::FormerBucket| FormerBucket {
                id: former.row.id,
                names: former.row.names(),
                last_seen: date::iso(former.deleted_ms),
            };
            response.buckets = formers.iter().map(describe).collect();
        }
        Ok(RecentlyDeleted { warnings: Vec::from_iter(past.points.findings().warnings), ..response })
    }

    #[boxed]
    pub(crate) async fn past_folder(&self, call: &Call) -> AdminResult<PastFolder> {
        let name = call.required_param("bucket")?;
        let (past, present) = (self.past_at(call.query.get("at")).await?, self.present_bucket(name).await?);
        let earlier = find(&past, name, present.as_deref()).await?;
        if let Some(bucket) = earlier.as_ref().map(|earlier| &earlier.bucket).or(present.as_deref()) {
            call.record_bucket(&bucket.row);
        }
        let prefix = call.query.get("prefix").unwrap_or_default();
        record_object(prefix);
        let list = ListRequest {
            prefix: prefix.to_owned(),
            delimiter: Some("/".to_owned()),
            start: call
                .query
                .get("after")
                .map_or(ListStart::Beginning, |after| ListStart::After(after.to_owned())),
            max: FOLDER_PAGE,
        };
        let (mut entries, next) = match &earlier {
            Some(earlier) => {
                past.browse(earlier, present.as_deref(), list).await.map_err(|error| explain(&past, error))?
            }
            None => (Vec::new(), None),
        };
        if let Some(present) =
            present.as_deref().filter(|_| self.gateway.control.require(Capability::RecentlyDeleted).is_ok())
        {
            let since_ms = past.points.newest_ms().unwrap_or(0);
            let (deleted, _) = past
                .deleted_entries((Searched::of(&present.row), Some(present)), (prefix, since_ms), Vec::new())
                .await?;
            for entry in entries.iter_mut().filter(|entry| entry.now == PresentState::Present) {
                if deleted.iter().any(|folder| folder.key == entry.key) {
                    entry.now = PresentState::Changed;
                }
            }
        }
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

    pub(super) async fn past(
        &self,
        last_ms: u64,
        pinned: Option<&[u64]>,
        consent: Option<&str>,
    ) -> AdminResult<Past> {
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
        let (cluster, clocks) = (self.membership.cluster(), self.membership.clocks());
        Ok(self.gateway.past(Points::choose_with_clocks(cluster, last_ms, pinned, keys, &clocks).await))
    }

    /// The bucket that has this name or ID now.
    pub(super) async fn present_bucket(&self, name: &str) -> DomainResult<Option<Arc<Bucket>>> {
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

pub(super) async fn find(
    past: &Past,
    name: &str,
    present: Option<&Bucket>,
) -> AdminResult<Option<PastBucket>> {
    let found = match present {
        Some(bucket) => past.of(&bucket.row).await,
        None => past.find(name).await,
    };
    found.map_err(|error| explain(past, error))
}

pub(super) fn explain(past: &Past, error: DomainError) -> AdminError {
    match error {
        DomainError::Damaged { .. } if past.points.findings().has_retired_rows => AdminError::conflict(
            RECOVERY_KEY_REQUIRED,
            "the recovery points of that time use encryption keys that were retired since: run `hayloft bucket restore` with --recovery-key-file",
        ),
        // The usual advice is to release points.
        DomainError::NoSpace { .. } => AdminError::conflict(
            FULL,
            "the cluster is too full even for the metadata of a restore. Do not release the points that have your data: add space, or copy the files out with `hayloft extract`",
        ),
        DomainError::Damaged { detail } => AdminError::conflict("Conflict", detail),
        error => error.into(),
    }
}

pub(super) fn no_point(past: &Past, bucket: &str) -> AdminError {
    let times: Vec<_> = past.points.times().into_iter().map(date::iso).collect();
    // The oldest is the remedy for a time that is too early.
    let times = if times.len() > MAX_TIMES {
        [&times[..1], &times[times.len() - MAX_TIMES + 1..]].concat()
    } else {
        times
    };
    let advice = match times.join(", ") {
        list if list.is_empty() => {
            "No point exists: `hayloft recovery-points` shows when the next is due".to_owned()
        }
        list => format!(
            "Check the name with `hayloft bucket list` and `hayloft bucket deleted`, or choose one of {list}"
        ),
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

pub(super) fn points_read(past: &Past, earlier: Option<&PastBucket>, present: Option<&Bucket>) -> PointsRead {
    PointsRead {
        used: past.points.findings().used_ms.into_iter().map(date::iso).collect(),
        available: past.points.times().into_iter().map(date::iso).collect(),
        is_deleted_bucket: earlier
            .is_some_and(|earlier| present.is_none_or(|present| present.id() != earlier.bucket.id())),
    }
}
