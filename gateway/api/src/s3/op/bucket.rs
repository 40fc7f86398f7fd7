//! ListBuckets, CreateBucket, HeadBucket, GetBucketLocation and DeleteBucket.

use super::{Context, acl, empty, lock, set, write_owner, xml_response};
use crate::auth::sigv4::Authorization;
use crate::s3::S3Response;
use crate::s3::error::{S3Error, S3Result};
use crate::s3::xml::XmlWriter;
use hayloft_common::schema::setting::{
    AccessList, Acl, ObjectOwnership, OwnershipControls, Setting, Tagging, encode,
};
use hayloft_gateway_data::{Bucket, DomainError};
use hayloft_gateway_http::date;
use http::StatusCode;
use std::sync::Arc;

const OWNERSHIP: &str = "x-amz-object-ownership";

pub(in crate::s3) async fn list(cx: Context) -> S3Result<S3Response> {
    let request = &cx.request;
    let prefix = request.query.get("prefix").unwrap_or_default();
    let after = request.query.get("continuation-token");
    let max = match request.number("max-buckets")? {
        None => usize::MAX,
        Some(n @ 1..=10_000) => n as usize,
        Some(n) => {
            let text = "max-buckets must be between 1 and 10000";
            return Err(S3Error::argument("max-buckets", &n.to_string(), text));
        }
    };
    let buckets = cx.gateway.control.list_buckets_of(request.key()?).await?;
    let region = cx.config.auth.region.as_str();
    let in_region = request.query.get("bucket-region").is_none_or(|wanted| wanted == region);
    let mut remaining = buckets
        .iter()
        .filter(|b| in_region && b.name.starts_with(prefix) && after.is_none_or(|a| b.name.as_str() > a))
        .peekable();
    let mut xml = XmlWriter::with_root("ListAllMyBucketsResult");
    write_owner(&mut xml, "Owner", request);
    xml.open("Buckets");
    let mut last = None;
    for bucket in remaining.by_ref().take(max) {
        xml.open("Bucket")
            .text("Name", &bucket.name)
            .text("CreationDate", &date::iso(bucket.created_ms))
            .text("BucketRegion", region)
            .close("Bucket");
        last = Some(bucket.name.as_str());
    }
    xml.close("Buckets");
    let next = last.filter(|_| remaining.peek().is_some());
    xml.optional("ContinuationToken", next).optional("Prefix", request.query.get("prefix"));
    xml.close("ListAllMyBucketsResult");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn create(cx: Context) -> S3Result<S3Response> {
    let (settings, has_lock) = (initial_settings(&cx).await?, lock::is_requested(&cx)?);
    let (control, request) = (&cx.gateway.control, &cx.request);
    match control.create_bucket_as(&request.key()?.id, &request.bucket).await {
        Ok(bucket) => {
            for (number, document) in settings {
                control.set_setting(bucket.id(), number, Some(document)).await?;
            }
            if has_lock {
                lock::enable_on_new_bucket(&cx, &bucket).await?;
            }
        }
        Err(error @ DomainError::BucketAlreadyOwnedByYou { .. }) => {
            if has_lock || !settings.is_empty() || !is_create_idempotent(&cx).await? {
                return Err(error.into());
            }
        }
        Err(error) => return Err(error.into()),
    }
    let mut response = empty(StatusCode::OK);
    set(response.headers_mut(), "location", &format!("/{}", request.bucket));
    Ok(response)
}

/// The settings that CreateBucket asks for, validated and encoded first, so that a refusal leaves no bucket behind.
async fn initial_settings(cx: &Context) -> S3Result<Vec<(u16, Vec<u8>)>> {
    fn encode_setting<S: Setting>(setting: &S) -> S3Result<(u16, Vec<u8>)> {
        Ok((S::NUMBER, encode(setting)?))
    }

    let (tags, canned) = (cx.new_bucket_tags()?, acl::of_new_bucket(cx).await?);
    let mut settings = Vec::new();
    if let Some(name) = cx.request.header(OWNERSHIP)? {
        let invalid = || S3Error::argument(OWNERSHIP, name, format!("Invalid {OWNERSHIP} header: {name}"));
        let controls = OwnershipControls::new(ObjectOwnership::named(name).ok_or_else(invalid)?);
        acl::check_ownership(&controls, &canned)?;
        settings.push(encode_setting(&controls)?);
    }
    if canned != AccessList::PRIVATE {
        settings.push(encode_setting(&Acl { canned })?);
    }
    if !tags.tags.is_empty() {
        settings.push(encode_setting(&Tagging { set: tags })?);
    }
    Ok(settings)
}

/// Whether creating a bucket that the caller already owns succeeds. S3 allows that in `us-east-1` only, and clients that sign for
/// that region rely on it. S3 also resets the bucket's ACL then; here a bucket with an ACL is reported as existing instead.
async fn is_create_idempotent(cx: &Context) -> S3Result<bool> {
    let signed = cx.request.header("authorization")?.and_then(|header| Authorization::parse(header).ok());
    if signed.is_none_or(|signed| signed.credential.region != "us-east-1") {
        return Ok(false);
    }
    let bucket = cx.gateway.control.resolve(&cx.request.bucket).await?;
    Ok(cx.gateway.control.setting::<Acl>(&bucket).await?.is_none())
}

pub(in crate::s3) async fn head(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let mut response = empty(StatusCode::OK);
    set(response.headers_mut(), crate::s3::headers::BUCKET_ID, &bucket.id().to_string());
    set(response.headers_mut(), "x-amz-bucket-region", &cx.config.auth.region);
    Ok(response)
}

pub(in crate::s3) async fn delete(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    cx.gateway.overlay.delete_bucket(&bucket).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(in crate::s3) async fn location(cx: Context, _: Arc<Bucket>) -> S3Result<S3Response> {
    let mut xml = XmlWriter::document();
    xml.raw_open("LocationConstraint xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"")
        .content(&cx.config.auth.region)
        .close("LocationConstraint");
    Ok(xml_response(xml))
}
