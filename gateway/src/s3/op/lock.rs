//! Object lock: whether a bucket has it, and what keeps a version from being deleted.
//!
//! Whoever may write may lock, and lock longer. To take a protection away needs more: the owner's right, or a policy that allows the
//! action by its name.

use super::{Context, empty, setting, told, xml_response};
use crate::access::Answer;
use crate::domain::{Bucket, DomainError, Right};
use crate::front::{self, Action};
use crate::s3::S3Response;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::headers::text_of;
use crate::s3::xml::{self, XmlWriter};
use hayloft_common::date::{read_iso, write_iso};
use hayloft_common::schema::setting::{
    Enabled, ObjectLock, Setting as _, Versioning, VersioningStatus, encode,
};
use hayloft_common::schema::{Headers, LOCK_HOLD, LOCK_MODE, LOCK_UNTIL, Lock, Retention, RetentionMode};
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use std::sync::Arc;

const MAX_BODY: usize = 4 << 10;
const IN_NEW_BUCKET: &str = "x-amz-bucket-object-lock-enabled";

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RetentionBody {
    mode: Option<RetentionMode>,
    retain_until_date: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct HoldBody {
    status: Hold,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Hold {
    On,
    Off,
}

pub(in crate::s3) async fn get_configuration(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let text = "Object Lock configuration does not exist for this bucket";
    let unset = setting::Unset::Missing(Code::ObjectLockConfigurationNotFoundError, text);
    setting::get::<ObjectLock>(cx, bucket, unset).await
}

pub(in crate::s3) async fn put_configuration(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    told(setting::put::<ObjectLock>(cx, bucket).await?).await
}

/// Whether a new bucket is to have an object lock. Fails where it could not be stored.
pub(super) fn is_wanted(cx: &Context) -> S3Result<bool> {
    let wanted = cx.request.header(IN_NEW_BUCKET)?.is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if wanted {
        cx.gateway.control.check_nodes()?;
    }
    Ok(wanted)
}

/// Gives a new bucket its object lock, and the versions that this rests on.
pub(super) async fn begin_bucket(cx: &Context, bucket: &Bucket) -> S3Result<()> {
    let versioning = Versioning { status: VersioningStatus::Enabled, mfa_delete: None };
    let lock = ObjectLock { object_lock_enabled: Enabled::Enabled, rule: None };
    let documents = [
        (Versioning::NUMBER, encode(&versioning).map_err(setting::refused)?),
        (ObjectLock::NUMBER, encode(&lock).map_err(setting::refused)?),
    ];
    for (number, document) in documents {
        cx.gateway.control.set_setting(bucket.id(), number, Some(document)).await?;
    }
    Ok(cx.gateway.objects.versioning_began(bucket).await?)
}

async fn configuration(cx: &Context, bucket: &Bucket) -> S3Result<Option<ObjectLock>> {
    Ok(cx.gateway.control.settings(bucket.id()).await?.get()?)
}

/// Refuses locks where versions are not kept for long enough.
async fn check_bucket(cx: &Context, bucket: &Bucket) -> S3Result<ObjectLock> {
    let missing = || S3Error::new(Code::InvalidRequest, "Bucket is missing Object Lock Configuration");
    configuration(cx, bucket).await?.ok_or_else(missing)
}

fn until(text: &str, now_ms: u64) -> S3Result<u64> {
    let date = read_iso(text).ok_or_else(|| {
        S3Error::argument(LOCK_UNTIL, text, "The retain until date must be provided in ISO 8601 format")
    })?;
    let past = || S3Error::argument(LOCK_UNTIL, text, "The retain until date must be in the future!");
    if date > now_ms { Ok(date) } else { Err(past()) }
}

/// What the headers of a write ask for.
fn of_request(headers: &HeaderMap, now_ms: u64) -> S3Result<Lock> {
    let retention = match (text_of(headers, LOCK_MODE)?, text_of(headers, LOCK_UNTIL)?) {
        (None, None) => None,
        (Some(mode), Some(date)) => {
            let mode = match mode {
                "GOVERNANCE" => RetentionMode::Governance,
                "COMPLIANCE" => RetentionMode::Compliance,
                other => return Err(S3Error::argument(LOCK_MODE, other, "Unknown wormMode directive.")),
            };
            Some(Retention { mode, until_ms: until(date, now_ms)? })
        }
        _ => {
            let text = "x-amz-object-lock-retain-until-date and x-amz-object-lock-mode must both be supplied";
            return Err(S3Error::argument(LOCK_MODE, "", text));
        }
    };
    let legal_hold = match text_of(headers, LOCK_HOLD)? {
        None => None,
        Some("ON") => Some(true),
        Some("OFF") => Some(false),
        Some(other) => {
            return Err(S3Error::argument(LOCK_HOLD, other, "Legal Hold must be either of 'ON' or 'OFF'"));
        }
    };
    Ok(Lock { retention, legal_hold })
}

/// Locks what a request is to store as it says, or else as the bucket does. What `headers` say of the source of a copy ends there.
pub(super) async fn add(cx: &Context, bucket: &Bucket, headers: &mut Headers) -> S3Result<()> {
    let now_ms = cx.request.now_secs * 1000;
    let mut lock = of_request(&cx.request.headers, now_ms)?;
    let rules = if lock == Lock::default() {
        configuration(cx, bucket).await?
    } else {
        Some(check_bucket(cx, bucket).await?)
    };
    lock.retention = lock.retention.or_else(|| rules?.retention(now_ms));
    lock.set(headers);
    Ok(())
}

fn may_take_away(cx: &Context, name: &'static str, key: &str) -> bool {
    let action = Action { name, right: Right::Owner };
    let may = |standing| front::ask(standing, &cx.facts(), action, Some(key)) == Answer::Yes;
    cx.standing.as_ref().is_some_and(may)
}

/// Whether the caller wants to end a governance before its time, and may.
pub(super) fn bypasses(cx: &Context, key: &str) -> S3Result<bool> {
    let header = cx.request.header("x-amz-bypass-governance-retention")?;
    let wanted = header.is_some_and(|value| value.eq_ignore_ascii_case("true"));
    Ok(wanted && may_take_away(cx, "s3:BypassGovernanceRetention", key))
}

async fn lock_of(cx: &Context, bucket: &Bucket) -> S3Result<Lock> {
    check_bucket(cx, bucket).await?;
    let name = cx.request.version()?;
    let head = cx.gateway.objects.head_version(bucket, cx.object_key()?, name, None).await?;
    Ok(Lock::of(head.headers()))
}

fn nothing_set() -> S3Error {
    let text = "The specified object does not have a ObjectLock configuration";
    S3Error::new(Code::NoSuchObjectLockConfiguration, text)
}

pub(in crate::s3) async fn get_retention(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let retention = lock_of(&cx, &bucket).await?.retention.ok_or_else(nothing_set)?;
    let mode = if retention.mode == RetentionMode::Governance { "GOVERNANCE" } else { "COMPLIANCE" };
    let mut xml = XmlWriter::with_root("Retention");
    xml.text("Mode", mode).text("RetainUntilDate", &write_iso(retention.until_ms)).close("Retention");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn put_retention(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let name = cx.request.version()?;
    let body: RetentionBody = xml::read_document(&cx.read_xml(MAX_BODY, false).await?, "Retention")?;
    check_bucket(&cx, &bucket).await?;
    let now_ms = cx.request.now_secs * 1000;
    let next = match (body.mode, body.retain_until_date) {
        (None, None) => None,
        (Some(mode), Some(date)) => Some(Retention { mode, until_ms: until(&date, now_ms)? }),
        _ => return Err(S3Error::malformed_xml("a Retention has a Mode and a RetainUntilDate, or neither")),
    };
    let key = cx.object_key()?;
    let bypass = bypasses(&cx, key)?;
    let change = |headers: &mut Headers| {
        let lock = Lock::of(headers);
        if !lock.may_become(next, now_ms, bypass) {
            let why = "its retention can be made longer only".to_owned();
            return Err(DomainError::Locked { key: key.to_owned(), why });
        }
        Lock { retention: next, ..lock }.set(headers);
        Ok(())
    };
    cx.gateway.objects.change_headers(&bucket, key, name, change).await?;
    Ok(empty(StatusCode::OK))
}

pub(in crate::s3) async fn get_hold(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let hold = lock_of(&cx, &bucket).await?.legal_hold.ok_or_else(nothing_set)?;
    let mut xml = XmlWriter::with_root("LegalHold");
    xml.text("Status", if hold { "ON" } else { "OFF" }).close("LegalHold");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn put_hold(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let name = cx.request.version()?;
    let body: HoldBody = xml::read_document(&cx.read_xml(MAX_BODY, false).await?, "LegalHold")?;
    check_bucket(&cx, &bucket).await?;
    let (key, hold) = (cx.object_key()?, matches!(body.status, Hold::On));
    let may_end = may_take_away(&cx, "s3:PutObjectLegalHold", key);
    let change = |headers: &mut Headers| {
        let lock = Lock::of(headers);
        if lock.legal_hold == Some(true) && !hold && !may_end {
            let why = "only the bucket's owner may end its legal hold".to_owned();
            return Err(DomainError::Locked { key: key.to_owned(), why });
        }
        Lock { legal_hold: Some(hold), ..lock }.set(headers);
        Ok(())
    };
    cx.gateway.objects.change_headers(&bucket, key, name, change).await?;
    Ok(empty(StatusCode::OK))
}
