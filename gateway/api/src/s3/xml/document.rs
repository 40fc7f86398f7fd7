//! Maps XML documents to and from serde types: elements are fields, and repeated elements are lists.
//!
//! It builds on the tree of [`super::reader`], because quick-xml's deserializer trims text, treats attributes as fields, and requires the
//! items of a list to be adjacent.

use super::bodies::root;
use super::reader::Element;
use super::writer::XmlWriter;
use crate::s3::error::{S3Error, S3Result};
use hayloft_common::schema::setting::{Kind, Setting, TagSet};
use serde::de::value::{Error, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error as _, IntoDeserializer as _, MapAccess, SeqAccess,
    Visitor,
};
use serde::forward_to_deserialize_any;
use serde_json::Value;

/// Reads a bucket setting.
pub fn read_setting<S: Setting>(bytes: &[u8]) -> S3Result<S> {
    read_document(bytes, S::ELEMENT)
}

/// Converts the XML of any bucket setting to its stored encoding.
pub fn encode_setting(bytes: &[u8], kind: &Kind) -> S3Result<Vec<u8>> {
    let root = root(bytes, kind.element)?;
    let document = kind.encode(Siblings(vec![&root]));
    document.map_err(|error| S3Error::malformed_xml(error.to_string()))
}

/// Reads a document whose fields are named as its elements.
pub fn read_document<T: DeserializeOwned>(bytes: &[u8], element: &str) -> S3Result<T> {
    read(&root(bytes, element)?).map_err(S3Error::malformed_xml)
}

/// Parses the body of CreateBucket and returns its tags. Any location is accepted: a self-hosted store has no regions, and clients send their
/// configured one.
pub fn parse_create_bucket(bytes: &[u8]) -> S3Result<TagSet> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Configuration {
        #[serde(rename = "LocationConstraint")]
        _location: Option<String>,
        #[serde(default)]
        tags: TagSet,
    }

    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(TagSet::default());
    }
    let root = root(bytes, "CreateBucketConfiguration")?;
    if let Some(name) = root.unknown_child(&["LocationConstraint", "Tags"]) {
        return Err(S3Error::not_implemented(format_args!("{name} in CreateBucket")));
    }
    Ok(read::<Configuration>(&root).map_err(S3Error::malformed_xml)?.tags)
}

/// Writes a bucket setting.
pub fn write_setting<S: Setting>(setting: &S) -> Result<XmlWriter, serde_json::Error> {
    let mut xml = XmlWriter::with_root(S::ELEMENT);
    write_fields(&mut xml, &serde_json::to_value(setting)?);
    xml.close(S::ELEMENT);
    Ok(xml)
}

/// Deserializes the children of `root`.
fn read<T: DeserializeOwned>(root: &Element) -> Result<T, String> {
    T::deserialize(Siblings(vec![root])).map_err(|error| error.to_string())
}

/// Writes an element `name`, or one for each item of a list.
fn write(xml: &mut XmlWriter, name: &str, value: &Value) {
    match value {
        Value::Null => {}
        Value::Array(items) => items.iter().for_each(|item| write(xml, name, item)),
        Value::Object(_) => {
            xml.open(name);
            write_fields(xml, value);
            xml.close(name);
        }
        Value::String(text) => {
            xml.text(name, text);
        }
        Value::Bool(_) | Value::Number(_) => {
            xml.value(name, value);
        }
    }
}

/// Writes an object's fields inside of the element that is open.
fn write_fields(xml: &mut XmlWriter, object: &Value) {
    for (name, value) in object.as_object().into_iter().flatten() {
        write(xml, name, value);
    }
}

/// Elements of one parent that have the same name.
struct Siblings<'a>(Vec<&'a Element>);

impl<'a> Siblings<'a> {
    fn one(&self) -> Result<&'a Element, Error> {
        match self.0[..] {
            [element] => Ok(element),
            [first, ..] => Err(Error::custom(format_args!("there is more than one {}", first.name))),
            [] => Err(Error::custom("an element is missing")),
        }
    }

    fn text(&self) -> Result<&'a str, Error> {
        let element = self.one()?;
        match element.children.first() {
            None => Ok(&element.text),
            Some(child) => Err(Error::custom(format_args!("{} in {}", child.name, element.name))),
        }
    }
}

macro_rules! deserialize_from_str {
    ($($method:ident $visit:ident $type:ty, $what:literal;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let text = self.text()?.trim();
            let invalid = |_| Error::custom(format_args!("`{text}` is not a valid {}", $what));
            visitor.$visit(text.parse::<$type>().map_err(invalid)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Siblings<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items(self.0.into_iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let element = self.one()?;
        if !element.text.trim().is_empty() {
            return Err(Error::custom(format_args!("unexpected text in {}", element.name)));
        }
        visitor
            .visit_map(Fields { remaining: element.children.iter().collect(), value: Siblings(Vec::new()) })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let variant: StrDeserializer<'_, Error> = self.text()?.trim().into_deserializer();
        visitor.visit_enum(variant)
    }

    deserialize_from_str! {
        deserialize_bool visit_bool bool, "boolean";
        deserialize_u8 visit_u8 u8, "number";
        deserialize_u16 visit_u16 u16, "number";
        deserialize_u32 visit_u32 u32, "number";
        deserialize_u64 visit_u64 u64, "number";
        deserialize_i32 visit_i32 i32, "number";
        deserialize_i64 visit_i64 i64, "number";
    }

    forward_to_deserialize_any! {
        i8 i16 i128 u128 f32 f64 char str string bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

struct Items<'a>(std::vec::IntoIter<&'a Element>);

impl<'de> SeqAccess<'de> for Items<'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        self.0.next().map(|element| seed.deserialize(Siblings(vec![element]))).transpose()
    }
}

struct Fields<'a> {
    remaining: Vec<&'a Element>,
    /// The elements for the last key returned.
    value: Siblings<'a>,
}

impl<'de> MapAccess<'de> for Fields<'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        let Some(first) = self.remaining.first().copied() else { return Ok(None) };
        let (same, remaining) =
            std::mem::take(&mut self.remaining).into_iter().partition(|e| e.name == first.name);
        (self.value, self.remaining) = (Siblings(same), remaining);
        let name: StrDeserializer<'_, Error> = first.name.as_str().into_deserializer();
        seed.deserialize(name).map(Some)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(Siblings(std::mem::take(&mut self.value.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::xml::parse;
    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "PascalCase")]
    struct Rules {
        #[serde(default)]
        rule: Vec<Rule>,
        on: Option<bool>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "PascalCase")]
    struct Rule {
        name: String,
        #[serde(default)]
        days: Vec<u32>,
    }

    fn rules(xml: &str) -> Result<Rules, String> {
        read(&parse(xml.as_bytes()).unwrap())
    }

    #[test]
    fn lists_numbers_and_spaces_are_read_in_any_order_and_written_again() {
        let xml = "<r xmlns='x'><Rule><Days>1</Days><Name> a&#x1;&lt; </Name><Days> 2 </Days></Rule><On>true</On><Rule><Name/></Rule></r>";
        let read = rules(xml).unwrap();
        let rule = |name: &str, days: &[u32]| Rule { name: name.into(), days: days.into() };
        let expected = Rules { rule: vec![rule(" a\u{1}< ", &[1, 2]), rule("", &[])], on: Some(true) };
        assert_eq!(read, expected);
        let mut written = XmlWriter::with_root("r");
        write_fields(&mut written, &serde_json::to_value(&read).unwrap());
        written.close("r");
        assert_eq!(rules(&written.finish()), Ok(expected));
        assert_eq!(rules("<r/>"), Ok(Rules { rule: vec![], on: None }));
    }

    #[test]
    fn schema_errors_name_the_offending_element_or_value() {
        for (xml, text) in [
            ("<r><Colour/></r>", "Colour"),
            ("<r><On>true</On><On>false</On></r>", "more than one On"),
            ("<r><On>maybe</On></r>", "maybe"),
            ("<r><On><Off/></On></r>", "Off in On"),
            ("<r><Rule><Days>1</Days></Rule></r>", "Name"),
            ("<r><Rule><Name/><Days>-1</Days></Rule></r>", "-1"),
            ("<r>text</r>", "text in r"),
        ] {
            let error = rules(xml).unwrap_err();
            assert!(error.contains(text), "{xml}: {error}");
        }
    }
}
