//! Parses the response headers and XML documents of other S3 stores. Does no I/O.

use super::prepared::WRITTEN;
use super::rewritten::as_uploaded;
use hayloft_common::date::read_iso;
use hayloft_common::id::VersionId;
use hayloft_common::schema::setting::{AccessList, Grant, Grantee, Permission, Tag, TagSet};
use hayloft_common::schema::{
    Lock, ObjectData, ObjectDetail, ObjectVersion, Retention, RetentionMode, VersionExtension,
};
use hayloft_common::stamp::Stamp;
use hayloft_gateway_api::s3::headers::{ALL_USERS, AUTHENTICATED_USERS, REDIRECT, redirect, to_store_within};
use hayloft_gateway_api::s3::xml::{Element, parse};
use hayloft_gateway_data::overlay::remote::unexpected;
use hayloft_gateway_data::{
    DomainError, Listed, Listing, ObjectEntry, ObjectHead, RemoteAcl, RemoteHead, RemoteVersion,
    VersionMarker,
};
use hayloft_gateway_http::{date, percent};
use http::{HeaderMap, header};
use std::ops::Range;

/// The limit on imported user metadata. Other stores allow more than S3's 2 KiB: R2 8 KiB, Ceph more.
const MAX_METADATA: usize = 16 << 10;
/// A store's error message is truncated to this many characters.
const MAX_MESSAGE: usize = 600;
const CUSTOMER_ALGORITHM: &str = "x-amz-server-side-encryption-customer-algorithm";

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

fn etag_of(text: &str) -> String {
    text.trim_start_matches("W/").trim_matches('"').to_owned()
}

fn version(modified_ms: u64, size: u64, etag: String) -> ObjectVersion {
    ObjectVersion {
        id: VersionId::default(),
        modified_ms,
        size,
        etag,
        checksum: None,
        detail: None,
        extension: VersionExtension::default(),
    }
}

/// An object's metadata, and the byte range in the response.
pub(super) fn head(headers: &HeaderMap) -> Result<(RemoteHead, Range<u64>), DomainError> {
    // Reject an SSE-C object: this client never sends a customer key, so the body cannot be the plaintext.
    if headers.contains_key(CUSTOMER_ALGORITHM) {
        return Err(unexpected(
            "the object is encrypted with a customer-provided key (SSE-C); copy it with a client that has the key",
        ));
    }
    let length: Option<u64> = text(headers, "content-length").and_then(|text| text.parse().ok());
    let range = text(headers, "content-range").and_then(|text| {
        let (range, size) = text.strip_prefix("bytes ")?.split_once('/')?;
        let (first, last) = range.split_once('-')?;
        Some((
            first.parse::<u64>().ok()?..last.parse::<u64>().ok()?.checked_add(1)?,
            size.parse::<u64>().ok()?,
        ))
    });
    let (bytes, size) = match (range, length) {
        (Some(range), _) => range,
        (None, Some(size)) => (0..size, size),
        (None, None) => return Err(unexpected("its response lacks the object's size")),
    };
    let etag = text(headers, "etag").map(etag_of).filter(|etag| !etag.is_empty());
    let etag = etag.ok_or_else(|| unexpected("its response lacks an ETag"))?;
    let modified = text(headers, header::LAST_MODIFIED.as_str()).and_then(date::parse_http);
    let mut storable = as_uploaded(headers);
    let micros = storable.remove(WRITTEN).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    if redirect(headers).is_err() {
        tracing::warn!(
            etag,
            "an object in the other store has an invalid website redirect, which is left out"
        );
        storable.remove(REDIRECT);
    }
    let mut metadata = to_store_within(&storable, MAX_METADATA).map_err(|e| unexpected(e.message))?;
    metadata.set_lock(lock(headers)?);
    // MinIO gives an encrypted empty object an opaque ETag.
    let (md5, data) = (md5(headers, &etag).filter(|_| size > 0), ObjectData::Inline(Vec::new()));
    let detail = ObjectDetail { metadata, checksum: None, parts: Vec::new(), data, sealed: None };
    let version = ObjectVersion {
        detail: Some(Box::new(detail)),
        ..version(modified.unwrap_or_default() * 1000, size, etag)
    };
    let has_tags = text(headers, "x-amz-tagging-count").is_some_and(|count| count != "0");
    Ok((RemoteHead { head: ObjectHead::new(version, Stamp { micros, ..Stamp::ZERO }), has_tags, md5 }, bytes))
}

/// Whether the store or a proxy has compressed or decompressed the body, as shown by a missing `Content-Length` or a weak ETag.
pub(super) fn is_transformed(headers: &HeaderMap) -> bool {
    !headers.contains_key(header::CONTENT_LENGTH)
        || text(headers, "etag").is_some_and(|etag| etag.starts_with("W/"))
}

/// The region that a redirect or a refused signature names.
pub(super) fn region(headers: &HeaderMap, xml: &[u8]) -> Option<String> {
    let in_body = || Some(parse(xml).ok()?.child_text("Region")?.trim().to_owned());
    let region = text(headers, "x-amz-bucket-region").map(str::to_owned).or_else(in_body)?;
    let is_label = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    (is_label && (1..64).contains(&region.len())).then_some(region)
}

/// An object's retention and legal hold. A lock that cannot be parsed is an error: a guess would drop it or keep the object forever.
fn lock(headers: &HeaderMap) -> Result<Lock, DomainError> {
    let value = |name| text(headers, name).filter(|value| !value.is_empty());
    let invalid = || unexpected("the object's x-amz-object-lock headers are invalid");
    let mode = match value("x-amz-object-lock-mode") {
        None => None,
        Some("GOVERNANCE") => Some(RetentionMode::Governance),
        Some("COMPLIANCE") => Some(RetentionMode::Compliance),
        Some(_) => return Err(invalid()),
    };
    let retention = match (mode, value("x-amz-object-lock-retain-until-date")) {
        (None, None) => None,
        (Some(mode), Some(until)) => Some(Retention { mode, until_ms: read_iso(until).ok_or_else(invalid)? }),
        _ => return Err(invalid()),
    };
    let legal_hold = match value("x-amz-object-lock-legal-hold") {
        None => None,
        Some("ON") => Some(true),
        Some("OFF") => Some(false),
        Some(_) => return Err(invalid()),
    };
    Ok(Lock { retention, legal_hold })
}

/// The MD5 that a response to a PUT or HEAD reports, if its `ETag` is one.
pub(super) fn reported_md5(headers: &HeaderMap) -> Option<[u8; 16]> {
    md5(headers, &etag_of(text(headers, "etag")?))
}

/// An object's MD5, if its `ETag` is one: not for multipart, SSE-KMS or SSE-C objects.
fn md5(headers: &HeaderMap, etag: &str) -> Option<[u8; 16]> {
    let is_encrypted = text(headers, "x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256")
        || headers.contains_key(CUSTOMER_ALGORITHM);
    let mut md5 = [0; 16];
    let is_md5 = !is_encrypted && hex::decode_to_slice(etag, &mut md5).is_ok();
    is_md5.then_some(md5)
}

/// Parses a document with the root element `name`. Stores may send an error document with status 200.
fn document(xml: &[u8], name: &str) -> Result<Element, DomainError> {
    let root = root(xml)?;
    if root.name != name {
        return Err(unexpected(format!("expected {name}, but received {}: {}", root.name, message(xml))));
    }
    Ok(root)
}

/// The code of an S3 error document.
pub(super) fn error_code(xml: &[u8]) -> Option<String> {
    // Check cheaply for an error document first, so that long listings are not parsed twice.
    if !xml[..xml.len().min(1024)].windows(6).any(|start| start == b"<Error") {
        return None;
    }
    let root = parse(xml).ok().filter(|root| root.name == "Error")?;
    Some(root.child_text("Code").unwrap_or_default().trim().to_owned())
}

/// An error response's message.
pub(super) fn message(xml: &[u8]) -> String {
    let parsed = parse(xml).ok().and_then(|root| {
        Some(format!(
            "{} ({})",
            root.child_text("Message")?.chars().take(MAX_MESSAGE).collect::<String>(),
            root.child_text("Code").unwrap_or("?")
        ))
    });
    parsed.unwrap_or_else(|| String::from_utf8_lossy(xml).chars().take(200).collect())
}

/// A field of a listing entry, URL-decoded if needed.
fn name_in(root: &Element, element: &Element, field: &str) -> Result<String, DomainError> {
    let name = element.child_text(field).ok_or_else(|| unexpected(format!("its listing lacks a {field}")))?;
    let is_encoded = root.child_text("EncodingType") == Some("url");
    if is_encoded { percent::decode(name, true).map_err(unexpected) } else { Ok(name.to_owned()) }
}

/// Parses a listed object or version.
fn listed(element: &Element) -> Result<ObjectVersion, DomainError> {
    let size = element.child_text("Size").and_then(|size| size.trim().parse().ok());
    let size = size.ok_or_else(|| unexpected("its listing lacks a Size"))?;
    Ok(version(modified(element), size, etag_of(element.child_text("ETag").unwrap_or_default().trim())))
}

fn modified(element: &Element) -> u64 {
    let modified = element.child_text("LastModified").and_then(|text| read_iso(text.trim()));
    modified.unwrap_or_default()
}

fn is_truncated(root: &Element) -> Result<bool, DomainError> {
    match root.child_text("IsTruncated").map(str::trim) {
        Some("true") => Ok(true),
        Some("false") => Ok(false),
        _ => Err(unexpected("its listing lacks a valid IsTruncated")),
    }
}

/// Whether versioning is enabled or suspended.
pub(super) fn has_versioning(xml: &[u8]) -> Result<bool, DomainError> {
    match document(xml, "VersioningConfiguration")?.child_text("Status").map(str::trim) {
        Some("Enabled" | "Suspended") => Ok(true),
        None | Some("" | "Disabled" | "Off") => Ok(false),
        Some(other) => Err(unexpected(format!("its versioning status `{other}` is unknown"))),
    }
}

/// A page of versions and delete markers, as the store orders them, and where the listing continues.
pub(super) fn versions(xml: &[u8]) -> Result<(Vec<RemoteVersion>, Option<VersionMarker>), DomainError> {
    let root = document(xml, "ListVersionsResult")?;
    let mut versions = Vec::new();
    for element in &root.children {
        let version = match element.name.as_str() {
            "Version" => Some(listed(element)?)
                .filter(|version| !version.is_marker())
                .ok_or_else(|| unexpected("its listing has a version without an ETag"))?,
            "DeleteMarker" => version(modified(element), 0, String::new()),
            _ => continue,
        };
        let id =
            Some(element.child_text("VersionId").filter(|id| !id.is_empty()).unwrap_or("null").to_owned());
        let is_latest = element.child_text("IsLatest").map(str::trim) == Some("true");
        versions.push(RemoteVersion { key: name_in(&root, element, "Key")?, id, is_latest, version });
    }
    if !is_truncated(&root)? {
        return Ok((versions, None));
    }
    let version = root.child_text("NextVersionIdMarker").filter(|id| !id.is_empty()).map(str::to_owned);
    Ok((versions, Some(VersionMarker { key: name_in(&root, &root, "NextKeyMarker")?, version })))
}

/// A page of objects and common prefixes, in the store's order.
pub(super) fn list(xml: &[u8]) -> Result<Listing<ObjectEntry>, DomainError> {
    let root = document(xml, "ListBucketResult")?;
    let mut entries = Vec::new();
    for element in &root.children {
        match element.name.as_str() {
            "Contents" => {
                let key = name_in(&root, element, "Key")?;
                entries.push(Listed::Entry(ObjectEntry { key, version: listed(element)? }));
            }
            "CommonPrefixes" => entries.push(Listed::Prefix(name_in(&root, element, "Prefix")?)),
            _ => {}
        }
    }
    if !is_truncated(&root)? {
        return Ok(Listing { entries, next: None });
    }
    let token = root.child_text("NextContinuationToken").filter(|token| !token.is_empty());
    let token =
        token.ok_or_else(|| unexpected("its listing is truncated but lacks a NextContinuationToken"))?;
    Ok(Listing { entries, next: Some(token.to_owned()) })
}

pub(super) fn upload_id(xml: &[u8]) -> Result<String, DomainError> {
    let root = document(xml, "InitiateMultipartUploadResult")?;
    // Reject an empty id: a store could interpret `DELETE ?uploadId=` as deleting the object.
    root.child_text("UploadId")
        .filter(|id| !id.trim().is_empty())
        .map(str::to_owned)
        .ok_or_else(|| unexpected("its response lacks an UploadId"))
}

/// A part that an unfinished upload holds.
pub(super) struct StoredPart {
    pub(super) number: usize,
    pub(super) size: u64,
    pub(super) etag: String,
}

/// A page of parts, and whether there are more. An entry that cannot be parsed is left out, so that its part is sent again.
pub(super) fn parts(xml: &[u8]) -> Result<(Vec<StoredPart>, bool), DomainError> {
    let root = document(xml, "ListPartsResult")?;
    let parts = root.children.iter().filter(|element| element.name == "Part").filter_map(|part| {
        let field = |name| part.child_text(name).map(str::trim);
        Some(StoredPart {
            number: field("PartNumber")?.parse().ok()?,
            size: field("Size")?.parse().ok()?,
            etag: etag_of(field("ETag")?),
        })
    });
    Ok((parts.collect(), root.child_text("IsTruncated").map(str::trim) == Some("true")))
}

/// The `ETag` of a completed multipart upload, if the response has one.
pub(super) fn completed_etag(xml: &[u8]) -> Result<Option<String>, DomainError> {
    Ok(document(xml, "CompleteMultipartUploadResult")?.child_text("ETag").map(|etag| etag_of(etag.trim())))
}

/// The root element of a well-formed document.
fn root(xml: &[u8]) -> Result<Element, DomainError> {
    parse(xml).map_err(|e| unexpected(format!("its response is not valid XML: {e}")))
}

pub(super) fn has_object_lock(xml: &[u8]) -> Result<bool, DomainError> {
    Ok(root(xml)?.child_text("ObjectLockEnabled").map(str::trim) == Some("Enabled"))
}

pub(super) fn is_acl(xml: &[u8]) -> Result<bool, DomainError> {
    Ok(root(xml)?.name == "AccessControlPolicy")
}

/// Parses an object's ACL. The owner's grant is omitted, because in Hayloft the owner's access comes from its bucket permissions.
pub(super) fn acl(xml: &[u8]) -> Result<RemoteAcl, DomainError> {
    fn child<'a>(element: &'a Element, name: &str) -> Option<&'a Element> {
        element.children.iter().find(|child| child.name == name)
    }
    let root = document(xml, "AccessControlPolicy")?;
    let owner = child(&root, "Owner").and_then(|owner| owner.child_text("ID")).map_or("", str::trim);
    // `AccessList` recognizes a canned ACL by the grant to its owner.
    let mut grants = vec![Grant { to: Grantee::Key(String::new()), allows: Permission::FullControl }];
    let mut untranslated = Vec::new();
    for grant in child(&root, "AccessControlList").into_iter().flat_map(|list| &list.children) {
        let field =
            |name| child(grant, "Grantee")?.child_text(name).map(str::trim).filter(|text| !text.is_empty());
        let permission = grant.child_text("Permission").map_or("", str::trim);
        let grantee = field("URI").or(field("ID")).or(field("EmailAddress")).unwrap_or(owner);
        match (grantee, Permission::named(permission)) {
            (ALL_USERS, Some(allows)) => grants.push(Grant { to: Grantee::AllUsers, allows }),
            (AUTHENTICATED_USERS, Some(allows)) => grants.push(Grant { to: Grantee::Keys, allows }),
            _ if grantee == owner => {}
            _ => untranslated.push(format!("{permission} for {grantee}")),
        }
    }
    let list = match AccessList::of_grants("", grants) {
        AccessList::Grants(grants) => AccessList::Grants(grants.into_iter().skip(1).collect()),
        canned @ AccessList::Canned(_) => canned,
    };
    Ok(RemoteAcl { list, untranslated })
}

pub(super) fn tags(xml: &[u8]) -> Result<TagSet, DomainError> {
    let root = document(xml, "Tagging")?;
    let tags = root.children.iter().filter(|element| element.name == "TagSet").flat_map(|set| &set.children);
    let tags = tags.filter_map(|tag| {
        Some(Tag { key: tag.child_text("Key")?.to_owned(), value: tag.child_text("Value")?.to_owned() })
    });
    Ok(TagSet { tags: tags.collect() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn range_response_yields_full_object_metadata() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("content-length", "5"),
            ("content-range", "bytes 10-14/100"),
            ("etag", "\"9e107d9d372bb6826bd81d3542a419d6\""),
            ("last-modified", "Sun, 06 Nov 1994 08:49:37 GMT"),
            ("x-amz-meta-a", "1"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let (RemoteHead { head: found, .. }, bytes) = head(&headers).unwrap();
        assert_eq!((found.version.size, bytes, found.version.modified_ms), (100, 10..15, 784_111_777_000));
        assert_eq!(found.metadata().raw_entries(), [("x-amz-meta-a".to_owned(), "1".to_owned())]);
        assert!(md5(&headers, &found.version.etag).is_some() && md5(&headers, "9e10-2").is_none());
        headers.insert("x-amz-server-side-encryption", HeaderValue::from_static("aws:kms"));
        assert!(md5(&headers, &found.version.etag).is_none());
        headers.insert(CUSTOMER_ALGORITHM, HeaderValue::from_static("AES256"));
        assert!(head(&headers).is_err_and(|error| error.to_string().contains("SSE-C")));
        headers.remove(CUSTOMER_ALGORITHM);
        headers.remove("etag");
        assert!(head(&headers).is_err());
    }

    #[test]
    fn lists_keep_the_order_and_token_of_the_store() {
        let xml = "<ListBucketResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
            <Contents><Key>b+c%2B</Key><Size>3</Size><ETag>&quot;e&quot;</ETag><LastModified>2030-01-01T00:00:00Z</LastModified></Contents>\
            <CommonPrefixes><Prefix>a%2F</Prefix></CommonPrefixes><NextContinuationToken>t+</NextContinuationToken></ListBucketResult>";
        let Listing { entries, next } = list(xml.as_bytes()).unwrap();
        assert!(
            next.as_deref() == Some("t+") && matches!(&entries[1], Listed::Prefix(prefix) if prefix == "a/")
        );
        assert!(
            matches!(&entries[0], Listed::Entry(entry) if entry.key == "b c+" && entry.version.etag == "e")
        );
        let tagging = "<Tagging><TagSet><Tag><Key>a b</Key><Value>1</Value></Tag></TagSet></Tagging>";
        assert_eq!(tags(tagging.as_bytes()).unwrap().to_header().as_deref(), Some("a%20b=1"));
        assert_eq!(message(b"<Error><Code>C</Code><Message>m</Message></Error>"), "m (C)");
    }

    #[test]
    fn an_acl_keeps_its_groups_and_names_other_accounts() {
        let read = |grants: &[(&str, &str, &str)]| {
            let grants = grants.iter().map(|(field, to, allows)| {
                format!("<Grant><Grantee><{field}>{to}</{field}></Grantee><Permission>{allows}</Permission></Grant>")
            });
            let list = grants.collect::<Vec<_>>().concat();
            let xml = format!(
                "<AccessControlPolicy><Owner><ID>me</ID></Owner><AccessControlList>{list}</AccessControlList></AccessControlPolicy>"
            );
            let RemoteAcl { list, untranslated } = acl(xml.as_bytes()).unwrap();
            (list.to_string(), untranslated)
        };
        assert_eq!(read(&[("ID", "me", "FULL_CONTROL")]), ("private".into(), vec![]));
        assert_eq!(
            read(&[("ID", "", "FULL_CONTROL"), ("URI", ALL_USERS, "READ")]),
            ("public-read".into(), vec![])
        );
        assert_eq!(
            read(&[("ID", "other", "READ"), ("URI", AUTHENTICATED_USERS, "READ_ACP")]),
            ("grants:READ_ACP=*keys".into(), vec!["READ for other".into()])
        );
    }

    #[test]
    fn versions_come_in_the_order_of_the_store() {
        let text = b"<ListVersionsResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
            <DeleteMarker><Key>a%20b</Key><VersionId>3</VersionId><LastModified>2026-01-02T00:00:00.000Z</LastModified></DeleteMarker>\
            <Version><Key>a%20b</Key><VersionId>2</VersionId><Size>5</Size><ETag>&quot;e&quot;</ETag></Version>\
            <NextKeyMarker>a%20b</NextKeyMarker></ListVersionsResult>";
        let (versions, next_marker) = versions(text).unwrap();
        let seen: Vec<_> = versions
            .iter()
            .map(|v| (v.key.as_str(), v.id.as_deref().unwrap(), v.version.is_marker()))
            .collect();
        assert_eq!(seen, [("a b", "3", true), ("a b", "2", false)]);
        assert_eq!(next_marker, Some(VersionMarker { key: "a b".into(), version: None }));
        let suspended = b"<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";
        assert!(has_versioning(suspended).unwrap());
        assert!(!has_versioning(b"<VersioningConfiguration/>").unwrap());
        assert!(has_versioning(b"what?").is_err());
    }
}
