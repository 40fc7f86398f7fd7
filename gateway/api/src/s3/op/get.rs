//! GetObject and HeadObject: conditions, ranges, parts, and the headers of an object.

use super::{Context, empty, lifecycle, set, set_checksum, set_etag, set_expiry, wait};
use crate::s3::error::{Code, S3Error, S3Result, precondition_failed};
use crate::s3::headers::{date_of, has, set_on_response, text_of};
use crate::s3::{S3Response, checksum, storage_class};
use futures::stream::{self, StreamExt as _};
use hayloft_common::schema::{ObjectMetadata, ObjectVersion};
use hayloft_gateway_data::{Bucket, ClientRead, ObjectHead, OpenObject, PartView};
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::conditional::{Conditions, Verdict};
use hayloft_gateway_http::date;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::range::{self, ByteRange, RangeSpec};
use http::header::CONTENT_RANGE;
use http::{HeaderMap, Method, StatusCode};
use std::borrow::Cow;
use std::io;
use std::sync::Arc;

pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    if has(&cx.request.headers, wait::HEADER) {
        return Box::pin(wait::read(cx, |cx, bucket| Box::pin(get_now(cx, bucket)))).await;
    }
    get_now(&cx, &bucket).await
}

async fn get_now(cx: &Context, bucket: &Bucket) -> S3Result<S3Response> {
    let part = requested_part(cx)?;
    let (objects, key) = (&cx.gateway.objects, cx.object_key()?);
    let permit = cx.permit()?;
    let gets_body = |version: &ObjectVersion, metadata: &ObjectMetadata| {
        permit.would_allow(metadata) && conditions_hold(&cx.request.headers, version)
    };
    let client = ClientRead { customer_key: cx.encryption.customer_key(), gets_body: &gets_body };
    let open = match cx.version() {
        None => {
            cx.gateway
                .overlay
                .open_for(Some(client), bucket, key, part, prefetch_range(&cx.request.headers))
                .await
        }
        Some(name) => Box::pin(objects.open_version(bucket, key, name, part)).await.map(OpenObject::cached),
    };
    let mut open = match open {
        Ok(open) => open,
        Err(error) => return Err(cx.missing(bucket, error).await),
    };
    cx.check_object(&open.head)?;
    open.head.unlock(cx.encryption.customer_key())?;
    let encryption = open.head.encryption();
    let (version, expiry) = (open.head.version.id, expiry(cx, bucket, &open.head).await?);
    let mut response = read_response(&Method::GET, &cx.request.headers, &cx.request.query, open).await?;
    cx.report_encryption(&mut response, &encryption);
    cx.report_version(response.headers_mut(), bucket, version).await?;
    set_expiry(response.headers_mut(), expiry.as_deref());
    Ok(response)
}

/// The range that a read asks for, if that is known without the object's size.
pub(crate) fn prefetch_range(headers: &HeaderMap) -> Option<std::ops::Range<u64>> {
    match text_of(headers, "range").ok()?.and_then(range::parse) {
        None => Some(0..u64::MAX),
        Some(RangeSpec::From { first, last }) => {
            Some(first..last.map_or(u64::MAX, |last| last.saturating_add(1)))
        }
        Some(RangeSpec::Suffix(_)) => None,
    }
}

/// The response to a read: the object, or the requested range.
///
/// It waits for the first block, so that a client gets an error if that cannot be read. Once the status is sent, a failure can only
/// close the connection.
pub async fn read_response(
    method: &Method,
    headers: &HeaderMap,
    query: &Query,
    open: OpenObject,
) -> S3Result<S3Response> {
    let (mut response, bytes) = response_head(headers, query, &open.head)?;
    if let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty() && *method != Method::HEAD) {
        let len = bytes.end - bytes.start;
        let mut rest = open.read(bytes).fuse();
        let first = rest.next().await.transpose()?;
        let chunks = stream::iter(first.map(Ok)).chain(rest.map(|chunk| chunk.map_err(io::Error::other)));
        *response.body_mut() = ResponseBody::sized(chunks, len);
    }
    Ok(response)
}

pub(in crate::s3) async fn head(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    if has(&cx.request.headers, wait::HEADER) {
        return Box::pin(wait::read(cx, |cx, bucket| Box::pin(head_now(cx, bucket)))).await;
    }
    head_now(&cx, &bucket).await
}

async fn head_now(cx: &Context, bucket: &Bucket) -> S3Result<S3Response> {
    let part = requested_part(cx)?;
    let head = cx.unlocked_head(bucket, part).await?;
    let mut response = response_head(&cx.request.headers, &cx.request.query, &head)?.0;
    cx.report_encryption(&mut response, &head.encryption());
    cx.report_version(response.headers_mut(), bucket, head.version.id).await?;
    set_expiry(response.headers_mut(), expiry(cx, bucket, &head).await?.as_deref());
    Ok(response)
}

/// The `x-amz-expiration` value, unless a version or snapshot is read.
async fn expiry(cx: &Context, bucket: &Bucket, head: &ObjectHead) -> S3Result<Option<String>> {
    let is_latest = !cx.request.query.has("versionId") && cx.snapshot.is_none();
    let Some(rules) = lifecycle::of(&cx.gateway, bucket).await?.filter(|_| is_latest) else {
        return Ok(None);
    };
    let size_and_mtime = (head.version.size, head.version.modified_ms);
    Ok(lifecycle::expiry(&rules, cx.object_key()?, size_and_mtime, head.metadata()))
}

/// Validates the parameters, and returns the requested part number.
fn requested_part(cx: &Context) -> S3Result<Option<u16>> {
    let request = &cx.request;
    let part = request.part_number()?;
    if part.is_some() && request.headers.contains_key("range") {
        let text = "Cannot specify both Range header and partNumber query parameter";
        return Err(S3Error::invalid_request(text));
    }
    Ok(part)
}

/// The preconditions of a read. `prefix` is prepended to the header names, such as `x-amz-copy-source-` for a copy.
pub(super) fn conditions(headers: &HeaderMap, prefix: &str) -> S3Result<Conditions> {
    let name =
        |end: &'static str| if prefix.is_empty() { Cow::from(end) } else { [prefix, end].concat().into() };
    let text = |end| text_of(headers, &name(end)).map(|t| t.map(str::to_owned));
    Ok(Conditions {
        if_match: text("if-match")?,
        if_none_match: text("if-none-match")?,
        if_modified_since: date_of(headers, &name("if-modified-since")),
        if_unmodified_since: date_of(headers, &name("if-unmodified-since")),
    })
}

/// Whether the preconditions of a read let it return the body of `version`.
pub(crate) fn conditions_hold(headers: &HeaderMap, version: &ObjectVersion) -> bool {
    let verdict = conditions(headers, "").map(|it| it.evaluate(&version.etag, version.modified_ms / 1000));
    matches!(verdict, Ok(Verdict::Proceed))
}

/// The response without its body, and the byte range to send, if any.
fn response_head(
    request_headers: &HeaderMap,
    query: &Query,
    head: &ObjectHead,
) -> S3Result<(S3Response, Option<std::ops::Range<u64>>)> {
    let version = &head.version;
    // Preallocated for the headers of every response.
    let mut headers = HeaderMap::with_capacity(12);
    set_etag(&mut headers, &version.etag);
    set(&mut headers, "last-modified", &date::http(version.modified_ms));
    let modified_secs = version.modified_ms / 1000;
    match conditions(request_headers, "")?.evaluate(&version.etag, modified_secs) {
        Verdict::Proceed => {}
        Verdict::Failed(name) => return Err(precondition_failed(name)),
        Verdict::NotModified => {
            for (name, value) in head.metadata().headers() {
                match name {
                    "cache-control" => set(&mut headers, "cache-control", value),
                    "expires" => set(&mut headers, "expires", value),
                    _ => {}
                }
            }
            let mut response = empty(StatusCode::NOT_MODIFIED);
            *response.headers_mut() = headers;
            return Ok((response, None));
        }
    }
    set_on_response(head.metadata(), query, &mut headers)?;
    set(&mut headers, "accept-ranges", "bytes");
    storage_class::report(&mut headers, version.class());
    let selected_range = select_range(request_headers, head, modified_secs)?;
    let (status, bytes) = match selected_range {
        None => (StatusCode::OK, 0..version.size),
        Some(range) => {
            let text = format!("bytes {}-{}/{}", range.first, range.last, version.size);
            set(&mut headers, "content-range", &text);
            (StatusCode::PARTIAL_CONTENT, range.first..range.last + 1)
        }
    };
    set(&mut headers, "content-length", &(bytes.end - bytes.start).to_string());
    if let Some(part) = head.part.filter(|p| p.count > 0) {
        set(&mut headers, "x-amz-mp-parts-count", &part.count.to_string());
    }
    if request_headers.contains_key("x-amz-checksum-mode") {
        set_checksums(&mut headers, head, selected_range);
    }
    let mut response = empty(status);
    *response.headers_mut() = headers;
    Ok((response, Some(bytes)))
}

/// The range to send, or `None` for the whole object.
fn select_range(
    request_headers: &HeaderMap,
    head: &ObjectHead,
    modified_secs: u64,
) -> S3Result<Option<ByteRange>> {
    if let Some(PartView { offset, size, .. }) = head.part {
        // Content-Range cannot express an empty part.
        return Ok((size > 0).then(|| ByteRange { first: offset, last: offset + size - 1 }));
    }
    let Some(text) = text_of(request_headers, "range")? else { return Ok(None) };
    let Some(spec) = range::parse(text) else { return Ok(None) };
    if let Some(if_range) = text_of(request_headers, "if-range")? {
        let same = match date::parse_http(if_range) {
            Some(since) => since == modified_secs,
            None => if_range.trim_matches('"') == head.version.etag,
        };
        if !same {
            return Ok(None);
        }
    }
    let size = head.version.size;
    if size == 0 && matches!(spec, RangeSpec::Suffix(1..)) {
        // A suffix of an empty object is the whole object.
        return Ok(None);
    }
    range::resolve(spec, size).map(Some).map_err(|_| {
        S3Error::new(Code::InvalidRange, "The requested range is not satisfiable")
            .with("RangeRequested", text)
            .with("ActualObjectSize", size.to_string())
            .with_header(CONTENT_RANGE, format!("bytes */{size}"))
    })
}

/// Sets the checksum of the object or the requested part. Other ranges have none.
fn set_checksums(headers: &mut HeaderMap, head: &ObjectHead, range: Option<ByteRange>) {
    let Some(detail) = &head.version.detail else { return };
    let is_full_object = range.is_none_or(|r| r.len() == head.version.size);
    if is_full_object && head.part.is_none_or(|p| p.count == 0) {
        return set_checksum(headers, head.checksum().as_ref(), detail.parts.len());
    }
    let Some(view) = head.part else { return };
    let part = detail.parts.iter().find(|p| p.number == view.number).or_else(|| {
        // No part has this number, so treat it as a position in the part list, counted from 1.
        detail.parts.get(usize::from(view.number).wrapping_sub(1))
    });
    if let (Some(sum), Some(value)) = (head.checksum(), part.and_then(|p| p.checksum.as_ref())) {
        set(headers, checksum::header(sum.algorithm), &checksum::encode(value));
        set(headers, "x-amz-checksum-type", checksum::kind_name(sum.kind));
    }
}
