//! The endpoint that restores objects (`common/docs/restore.md`). The gateway keeps no state between batches.
//!
//! `plan` decides what the first batch fixes for all, `batch` runs one, and `past` has the endpoints that only read.

mod batch;
mod cursor;
mod past;
mod plan;

use super::{Admin, AdminError, AdminResult, Call};
use cursor::Cursor;
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::config::moment::Moment;
use hayloft_common::schema::setting::Snapshots;
use hayloft_common::stamp::RestoreId;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::restore::Position;
use hayloft_gateway_data::{Bucket, VersioningMode};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{Endpoint, RestoreObjects, RestoredObjects};
use std::sync::Arc;

const FULL: &str = "InsufficientStorage";
/// How far the caller's clock may be ahead.
const CLOCK_TOLERANCE_MS: u64 = 5000;

/// A request, with what the gateway has looked up for it.
struct Restoring<'a> {
    admin: &'a Admin,
    call: &'a Call,
    request: &'a RestoreObjects,
    /// The bucket that has the requested name now.
    source: Option<Arc<Bucket>>,
    has_versions: bool,
    undoes: Option<RestoreId>,
    is_first: bool,
}

fn parse_id(text: Option<&String>) -> AdminResult<Option<RestoreId>> {
    text.map(|text| {
        text.trim().parse::<RestoreId>().map_err(|error| AdminError::bad_request(error.to_string()))
    })
    .transpose()
}

fn check(request: &RestoreObjects) -> AdminResult<()> {
    let is_undo = request.undo.is_some();
    let mistake = if request.key.as_ref().is_some_and(|key| key.is_empty() || !request.prefix.is_empty()) {
        "`key` must not be empty, nor be combined with `prefix`"
    } else if request.missing
        && (is_undo || request.exact || !request.at.is_empty() && request.after.is_none())
    {
        "`missing` cannot be combined with `at`, `exact` or `undo`"
    } else if request.since.is_some() && !request.missing {
        "`since` needs `missing`"
    } else if request.at.is_empty() && !request.missing && (!is_undo || request.exact) {
        "the empty text is not a date or time: `at` needs one"
    } else if is_undo && request.to_bucket_id.is_some() {
        "`undo` cannot be combined with `toBucketId`: name the bucket that the restore has written"
    } else {
        return Ok(());
    };
    Err(AdminError::bad_request(mistake))
}

impl Admin {
    #[boxed]
    pub(super) async fn restore_objects(&self, call: &Call) -> AdminResult<RestoredObjects> {
        let request: RestoreObjects = call.json()?;
        check(&request)?;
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
        let moment = match snapshot_ms {
            Some(ms) => Moment { first_ms: ms, last_ms: ms },
            None => self.parse_time(if request.at.is_empty() { "now" } else { &request.at })?,
        };
        let (given, control) = (request.after.as_deref().and_then(Cursor::parse), &self.gateway.control);
        let restoring = Restoring {
            admin: self,
            call,
            request: &request,
            source,
            has_versions: versioning != VersioningMode::Unversioned,
            undoes: parse_id(request.undo.as_ref())?,
            is_first: given.is_none(),
        };
        let is_upgraded = control.require(Capability::RecentlyDeleted);
        let id = parse_id(request.restore_id.as_ref())?
            .unwrap_or_else(|| RestoreId::new(self.gateway.env().random_u64()));
        if given.is_none() && snapshot_ms.is_none() {
            self.refuse_future(moment).await?;
        }
        let mut cursor = given.unwrap_or_else(|| Cursor {
            // A snapshot keeps all of its versions.
            points: snapshot_ms.map(|_| Vec::new()),
            id: is_upgraded.is_ok().then_some(id),
            ..Cursor::new(
                Position::Objects { after: request.after.clone() },
                moment.first_ms,
                self.gateway.env().wall_millis(),
            )
        });
        let needs_upgrade = request.missing || restoring.undoes.is_some();
        is_upgraded.or_else(|error| if needs_upgrade { Err(error) } else { Ok(()) })?;
        let allowed = call.caller.require(
            Endpoint::ReadRecoveryPoint.name(),
            "restore from recovery points, or into another bucket",
        );
        let allowed = allowed
            .map_err(AdminError::from)
            .and(control.require(Capability::PointReads).map_err(AdminError::from));
        let before = cursor.clone();
        let result = match allowed {
            Ok(()) => restoring.with_points(moment, &mut cursor).await,
            Err(error) => Err(error),
        };
        let versions_suffice =
            versioning == VersioningMode::Enabled && request.to_bucket_id.is_none() && !request.missing;
        match result {
            // Unusable points must not prevent a restore from versions.
            Err(error)
                if versions_suffice
                    && error.status != http::StatusCode::SERVICE_UNAVAILABLE
                    && !["QuotaExceeded", FULL].contains(&error.code)
                    && !matches!(before.position, Position::Deleted { .. }) =>
            {
                let mut cursor = Cursor { points: Some(Vec::new()), search: None, ..before };
                let past = self.past(0, Some(&[]), None).await?;
                let mut response = restoring.at_time(&past, &mut cursor).await?;
                response.warnings.push(format!("Only versions are used: {error}."));
                Ok(response)
            }
            result => result,
        }
    }

    /// A future time is nearly always local time, read as UTC. The exception is that of a point whose node has a wrong clock.
    async fn refuse_future(&self, moment: Moment) -> AdminResult<()> {
        let now_ms = self.monitor.now_ms();
        if moment.first_ms <= now_ms.saturating_add(CLOCK_TOLERANCE_MS) {
            return Ok(());
        }
        let newest_ms = self.past(moment.last_ms, None, None).await?.points.newest_ms();
        if newest_ms.is_some_and(|ms| ms >= moment.first_ms) {
            return Ok(());
        }
        Err(AdminError::bad_request(format!(
            "{} is in the future: it is now {}. A time without an offset is in UTC, so add yours, such as +02:00, or give an age, such as 2h",
            date::iso(moment.first_ms),
            date::iso(now_ms)
        )))
    }
}
