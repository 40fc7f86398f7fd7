//! Tags of objects, in the form of the header `x-amz-tagging`. That is also how they are stored.

use super::error::{S3Error, S3Result};
use super::headers::{TAGS, text_of};
use super::xml;
use crate::http::percent;
use crate::http::query::Query;
use hayloft_common::schema::setting::{Tag, TagSet};
use http::HeaderMap;

/// Tags as a header has them.
pub(super) fn read(text: &str) -> S3Result<TagSet> {
    let query = Query::parse(text).map_err(|_| S3Error::argument(TAGS, text, "The header is malformed."))?;
    let tag = |(key, value): (&str, &str)| Tag { key: key.to_owned(), value: value.to_owned() };
    Ok(TagSet { tags: query.iter().map(tag).collect() })
}

/// Tags as a header has them, once they are checked. `None`: there are none.
pub(super) fn write(set: &TagSet) -> S3Result<Option<String>> {
    set.check_for_object().map_err(S3Error::from)?;
    let pair =
        |tag: &Tag| format!("{}={}", percent::encode(&tag.key, true), percent::encode(&tag.value, true));
    let pairs: Vec<String> = set.tags.iter().map(pair).collect();
    Ok((!pairs.is_empty()).then(|| pairs.join("&")))
}

/// The tags of an object with these headers.
pub(crate) fn tags_of(headers: &[(String, String)]) -> Vec<Tag> {
    crate::authorize::tags_of(headers).into_iter().map(|(key, value)| Tag { key, value }).collect()
}

/// The tags that a request's header gives to its object.
pub(super) fn of_request(headers: &HeaderMap) -> S3Result<TagSet> {
    text_of(headers, TAGS)?.map_or_else(|| Ok(TagSet::default()), read)
}

/// The tags in the body of CreateBucket. A body that can't be parsed has none: the operation refuses it.
pub(super) fn of_new_bucket(body: &[u8]) -> TagSet {
    let root = xml::parse(body).ok();
    let lists = root.iter().flat_map(|root| &root.children).filter(|child| child.name == "Tags");
    let tag = |tag: &xml::Element| {
        let text = |name| tag.child_text(name).unwrap_or_default().to_owned();
        Tag { key: text("Key"), value: text("Value") }
    };
    TagSet { tags: lists.flat_map(|list| &list.children).map(tag).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_written_as_they_were_read() {
        let text = "a=1&b%20c=%C3%BC%26%3D&d=";
        let set = read(text).unwrap();
        assert_eq!(set.tags[1], Tag { key: "b c".into(), value: "ü&=".into() });
        assert!(write(&set).is_err(), "an ampersand is no letter of a tag");
        assert_eq!(write(&read("a=1&b+c=%2B").unwrap()).unwrap().as_deref(), Some("a=1&b%20c=%2B"));
        assert_eq!(write(&read("").unwrap()).unwrap(), None);
        let many: Vec<String> = (0..11).map(|n| format!("k{n}=v")).collect();
        assert!(write(&read(&many.join("&")).unwrap()).is_err());
    }
}
