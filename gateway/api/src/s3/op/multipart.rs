//! Multipart uploads: create, put a part, list parts, complete, abort.

use super::list::write_initiator;
use super::put::{expects_continue, with_body};
use super::{
    Context, acl, empty, lifecycle, lock, owner, set_checksum, set_etag, set_expiry, set_new_version, tags,
    write_checksum, xml_response,
};
use crate::s3::encryption::upload_error;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::xml::{self, CompletedPart, XmlWriter};
use crate::s3::{S3Response, checksum, headers, storage_class};
use hayloft_common::limits::MAX_PARTS;
use hayloft_common::schema::setting::{Lifecycle, LifecycleItem};
use hayloft_common::schema::{ChecksumKind, Initiator, ObjectMetadata};
use hayloft_gateway_data::{
    Bucket, ChecksumAlgorithm, CompleteUpload, CreateUpload, DomainError, NamedPart, PutDone, UploadRef,
};
use hayloft_gateway_http::proxies;
use hayloft_gateway_http::{date, percent};
use http::{HeaderMap, StatusCode};
use std::sync::Arc;

/// Longest body of CompleteMultipartUpload: 10,000 parts with their checksums.
const MAX_BODY: usize = 4 << 20;

fn target(cx: &Context, bucket: Arc<Bucket>) -> S3Result<UploadRef> {
    let upload = cx.request.upload_id()?;
    let key = cx.object_key()?.to_owned();
    Ok(UploadRef { bucket, key, upload })
}

pub(in crate::s3) async fn create(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let key = cx.object_key()?.to_owned();
    let mut stored = headers::to_store(&request.headers)?;
    acl::add(&cx, &mut stored).await?;
    tags::add(&cx, &mut stored)?;
    lock::add(&cx, &bucket, &mut stored).await?;
    stored.set_encryption(cx.encryption_mode(&bucket).await?.as_ref());
    let encryption = cx.gateway.objects.encryption_of_new(&stored);
    let (id, name) = owner(request);
    stored.set_initiator(Some(&Initiator { id: id.to_owned(), name: name.to_owned() }));
    let sum = checksum::of_upload(&request.headers)?;
    let rules = lifecycle::of(&cx.gateway, &bucket).await?;
    let class = storage_class::requested(&request.headers)?;
    let upload =
        CreateUpload { bucket: bucket.clone(), key: key.clone(), metadata: stored, checksum: sum, class };
    let upload = cx.gateway.objects.create_upload(upload).await?;
    let mut xml = XmlWriter::with_root("InitiateMultipartUploadResult");
    xml.text("Bucket", &request.bucket).text("Key", &key).text("UploadId", &upload.to_string());
    xml.close("InitiateMultipartUploadResult");
    let mut response = xml_response(xml);
    cx.report_encryption(&mut response, &encryption);
    if let Some((algorithm, kind)) = sum {
        let headers = response.headers_mut();
        super::set(headers, "x-amz-checksum-algorithm", algorithm.name());
        super::set(headers, "x-amz-checksum-type", checksum::kind_name(kind));
    }
    set_abort_rule(response.headers_mut(), rules.as_ref(), &UploadRef { bucket, key, upload });
    Ok(response)
}

/// Reports which lifecycle rule will abort the upload, and when.
fn set_abort_rule(headers: &mut HeaderMap, rules: Option<&Lifecycle>, upload: &UploadRef) {
    let item = LifecycleItem { key: &upload.key, size: 0, tags: None, since_ms: upload.created_ms() };
    if let Some((when, rule)) = rules.and_then(|rules| rules.first_to_abort(&item)) {
        super::set(headers, "x-amz-abort-date", &date::http(when));
        super::set(headers, "x-amz-abort-rule-id", rule.id.as_deref().unwrap_or_default());
    }
}

pub(in crate::s3) async fn put_part(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let number = cx.request.required_part_number()?;
    let (mut checks, trailer) = cx.request.checks()?;
    checks.customer_key = cx.encryption.customer_key().cloned();
    checks.lacks_keep_alive = proxies::is_proxied(&cx.request.headers) && !expects_continue(&cx.request);
    cx.check_not_blocked(&bucket).await?;
    let target = target(&cx, bucket)?;
    let length = checks.length.unwrap_or(u64::MAX);
    let (gateway, report_encryption) = (cx.gateway.clone(), cx.encryption_reporter());
    let store = |body| gateway.objects.put_part(target, number, checks, body);
    let done = with_body(cx, length, trailer, store, upload_error).await?;
    let mut response = empty(StatusCode::OK);
    report_encryption(&mut response, &done.encryption);
    set_etag(response.headers_mut(), &done.etag);
    if let Some(sum) = &done.checksum {
        super::set(response.headers_mut(), checksum::header(sum.algorithm), &checksum::encode(&sum.value));
    }
    Ok(response)
}

pub(in crate::s3) async fn list_parts(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let max = request.page_size("max-parts")?;
    let url_encode = request.url_encoding()?;
    let after = request.number("part-number-marker")?.unwrap_or(0);
    // A marker beyond the highest part number lists nothing.
    let after = u16::try_from(after).unwrap_or(MAX_PARTS).min(MAX_PARTS);
    let target = target(&cx, bucket)?;
    let listing = cx.gateway.objects.list_parts(&target, after, max).await?;
    let mode = listing.metadata.encryption();
    cx.encryption.check_optional_key(mode.as_ref())?;
    let hides_checksums = cx.encryption.lacks_key(mode.as_ref());
    let mut xml = XmlWriter::with_root("ListPartsResult");
    let key = if url_encode { percent::encode(&target.key, false) } else { target.key.clone() };
    xml.text("Bucket", &request.bucket).text("Key", &key).text("UploadId", &target.upload.to_string());
    if url_encode {
        xml.text("EncodingType", "url");
    }
    write_initiator(&mut xml, "Initiator", &listing.upload, request);
    match acl::imposed_owner(&cx, &target.bucket, &listing.metadata).await? {
        Some(owner) => owner.write(&mut xml),
        None => write_initiator(&mut xml, "Owner", &listing.upload, request),
    }
    xml.text("StorageClass", listing.upload.class.s3_name()).value("PartNumberMarker", after);
    if let Some(next) = listing.next {
        xml.value("NextPartNumberMarker", next);
    }
    xml.value("MaxParts", max).value("IsTruncated", listing.next.is_some());
    if let Some((algorithm, kind)) = listing.upload.checksum {
        xml.text("ChecksumAlgorithm", algorithm.name());
        xml.text("ChecksumType", checksum::kind_name(kind));
    }
    for part in &listing.parts {
        xml.open("Part")
            .value("PartNumber", part.number)
            .text("LastModified", &date::iso(part.modified_ms))
            .etag(&part.etag)
            .value("Size", part.size);
        if let Some(sum) = part.checksum.as_ref().filter(|_| !hides_checksums) {
            xml.text(checksum::element(sum.algorithm), &checksum::encode(&sum.value));
        }
        xml.close("Part");
    }
    xml.close("ListPartsResult");
    let mut response = xml_response(xml);
    let rules = lifecycle::of(&cx.gateway, &target.bucket).await?;
    set_abort_rule(response.headers_mut(), rules.as_ref(), &target);
    Ok(response)
}

pub(in crate::s3) async fn complete(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    lock::check_clock(&cx, &bucket).await?;
    cx.check_not_blocked(&bucket).await?;
    let target = target(&cx, bucket)?;
    let condition = cx.request.condition()?;
    let expected = checksum::of_complete(&cx.request.headers)?;
    let kind = checksum::kind_header(&cx.request.headers)?;
    let size = match cx.request.header("x-amz-mp-object-size")? {
        None => None,
        Some(text) => Some(
            text.parse()
                .map_err(|_| S3Error::argument("x-amz-mp-object-size", text, "The size is not a number."))?,
        ),
    };
    // The checksum header is the object's, not the body's: keep it from being checked against the body.
    for algorithm in ChecksumAlgorithm::ALL {
        cx.request.headers.remove(checksum::header(algorithm));
    }
    let parts = xml::parse_complete(&cx.read_xml(MAX_BODY, false).await?)?;
    let part_algorithm = parts.iter().find_map(|p| p.checksum.as_ref()).map(|(algorithm, _)| *algorithm);
    if part_algorithm.is_some() || kind.is_some() || cx.encryption.customer_key().is_some() {
        check_upload(&cx, &target, part_algorithm, kind).await?;
    }
    let parts =
        parts.into_iter().map(|part| named_part(part, part_algorithm)).collect::<S3Result<Vec<_>>>()?;
    let count = parts.len();
    let upload = CompleteUpload { target, parts, checksum: expected, size };
    let UploadRef { bucket, key, .. } = upload.target.clone();
    let rules = lifecycle::of(&cx.gateway, &bucket).await?;
    let done = cx.gateway.overlay.complete_upload_if(upload, condition).await?;
    let mut xml = XmlWriter::with_root("CompleteMultipartUploadResult");
    xml.text("Location", &cx.request.url).text("Bucket", &cx.request.bucket).text("Key", &key);
    xml.etag(&done.etag);
    let sum = done.checksum.as_ref().filter(|_| !cx.encryption.lacks_key(done.encryption.mode.as_ref()));
    write_checksum(&mut xml, sum, count);
    xml.close("CompleteMultipartUploadResult");
    let mut response = xml_response(xml);
    cx.report_encryption(&mut response, &done.encryption);
    set_checksum(response.headers_mut(), sum, count);
    set_new_version(response.headers_mut(), done.version);
    if let Some(rules) = rules {
        set_expiry(response.headers_mut(), expiry(&cx, &rules, &bucket, &key, &done).await.as_deref());
    }
    Ok(response)
}

/// The `x-amz-expiration` of a completed upload.
async fn expiry(
    cx: &Context,
    rules: &Lifecycle,
    bucket: &Bucket,
    key: &str,
    done: &PutDone,
) -> Option<String> {
    let size_and_mtime = (done.size, done.modified_ms);
    if !rules.has_tags() {
        return lifecycle::expiry(rules, key, size_and_mtime, ObjectMetadata::EMPTY);
    }
    // The tags came with CreateMultipartUpload. The object is stored by now, so a failure to read them must not fail the request.
    let head = cx.gateway.objects.head_version(bucket, key, Some(done.version), None).await;
    let head =
        head.inspect_err(|error| tracing::warn!(%error, "x-amz-expiration omitted: cannot read the tags"));
    lifecycle::expiry(rules, key, size_and_mtime, head.ok()?.metadata())
}

/// Checks that the customer key, checksum type and part checksum algorithm match those that the upload was created with.
async fn check_upload(
    cx: &Context,
    target: &UploadRef,
    parts_algorithm: Option<ChecksumAlgorithm>,
    kind: Option<ChecksumKind>,
) -> S3Result<()> {
    let listing = match cx.gateway.objects.list_parts(target, MAX_PARTS, 1).await {
        // An earlier attempt, whose response was lost, may have completed the upload already.
        Err(DomainError::NoSuchUpload { .. }) => return Ok(()),
        listing => listing?,
    };
    cx.encryption.check_optional_key(listing.metadata.encryption().as_ref())?;
    let found = listing.upload.checksum;
    let mismatch = |code, what: &str| {
        let text = format!(
            "The checksum {what} in this request differs from the one that the upload was created with."
        );
        Err(S3Error::new(code, text))
    };
    if kind.is_some() && kind != found.map(|f| f.1) {
        return mismatch(Code::BadDigest, "type");
    }
    // An upload created without a checksum may still have parts with one, which SDKs add by default. Each listed checksum is then compared
    // with the part's stored one.
    if found
        .zip(parts_algorithm)
        .is_some_and(|((upload_algorithm, _), parts_algorithm)| upload_algorithm != parts_algorithm)
    {
        return mismatch(Code::InvalidRequest, "algorithm");
    }
    Ok(())
}

fn named_part(part: CompletedPart, algorithm: Option<ChecksumAlgorithm>) -> S3Result<NamedPart> {
    if part.checksum.as_ref().is_some_and(|(a, _)| Some(*a) != algorithm) {
        return Err(S3Error::malformed_xml("the parts have checksums of different algorithms"));
    }
    let CompletedPart { number, etag, checksum } = part;
    Ok(NamedPart { number, etag, checksum: checksum.map(|(_, digest)| digest) })
}

pub(in crate::s3) async fn abort(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let target = target(&cx, bucket)?;
    cx.gateway.objects.abort_upload(&target).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}
