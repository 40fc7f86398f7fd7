//! Verifies AWS signature version 2 in a header, a presigned URL or a form. No I/O.
//!
//! The signature covers the method, the path, the sub-resources, `Content-Type`, `Content-MD5` and every `x-amz-*` header, but not
//! the body. A presigned URL may carry those headers as query parameters: see [`headers_of_url`].

use super::AuthError;
use super::canonical::Signable;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_gateway_http::date;
use hayloft_gateway_http::query::Query;
use http::header::DATE;
use http::{HeaderMap, HeaderName, HeaderValue};
use std::fmt::Write as _;

/// Sub-resources that every signer covers, besides `response-*`.
const ALWAYS_SIGNED_SUBRESOURCES: [&str; 29] = [
    "accelerate",
    "acl",
    "analytics",
    "cors",
    "delete",
    "encryption",
    "inventory",
    "legal-hold",
    "lifecycle",
    "location",
    "logging",
    "metrics",
    "notification",
    "object-lock",
    "partNumber",
    "policy",
    "replication",
    "requestPayment",
    "restore",
    "retention",
    "select",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];
/// Sub-resources that are newer than version 2, so that many signers leave them out. A presigned URL must still sign them:
/// its holder could otherwise turn it into another operation.
const NEWER_SUBRESOURCES: [&str; 4] =
    ["attributes", "ownershipControls", "policyStatus", "publicAccessBlock"];
/// The parameters of a signed URL.
pub const PARAMETERS: [&str; 3] = ["AWSAccessKeyId", "Expires", "Signature"];

/// A signature of version 2.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignatureFields {
    pub access_key: String,
    pub signature: String,
    /// The URL's expiry in seconds since the epoch. `None` for a header signature.
    pub expires: Option<u64>,
}

impl SignatureFields {
    /// Parses `AWS AKID:signature`.
    pub fn of_header(header: &str) -> Result<Self, AuthError> {
        let malformed =
            || AuthError::MalformedHeader("expecting \"AWS <YOUR-AKID>:<SIGNATURE>\".".to_owned());
        let rest = header.strip_prefix("AWS ").ok_or_else(malformed)?;
        let (access_key, signature) = rest.trim().rsplit_once(':').ok_or_else(malformed)?;
        Ok(Self { access_key: access_key.to_owned(), signature: signature.to_owned(), expires: None })
    }

    pub fn of_query(query: &Query) -> Result<Self, AuthError> {
        let missing =
            "Query-string authentication requires the Signature, Expires and AWSAccessKeyId parameters";
        let get = |name| query.get(name).ok_or_else(|| AuthError::MalformedQuery(missing.to_owned()));
        let expires = get("Expires")?.parse().map_err(|_| {
            AuthError::MalformedQuery("Invalid date (should be seconds since epoch)".to_owned())
        })?;
        let (access_key, signature) = (get("AWSAccessKeyId")?.to_owned(), get("Signature")?.to_owned());
        Ok(Self { access_key, signature, expires: Some(expires) })
    }

    /// Verifies the signature. `bucket` is the virtual-hosted bucket, if any.
    pub fn is_signed_by(&self, secret: &str, request: Signable<'_>, bucket: Option<&str>) -> bool {
        let verifies = |request, is_signed| {
            let text = string_to_sign(request, self.expires, bucket, is_signed);
            super::sigv4::equal(&sign(secret, &text), &self.signature)
        };
        let verifies_any = |request| {
            verifies(request, is_sub_resource)
                || (self.expires.is_none() && verifies(request, is_always_signed))
        };
        // botocore sends `/bucket` and signs `/bucket/`; both name the bucket.
        let name = request.raw_path.strip_prefix('/').filter(|name| !name.is_empty() && !name.contains('/'));
        let with_slash = name.filter(|_| bucket.is_none()).map(|name| format!("/{name}/"));
        verifies_any(request)
            || with_slash.as_deref().is_some_and(|raw_path| verifies_any(Signable { raw_path, ..request }))
    }
}

fn is_always_signed(parameter: &str) -> bool {
    ALWAYS_SIGNED_SUBRESOURCES.contains(&parameter) || parameter.starts_with("response-")
}

/// Whether a query parameter selects or changes the operation, so that a presigned URL must cover it.
pub fn is_sub_resource(parameter: &str) -> bool {
    is_always_signed(parameter) || NEWER_SUBRESOURCES.contains(&parameter)
}

/// Whether a query parameter of a presigned URL represents a header.
fn is_header(parameter: &str) -> bool {
    parameter.get(..6).is_some_and(|start| start.eq_ignore_ascii_case("x-amz-"))
        || ["content-type", "content-md5"].iter().any(|name| parameter.eq_ignore_ascii_case(name))
}

/// Removes the signature parameters and the header parameters from a presigned URL's query. Returns the header parameters that the
/// request does not also send as real headers, with names in lower case. [`headers_of_url`] adds exactly these to the signed
/// headers.
pub fn hoisted(query: &mut Query, headers: &HeaderMap) -> Vec<(String, String)> {
    query.take(|name| PARAMETERS.contains(&name));
    let parameters =
        query.take(is_header).into_iter().map(|(name, value)| (name.to_ascii_lowercase(), value));
    parameters.filter(|(name, _)| !headers.contains_key(name)).collect()
}

/// The headers that a presigned URL's signature must cover: the request's headers, plus headers passed as query parameters.
///
/// The string to sign has no escaping, so a value that could be read as two signed items is refused: the URL's holder could
/// otherwise drop one item by folding it into the other.
pub fn headers_of_url(query: &Query, sent: &HeaderMap) -> Result<HeaderMap, AuthError> {
    let invalid = |name: &str| {
        AuthError::MalformedQuery(format!("The query parameter `{name}` has an invalid name or value."))
    };
    let embeds_parameter = |value: &str| {
        let mut pieces = value.split('&').skip(1);
        pieces.any(|piece| is_sub_resource(piece.split_once('=').map_or(piece, |(name, _)| name)))
    };
    let is_ambiguous =
        |name: &str, value| is_sub_resource(name) && (name.contains(['&', '=']) || embeds_parameter(value));
    if let Some((name, _)) = query.iter().find(|(name, value)| is_ambiguous(name, value)) {
        return Err(invalid(name));
    }
    let mut headers = sent.clone();
    for (name, value) in hoisted(&mut query.clone(), sent) {
        let header = HeaderName::try_from(&name).map_err(|_| invalid(&name))?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid(&name))?;
        if !matches!(headers.try_insert(header, value), Ok(None)) {
            return Err(invalid(&name));
        }
    }
    Ok(headers)
}

/// When a request with the signature in its header was signed, in seconds since the epoch.
pub fn request_date(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get("x-amz-date").or_else(|| headers.get(DATE))?.to_str().ok()?.trim();
    // S3 does not compare the day of the week with the date.
    let without_weekday = || date::parse_http(text.split_once(", ")?.1);
    date::parse_amz(text).or_else(|| date::parse_http(text)).or_else(without_weekday)
}

/// The signature of a text, in base64.
pub fn sign(secret: &str, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    BASE64.encode(hmac::sign(&key, text.as_bytes()))
}

fn value(headers: &HeaderMap, name: &str) -> String {
    let values =
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()).trim().to_owned());
    values.collect::<Vec<_>>().join(",")
}

fn string_to_sign(
    request: Signable<'_>,
    expires: Option<u64>,
    bucket: Option<&str>,
    is_signed: fn(&str) -> bool,
) -> String {
    let headers = request.headers;
    let date = match expires {
        Some(at) => at.to_string(),
        None if headers.contains_key("x-amz-date") => String::new(),
        None => value(headers, "date"),
    };
    let (md5, content_type) = (value(headers, "content-md5"), value(headers, "content-type"));
    let mut text = format!("{}\n{md5}\n{content_type}\n{date}\n", request.method);
    let mut names: Vec<&str> =
        headers.keys().map(HeaderName::as_str).filter(|n| n.starts_with("x-amz-")).collect();
    names.sort_unstable();
    for name in names {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{name}:{}", value(headers, name));
    }
    if let Some(bucket) = bucket {
        text.push('/');
        text.push_str(bucket);
    }
    text.push_str(request.raw_path);
    let mut parameters: Vec<(&str, &str)> =
        request.query.iter().filter(|(name, _)| is_signed(name)).collect();
    parameters.sort_unstable();
    for (n, (name, value)) in parameters.into_iter().enumerate() {
        text.push(if n == 0 { '?' } else { '&' });
        text.push_str(name);
        if !value.is_empty() {
            text.push('=');
            text.push_str(value);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";

    fn is_signed_by(
        method: &str,
        path: &str,
        bucket: Option<&str>,
        headers: &[(&'static str, &'static str)],
        header: &str,
    ) -> bool {
        let headers =
            headers.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v))).collect();
        let query = Query::default();
        let request = Signable { method, raw_path: path, path, query: &query, headers: &headers, host: "" };
        SignatureFields::of_header(header).unwrap().is_signed_by(SECRET, request, bucket)
    }

    /// AWS, "Signing and authenticating REST requests".
    #[test]
    fn aws_example_signatures_verify() {
        let date = ("date", "Tue, 27 Mar 2007 19:36:42 +0000");
        let get = "AWS AKIAIOSFODNN7EXAMPLE:qgk2+6Sv9/oM7G3qLEjTH1a1l1g=";
        assert!(is_signed_by("GET", "/photos/puppy.jpg", Some("awsexamplebucket1"), &[date], get));
        assert!(is_signed_by("GET", "/awsexamplebucket1/photos/puppy.jpg", None, &[date], get));
        assert!(!is_signed_by("GET", "/awsexamplebucket1/photos/kitten.jpg", None, &[date], get));
        let put = [
            ("date", "Tue, 27 Mar 2007 21:06:08 +0000"),
            ("x-amz-acl", "public-read"),
            ("content-type", "application/x-download"),
            ("content-md5", "4gJE4saaMU4BqNR0kLY+lw=="),
            ("x-amz-meta-reviewedby", "joe@johnsmith.net,jane@johnsmith.net"),
            ("x-amz-meta-filechecksum", "0x02661779"),
            ("x-amz-meta-checksumalgorithm", "crc32"),
        ];
        let authorization = "AWS AKIAIOSFODNN7EXAMPLE:ilyl83RwaSoYIEdixDQcA4OnAnc=";
        assert!(is_signed_by("PUT", "/db-backup.dat.gz", Some("static.johnsmith.net"), &put, authorization));
    }

    #[test]
    fn parameters_that_choose_an_operation_are_signed() {
        let query = Query::parse("uploadId=a%2Fb&prefix=x&acl&response-expires=0").unwrap();
        let headers = HeaderMap::new();
        let request = Signable {
            method: "GET",
            raw_path: "/b/k",
            path: "/b/k",
            query: &query,
            headers: &headers,
            host: "",
        };
        let text = string_to_sign(request, Some(9), None, is_sub_resource);
        assert_eq!(text, "GET\n\n\n9\n/b/k?acl&response-expires=0&uploadId=a/b");
    }
}
