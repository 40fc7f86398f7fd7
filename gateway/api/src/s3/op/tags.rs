//! GetObjectTagging, PutObjectTagging and DeleteObjectTagging, and the tags of new objects.

use super::{Context, empty, setting};
use crate::authorize::Permit;
use crate::s3::S3Response;
use crate::s3::actions::Document;
use crate::s3::error::S3Result;
use crate::s3::tags::of_request;
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::{TagSet, Tagging};
use hayloft_gateway_data::Bucket;
use http::StatusCode;
use std::sync::Arc;

/// Sets the tags that the request's header gives to a new object.
pub(super) fn add(cx: &Context, metadata: &mut ObjectMetadata) -> S3Result<()> {
    let tags = of_request(&cx.request.headers)?;
    tags.check_for_object()?;
    metadata.set_tags(&tags);
    Ok(())
}

/// Sets the tags of a copy: the request's if `replace` is set, otherwise the source's.
pub(super) async fn copy(
    cx: &Context,
    replace: bool,
    (source_permit, source): (&Permit, &ObjectMetadata),
    metadata: &mut ObjectMetadata,
) -> S3Result<()> {
    if replace {
        return add(cx, metadata);
    }
    let copied = source.tags();
    metadata.set_tags(&copied);
    if !copied.tags.is_empty() {
        cx.authorize_copied_tags(source_permit, copied).await?;
    }
    Ok(())
}

pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    // Use a local copy, because a migration origin does not return tags with the object.
    let head = cx.local_head(&bucket).await?;
    let mut tags = head.metadata().tags().tags;
    tags.sort_by(|a, b| a.key.cmp(&b.key));
    let mut response = setting::response(&Tagging { set: TagSet { tags } })?;
    cx.report_version(response.headers_mut(), &bucket, head.version.id).await?;
    Ok(response)
}

pub(in crate::s3) async fn put(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let tags = if let Document::Tags(set) = cx.document() { set } else { &TagSet::default() };
    tags.check_for_object()?;
    replace(&cx, &bucket, tags, StatusCode::OK).await
}

pub(in crate::s3) async fn delete(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    replace(&cx, &bucket, &TagSet::default(), StatusCode::NO_CONTENT).await
}

async fn replace(cx: &Context, bucket: &Bucket, tags: &TagSet, status: StatusCode) -> S3Result<S3Response> {
    let change = |metadata: &mut ObjectMetadata| {
        metadata.set_tags(tags);
        Ok(())
    };
    let changed = cx.update_metadata(bucket, change).await?;
    let mut response = empty(status);
    cx.report_version(response.headers_mut(), bucket, changed).await?;
    Ok(response)
}
