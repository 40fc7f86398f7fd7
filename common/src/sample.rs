//! Deterministic sample values for any deserializable type, and the golden files that their encodings are compared with.
//!
//! Tests of the storage and wire formats use the samples. These are generated, so new types and variants are covered without writing examples.

use crate::codec::{self, Format, Reader};
use crate::id::NodeId;
use crate::layout::{ActiveLayout, Layout, Parameters, Role, ZoneRedundancy, compute};
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, Expected, IntoDeserializer as _,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// Generates samples of a type, with and without optional fields. Sample `n` uses variant `n` of every enum in it, or the last variant
/// if there are fewer.
pub fn samples<T: DeserializeOwned>() -> Result<Vec<T>, String> {
    let (mut values, mut rounds) = (Vec::new(), 2);
    while values.len() < rounds {
        let mut sampler = Sampler { round: values.len(), count: 0, variants: 0 };
        values.push(T::deserialize(&mut sampler).map_err(|error| error.to_string())?);
        rounds = rounds.max(sampler.variants);
    }
    Ok(values)
}

/// A deserializer that generates values instead of reading input.
struct Sampler {
    round: usize,
    /// The count of numbers generated so far.
    count: u8,
    /// The largest variant count among the enums seen.
    variants: usize,
}

impl Sampler {
    fn next(&mut self) -> u8 {
        self.count = self.count.wrapping_add(1);
        self.count
    }

    /// The length of generated lists, maps and strings.
    fn length(&self) -> usize {
        if self.round == 1 { 0 } else { 2 }
    }

    /// Generates a byte string. For a fixed-size array, the length is parsed from the visitor's `expecting` message.
    fn bytes<'de, V: Visitor<'de>>(&mut self, visitor: &V) -> Vec<u8> {
        let expected = (visitor as &dyn Expected).to_string();
        let fixed_len = expected.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok());
        vec![self.next(); fixed_len.unwrap_or(self.length())]
    }
}

/// A layout, and a layout change in progress. Decoding validates layouts, so these are built with the real layout code.
fn layouts() -> Result<[(&'static str, Vec<u8>); 2], Error> {
    let parameters =
        Parameters { replication_factor: 2, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
    let empty = ActiveLayout::empty(parameters, 2);
    let next = |previous: &Layout, nodes: &[u8]| {
        let role = |n: &u8| Role {
            zone: format!("zone {n}"),
            capacity: 1 << 40,
            tags: vec!["tag".into()],
            witness: false,
        };
        let roles: BTreeMap<_, _> = nodes.iter().map(|n| (NodeId([*n; 32]), role(n))).collect();
        let computed = compute(Some(previous), &roles, &parameters, 2).map_err(Error::custom)?;
        Ok::<_, Error>(computed.0)
    };
    let first = next(&empty.current, &[1, 2])?;
    let second = next(&first, &[2, 3])?;
    let changing = empty.introduce(first.clone()).and_then(|stable| stable.introduce(second));
    let changing = changing.map_err(Error::custom)?;
    Ok([("Layout", codec::msgpack(&[], &first)), ("ActiveLayout", codec::msgpack(&[], &changing))])
}

/// The encoding of the struct of this name, if it is one of the [`layouts`].
fn prebuilt(name: &str) -> Result<Option<&'static [u8]>, Error> {
    static PREBUILT: LazyLock<Result<BTreeMap<&str, Vec<u8>>, Error>> =
        LazyLock::new(|| layouts().map(BTreeMap::from));
    Ok(PREBUILT.as_ref().map_err(Error::clone)?.get(name).map(Vec::as_slice))
}

macro_rules! numbers {
    ($($method:ident $visit:ident $number:expr),* $(,)?) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let number = self.next();
            visitor.$visit($number(number))
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    numbers! {
        deserialize_bool visit_bool |n| n % 2 == 1,
        deserialize_i8 visit_i8 |n: u8| -(n as i8),
        deserialize_i16 visit_i16 |n| -256 - i16::from(n),
        deserialize_i32 visit_i32 |n| -70_000 - i32::from(n),
        deserialize_i64 visit_i64 |n| -(5 << 32) - i64::from(n),
        // Stays within the range of table IDs, which are encoded as one byte.
        deserialize_u8 visit_u8 |n| 5 + n % 5,
        deserialize_u16 visit_u16 |n| 256 + u16::from(n),
        deserialize_u32 visit_u32 |n| 70_000 + u32::from(n),
        deserialize_u64 visit_u64 |n| (5 << 32) + u64::from(n),
        deserialize_f32 visit_f32 |n| f32::from(n) + 0.5,
        deserialize_f64 visit_f64 |n| f64::from(n) + 0.25,
        deserialize_char visit_char |n| char::from(b'a' + n % 26),
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("cannot sample a type that needs a self-describing format"))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let text = format!("text {}", self.next());
        visitor.visit_string(if self.length() == 0 { String::new() } else { text })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let bytes = self.bytes(&visitor);
        visitor.visit_byte_buf(bytes)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.round == 1 { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = self.length();
        visitor.visit_seq(Elements { sampler: self, remaining })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, remaining: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { sampler: self, remaining })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { sampler: self, remaining })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = self.length();
        visitor.visit_map(Elements { sampler: self, remaining })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match prebuilt(name)? {
            Some(encoded) => {
                Reader::strict(encoded).deserialize_struct(name, fields, visitor).map_err(Error::custom)
            }
            None => visitor.visit_seq(Elements { sampler: self, remaining: fields.len() }),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.variants = self.variants.max(variants.len());
        visitor.visit_enum(Variant(self.round.min(variants.len() - 1) as u32, self))
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Elements<'a> {
    sampler: &'a mut Sampler,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(&mut *self.sampler).map(Some)
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.sampler)
    }
}

struct Variant<'a>(u32, &'a mut Sampler);

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let number: U32Deserializer<Error> = self.0.into_deserializer();
        seed.deserialize(number).map(|value| (value, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.1)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.1.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.1.deserialize_tuple(fields.len(), visitor)
    }
}

/// A golden file of recorded encodings: lines of a name, a tab and bytes in hexadecimal.
///
/// Every recorded encoding must decode and re-encode to the same bytes. A later release may extend a format, but must encode existing
/// values as before. Replicas on different releases then stay identical, and the older release can read them.
pub struct Golden<'a> {
    known: BTreeMap<&'a str, BTreeSet<&'a str>>,
    problems: String,
}

impl<'a> Golden<'a> {
    pub fn new(file: &'a str) -> Self {
        let mut known = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, bytes) in file.lines().filter_map(|line| line.split_once('\t')) {
            known.entry(name).or_default().insert(bytes);
        }
        Self { known, problems: String::new() }
    }

    /// Checks every encoding recorded under the name, and that the type's samples are among them.
    pub fn check<T: DeserializeOwned, E: std::fmt::Display>(
        &mut self,
        name: &str,
        encode: impl Fn(&T) -> Vec<u8>,
        decode: impl Fn(&[u8]) -> Result<T, E>,
    ) {
        let mut report = |text: String| self.problems += &(text + "\n");
        let known = self.known.remove(name).unwrap_or_default();
        match samples::<T>() {
            Ok(values) => {
                let lines: BTreeSet<_> = values.iter().map(|value| hex::encode(encode(value))).collect();
                for new in lines.iter().filter(|line| !known.contains(line.as_str())) {
                    report(format!("to add:\n{name}\t{new}"));
                }
            }
            Err(error) => report(format!("{name}: no sample: {error}")),
        }
        for line in known {
            let read = hex::decode(line).map_err(|e| e.to_string());
            match read.and_then(|bytes| decode(&bytes).map_err(|e| e.to_string())) {
                Ok(value) if hex::encode(encode(&value)) == line => {}
                Ok(_) => report(format!("{name}: encoding has changed: {line}")),
                Err(error) => report(format!("{name}: {error}: {line}")),
            }
        }
    }

    /// For bytes that samples cannot produce, such as ciphertext: checks that `written` is recorded under the name, and that `can_read` accepts every
    /// recorded encoding.
    pub fn check_written(&mut self, name: &str, written: &[u8], can_read: impl Fn(&[u8]) -> bool) {
        let mut report = |text: String| self.problems += &(text + "\n");
        let (known, written) = (self.known.remove(name).unwrap_or_default(), hex::encode(written));
        if !known.contains(written.as_str()) {
            report(format!("to add:\n{name}\t{written}"));
        }
        for line in known {
            if !hex::decode(line).is_ok_and(|bytes| can_read(&bytes)) {
                report(format!("{name}: no longer decodes: {line}"));
            }
        }
    }

    /// As [`Golden::check`], for a type with a format byte, which is recorded under its `NAME`.
    pub fn check_stored<T: Format>(&mut self) {
        self.check(T::NAME, codec::encode::<T>, codec::decode::<T>);
    }

    /// Returns a report of all failures, which is empty if there were none.
    pub fn finish(mut self) -> String {
        for name in self.known.keys() {
            self.problems = self.problems + name + ": no test checks this golden entry\n";
        }
        self.problems
    }
}
