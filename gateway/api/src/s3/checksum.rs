//! S3's additional checksums (`x-amz-checksum-*`): their names and encodings, and which one a request asks for.

use super::error::{Code, S3Error, S3Result};
use crate::auth::payload::TrailerSink;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::schema::ChecksumKind;
use hayloft_gateway_data::{
    Checksum, ChecksumAlgorithm, ChecksumRequest, Expected, ExpectedChecksum, combines,
};
use http::HeaderMap;
use std::sync::{Arc, OnceLock};

/// The name of the header for this algorithm's checksum.
pub fn header(algorithm: ChecksumAlgorithm) -> &'static str {
    match algorithm {
        ChecksumAlgorithm::Crc32 => "x-amz-checksum-crc32",
        ChecksumAlgorithm::Crc32c => "x-amz-checksum-crc32c",
        ChecksumAlgorithm::Crc64Nvme => "x-amz-checksum-crc64nvme",
        ChecksumAlgorithm::Sha1 => "x-amz-checksum-sha1",
        ChecksumAlgorithm::Sha256 => "x-amz-checksum-sha256",
        ChecksumAlgorithm::Sha512 => "x-amz-checksum-sha512",
        ChecksumAlgorithm::Md5 => "x-amz-checksum-md5",
        ChecksumAlgorithm::XxHash64 => "x-amz-checksum-xxhash64",
        ChecksumAlgorithm::XxHash3 => "x-amz-checksum-xxhash3",
        ChecksumAlgorithm::XxHash128 => "x-amz-checksum-xxhash128",
    }
}

fn by_header(name: &str) -> Option<ChecksumAlgorithm> {
    ChecksumAlgorithm::ALL.into_iter().find(|algorithm| header(*algorithm) == name)
}

/// The name of the XML element for this algorithm's checksum.
pub fn element(algorithm: ChecksumAlgorithm) -> &'static str {
    match algorithm {
        ChecksumAlgorithm::Crc32 => "ChecksumCRC32",
        ChecksumAlgorithm::Crc32c => "ChecksumCRC32C",
        ChecksumAlgorithm::Crc64Nvme => "ChecksumCRC64NVME",
        ChecksumAlgorithm::Sha1 => "ChecksumSHA1",
        ChecksumAlgorithm::Sha256 => "ChecksumSHA256",
        ChecksumAlgorithm::Sha512 => "ChecksumSHA512",
        ChecksumAlgorithm::Md5 => "ChecksumMD5",
        ChecksumAlgorithm::XxHash64 => "ChecksumXXHASH64",
        ChecksumAlgorithm::XxHash3 => "ChecksumXXHASH3",
        ChecksumAlgorithm::XxHash128 => "ChecksumXXHASH128",
    }
}

/// The algorithm that a request names.
pub fn parse_algorithm(text: &str) -> S3Result<ChecksumAlgorithm> {
    ChecksumAlgorithm::by_name(text)
        .ok_or_else(|| S3Error::not_implemented(format_args!("the checksum algorithm `{text}`")))
}

/// `FULL_OBJECT` or `COMPOSITE`.
pub fn kind_name(kind: ChecksumKind) -> &'static str {
    match kind {
        ChecksumKind::FullObject => "FULL_OBJECT",
        ChecksumKind::Composite => "COMPOSITE",
    }
}

/// Parses `x-amz-checksum-type` case-insensitively, because some SDKs write it in lower case.
pub fn kind_header(headers: &HeaderMap) -> S3Result<Option<ChecksumKind>> {
    let Some(value) = headers.get("x-amz-checksum-type") else { return Ok(None) };
    let text = value.to_str().unwrap_or_default();
    let kinds = [ChecksumKind::FullObject, ChecksumKind::Composite];
    kinds
        .into_iter()
        .find(|kind| kind_name(*kind).eq_ignore_ascii_case(text))
        .map(Some)
        .ok_or_else(|| S3Error::argument("x-amz-checksum-type", text, "Expecting FULL_OBJECT or COMPOSITE."))
}

/// Decodes a digest of the right length.
pub fn decode(algorithm: ChecksumAlgorithm, text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text).ok().filter(|digest| digest.len() == algorithm.digest_len())
}

/// A digest in base64.
pub fn encode(digest: &[u8]) -> String {
    BASE64.encode(digest)
}

/// Formats a checksum as base64, with the suffix `-N` if it is a composite of N parts.
pub fn display(checksum: &Checksum, parts: usize) -> String {
    let text = encode(&checksum.value);
    match checksum.kind {
        ChecksumKind::FullObject => text,
        ChecksumKind::Composite => format!("{text}-{parts}"),
    }
}

/// The checksum declared for a request body.
#[derive(Debug, Clone, Default)]
pub struct BodyChecksum {
    pub request: Option<ChecksumRequest>,
    /// Set if the checksum comes as a trailer.
    pub trailer: Option<TrailerSink>,
}

/// Reads `x-amz-checksum-*`, `x-amz-trailer` and `x-amz-sdk-checksum-algorithm` of a request with a body.
/// `trailers` is true if the body's encoding supports trailers.
pub fn of_body(headers: &HeaderMap, trailers: bool) -> S3Result<BodyChecksum> {
    let sdk_choice = sdk_algorithm(headers)?;
    let in_header = header_value(headers)?;
    let in_trailer = declared_trailer(headers, trailers)?;
    let found = match (in_header, in_trailer) {
        (Some(_), Some(_)) => {
            return Err(S3Error::invalid_request(
                "Expecting a single x-amz-checksum- header or trailer, not both.",
            ));
        }
        (Some((algorithm, text)), None) => {
            let digest = decode(algorithm, &text).ok_or_else(|| bad_value(algorithm))?;
            let request = ChecksumRequest { algorithm, expected: Expected::Value(digest) };
            BodyChecksum { request: Some(request), trailer: None }
        }
        (None, Some(algorithm)) => {
            let slot = Arc::new(OnceLock::new());
            let sink = TrailerSink {
                name: header(algorithm),
                digest_len: algorithm.digest_len(),
                slot: Arc::clone(&slot),
            };
            let request = ChecksumRequest { algorithm, expected: Expected::Trailer(slot) };
            BodyChecksum { request: Some(request), trailer: Some(sink) }
        }
        (None, None) => BodyChecksum::default(),
    };
    let actual = found.request.as_ref().map(|r| r.algorithm);
    match sdk_choice {
        Some(_) if actual.is_none() => Err(S3Error::invalid_request(
            "x-amz-sdk-checksum-algorithm specified, but no corresponding x-amz-checksum-* or x-amz-trailer headers were found.",
        )),
        Some(sdk_choice) if Some(sdk_choice) != actual => Err(S3Error::invalid_request(
            "Value for x-amz-sdk-checksum-algorithm header is invalid: the checksum sent is of another algorithm.",
        )),
        _ => Ok(found),
    }
}

fn sdk_algorithm(headers: &HeaderMap) -> S3Result<Option<ChecksumAlgorithm>> {
    let Some(value) = headers.get("x-amz-sdk-checksum-algorithm") else { return Ok(None) };
    parse_algorithm(value.to_str().unwrap_or_default()).map(Some)
}

/// A malformed digest cannot match the data, so it gets the error code of a mismatch.
fn bad_value(algorithm: ChecksumAlgorithm) -> S3Error {
    S3Error::new(Code::BadDigest, format!("Value for {} header is invalid.", header(algorithm)))
}

/// The checksum of the whole object in the headers of CompleteMultipartUpload.
pub fn of_complete(headers: &HeaderMap) -> S3Result<Option<ExpectedChecksum>> {
    let Some((algorithm, text)) = header_value(headers)? else { return Ok(None) };
    let (digest, parts) = match text.split_once('-') {
        Some((digest, count)) => (digest, Some(count.parse().map_err(|_| bad_value(algorithm))?)),
        None => (text.as_str(), None),
    };
    let value = decode(algorithm, digest).ok_or_else(|| bad_value(algorithm))?;
    Ok(Some(ExpectedChecksum { algorithm, value, parts }))
}

/// The one `x-amz-checksum-<algorithm>` header and its text.
pub fn header_value(headers: &HeaderMap) -> S3Result<Option<(ChecksumAlgorithm, String)>> {
    let mut found = None;
    // One pass over the few headers of a request costs less than a lookup for each algorithm.
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-checksum-")) {
        let Some(algorithm) = by_header(name.as_str()) else { continue };
        let text = value.to_str().map_err(|_| bad_value(algorithm))?;
        if found.replace((algorithm, text.trim().to_owned())).is_some() {
            return Err(S3Error::invalid_request(
                "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed.",
            ));
        }
    }
    Ok(found)
}

fn declared_trailer(headers: &HeaderMap, trailers: bool) -> S3Result<Option<ChecksumAlgorithm>> {
    let mut values = headers.get_all("x-amz-trailer").iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or_default().trim().to_ascii_lowercase();
    if !trailers {
        return Err(S3Error::argument(
            "x-amz-trailer",
            &text,
            "x-amz-trailer requires an x-amz-content-sha256 of the form STREAMING-*-TRAILER.",
        ));
    }
    let algorithm = by_header(&text);
    if values.next().is_some() || algorithm.is_none() {
        return Err(S3Error::invalid_request(
            "The value specified in the x-amz-trailer header is not supported: expecting one x-amz-checksum-* name.",
        ));
    }
    Ok(algorithm)
}

/// `x-amz-checksum-algorithm` and `x-amz-checksum-type` of a multipart upload.
pub fn of_upload(headers: &HeaderMap) -> S3Result<Option<(ChecksumAlgorithm, ChecksumKind)>> {
    let kind = kind_header(headers)?;
    let algorithm = headers.get("x-amz-checksum-algorithm").map(|v| v.to_str().unwrap_or_default());
    let Some(algorithm) = algorithm else {
        return match kind {
            None => Ok(None),
            Some(_) => Err(S3Error::invalid_request(
                "The x-amz-checksum-type header can only be used with the x-amz-checksum-algorithm header.",
            )),
        };
    };
    let algorithm = parse_algorithm(algorithm)?;
    let kind = match (kind, algorithm) {
        (Some(ChecksumKind::FullObject), _) if !combines(algorithm) => None,
        (Some(ChecksumKind::Composite), ChecksumAlgorithm::Crc64Nvme) => None,
        (Some(kind), _) => Some(kind),
        (None, ChecksumAlgorithm::Crc64Nvme) => Some(ChecksumKind::FullObject),
        (None, _) => Some(ChecksumKind::Composite),
    };
    let kind = kind.ok_or_else(|| {
        S3Error::invalid_request(format!(
            "The checksum type can't be used with the {} algorithm.",
            algorithm.name()
        ))
    })?;
    Ok(Some((algorithm, kind)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_gateway_data::digest;
    use http::{HeaderName, HeaderValue};

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v))).collect()
    }

    #[test]
    fn digests_match_test_vectors() {
        let known = [
            (ChecksumAlgorithm::Crc32, "y/Q5Jg=="),
            (ChecksumAlgorithm::Crc32c, "4waSgw=="),
            (ChecksumAlgorithm::Crc64Nvme, "rosUhgp5mIg="),
            (ChecksumAlgorithm::Sha1, "98O8HYCOBHMq32eZZczDTKeuNEE="),
            (ChecksumAlgorithm::Sha256, "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
        ];
        for (algorithm, text) in known {
            let bytes = digest(algorithm, b"123456789");
            assert_eq!(bytes.len(), algorithm.digest_len());
            assert_eq!(decode(algorithm, &encode(&bytes)), Some(bytes.clone()));
            assert_eq!(encode(&bytes), text, "{algorithm:?}");
        }
    }

    #[test]
    fn a_checksum_comes_in_a_header_or_as_a_trailer() {
        let found = of_body(&headers(&[("x-amz-checksum-crc32", "y/Q5Jg==")]), false).unwrap();
        assert!(matches!(found.request.unwrap().expected, Expected::Value(v) if v.len() == 4));
        let with_trailer =
            headers(&[("x-amz-trailer", "x-amz-checksum-sha1"), ("x-amz-sdk-checksum-algorithm", "SHA1")]);
        let found = of_body(&with_trailer, true).unwrap();
        assert_eq!(found.trailer.unwrap().name, "x-amz-checksum-sha1");
        assert!(of_body(&headers(&[]), false).unwrap().request.is_none());
    }

    #[test]
    fn contradictions_are_refused() {
        let cases: [&[(&str, &str)]; 7] = [
            &[("x-amz-checksum-crc32", "y/Q5Jg=="), ("x-amz-checksum-sha1", "98O8HYCOBHMq32eZZczDTKeuNEE=")],
            &[("x-amz-checksum-crc32", "y/Q5Jg")],
            &[("x-amz-checksum-crc32", "98O8HYCOBHMq32eZZczDTKeuNEE=")],
            &[("x-amz-sdk-checksum-algorithm", "CRC32")],
            &[("x-amz-sdk-checksum-algorithm", "SHA1"), ("x-amz-checksum-crc32", "y/Q5Jg==")],
            &[("x-amz-trailer", "x-amz-meta-a")],
            &[("x-amz-trailer", "x-amz-checksum-crc32"), ("x-amz-checksum-crc32", "y/Q5Jg==")],
        ];
        for case in cases {
            assert!(of_body(&headers(case), true).is_err(), "{case:?}");
        }
        assert!(of_body(&headers(&[("x-amz-trailer", "x-amz-checksum-crc32")]), false).is_err());
        let unknown = of_body(&headers(&[("x-amz-sdk-checksum-algorithm", "MD4")]), false).unwrap_err();
        assert_eq!(unknown.code, Code::NotImplemented);
    }

    #[test]
    fn uploads_get_the_default_type_of_their_algorithm() {
        let parse = |pairs: &[(&'static str, &'static str)]| of_upload(&headers(pairs));
        assert_eq!(parse(&[]).unwrap(), None);
        assert_eq!(
            parse(&[("x-amz-checksum-algorithm", "crc32")]).unwrap(),
            Some((ChecksumAlgorithm::Crc32, ChecksumKind::Composite))
        );
        assert_eq!(
            parse(&[("x-amz-checksum-algorithm", "CRC64NVME")]).unwrap(),
            Some((ChecksumAlgorithm::Crc64Nvme, ChecksumKind::FullObject))
        );
        assert_eq!(
            parse(&[("x-amz-checksum-algorithm", "CRC32"), ("x-amz-checksum-type", "full_object")]).unwrap(),
            Some((ChecksumAlgorithm::Crc32, ChecksumKind::FullObject))
        );
        for (algorithm, kind) in [("SHA1", "FULL_OBJECT"), ("CRC64NVME", "COMPOSITE"), ("CRC32", "X")] {
            assert!(
                parse(&[("x-amz-checksum-algorithm", algorithm), ("x-amz-checksum-type", kind)]).is_err()
            );
        }
        assert!(parse(&[("x-amz-checksum-type", "COMPOSITE")]).is_err());
    }
}
