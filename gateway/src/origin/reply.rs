//! What other stores answer, in our own terms. Pure.

use crate::domain::{DomainError, Earlier, Listed, Listing, ObjectEntry, ObjectHead, VersionMarker};
use crate::http::{date, percent};
use crate::s3::headers::to_store;
use crate::s3::xml::{Element, parse};
use hayloft_common::date::read_iso;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{Lock, ObjectData, ObjectDetail, ObjectVersion, Retention, RetentionMode};
use hayloft_common::stamp::Stamp;
use http::{HeaderMap, header};
use std::ops::Range;

pub(super) fn failed(reason: impl ToString) -> DomainError {
    DomainError::Origin { reason: reason.to_string() }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

fn etag_of(text: &str) -> String {
    text.trim_start_matches("W/").trim_matches('"').to_owned()
}

fn version(modified_ms: u64, size: u64, etag: String) -> ObjectVersion {
    ObjectVersion { id: VersionId::default(), modified_ms, size, etag, checksum: None, detail: None }
}

/// An object, and which of its bytes come.
pub(super) fn head(headers: &HeaderMap) -> Result<(ObjectHead, Range<u64>), DomainError> {
    let length: Option<u64> = text(headers, "content-length").and_then(|text| text.parse().ok());
    let range = text(headers, "content-range").and_then(|text| {
        let (range, size) = text.strip_prefix("bytes ")?.split_once('/')?;
        let (first, last) = range.split_once('-')?;
        Some((first.parse::<u64>().ok()?..last.parse::<u64>().ok()? + 1, size.parse::<u64>().ok()?))
    });
    let (bytes, size) = match (range, length) {
        (Some(range), _) => range,
        (None, Some(size)) => (0..size, size),
        (None, None) => return Err(failed("it does not say how large an object is")),
    };
    let etag = text(headers, "etag").map(etag_of).filter(|etag| !etag.is_empty());
    let etag = etag.ok_or_else(|| failed("it gives no ETag"))?;
    let modified = text(headers, header::LAST_MODIFIED.as_str()).and_then(date::parse_http);
    let mut stored = to_store(headers).map_err(|e| failed(e.message))?;
    lock(headers)?.set(&mut stored);
    let data = ObjectData::Inline(Vec::new());
    let detail = ObjectDetail { headers: stored, checksum: None, parts: Vec::new(), data };
    let version = ObjectVersion {
        detail: Some(Box::new(detail)),
        ..version(modified.unwrap_or_default() * 1000, size, etag)
    };
    Ok((ObjectHead { version, stamp: Stamp::ZERO, part: None }, bytes))
}

/// An object's retention and legal hold. A lock that cannot be parsed is an error: a guess would drop it or keep the object forever.
fn lock(headers: &HeaderMap) -> Result<Lock, DomainError> {
    let value = |name| text(headers, name).filter(|value| !value.is_empty());
    let invalid = || failed("the object's x-amz-object-lock headers are invalid");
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

/// The MD5 of an object, where its `ETag` is that: not of parts, nor of what is encrypted with a key.
pub(super) fn md5(headers: &HeaderMap, etag: &str) -> Option<[u8; 16]> {
    let is_encrypted = text(headers, "x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256")
        || headers.contains_key("x-amz-server-side-encryption-customer-algorithm");
    let mut md5 = [0; 16];
    let is_md5 = !is_encrypted && hex::decode_to_slice(etag, &mut md5).is_ok();
    is_md5.then_some(md5)
}

/// Parses a document with the root element `name`. Stores may send an error document with status 200.
fn document(xml: &[u8], name: &str) -> Result<Element, DomainError> {
    let root = parse(xml).map_err(|e| failed(format!("its XML is not understood: {e}")))?;
    if root.name != name {
        return Err(failed(format!("expected {name}, but received {}: {}", root.name, message(xml))));
    }
    Ok(root)
}

/// The code of an S3 error document.
pub(super) fn error_code(xml: &[u8]) -> Option<String> {
    let root = parse(xml).ok().filter(|root| root.name == "Error")?;
    Some(root.child_text("Code").unwrap_or_default().trim().to_owned())
}

/// What an error says.
pub(super) fn message(xml: &[u8]) -> String {
    let said = parse(xml).ok().and_then(|root| {
        Some(format!("{} ({})", root.child_text("Message")?, root.child_text("Code").unwrap_or("?")))
    });
    said.unwrap_or_else(|| String::from_utf8_lossy(xml).chars().take(200).collect())
}

/// A text in an element of a list.
fn name_in(root: &Element, element: &Element, field: &str) -> Result<String, DomainError> {
    let name = element.child_text(field).ok_or_else(|| failed(format!("its list lacks a {field}")))?;
    let is_encoded = root.child_text("EncodingType") == Some("url");
    if is_encoded { percent::decode(name, true).map_err(failed) } else { Ok(name.to_owned()) }
}

/// What a list says of an object or of a version.
fn listed(element: &Element) -> Result<ObjectVersion, DomainError> {
    let size = element.child_text("Size").and_then(|size| size.trim().parse().ok());
    let size = size.ok_or_else(|| failed("its list lacks a Size"))?;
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
        _ => Err(failed("its listing lacks a valid IsTruncated")),
    }
}

/// Whether a bucket keeps versions, or did.
pub(super) fn keeps_versions(xml: &[u8]) -> Result<bool, DomainError> {
    match document(xml, "VersioningConfiguration")?.child_text("Status").map(str::trim) {
        Some("Enabled" | "Suspended") => Ok(true),
        None | Some("" | "Disabled" | "Off") => Ok(false),
        Some(other) => Err(failed(format!("its versioning status `{other}` is unknown"))),
    }
}

/// A page of versions and delete markers, as the store orders them, and where the listing continues.
pub(super) fn versions(xml: &[u8]) -> Result<(Vec<Earlier>, Option<VersionMarker>), DomainError> {
    let root = document(xml, "ListVersionsResult")?;
    let mut versions = Vec::new();
    for element in &root.children {
        let version = match element.name.as_str() {
            "Version" => Some(listed(element)?)
                .filter(|version| !version.is_marker())
                .ok_or_else(|| failed("its listing has a version without an ETag"))?,
            "DeleteMarker" => version(modified(element), 0, String::new()),
            _ => continue,
        };
        let name = element.child_text("VersionId").unwrap_or("null").to_owned();
        let is_latest = element.child_text("IsLatest").map(str::trim) == Some("true");
        versions.push(Earlier { key: name_in(&root, element, "Key")?, name, is_latest, version });
    }
    if !is_truncated(&root)? {
        return Ok((versions, None));
    }
    let version = root.child_text("NextVersionIdMarker").filter(|id| !id.is_empty()).map(str::to_owned);
    Ok((versions, Some(VersionMarker { key: name_in(&root, &root, "NextKeyMarker")?, version })))
}

/// A page of objects and rolled-up prefixes, as the store orders them.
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
    let token = token.ok_or_else(|| failed("its listing is truncated but lacks a NextContinuationToken"))?;
    Ok(Listing { entries, next: Some(token.to_owned()) })
}

pub(super) fn name_of(entry: &Listed<ObjectEntry>) -> &str {
    match entry {
        Listed::Entry(entry) => &entry.key,
        Listed::Prefix(prefix) => prefix,
    }
}

/// Tags, as they stand in a header.
pub(super) fn tags(xml: &[u8]) -> Result<Option<String>, DomainError> {
    let root = document(xml, "Tagging")?;
    let tags = root.children.iter().filter(|element| element.name == "TagSet").flat_map(|set| &set.children);
    let pairs = tags.filter_map(|tag| {
        let (key, value) = (tag.child_text("Key")?, tag.child_text("Value")?);
        Some(format!("{}={}", percent::encode(key, true), percent::encode(value, true)))
    });
    let text = pairs.collect::<Vec<_>>().join("&");
    Ok((!text.is_empty()).then_some(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn an_answer_tells_of_the_whole_object() {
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
        let (found, bytes) = head(&headers).unwrap();
        assert_eq!((found.version.size, bytes, found.version.modified_ms), (100, 10..15, 784_111_777_000));
        assert_eq!(found.headers(), [("x-amz-meta-a".to_owned(), "1".to_owned())]);
        assert!(md5(&headers, &found.version.etag).is_some() && md5(&headers, "9e10-2").is_none());
        headers.insert("x-amz-server-side-encryption", HeaderValue::from_static("aws:kms"));
        assert!(md5(&headers, &found.version.etag).is_none());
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
        assert_eq!(tags(tagging.as_bytes()).unwrap().as_deref(), Some("a%20b=1"));
        assert!(message(b"<Error><Code>C</Code><Message>m</Message></Error>") == "m (C)");
    }

    #[test]
    fn versions_come_in_the_order_of_the_store() {
        let text = b"<ListVersionsResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
            <DeleteMarker><Key>a%20b</Key><VersionId>3</VersionId><LastModified>2026-01-02T00:00:00.000Z</LastModified></DeleteMarker>\
            <Version><Key>a%20b</Key><VersionId>2</VersionId><Size>5</Size><ETag>&quot;e&quot;</ETag></Version>\
            <NextKeyMarker>a%20b</NextKeyMarker></ListVersionsResult>";
        let (versions, more) = versions(text).unwrap();
        let seen: Vec<_> =
            versions.iter().map(|v| (v.key.as_str(), v.name.as_str(), v.version.is_marker())).collect();
        assert_eq!(seen, [("a b", "3", true), ("a b", "2", false)]);
        assert_eq!(more, Some(VersionMarker { key: "a b".into(), version: None }));
        let suspended = b"<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>";
        assert!(keeps_versions(suspended).unwrap());
        assert!(!keeps_versions(b"<VersioningConfiguration/>").unwrap());
        assert!(keeps_versions(b"what?").is_err());
    }
}
