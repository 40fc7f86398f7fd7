//! The headers that are stored with an object and returned with it, and helpers to read request headers.

use super::error::{Code, S3Error, S3Result};
use hayloft_common::limits::MAX_USER_METADATA;
use hayloft_common::schema::ObjectMetadata;
use hayloft_gateway_http::date;
use hayloft_gateway_http::query::Query;
use http::{HeaderMap, HeaderName, HeaderValue, header};

/// The content headers that are stored with an object and returned verbatim.
const CONTENT_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
/// The request header that names a canned ACL.
pub const ACL: &str = "x-amz-acl";
/// The request header that carries an object's tags.
pub const TAGS: &str = "x-amz-tagging";
/// The request and response headers of Object Lock.
pub const LOCK_MODE: &str = "x-amz-object-lock-mode";
pub const LOCK_UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub const LOCK_HOLD: &str = "x-amz-object-lock-legal-hold";
/// The object's website redirect.
pub const REDIRECT: &str = "x-amz-website-redirect-location";
/// Returned by HeadBucket, so that a migration can detect that its origin and destination are the same bucket.
pub const BUCKET_ID: &str = "x-hayloft-bucket-id";
/// The groups that an ACL can name.
pub const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
pub const AUTHENTICATED_USERS: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";
/// The content type of an object that was stored without one.
pub const DEFAULT_TYPE: &str = "binary/octet-stream";

/// The headers to store with an object.
pub fn to_store(headers: &HeaderMap) -> S3Result<ObjectMetadata> {
    to_store_within(headers, MAX_USER_METADATA)
}

/// As [`to_store`], with another limit for the user's metadata.
pub fn to_store_within(headers: &HeaderMap, max_metadata: usize) -> S3Result<ObjectMetadata> {
    let mut out = Vec::new();
    for name in CONTENT_HEADERS {
        if let Some(value) = joined(headers, name)? {
            let value = if name == "content-encoding" { without_aws_chunked(&value) } else { value };
            if !value.is_empty() {
                out.push((name.to_owned(), value));
            }
        }
    }
    if let Some(location) = redirect(headers)? {
        out.push((REDIRECT.to_owned(), location));
    }
    let mut metadata_bytes = 0;
    let mut names: Vec<&HeaderName> =
        headers.keys().filter(|n| n.as_str().starts_with("x-amz-meta-")).collect();
    names.sort_unstable_by_key(|n| n.as_str());
    for name in names {
        let value = joined(headers, name.as_str())?.unwrap_or_default();
        metadata_bytes += name.as_str().len() - "x-amz-meta-".len() + value.len();
        out.push((name.as_str().to_owned(), value));
    }
    if metadata_bytes > max_metadata {
        let text = "Your metadata headers exceed the maximum allowed metadata size";
        return Err(S3Error::new(Code::MetadataTooLarge, text)
            .with("Size", metadata_bytes.to_string())
            .with("MaxSizeAllowed", max_metadata.to_string()));
    }
    Ok(ObjectMetadata::from_headers(out))
}

/// The redirect that a request sets.
pub fn redirect(headers: &HeaderMap) -> S3Result<Option<String>> {
    let Some(location) = joined(headers, REDIRECT)? else { return Ok(None) };
    let valid =
        ["/", "http://", "https://"].iter().any(|p| location.starts_with(p)) && location.len() <= 2048;
    if valid {
        return Ok(Some(location));
    }
    let text = "The website redirect location must be non-empty, at most 2 KiB, and begin with '/', 'http://' or 'https://'.";
    Err(S3Error::new(Code::InvalidRedirectLocation, text))
}

/// All values of a header, comma-joined.
fn joined(headers: &HeaderMap, name: &str) -> S3Result<Option<String>> {
    if !has(headers, name) {
        return Ok(None);
    }
    let values = headers.get_all(name).iter().map(|value| std::str::from_utf8(value.as_bytes()));
    let values: Result<Vec<&str>, _> = values.collect();
    Ok(Some(values.map_err(|_| S3Error::argument(name, "", "The header is not UTF-8."))?.join(",")))
}

/// Removes `aws-chunked`, which only describes the transfer. Other encodings are kept.
fn without_aws_chunked(value: &str) -> String {
    if !value.to_ascii_lowercase().contains("aws-chunked") {
        return value.to_owned();
    }
    let encodings: Vec<&str> = value
        .split(',')
        .map(str::trim)
        .filter(|c| !c.eq_ignore_ascii_case("aws-chunked") && !c.is_empty())
        .collect();
    encodings.join(",")
}

/// Sets the stored headers on a response, then applies `response-*` overrides.
pub fn set_on_response(metadata: &ObjectMetadata, query: &Query, out: &mut HeaderMap) -> S3Result<()> {
    out.insert(header::CONTENT_TYPE, HeaderValue::from_static(DEFAULT_TYPE));
    for (name, value) in metadata.response_headers() {
        // Another release may have stored an invalid header. Skip it rather than fail the read.
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes()))
        {
            out.insert(name, value);
        }
    }
    for name in CONTENT_HEADERS {
        let requested = query.iter().find(|(parameter, _)| parameter.strip_prefix("response-") == Some(name));
        let Some((parameter, text)) = requested else { continue };
        let value = HeaderValue::from_bytes(text.as_bytes())
            .map_err(|_| S3Error::argument(parameter, text, "The value is not valid in an HTTP header."))?;
        out.insert(HeaderName::from_static(name), value);
    }
    Ok(())
}

/// Parses an HTTP date header into seconds since the epoch. An invalid one is ignored (RFC 9110).
pub fn date_of(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name).and_then(|v| v.to_str().ok()).and_then(date::parse_http)
}

/// Whether a header is present. This scans the names instead of using the map: a request has few headers and is checked for dozens
/// of absent ones, so a scan is much cheaper than parsing and hashing each name.
pub fn has(headers: &HeaderMap, name: &str) -> bool {
    headers.keys().any(|sent| sent.as_str().eq_ignore_ascii_case(name))
}

/// A header as text, if it is given once.
pub fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> S3Result<Option<&'a str>> {
    if !has(headers, name) {
        return Ok(None);
    }
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match std::str::from_utf8(value.as_bytes()) {
        Ok(text) if values.next().is_none() => Ok(Some(text.trim())),
        _ => Err(S3Error::argument(name, "", "The header is given more than once, or is not UTF-8.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn map(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_bytes(v.as_bytes()).unwrap()))
            .collect()
    }

    #[test]
    fn content_headers_and_metadata_round_trip() {
        let sent = map(&[
            ("content-type", "text/plain"),
            ("content-encoding", "aws-chunked, gzip"),
            ("expires", "whenever"),
            ("x-amz-website-redirect-location", "/other"),
            ("x-amz-meta-b", "ü"),
            ("x-amz-meta-a", ""),
            ("host", "example.org"),
        ]);
        let stored = to_store(&sent).unwrap();
        assert_eq!(
            stored.headers().collect::<Vec<_>>(),
            [
                ("content-encoding", "gzip"),
                ("content-type", "text/plain"),
                ("expires", "whenever"),
                ("x-amz-website-redirect-location", "/other"),
                ("x-amz-meta-a", ""),
                ("x-amz-meta-b", "ü"),
            ]
        );
        let mut out = HeaderMap::new();
        set_on_response(&stored, &Query::default(), &mut out).unwrap();
        assert_eq!(out["x-amz-meta-b"].as_bytes(), "ü".as_bytes());
        assert_eq!(out.len(), 6);
    }

    #[test]
    fn aws_chunked_alone_leaves_no_encoding() {
        let stored = to_store(&map(&[("content-encoding", "deflate, gzip")])).unwrap();
        assert_eq!(stored.header("content-encoding"), Some("deflate, gzip"));
        let stored = to_store(&map(&[("content-encoding", "aws-chunked")])).unwrap();
        assert_eq!(stored, ObjectMetadata::default());
    }

    #[test]
    fn response_parameters_override() {
        let query = Query::parse("response-content-type=a%2Fb&response-expires=never").unwrap();
        let mut out = HeaderMap::new();
        set_on_response(
            &ObjectMetadata::from_headers(vec![("content-type".into(), "x/y".into())]),
            &query,
            &mut out,
        )
        .unwrap();
        assert_eq!(
            (&out["content-type"], &out["expires"]),
            (&HeaderValue::from_static("a/b"), &HeaderValue::from_static("never"))
        );
        let query = Query::parse("response-content-type=a%0D%0Ax:%20y").unwrap();
        assert!(
            set_on_response(ObjectMetadata::EMPTY, &query, &mut out).is_err(),
            "no header can be smuggled in"
        );
    }

    #[test]
    fn oversized_metadata_and_invalid_redirects_are_rejected() {
        let long = "x".repeat(2048);
        assert!(to_store(&map(&[("x-amz-meta-a", &long[1..])])).is_ok());
        let error = to_store(&map(&[("x-amz-meta-a", &long)])).unwrap_err();
        assert_eq!(error.code, Code::MetadataTooLarge);
        for location in ["", "ftp://x", "other"] {
            let sent = map(&[("x-amz-website-redirect-location", location)]);
            assert_eq!(to_store(&sent).unwrap_err().code, Code::InvalidRedirectLocation);
        }
    }

    proptest! {
        #[test]
        fn invalid_stored_headers_do_not_fail_a_read(name in any::<String>(), value in any::<String>()) {
            let mut out = HeaderMap::new();
            let stored = serde_json::from_value(serde_json::json!([[name, value]])).unwrap();
            prop_assert!(set_on_response(&stored, &Query::default(), &mut out).is_ok());
        }
    }
}
