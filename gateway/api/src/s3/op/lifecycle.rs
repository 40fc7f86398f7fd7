//! Lifecycle configuration operations, and the `x-amz-expiration` response header.

use super::{Context, set, setting};
use crate::s3::S3Response;
use crate::s3::error::{Code, S3Error, S3Result};
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::number::TRANSITION_MINIMUM;
use hayloft_common::schema::setting::{Lifecycle, LifecycleItem};
use hayloft_gateway_data::{Bucket, Gateway};
use hayloft_gateway_http::{date, percent};
use std::sync::Arc;

/// This header's two values both mean 128 KiB for `STANDARD_IA`. The value is stored anyway, because Terraform's AWS provider waits until it reads
/// back the value that it sent.
const MINIMUM_SIZE_HEADER: &str = "x-amz-transition-default-minimum-object-size";
const DEFAULT_MINIMUM: &str = "all_storage_classes_128K";
const VARYING_MINIMUM: &str = "varies_by_storage_class";

pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let (gateway, id) = (cx.gateway.clone(), bucket.id());
    let unset = setting::Unset::Missing(
        Code::NoSuchLifecycleConfiguration,
        "The lifecycle configuration does not exist",
    );
    let mut response = setting::get::<Lifecycle>(cx, bucket, unset).await?;
    // This cached read is up to date, because `setting::get` has just refreshed the cache.
    let varies = gateway.control.settings(id).await?.row.document(TRANSITION_MINIMUM).is_some();
    set(response.headers_mut(), MINIMUM_SIZE_HEADER, if varies { VARYING_MINIMUM } else { DEFAULT_MINIMUM });
    Ok(response)
}

pub(in crate::s3) async fn put(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let (minimum, record) = match cx.request.header(MINIMUM_SIZE_HEADER)? {
        None | Some(DEFAULT_MINIMUM) => (DEFAULT_MINIMUM, None),
        Some(VARYING_MINIMUM) => (VARYING_MINIMUM, Some(format!("\"{VARYING_MINIMUM}\"").into_bytes())),
        Some(other) => {
            let text = format!("Invalid TransitionDefaultMinimumObjectSize found: {other}");
            return Err(S3Error::invalid_request(text));
        }
    };
    let (gateway, id) = (cx.gateway.clone(), bucket.id());
    let mut response = setting::put_with_defaults(cx, bucket, Lifecycle::assign_rule_ids).await?;
    gateway.control.set_setting(id, TRANSITION_MINIMUM, record).await?;
    set(response.headers_mut(), MINIMUM_SIZE_HEADER, minimum);
    Ok(response)
}

pub(in crate::s3) async fn delete(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    cx.gateway.control.set_setting(bucket.id(), TRANSITION_MINIMUM, None).await?;
    setting::delete::<Lifecycle>(cx, bucket).await
}

/// The bucket's lifecycle rules, if any.
pub(super) async fn of(gateway: &Gateway, bucket: &Bucket) -> S3Result<Option<Lifecycle>> {
    Ok(gateway.control.settings(bucket.id()).await?.get::<Lifecycle>()?)
}

/// The `x-amz-expiration` value: date and rule.
pub(super) fn expiry(
    rules: &Lifecycle,
    key: &str,
    (size, modified_ms): (u64, u64),
    metadata: &ObjectMetadata,
) -> Option<String> {
    let tags = metadata.tags().tags;
    let object = LifecycleItem { key, size, tags: Some(&tags), since_ms: modified_ms };
    let (when, rule) = rules.first_to_expire(&object)?;
    let id = percent::encode(rule.id.as_deref().unwrap_or_default(), true);
    Some(format!("expiry-date=\"{}\", rule-id=\"{id}\"", date::http(when)))
}
