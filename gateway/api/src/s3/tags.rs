//! Object tags in the `x-amz-tagging` request header.

use super::error::{S3Error, S3Result};
use super::headers::{TAGS, text_of};
use hayloft_common::schema::setting::TagSet;
use http::HeaderMap;

/// Parses the header, without validating the tags.
pub(super) fn read(text: &str) -> S3Result<TagSet> {
    TagSet::from_header(text).map_err(|_| S3Error::argument(TAGS, text, "The header is malformed."))
}

/// Validates an object's tags and formats them as the header. `None` if there are none.
pub(super) fn write(set: &TagSet) -> S3Result<Option<String>> {
    set.check_for_object()?;
    Ok(set.to_header())
}

/// The tags that a request's header gives to its object.
pub(super) fn of_request(headers: &HeaderMap) -> S3Result<TagSet> {
    text_of(headers, TAGS)?.map_or_else(|| Ok(TagSet::default()), read)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::setting::Tag;

    #[test]
    fn tags_are_written_as_they_were_read() {
        let text = "a=1&b%20c=%C3%BC%26%3D&d=";
        let set = read(text).unwrap();
        assert_eq!(set.tags[1], Tag { key: "b c".into(), value: "ü&=".into() });
        assert!(write(&set).is_err(), "an ampersand is not allowed in a tag");
        assert_eq!(write(&read("a=1&b+c=%2B").unwrap()).unwrap().as_deref(), Some("a=1&b%20c=%2B"));
        assert_eq!(write(&read("").unwrap()).unwrap(), None);
        let many: Vec<String> = (0..11).map(|n| format!("k{n}=v")).collect();
        assert!(write(&read(&many.join("&")).unwrap()).is_err());
    }
}
