//! Conditions on writes and deletes: `If-Match` and `If-None-Match` with `*` or a list of ETags (RFC 9110 §13.1), and the size and
//! modification time of an object to be deleted.

use super::error::{S3Error, S3Result};
use super::headers::text_of;
use hayloft_gateway_data::{Compound, Etags, Precondition};
use hayloft_gateway_http::date;
use http::HeaderMap;

const SIZE: &str = "x-amz-if-match-size";
const MODIFIED: &str = "x-amz-if-match-last-modified-time";

/// The condition in the headers of a write.
pub fn of_write(headers: &HeaderMap) -> S3Result<Option<Precondition>> {
    Ok(etag_conditions(headers)?.simplified())
}

/// The condition in the headers of DeleteObject.
pub fn of_delete(headers: &HeaderMap) -> S3Result<Option<Precondition>> {
    let size = text_of(headers, SIZE)?.map(|text| parse_size(SIZE, text)).transpose()?;
    let modified_secs = text_of(headers, MODIFIED)?.map(|text| parse_time(MODIFIED, text)).transpose()?;
    Ok(Compound { size, modified_secs, ..etag_conditions(headers)? }.simplified())
}

/// The condition of a DeleteObjects entry, from its elements `ETag`, `Size` and `LastModifiedTime`.
pub fn of_entry(
    etag: Option<&str>,
    size: Option<&str>,
    modified: Option<&str>,
) -> S3Result<Option<Precondition>> {
    let compound = Compound {
        if_match: etag.map(|text| parse_etags("ETag", text, Comparison::Strong)).transpose()?,
        if_none_match: None,
        size: size.map(|text| parse_size("Size", text)).transpose()?,
        modified_secs: modified.map(|text| parse_time("LastModifiedTime", text)).transpose()?,
    };
    Ok(compound.simplified())
}

fn etag_conditions(headers: &HeaderMap) -> S3Result<Compound> {
    let if_match =
        text_of(headers, "if-match")?.map(|text| parse_etags("If-Match", text, Comparison::Strong));
    let if_none_match =
        text_of(headers, "if-none-match")?.map(|text| parse_etags("If-None-Match", text, Comparison::Weak));
    Ok(Compound {
        if_match: if_match.transpose()?,
        if_none_match: if_none_match.transpose()?,
        ..Compound::default()
    })
}

/// How ETags are compared (RFC 9110 §8.8.3.2).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// A weak tag (`W/"…"`) matches nothing.
    Strong,
    Weak,
}

/// Parses `*` or a list of ETags. Quotes may be missing, as S3 allows.
fn parse_etags(name: &str, text: &str, comparison: Comparison) -> S3Result<Etags> {
    if text == "*" {
        return Ok(Etags::Any);
    }
    let parse = |tag: &str| {
        let tag = tag.trim();
        let tag = tag.strip_prefix("W/").filter(|_| comparison == Comparison::Weak).unwrap_or(tag);
        match tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')).unwrap_or(tag) {
            "" | "*" => Err(S3Error::argument(name, text, "Expecting * or a list of non-empty ETags.")),
            bare => Ok(bare.to_owned()),
        }
    };
    text.split(',').map(parse).collect::<S3Result<_>>().map(Etags::OneOf)
}

fn parse_size(name: &str, text: &str) -> S3Result<u64> {
    text.parse().map_err(|_| S3Error::argument(name, text, "Expecting a size in bytes."))
}

/// Parses a time into seconds since the epoch. S3's model prescribes an HTTP date, but listings give ISO 8601 and some clients
/// send that back.
fn parse_time(name: &str, text: &str) -> S3Result<u64> {
    date::parse_http(text).ok_or_else(|| S3Error::argument(name, text, "Expecting an HTTP date."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::error::Code;
    use http::{HeaderName, HeaderValue};

    fn parse(pairs: &[(&'static str, &'static str)]) -> Result<Option<Precondition>, Code> {
        let header = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        of_write(&pairs.iter().map(header).collect()).map_err(|e| e.code)
    }

    #[test]
    fn conditions_on_writes_are_read_as_aws_documents_them() {
        let etag = |text: &str| Ok(Some(Precondition::Etag(text.into())));
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&[("if-none-match", "*")]), Ok(Some(Precondition::Absent)));
        assert_eq!(parse(&[("if-match", "*")]), Ok(Some(Precondition::Present)));
        assert_eq!(parse(&[("if-match", "\"abc-2\"")]), etag("abc-2"));
        assert_eq!(parse(&[("if-match", " abc ")]), etag("abc"));
        assert_eq!(parse(&[("if-match", "W/\"abc\"")]), etag("W/\"abc\""));
    }

    #[test]
    fn lists_and_combinations_are_compound() {
        let list = |etags: &[&str]| Some(Etags::OneOf(etags.iter().map(|etag| (*etag).to_owned()).collect()));
        let compound =
            Compound { if_match: list(&["a", "b"]), if_none_match: list(&["c"]), ..Compound::default() };
        let found = parse(&[("if-match", "\"a\", b"), ("if-none-match", "W/\"c\"")]);
        assert_eq!(found, Ok(Some(Precondition::Compound(Box::new(compound)))));
    }

    #[test]
    fn malformed_conditions_are_refused() {
        for pair in [("if-match", "\"\""), ("if-none-match", "*, \"abc\""), ("if-none-match", "a,")] {
            assert_eq!(parse(&[pair]), Err(Code::InvalidArgument), "{pair:?}");
        }
        assert!(of_entry(None, Some("-1"), None).is_err() && of_entry(None, None, Some("today")).is_err());
    }

    #[test]
    fn times_are_http_dates_or_iso_8601() {
        for text in ["Thu, 01 Jan 1970 00:01:00 GMT", "1970-01-01T00:01:00.999Z"] {
            assert_eq!(parse_time(MODIFIED, text).unwrap(), 60);
        }
    }
}
