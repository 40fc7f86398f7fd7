//! GetBucketVersioning and PutBucketVersioning.

use super::{Context, after_propagation, setting};
use crate::s3::S3Response;
use crate::s3::error::S3Result;
use hayloft_common::schema::setting::Versioning;
use hayloft_gateway_data::Bucket;
use std::sync::Arc;

pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    setting::get::<Versioning>(cx, bucket, setting::Unset::Empty).await
}

/// PutBucketVersioning. The response is delayed until the setting applies to writes through every gateway.
pub(in crate::s3) async fn put(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let gateway = cx.gateway.clone();
    let response = after_propagation(setting::put::<Versioning>(cx, bucket.clone()).await?).await?;
    gateway.objects.on_versioning_enabled(&bucket).await?;
    Ok(response)
}
