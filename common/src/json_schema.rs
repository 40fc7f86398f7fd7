//! JSON schemas of the identifiers, which are hexadecimal strings in JSON.

use crate::hash::Hash;
use crate::id::{BucketId, NodeId, UploadId, VersionId};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use std::borrow::Cow;

fn hexadecimal(bytes: usize, what: &str) -> Schema {
    json_schema!({
        "type": "string",
        "pattern": format!("^[0-9a-fA-F]{{{}}}$", 2 * bytes),
        "description": format!("{what}: {} hexadecimal digits.", 2 * bytes),
    })
}

macro_rules! hexadecimal_schemas {
    ($($name:ident $what:literal,)*) => {$(
        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                hexadecimal(size_of::<Self>(), $what)
            }
        }
    )*};
}

hexadecimal_schemas! {
    BucketId "A bucket's ID",
    Hash "A block's BLAKE3 hash",
    NodeId "A node's ID",
    UploadId "A multipart upload's ID",
    VersionId "An object version's ID",
}
