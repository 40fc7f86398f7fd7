//! CopyObject and UploadPartCopy. The source has its own preconditions and is authorized separately.

use super::get::conditions;
use super::{
    Context, acl, lifecycle, lock, set, set_expiry, set_new_version, tags, write_checksum, xml_response,
};
use crate::authorize::Permit;
use crate::s3::copy_source::{COPY_SOURCE, CopySource, parse_copy_source};
use crate::s3::encryption::upload_error;
use crate::s3::error::{S3Error, S3Result, precondition_failed};
use crate::s3::headers::{self, REDIRECT};
use crate::s3::xml::XmlWriter;
use crate::s3::{S3Response, checksum, conceal, storage_class};
use hayloft_common::schema::{Encryption, ObjectMetadata};
use hayloft_gateway_data::{
    Bucket, CopyObject, DomainError, ObjectHead, RequestedEncryption, UploadRef, VersionName, VersioningMode,
};
use hayloft_gateway_http::conditional::Verdict;
use hayloft_gateway_http::{date, range};
use std::sync::Arc;

/// Opens the source and evaluates its preconditions.
async fn open_source(cx: &Context) -> S3Result<(Permit, CopySource, ObjectHead)> {
    let request = &cx.request;
    let source = parse_copy_source(request.header(COPY_SOURCE)?.unwrap_or_default())?;
    let permit = cx.authorize_source(&source).await?;
    super::check_owner(request, "x-amz-source-expected-bucket-owner")?;
    let head = async {
        cx.gateway.overlay.copy_up(permit.bucket(), &source.key).await?;
        cx.gateway.objects.head_version(permit.bucket(), &source.key, permit.version(), None).await
    };
    let mut head = head.await.map_err(|error| {
        let error = match error {
            // A delete marker can't be a source.
            DomainError::DeleteMarker { .. } => S3Error::invalid_request(error.to_string()),
            error => error.into(),
        };
        conceal::error(&permit, error)
    })?;
    permit.check_object(head.metadata()).map_err(|error| cx.refusal(error))?;
    head.unlock(cx.encryption.source_key())?;
    let verdict = conditions(&request.headers, "x-amz-copy-source-")?
        .evaluate(&head.version.etag, head.version.modified_ms / 1000);
    match verdict {
        Verdict::Proceed => Ok((permit, source, head)),
        Verdict::NotModified => {
            Err(precondition_failed("x-amz-copy-source-If-None-Match or -If-Modified-Since"))
        }
        Verdict::Failed(name) => Err(precondition_failed(&format!("x-amz-copy-source-{name}"))),
    }
}

/// Whether a directive header is REPLACE.
fn replaces(cx: &Context, name: &str) -> S3Result<bool> {
    match cx.request.header(name)? {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(other) => {
            Err(S3Error::argument(name, other, format!("Unknown {name}: expecting COPY or REPLACE.")))
        }
    }
}

pub(in crate::s3) async fn object(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let key = cx.object_key()?.to_owned();
    let replace = replaces(&cx, "x-amz-metadata-directive")?;
    let replace_tags = replaces(&cx, "x-amz-tagging-directive")?;
    let request = &cx.request;
    let requested_algorithm =
        request.header("x-amz-checksum-algorithm")?.map(checksum::parse_algorithm).transpose()?;
    let redirect = headers::redirect(&request.headers)?;
    // S3 enforces the limits on metadata even when the directive leaves it unused.
    let replaced = replace.then_some(headers::to_store(&request.headers)?);
    let condition = request.condition()?;
    let mode = cx.encryption_mode(&bucket).await?;
    let (source_permit, source, head) = open_source(&cx).await?;
    let (source_bucket, is_latest) = (source_permit.bucket(), source_permit.version().is_none());
    let is_self_copy = source_bucket.id() == bucket.id() && source.key == key && is_latest;
    let class = storage_class::requested(&request.headers)?;
    let changes_storage = class.is_some() || changes_encryption(&cx, &head, mode.as_ref());
    if is_self_copy && !replace && redirect.is_none() && !changes_storage {
        return Err(S3Error::invalid_request(
            "This copy request is illegal because it is trying to copy an object to itself without changing the object's metadata, storage class, website redirect location or encryption attributes.",
        ));
    }
    let mut stored = replaced.unwrap_or_else(|| with_redirect(head.metadata(), redirect));
    acl::add(&cx, &mut stored).await?;
    tags::copy(&cx, replace_tags, (&source_permit, head.metadata()), &mut stored).await?;
    lock::add(&cx, &bucket, &mut stored).await?;
    // A copy has a full-object checksum, even if the source's is composite.
    let algorithm = requested_algorithm.or_else(|| head.checksum().map(|sum| sum.algorithm));
    let rules = lifecycle::of(&cx.gateway, &bucket).await?.map(|rules| (rules, key.clone(), stored.clone()));
    let encryption = RequestedEncryption { mode, customer_key: cx.encryption.customer_key().cloned() };
    let copy = CopyObject { bucket, key, metadata: Some(stored), checksum: algorithm, encryption, class };
    let done = cx.gateway.overlay.copy_if(&head, copy, condition).await?;
    let mut xml = XmlWriter::with_root("CopyObjectResult");
    xml.text("LastModified", &date::iso(done.modified_ms)).etag(&done.etag);
    let parts = head.version.detail.as_ref().map_or(0, |d| d.parts.len());
    write_checksum(&mut xml, done.checksum.as_ref(), parts);
    xml.close("CopyObjectResult");
    let mut response = xml_response(xml);
    cx.report_encryption(&mut response, &done.encryption);
    set_new_version(response.headers_mut(), done.version);
    let size_and_mtime = (done.size, done.modified_ms);
    let expiry =
        rules.and_then(|(rules, key, stored)| lifecycle::expiry(&rules, &key, size_and_mtime, &stored));
    set_expiry(response.headers_mut(), expiry.as_deref());
    report_source_version(&cx, &mut response, source_bucket, &head).await?;
    Ok(response)
}

/// Whether a copy requests an encryption algorithm, or its encryption mode differs from the source's. An absent mode is treated as `AES256`.
fn changes_encryption(cx: &Context, source: &ObjectHead, mode: Option<&Encryption>) -> bool {
    let source_mode = source.metadata().encryption();
    cx.encryption.algorithm().is_some()
        || mode.unwrap_or(&Encryption::Aes256) != source_mode.as_ref().unwrap_or(&Encryption::Aes256)
}

/// Reports the source's version id, unless its bucket is unversioned.
async fn report_source_version(
    cx: &Context,
    response: &mut S3Response,
    bucket: &Bucket,
    head: &ObjectHead,
) -> S3Result<()> {
    if cx.gateway.control.versioning_mode(bucket.id()).await? != VersioningMode::Unversioned {
        let name = VersionName::of(head.version.id).to_string();
        set(response.headers_mut(), "x-amz-copy-source-version-id", &name);
    }
    Ok(())
}

/// The source's metadata with the request's redirect. S3 never copies a redirect.
fn with_redirect(source: &ObjectMetadata, redirect: Option<String>) -> ObjectMetadata {
    let mut metadata = source.clone();
    metadata.set_header(REDIRECT, redirect);
    metadata
}

pub(in crate::s3) async fn part(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let number = cx.request.required_part_number()?;
    let upload = cx.request.upload_id()?;
    let range = match cx.request.header("x-amz-copy-source-range")? {
        None => None,
        Some(text) => {
            let range = range::parse_copy_range(text).ok_or_else(|| {
                S3Error::argument(
                    "x-amz-copy-source-range",
                    text,
                    "The x-amz-copy-source-range value must be of the form bytes=first-last where first and last are the zero-based offsets of the first and last bytes to copy",
                )
            })?;
            Some(range.first..range.last.saturating_add(1))
        }
    };
    cx.check_not_blocked(&bucket).await?;
    let (source_permit, _, head) = open_source(&cx).await?;
    let target = UploadRef { bucket, key: cx.object_key()?.to_owned(), upload };
    let key = cx.encryption.customer_key();
    let done = cx.gateway.objects.copy_part(target, number, &head, range, key).await.map_err(upload_error)?;
    let mut xml = XmlWriter::with_root("CopyPartResult");
    xml.text("LastModified", &date::iso(done.modified_ms)).etag(&done.etag);
    if let Some(sum) = &done.checksum {
        xml.text(checksum::element(sum.algorithm), &checksum::encode(&sum.value));
    }
    xml.close("CopyPartResult");
    let mut response = xml_response(xml);
    cx.report_encryption(&mut response, &done.encryption);
    report_source_version(&cx, &mut response, source_permit.bucket(), &head).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_is_not_copied() {
        let source = ObjectMetadata::from_headers(vec![("content-type".to_owned(), "a/b".to_owned())]);
        assert_eq!(with_redirect(&source, None), source);
        let redirected = with_redirect(&source, Some("/x".into()));
        assert_eq!(redirected.headers().count(), 2);
        assert_eq!(with_redirect(&redirected, None), source);
    }
}
