//! Listings of objects, versions and multipart uploads.

use super::{Context, write_owner, xml_response};
use crate::s3::error::{S3Error, S3Result};
use crate::s3::request::S3Request;
use crate::s3::xml::XmlWriter;
use crate::s3::{S3Response, checksum};
use hayloft_common::schema::ObjectVersion;
use hayloft_gateway_data::{
    Bucket, ChecksumAlgorithm, ListRequest, ListStart, ListUploads, ListVersions, Listed, Listing,
    ObjectEntry, UploadEntry, UploadStart, VersionEntry, VersionStart,
};
use hayloft_gateway_http::{date, percent};
use std::sync::Arc;

/// The query parameters common to listings of objects, versions and multipart uploads.
struct ListParams {
    prefix: String,
    delimiter: Option<String>,
    max: usize,
    url_encode: bool,
}

impl ListParams {
    fn of(request: &S3Request, max_parameter: &str) -> S3Result<Self> {
        let get = |name| request.query.get(name).unwrap_or_default().to_owned();
        Ok(Self {
            prefix: get("prefix"),
            delimiter: Some(get("delimiter")).filter(|d| !d.is_empty()),
            max: request.page_size(max_parameter)?,
            url_encode: request.url_encoding()?,
        })
    }

    /// A key or prefix, URL-encoded if requested.
    fn encode_key(&self, text: &str) -> String {
        if self.url_encode { percent::encode(text, false) } else { text.to_owned() }
    }

    fn list(&self, start: ListStart) -> ListRequest {
        ListRequest { prefix: self.prefix.clone(), delimiter: self.delimiter.clone(), start, max: self.max }
    }

    fn write_head(&self, xml: &mut XmlWriter, max_element: &str) {
        xml.text("Prefix", &self.encode_key(&self.prefix));
        if let Some(delimiter) = &self.delimiter {
            xml.text("Delimiter", &self.encode_key(delimiter));
        }
        xml.value(max_element, self.max);
        if self.url_encode {
            xml.text("EncodingType", "url");
        }
    }

    fn write_objects(&self, xml: &mut XmlWriter, listing: &Listing<ObjectEntry>, owner: Option<&S3Request>) {
        for entry in listing.items() {
            xml.open("Contents");
            self.write_object(xml, &entry.key, &entry.version, owner);
            xml.close("Contents");
        }
        self.write_prefixes(xml, &listing.entries);
    }

    fn write_versions(&self, xml: &mut XmlWriter, listing: &Listing<VersionEntry>, owner: &S3Request) {
        for VersionEntry { key, name, is_latest, version, .. } in listing.items() {
            let element = if version.is_marker() { "DeleteMarker" } else { "Version" };
            xml.open(element).text("VersionId", &name.to_string()).value("IsLatest", is_latest);
            if version.is_marker() {
                xml.text("Key", &self.encode_key(key)).text("LastModified", &date::iso(version.modified_ms));
                write_owner(xml, "Owner", owner);
            } else {
                self.write_object(xml, key, version, Some(owner));
            }
            xml.close(element);
        }
        self.write_prefixes(xml, &listing.entries);
    }

    fn write_object(
        &self,
        xml: &mut XmlWriter,
        key: &str,
        version: &ObjectVersion,
        owner: Option<&S3Request>,
    ) {
        xml.text("Key", &self.encode_key(key))
            .text("LastModified", &date::iso(version.modified_ms))
            .etag(&version.etag)
            .value("Size", version.size);
        if let Some((algorithm, kind)) = version.checksum {
            xml.text("ChecksumAlgorithm", ChecksumAlgorithm::from(algorithm).name());
            xml.text("ChecksumType", checksum::kind_name(kind));
        }
        if let Some(request) = owner {
            write_owner(xml, "Owner", request);
        }
        xml.text("StorageClass", version.class().s3_name());
    }

    /// Writes where a truncated listing of versions or uploads continues.
    fn write_next_markers<T, Id: ToString>(
        &self,
        xml: &mut XmlWriter,
        listing: &Listing<T>,
        id_element: &str,
        key_and_id: fn(&T) -> (&str, Id),
    ) {
        match listing.entries.last().filter(|_| listing.next.is_some()) {
            Some(Listed::Entry(last)) => {
                let (key, id) = key_and_id(last);
                xml.text("NextKeyMarker", &self.encode_key(key)).text(id_element, &id.to_string());
            }
            Some(Listed::Prefix(last)) => {
                xml.text("NextKeyMarker", &self.encode_key(last));
            }
            None => {}
        }
    }

    fn write_prefixes<T>(&self, xml: &mut XmlWriter, entries: &[Listed<T>]) {
        for entry in entries {
            if let Listed::Prefix(prefix) = entry {
                xml.open("CommonPrefixes").text("Prefix", &self.encode_key(prefix)).close("CommonPrefixes");
            }
        }
    }
}

/// The objects of a bucket, or of a snapshot.
async fn objects(cx: &Context, bucket: &Bucket, list: ListRequest) -> S3Result<Listing<ObjectEntry>> {
    Ok(match cx.snapshot {
        None => cx.gateway.overlay.list(bucket, list).await?,
        Some(at_ms) => cx.gateway.objects.list_at(bucket, list, at_ms).await?,
    })
}

pub(in crate::s3) async fn objects_v1(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let params = ListParams::of(request, "max-keys")?;
    let marker = request.query.get("marker").unwrap_or_default();
    let start = if marker.is_empty() { ListStart::Beginning } else { ListStart::After(marker.to_owned()) };
    let listing = objects(&cx, &bucket, params.list(start)).await?;
    let mut xml = XmlWriter::with_root("ListBucketResult");
    xml.text("Name", &request.bucket).text("Marker", &params.encode_key(marker));
    params.write_head(&mut xml, "MaxKeys");
    xml.value("IsTruncated", listing.next.is_some());
    if listing.next.is_some()
        && let Some(last) = listing.last_name(|entry| &entry.key)
    {
        xml.text("NextMarker", &params.encode_key(&last));
    }
    params.write_objects(&mut xml, &listing, Some(request));
    xml.close("ListBucketResult");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn objects_v2(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let params = ListParams::of(request, "max-keys")?;
    let token = request.query.get("continuation-token");
    let after = request.query.get("start-after");
    let with_owner = match request.query.get("fetch-owner") {
        None | Some("false" | "") => false,
        Some("true") => true,
        Some(other) => return Err(S3Error::argument("fetch-owner", other, "Expecting true or false.")),
    };
    let start = match (token, after) {
        (Some(token), _) if !token.is_empty() => ListStart::Token(token.to_owned()),
        (_, Some(after)) if !after.is_empty() => ListStart::After(after.to_owned()),
        _ => ListStart::Beginning,
    };
    let listing = objects(&cx, &bucket, params.list(start)).await?;
    let mut xml = XmlWriter::with_root("ListBucketResult");
    xml.text("Name", &request.bucket);
    params.write_head(&mut xml, "MaxKeys");
    xml.value("KeyCount", listing.entries.len()).value("IsTruncated", listing.next.is_some());
    xml.optional("ContinuationToken", token).optional("NextContinuationToken", listing.next.as_deref());
    if let Some(after) = after {
        xml.text("StartAfter", &params.encode_key(after));
    }
    params.write_objects(&mut xml, &listing, with_owner.then_some(request));
    xml.close("ListBucketResult");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn versions(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let params = ListParams::of(request, "max-keys")?;
    let key_marker = request.query.get("key-marker").unwrap_or_default();
    let version_marker = request.query.get("version-id-marker");
    let start = match (key_marker, version_marker.unwrap_or_default()) {
        ("", "") => VersionStart::Beginning,
        (key, "") => VersionStart::AfterKey(key.to_owned()),
        ("", version) => {
            let text = "A version-id marker cannot be specified without a key marker.";
            return Err(S3Error::argument("version-id-marker", version, text));
        }
        (key, version) => {
            let invalid = |_| S3Error::argument("version-id-marker", version, "Invalid version id specified");
            VersionStart::After(key.to_owned(), version.parse().map_err(invalid)?)
        }
    };
    let list = ListVersions {
        prefix: params.prefix.clone(),
        delimiter: params.delimiter.clone(),
        start,
        max: params.max,
    };
    let listing = cx.gateway.objects.list_versions(&bucket, list).await?;
    let mut xml = XmlWriter::with_root("ListVersionsResult");
    xml.text("Name", &request.bucket).text("KeyMarker", &params.encode_key(key_marker));
    xml.text("VersionIdMarker", version_marker.unwrap_or_default());
    params.write_head(&mut xml, "MaxKeys");
    xml.value("IsTruncated", listing.next.is_some());
    params.write_next_markers(&mut xml, &listing, "NextVersionIdMarker", |last| (&last.key, last.name));
    params.write_versions(&mut xml, &listing, request);
    xml.close("ListVersionsResult");
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn uploads(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    let params = ListParams::of(request, "max-uploads")?;
    let key_marker = request.query.get("key-marker").unwrap_or_default();
    let id_marker = request.query.get("upload-id-marker").unwrap_or_default();
    let start = match (key_marker, id_marker) {
        ("", _) => UploadStart::Beginning,
        (key, "") => UploadStart::AfterKey(key.to_owned()),
        (key, id) => {
            let id = id
                .parse()
                .map_err(|_| S3Error::argument("upload-id-marker", id, "Invalid uploadId marker"))?;
            UploadStart::After(key.to_owned(), id)
        }
    };
    let list = ListUploads {
        prefix: params.prefix.clone(),
        delimiter: params.delimiter.clone(),
        start,
        max: params.max,
    };
    let listing = cx.gateway.objects.list_uploads(&bucket, list).await?;
    let mut xml = XmlWriter::with_root("ListMultipartUploadsResult");
    xml.text("Bucket", &request.bucket)
        .text("KeyMarker", &params.encode_key(key_marker))
        .text("UploadIdMarker", id_marker);
    params.write_head(&mut xml, "MaxUploads");
    xml.value("IsTruncated", listing.next.is_some());
    params.write_next_markers(&mut xml, &listing, "NextUploadIdMarker", |last| (&last.key, last.upload));
    for entry in listing.items() {
        write_upload(&mut xml, &params, entry, request);
    }
    params.write_prefixes(&mut xml, &listing.entries);
    xml.close("ListMultipartUploadsResult");
    Ok(xml_response(xml))
}

/// Writes the access key that created an upload as `element`, or the caller if that is not recorded.
pub(super) fn write_initiator(xml: &mut XmlWriter, element: &str, upload: &UploadEntry, request: &S3Request) {
    // Access key ids are hidden from anonymous callers.
    match upload.initiator.as_ref().filter(|_| request.requester.caller.key.is_some()) {
        Some(initiator) => {
            xml.open(element).text("ID", &initiator.id).text("DisplayName", &initiator.name).close(element);
        }
        None => write_owner(xml, element, request),
    }
}

fn write_upload(xml: &mut XmlWriter, params: &ListParams, entry: &UploadEntry, request: &S3Request) {
    xml.open("Upload")
        .text("Key", &params.encode_key(&entry.key))
        .text("UploadId", &entry.upload.to_string());
    write_initiator(xml, "Initiator", entry, request);
    write_initiator(xml, "Owner", entry, request);
    xml.text("StorageClass", entry.class.s3_name()).text("Initiated", &date::iso(entry.created_ms));
    if let Some((algorithm, kind)) = entry.checksum {
        xml.text("ChecksumAlgorithm", algorithm.name());
        xml.text("ChecksumType", checksum::kind_name(kind));
    }
    xml.close("Upload");
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::VersionId;
    use hayloft_common::schema::{ChecksumAlgorithm, ChecksumKind, ObjectVersion};
    use hayloft_gateway_data::objects::row::empty_version;

    fn entry(key: &str) -> Listed<ObjectEntry> {
        let checksum = Some((ChecksumAlgorithm::Crc32, ChecksumKind::FullObject));
        let version =
            ObjectVersion { size: 3, etag: "e".into(), checksum, ..empty_version(VersionId::default()) };
        Listed::Entry(ObjectEntry { key: key.into(), version })
    }

    fn listing_xml(url_encode: bool) -> String {
        let params = ListParams { prefix: String::new(), delimiter: None, max: 10, url_encode };
        let listing =
            Listing { entries: vec![entry("a <\u{1}\r+é/b"), Listed::Prefix("p\u{7}/".into())], next: None };
        let mut xml = XmlWriter::document();
        params.write_objects(&mut xml, &listing, None);
        xml.finish()
    }

    #[test]
    fn control_characters_in_keys_are_escaped() {
        let xml = listing_xml(false);
        assert!(xml.contains("<Key>a &lt;&#x1;&#xD;+é/b</Key>"), "{xml}");
        assert!(xml.contains("<CommonPrefixes><Prefix>p&#x7;/</Prefix></CommonPrefixes>"), "{xml}");
        assert!(xml.contains("<LastModified>1970-01-01T00:00:00.000Z</LastModified><ETag>&quot;e&quot;</ETag><Size>3</Size><ChecksumAlgorithm>CRC32</ChecksumAlgorithm><ChecksumType>FULL_OBJECT</ChecksumType><StorageClass>STANDARD</StorageClass>"), "{xml}");
    }

    #[test]
    fn encoding_type_url_encodes_keys_and_prefixes() {
        let xml = listing_xml(true);
        assert!(xml.contains("<Key>a%20%3C%01%0D%2B%C3%A9/b</Key>"), "{xml}");
        assert!(xml.contains("<Prefix>p%07/</Prefix>"), "{xml}");
    }
}
