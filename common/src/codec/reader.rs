//! Reads msgpack in the format that `rmp-serde` writes: structs as arrays of their fields, variants by their names.
//!
//! `rmp-serde` parses every byte; this module only traverses arrays, maps and variants. On its own, `rmp-serde` cannot skip fields that a later
//! release appended. It also instantiates a decoder for every msgpack type for each Rust type, which would make up half of a storage node's code.

use rmp_serde::decode::{Error, ReadRefReader};
use serde::de::value::BorrowedStrDeserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error as _, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use std::fmt;

/// The nesting limit. It is far above the depth of any of our types, and low enough to prevent a stack overflow.
pub(super) const MAX_DEPTH: u8 = 100;

/// A deserializer for one msgpack value.
pub struct Reader<'de> {
    parser: rmp_serde::Deserializer<ReadRefReader<'de, [u8]>>,
    head_visitor: HeadVisitor,
    /// The structs in which unknown fields must not be skipped. `None` means all structs.
    strict_types: Option<&'static [&'static str]>,
    container: Container,
}

/// The array, map or variant that is being read.
#[derive(Clone, Copy, Default)]
struct Container {
    remaining: usize,
    depth: u8,
    /// The enclosing struct that is listed in `strict_types`, if any.
    strict_ancestor: Option<&'static str>,
}

impl<'de> Reader<'de> {
    /// A reader that rejects unknown fields.
    pub fn strict(bytes: &'de [u8]) -> Self {
        let parser = rmp_serde::Deserializer::from_read_ref(bytes);
        let head_visitor = HeadVisitor { max_count: bytes.len() };
        Self { parser, head_visitor, strict_types: None, container: Container::default() }
    }

    /// A reader that skips unknown trailing fields, except in the structs named by `strict_types` and in anything nested in them.
    pub fn lenient(bytes: &'de [u8], strict_types: &'static [&'static str]) -> Self {
        Self { strict_types: Some(strict_types), ..Self::strict(bytes) }
    }

    pub fn read<T: Deserialize<'de>>(mut self) -> Result<T, Error> {
        T::deserialize(&mut self).map_err(|error| self.explain(error))
    }

    /// Adds context to an error. After a failure, [`Self::container`] is still the container in which it occurred.
    fn explain(&self, error: Error) -> Error {
        let Some(name) = self.container.strict_ancestor else { return error };
        Error::custom(format!("{name}: {error}; if a later release wrote it, upgrade this program"))
    }

    fn head(&mut self) -> Result<Head<'de>, Error> {
        self.parser.deserialize_any(self.head_visitor)
    }

    /// Enters a container with `remaining` elements. Returns the outer container, to be restored afterwards.
    fn enter(&mut self, remaining: usize) -> Result<Container, Error> {
        let outer = self.container;
        if outer.depth == MAX_DEPTH {
            return Err(Error::DepthLimitExceeded);
        }
        self.container =
            Container { remaining, depth: outer.depth + 1, strict_ancestor: outer.strict_ancestor };
        Ok(outer)
    }

    fn enter_array(&mut self, name: &'static str) -> Result<Container, Error> {
        let Head::Array(len) = self.head()? else {
            return Err(Error::custom(format_args!("expected an array for {name}")));
        };
        let outer = self.enter(len)?;
        if self.strict_types.is_some_and(|strict_types| strict_types.contains(&name)) {
            self.container.strict_ancestor = Some(name);
        }
        Ok(outer)
    }

    fn enter_map(&mut self) -> Result<Container, Error> {
        let Head::Map(len) = self.head()? else { return Err(Error::custom("expected a map")) };
        self.enter(len.saturating_mul(2))
    }

    /// A variant is its name, or a map from its name to its content.
    fn enter_variant(&mut self, enum_name: &str) -> Result<(&'de str, Container), Error> {
        let (head, element_count) = match self.head()? {
            Head::Map(1) => (self.head()?, 1),
            head => (head, 0),
        };
        let Head::Name(name) = head else {
            return Err(Error::custom(format_args!("expected a variant of {enum_name}")));
        };
        Ok((name, self.enter(element_count)?))
    }

    /// Whether the current container has another element. If so, the caller must read it.
    fn advance(&mut self) -> bool {
        let Some(remaining) = self.container.remaining.checked_sub(1) else { return false };
        self.container.remaining = remaining;
        true
    }

    /// Advances to a required element.
    fn required_element(&mut self) -> Result<&mut Self, Error> {
        if self.advance() { Ok(self) } else { Err(Error::custom("a variant or map key has no value")) }
    }

    fn leave(&mut self, outer: Container) -> Result<(), Error> {
        let Container { remaining, strict_ancestor, .. } = self.container;
        if remaining > 0 && (self.strict_types.is_none() || strict_ancestor.is_some()) {
            return Err(Error::custom(format_args!("{remaining} more fields than this release supports")));
        }
        for _ in 0..remaining {
            IgnoredAny::deserialize(&mut self.parser)?;
        }
        self.container = outer;
        Ok(())
    }

    fn array<V: Visitor<'de>>(&mut self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        let outer = self.enter_array(name)?;
        let value = visitor.visit_seq(Elements(self))?;
        self.leave(outer)?;
        Ok(value)
    }
}

macro_rules! forward_to_parser {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.parser.$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    forward_to_parser! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64
        deserialize_char deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf deserialize_unit
        deserialize_identifier deserialize_ignored_any
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match Option::<Unread>::deserialize(&mut self.parser)? {
            Some(Unread) => visitor.visit_some(self),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let outer = self.enter_array(name)?;
        self.leave(outer)?;
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.array("a list", visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.array("a tuple", visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.array(name, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.array(name, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let outer = self.enter_map()?;
        let value = visitor.visit_map(Elements(self))?;
        self.leave(outer)?;
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        enum_name: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (name, outer) = self.enter_variant(enum_name)?;
        let value = visitor.visit_enum(Variant(name, Elements(self)))?;
        self.leave(outer)?;
        Ok(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The remaining elements of the current container.
struct Elements<'a, 'de>(&'a mut Reader<'de>);

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        if self.0.advance() { Ok(Some(seed.deserialize(&mut *self.0)?)) } else { Ok(None) }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.container.remaining)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.0.required_element()?)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.container.remaining / 2)
    }
}

impl<'de> VariantAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn unit_variant(mut self) -> Result<(), Error> {
        self.next_element::<()>().map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.0.required_element()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.0.required_element()?.array("a variant", visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.0.required_element()?.array("a variant", visitor)
    }
}

struct Variant<'a, 'de>(&'de str, Elements<'a, 'de>);

impl<'a, 'de> EnumAccess<'de> for Variant<'a, 'de> {
    type Error = Error;
    type Variant = Elements<'a, 'de>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), Error> {
        Ok((seed.deserialize(BorrowedStrDeserializer::<Error>::new(self.0))?, self.1))
    }
}

/// The header of a msgpack value.
enum Head<'de> {
    Array(usize),
    Map(usize),
    Name(&'de str),
}

/// A visitor that reads a [`Head`] and stops before the first element.
#[derive(Clone, Copy)]
struct HeadVisitor {
    /// The input length, which is an upper bound on any element count.
    max_count: usize,
}

impl HeadVisitor {
    fn checked_len<E: serde::de::Error>(self, len: Option<usize>) -> Result<usize, E> {
        len.filter(|len| *len <= self.max_count)
            .ok_or_else(|| E::custom("the declared length exceeds the input"))
    }
}

impl<'de> Visitor<'de> for HeadVisitor {
    type Value = Head<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array, a map or a variant")
    }

    fn visit_borrowed_str<E>(self, name: &'de str) -> Result<Head<'de>, E> {
        Ok(Head::Name(name))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Head<'de>, A::Error> {
        let len = self.checked_len(elements.size_hint())?;
        while elements.next_element::<Unread>()?.is_some() {}
        Ok(Head::Array(len))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Head<'de>, A::Error> {
        let len = self.checked_len(entries.size_hint())?;
        while entries.next_key::<Unread>()?.is_some() {}
        Ok(Head::Map(len))
    }
}

/// The parser requires every element to be visited. This visits one without consuming any bytes.
struct Unread;

impl<'de> Deserialize<'de> for Unread {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Ok(Self)
    }
}
