//! Object Lock operations: the bucket's configuration, and the retention and legal hold of a version.
//!
//! Write permission is enough to set or extend a lock. Removing one needs owner permission, or a policy that allows the action.

use super::{Context, after_propagation, empty, setting, xml_response};
use crate::authorize::{Action, Permit};
use crate::s3::S3Response;
use crate::s3::actions::Document;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::object_lock::of_request;
use crate::s3::xml::XmlWriter;
use hayloft_common::date::write_iso;
use hayloft_common::schema::setting::{
    Enabled, Lifecycle, ObjectLock, Setting as _, Versioning, VersioningStatus, encode,
};
use hayloft_common::schema::{Lock, ObjectMetadata, RetentionMode};
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::{Bucket, DomainError, Right};
use http::StatusCode;
use std::sync::Arc;

const LOCK_ENABLED_HEADER: &str = "x-amz-bucket-object-lock-enabled";

pub(in crate::s3) async fn get_configuration(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let text = "Object Lock configuration does not exist for this bucket";
    let unset = setting::Unset::Missing(Code::ObjectLockConfigurationNotFoundError, text);
    setting::get::<ObjectLock>(cx, bucket, unset).await
}

pub(in crate::s3) async fn put_configuration(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    after_propagation(setting::put::<ObjectLock>(cx, bucket).await?).await
}

/// Whether CreateBucket requests Object Lock.
pub(super) fn is_requested(cx: &Context) -> S3Result<bool> {
    Ok(cx.request.header(LOCK_ENABLED_HEADER)?.is_some_and(|value| value.eq_ignore_ascii_case("true")))
}

/// Enables Object Lock on a new bucket, and the versioning that it needs.
pub(super) async fn enable_on_new_bucket(cx: &Context, bucket: &Bucket) -> S3Result<()> {
    let versioning = Versioning { status: VersioningStatus::Enabled, mfa_delete: None };
    let lock = ObjectLock { object_lock_enabled: Enabled::Enabled, rule: None };
    let documents = [(Versioning::NUMBER, encode(&versioning)?), (ObjectLock::NUMBER, encode(&lock)?)];
    for (number, document) in documents {
        cx.gateway.control.set_setting(bucket.id(), number, Some(document)).await?;
    }
    Ok(cx.gateway.objects.on_versioning_enabled(bucket).await?)
}

async fn configuration(cx: &Context, bucket: &Bucket) -> S3Result<Option<ObjectLock>> {
    Ok(cx.gateway.control.settings(bucket.id()).await?.get()?)
}

/// Fails unless the bucket has Object Lock enabled.
async fn require_lock_enabled(cx: &Context, bucket: &Bucket) -> S3Result<ObjectLock> {
    let missing = || S3Error::invalid_request("Bucket is missing Object Lock Configuration");
    configuration(cx, bucket).await?.ok_or_else(missing)
}

/// Rejects a write while the nodes' clocks disagree, if retention or lifecycle rules depend on its timestamp.
pub(super) async fn check_clock(cx: &Context, bucket: &Bucket) -> S3Result<()> {
    if !cx.gateway.env().clock.is_disputed() {
        return Ok(());
    }
    let settings = cx.gateway.control.settings(bucket.id()).await?;
    if settings.get::<Lifecycle>()?.is_none()
        && settings.get::<ObjectLock>()?.is_none_or(|lock| lock.rule.is_none())
    {
        return Ok(());
    }
    let text = "This bucket's retention or lifecycle rules need the date of each write, but the storage nodes' clocks disagree. \
                Correct the wrong clock: see `hayloft status`.";
    Err(S3Error::new(Code::ServiceUnavailable, text))
}

/// Sets a new object's lock from the request, or else from the bucket's default retention. A copy never inherits its source's lock.
pub(super) async fn add(cx: &Context, bucket: &Bucket, metadata: &mut ObjectMetadata) -> S3Result<()> {
    check_clock(cx, bucket).await?;
    let now_ms = cx.request.requester.now_secs * 1000;
    let mut lock = of_request(&cx.request.headers, now_ms)?;
    let rules = if lock == Lock::default() {
        configuration(cx, bucket).await?
    } else {
        Some(require_lock_enabled(cx, bucket).await?)
    };
    lock.retention = lock.retention.or_else(|| rules?.retention(now_ms));
    metadata.set_lock(lock);
    Ok(())
}

/// Whether the request asks to bypass governance retention, and the permit allows that.
pub(super) fn bypasses_governance(cx: &Context, permit: &Permit) -> S3Result<bool> {
    let header = cx.request.header("x-amz-bypass-governance-retention")?;
    let requested = header.is_some_and(|value| value.eq_ignore_ascii_case("true"));
    Ok(requested && permit.allows(Action { name: "s3:BypassGovernanceRetention", right: Right::Owner }))
}

/// The lock in the request's body.
fn requested(cx: &Context) -> Lock {
    if let Document::Lock(lock) = cx.document() { *lock } else { Lock::default() }
}

async fn lock_of(cx: &Context, bucket: &Bucket) -> S3Result<Lock> {
    require_lock_enabled(cx, bucket).await?;
    let head = cx.gateway.overlay.head(bucket, cx.object_key()?, cx.version(), None).await?;
    cx.check_object(&head)?;
    Ok(head.metadata().lock())
}

fn no_lock_error() -> S3Error {
    let text = "The specified object does not have a ObjectLock configuration";
    S3Error::new(Code::NoSuchObjectLockConfiguration, text)
}

pub(in crate::s3) async fn get_retention(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let retention = lock_of(&cx, &bucket).await?.retention.ok_or_else(no_lock_error)?;
    let mode = if retention.mode == RetentionMode::Governance { "GOVERNANCE" } else { "COMPLIANCE" };
    let mut xml = XmlWriter::with_root("Retention");
    xml.text("Mode", mode).text("RetainUntilDate", &write_iso(retention.until_ms)).close("Retention");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn put_retention(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    require_lock_enabled(&cx, &bucket).await?;
    let (key, next, now_ms) =
        (cx.object_key()?, requested(&cx).retention, cx.request.requester.now_secs * 1000);
    let bypass = bypasses_governance(&cx, cx.permit()?)?;
    let change = |metadata: &mut ObjectMetadata| {
        let lock = metadata.lock();
        if !lock.allows_retention(next, now_ms, bypass) {
            let why = "its retention can only be extended".to_owned();
            return Err(DomainError::Locked { key: key.to_owned(), why });
        }
        metadata.set_lock(Lock { retention: next, ..lock });
        Ok(())
    };
    cx.update_metadata(&bucket, change).await?;
    Ok(empty(StatusCode::OK))
}

pub(in crate::s3) async fn get_hold(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let hold = lock_of(&cx, &bucket).await?.legal_hold.ok_or_else(no_lock_error)?;
    let mut xml = XmlWriter::with_root("LegalHold");
    xml.text("Status", if hold { "ON" } else { "OFF" }).close("LegalHold");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn put_hold(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    require_lock_enabled(&cx, &bucket).await?;
    let (key, hold) = (cx.object_key()?, requested(&cx).legal_hold == Some(true));
    let may_remove_hold = cx.permit()?.allows(Action { name: "s3:PutObjectLegalHold", right: Right::Owner });
    let change = |metadata: &mut ObjectMetadata| {
        let lock = metadata.lock();
        if lock.legal_hold == Some(true) && !hold && !may_remove_hold {
            let why = "only the bucket's owner may remove its legal hold".to_owned();
            return Err(DomainError::Locked { key: key.to_owned(), why });
        }
        metadata.set_lock(Lock { legal_hold: Some(hold), ..lock });
        Ok(())
    };
    cx.update_metadata(&bucket, change).await?;
    Ok(empty(StatusCode::OK))
}
