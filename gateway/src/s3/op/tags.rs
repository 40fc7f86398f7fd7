//! Tags of objects. They stand among the stored headers, as the header of a PUT says them, and are never given back with those.

use super::{Context, empty, xml_response};
use crate::authorize::Permit;
use crate::domain::{Bucket, DomainError};
use crate::s3::actions::Document;
use crate::s3::error::S3Result;
use crate::s3::headers::TAGS;
use crate::s3::tags::{of_request, tags_of, write};
use crate::s3::{S3Response, xml};
use hayloft_common::schema::Headers;
use hayloft_common::schema::setting::{TagSet, Tagging};
use http::StatusCode;
use std::sync::Arc;

fn set(headers: &mut Headers, tags: Option<&String>) {
    headers.retain(|(name, _)| name != TAGS);
    headers.extend(tags.map(|tags| (TAGS.to_owned(), tags.clone())));
}

/// Adds the tags that a request brings to the headers of its object.
pub(super) fn add(cx: &Context, headers: &mut Headers) -> S3Result<()> {
    set(headers, write(&of_request(&cx.request.headers)?)?.as_ref());
    Ok(())
}

/// The same for a copy: `replace`: those of the request, else the source's.
pub(super) async fn copy(
    cx: &Context,
    replace: bool,
    (source_permit, source): (&Permit, &[(String, String)]),
    headers: &mut Headers,
) -> S3Result<()> {
    if replace {
        return add(cx, headers);
    }
    let copied = source.iter().find(|(name, _)| name == TAGS).map(|(_, tags)| tags);
    if copied.is_some() {
        cx.authorize_copied_tags(source_permit, TagSet { tags: tags_of(source) }).await?;
    }
    set(headers, copied);
    Ok(())
}

pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    // An origin doesn't send tags with the object.
    cx.gateway.overlay.copy_up(&bucket, cx.object_key()?).await?;
    let head = cx.gateway.objects.head_version(&bucket, cx.object_key()?, cx.version(), None).await?;
    cx.check_object(&head)?;
    let mut tags = tags_of(head.headers());
    tags.sort_by(|a, b| a.key.cmp(&b.key));
    let tagging = Tagging { set: TagSet { tags } };
    let xml = xml::write_setting(&tagging).map_err(|e| DomainError::Internal(e.to_string()))?;
    let mut response = xml_response(xml);
    cx.tell_version(response.headers_mut(), &bucket, head.version.id).await?;
    Ok(response)
}

pub(in crate::s3) async fn put(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let tags = if let Document::Tags(set) = cx.document() { write(set)? } else { None };
    replace(&cx, &bucket, tags, StatusCode::OK).await
}

pub(in crate::s3) async fn delete(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    replace(&cx, &bucket, None, StatusCode::NO_CONTENT).await
}

async fn replace(
    cx: &Context,
    bucket: &Bucket,
    tags: Option<String>,
    status: StatusCode,
) -> S3Result<S3Response> {
    let change = |headers: &mut Headers| {
        set(headers, tags.as_ref());
        Ok(())
    };
    let changed = cx.change_headers(bucket, change).await?;
    let mut response = empty(status);
    cx.tell_version(response.headers_mut(), bucket, changed).await?;
    Ok(response)
}
