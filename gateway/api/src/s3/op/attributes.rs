//! GetObjectAttributes: returns an object's ETag, checksum, parts, storage class and size without its data.

use super::{Context, set, xml_response};
use crate::s3::error::{S3Error, S3Result};
use crate::s3::xml::XmlWriter;
use crate::s3::{S3Response, checksum};
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_gateway_data::{Bucket, ObjectHead};
use hayloft_gateway_http::date;
use std::sync::Arc;

const HEADER: &str = "x-amz-object-attributes";
const ATTRIBUTE_NAMES: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];

/// A page of parts: the marker and the limit.
struct Page {
    after: u64,
    max: usize,
}

pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let mut requested = Vec::new();
    for value in request.headers.get_all(HEADER) {
        requested
            .extend(value.to_str().unwrap_or_default().split(',').map(str::trim).filter(|a| !a.is_empty()));
    }
    if requested.is_empty() {
        let text = "The x-amz-object-attributes header specifying the attributes to be retrieved is either missing or empty";
        return Err(S3Error::invalid_request(text));
    }
    if let Some(unknown) = requested.iter().find(|a| !ATTRIBUTE_NAMES.contains(*a)) {
        return Err(S3Error::argument(HEADER, unknown, "Invalid attribute name specified."));
    }
    let page = Page {
        after: numeric_header(&cx, "x-amz-part-number-marker")?.unwrap_or(0),
        max: numeric_header(&cx, "x-amz-max-parts")?
            .map_or(MAX_LIST_PAGE, |n| usize::try_from(n).unwrap_or(MAX_LIST_PAGE).min(MAX_LIST_PAGE)),
    };
    let head = cx.unlocked_head(&bucket, None).await?;
    let mut response = xml_response(document(&head, &requested, &page));
    set(response.headers_mut(), "last-modified", &date::http(head.version.modified_ms));
    cx.report_version(response.headers_mut(), &bucket, head.version.id).await?;
    Ok(response)
}

fn numeric_header(cx: &Context, name: &str) -> S3Result<Option<u64>> {
    let Some(text) = cx.request.header(name)? else { return Ok(None) };
    let number = text.parse().map_err(|_| S3Error::argument(name, text, "Expecting a whole number."))?;
    Ok(Some(number))
}

fn document(head: &ObjectHead, requested: &[&str], page: &Page) -> XmlWriter {
    let version = &head.version;
    let parts = version.detail.as_ref().map_or(&[][..], |d| &d.parts);
    let mut xml = XmlWriter::with_root("GetObjectAttributesResponse");
    if requested.contains(&"ETag") {
        // S3 omits the quotes here, and only here.
        xml.text("ETag", &version.etag);
    }
    let sum = head.checksum();
    if let Some(sum) = sum.as_ref().filter(|_| requested.contains(&"Checksum")) {
        // S3 omits the `-N` of a composite checksum here, and only here.
        xml.open("Checksum").text(checksum::element(sum.algorithm), &checksum::encode(&sum.value));
        xml.text("ChecksumType", checksum::kind_name(sum.kind)).close("Checksum");
    }
    if requested.contains(&"ObjectParts") && !parts.is_empty() {
        let mut remaining = parts.iter().filter(|p| u64::from(p.number) > page.after).peekable();
        xml.open("ObjectParts").value("PartsCount", parts.len());
        xml.value("PartNumberMarker", page.after).value("MaxParts", page.max);
        let mut last = None;
        for part in remaining.by_ref().take(page.max) {
            xml.open("Part");
            if let (Some(sum), Some(value)) = (&sum, &part.checksum) {
                xml.text(checksum::element(sum.algorithm), &checksum::encode(value));
            }
            xml.value("PartNumber", part.number).value("Size", part.size).close("Part");
            last = Some(part.number);
        }
        // Write the marker even on the last page, as S3 does: minio-go detects the last page by comparing the marker with the
        // number of parts.
        if let Some(last) = last {
            xml.value("NextPartNumberMarker", last);
        }
        xml.value("IsTruncated", remaining.peek().is_some()).close("ObjectParts");
    }
    if requested.contains(&"StorageClass") {
        xml.text("StorageClass", version.class().s3_name());
    }
    if requested.contains(&"ObjectSize") {
        xml.value("ObjectSize", version.size);
    }
    xml.close("GetObjectAttributesResponse");
    xml
}
