//! The valid configuration keys. They are derived from the serde structs, so there is no second list to maintain.

use serde::de::{self, DeserializeOwned, Error as _, Visitor};

/// The valid keys of one TOML table, and those of its nested tables.
pub struct KnownKeys {
    pub keys: &'static [&'static str],
    /// The keys whose value is a table, or a list of tables.
    pub sections: Vec<(&'static str, KnownKeys)>,
}

impl KnownKeys {
    /// A table without nested tables.
    pub fn leaf<T: DeserializeOwned>() -> Self {
        Self { keys: fields::<T>(), sections: Vec::new() }
    }
}

/// Names of the fields that serde would read for `T`; empty if `T` is not a struct.
pub fn fields<T: DeserializeOwned>() -> &'static [&'static str] {
    struct FieldCollector<'a>(&'a mut &'static [&'static str]);
    impl<'de> de::Deserializer<'de> for FieldCollector<'_> {
        type Error = de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Self::Error> {
            Err(Self::Error::custom("only structs have fields"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _name: &'static str,
            fields: &'static [&'static str],
            _visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0 = fields;
            Err(Self::Error::custom("stopped after collecting the field names"))
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
            unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }
    let mut names: &'static [&'static str] = &[];
    // `FieldCollector` always returns an error. The call serves only to capture the field names.
    let _ = T::deserialize(FieldCollector(&mut names));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_lists_struct_fields_and_is_empty_for_a_string() {
        #[derive(serde::Deserialize)]
        struct Two {
            _one: u8,
            #[serde(rename = "second")]
            _two: u8,
        }
        assert_eq!(fields::<Two>(), ["_one", "second"]);
        assert!(fields::<String>().is_empty());
    }
}
