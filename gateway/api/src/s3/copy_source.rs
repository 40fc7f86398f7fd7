//! Parses the `x-amz-copy-source` header.

use super::error::{S3Error, S3Result};
use hayloft_gateway_data::VersionName;
use hayloft_gateway_http::percent;

pub const COPY_SOURCE: &str = "x-amz-copy-source";

/// What `x-amz-copy-source` names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopySource {
    pub bucket: String,
    pub key: String,
    pub version: Option<VersionName>,
}

/// Parses `/bucket/key?versionId=ID`, percent-encoded, with or without the first slash.
pub fn parse_copy_source(text: &str) -> S3Result<CopySource> {
    let name = COPY_SOURCE;
    // A question mark in the key is encoded, so a literal one starts the query.
    let (path, version) = text.split_once("?versionId=").map_or((text, None), |(p, v)| (p, Some(v)));
    let invalid = |_| S3Error::argument(name, text, "Invalid version id specified");
    let version = version.map(|version| version.parse().map_err(invalid)).transpose()?;
    // S3 decodes `+` as a space here, as in a query.
    let path = percent::decode(path, true)
        .map_err(|e| S3Error::argument(name, text, format!("Invalid copy source encoding: {e}.")))?;
    let path = path.strip_prefix('/').unwrap_or(&path);
    match path.split_once('/') {
        Some((bucket, key)) if !bucket.is_empty() && !key.is_empty() => {
            Ok(CopySource { bucket: bucket.to_owned(), key: key.to_owned(), version })
        }
        _ => Err(S3Error::argument(
            name,
            text,
            "Copy Source must mention the source bucket and key: sourcebucket/sourcekey",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::error::Code;
    use proptest::prelude::*;

    #[test]
    fn copy_sources_are_decoded_once() {
        for (text, bucket, key) in [
            ("b/k", "b", "k"),
            ("/b/k/l", "b", "k/l"),
            ("b/a%20%2B%3Fx%252F", "b", "a +?x%2F"),
            ("b%2Fk", "b", "k"),
            ("b/a+b", "b", "a b"),
            ("b/k?versionId=null", "b", "k"),
            ("b//k", "b", "/k"),
        ] {
            let source = parse_copy_source(text).unwrap();
            assert_eq!((source.bucket.as_str(), source.key.as_str()), (bucket, key), "{text}");
        }
        for (text, code) in [
            ("", Code::InvalidArgument),
            ("b", Code::InvalidArgument),
            ("b/", Code::InvalidArgument),
            ("b/%zz", Code::InvalidArgument),
            ("b/k?versionId=3", Code::InvalidArgument),
        ] {
            assert_eq!(parse_copy_source(text).unwrap_err().code, code, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_copy_source_does_not_panic(text in any::<String>()) {
            let _ = parse_copy_source(&text);
        }
    }
}
