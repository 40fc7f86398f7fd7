//! Bucket and object tags, and S3's limits on them.

use super::{Refusal, Setting};
use crate::percent::{self, PercentError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The maximum number of tags of a bucket, and of an object.
const MAX_TAGS: usize = 50;
const MAX_OBJECT_TAGS: usize = 10;
/// Longest key and longest value, in characters.
const MAX_KEY: usize = 128;
const MAX_VALUE: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tagging {
    #[serde(rename = "TagSet")]
    pub set: TagSet,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TagSet {
    #[serde(rename = "Tag", default)]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Tag {
    pub key: String,
    pub value: String,
}

impl Setting for Tagging {
    const NUMBER: u16 = super::number::TAGGING;
    const NAME: &'static str = "tagging";
    const ELEMENT: &'static str = "Tagging";

    fn check(&self) -> Result<(), Refusal> {
        self.set.check(MAX_TAGS)
    }
}

impl TagSet {
    /// Parses the syntax of the `x-amz-tagging` header, `a=1&b=2`. The tags are not validated.
    pub fn from_header(text: &str) -> Result<Self, PercentError> {
        let tags = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok(Tag { key: percent::decode(key, true)?, value: percent::decode(value, true)? })
        });
        Ok(Self { tags: tags.collect::<Result<_, _>>()? })
    }

    /// The value of the `x-amz-tagging` header. `None` if there are no tags.
    pub fn to_header(&self) -> Option<String> {
        let pair =
            |tag: &Tag| format!("{}={}", percent::encode(&tag.key, true), percent::encode(&tag.value, true));
        let pairs: Vec<String> = self.tags.iter().map(pair).collect();
        (!pairs.is_empty()).then(|| pairs.join("&"))
    }

    pub fn check_for_object(&self) -> Result<(), Refusal> {
        self.check(MAX_OBJECT_TAGS)
    }

    /// Validates a set of at most `max_tags` tags.
    fn check(&self, max_tags: usize) -> Result<(), Refusal> {
        if self.tags.len() > max_tags {
            return Err(Refusal::Tag(format!(
                "too many tags: {}, and the limit is {max_tags}",
                self.tags.len()
            )));
        }
        let mut keys = BTreeSet::new();
        for Tag { key, value } in &self.tags {
            if key.is_empty() || key.chars().count() > MAX_KEY || !key.chars().all(is_allowed) {
                return Err(Refusal::Tag(format!("the TagKey `{}` is invalid", key.escape_debug())));
            }
            if value.chars().count() > MAX_VALUE || !value.chars().all(is_allowed) {
                return Err(Refusal::Tag(format!("the TagValue of `{key}` is invalid")));
            }
            if key.to_ascii_lowercase().starts_with("aws:") {
                return Err(Refusal::Tag(format!("the TagKey `{key}` is reserved: it begins with `aws:`")));
            }
            if !keys.insert(key) {
                return Err(Refusal::Tag(format!("there are several tags with the key `{key}`")));
            }
        }
        Ok(())
    }
}

/// Whether a tag may contain `c`: letters, numbers and spaces of any script, and some punctuation.
fn is_allowed(c: char) -> bool {
    c.is_alphanumeric() || (c.is_whitespace() && !c.is_control()) || "+-=._:/@".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(tags: &[(&str, &str)]) -> Result<(), Refusal> {
        let tag = |(key, value): &(&str, &str)| Tag { key: (*key).into(), value: (*value).into() };
        Tagging { set: TagSet { tags: tags.iter().map(tag).collect() } }.check()
    }

    #[test]
    fn tags_follow_the_rules_of_s3() {
        let (key, value) = ("k".repeat(MAX_KEY), "ü".repeat(MAX_VALUE));
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[("a b", ""), ("Größe", "+-=._:/@ 1"), (&key, &value)]), Ok(()));
        let (long_key, long_value) = (format!("{key}k"), format!("{value}v"));
        for tags in [
            &[("", "v")][..],
            &[("a", "1"), ("a", "2")],
            &[("aws:cloud", "v")],
            &[("a\n", "v")],
            &[("a", "<b>")],
            &[(&long_key, "v")],
            &[("a", &long_value)],
        ] {
            assert!(matches!(check(tags), Err(Refusal::Tag(_))), "{tags:?}");
        }
        let names: Vec<String> = (0..=MAX_TAGS).map(|n| n.to_string()).collect();
        let many: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "")).collect();
        assert_eq!(check(&many[1..]), Ok(()));
        assert!(check(&many).is_err());
    }
}
