//! JSON schemas of the identifiers, which are hexadecimal strings in JSON.

use crate::hash::Hash;
use crate::id::{BucketId, NodeId, UploadId, VersionId};
use schemars::schema::{InstanceType, Schema, SchemaObject};
use schemars::{JsonSchema, SchemaGenerator};

fn hexadecimal(bytes: usize, what: &str) -> Schema {
    let mut schema =
        SchemaObject { instance_type: Some(InstanceType::String.into()), ..SchemaObject::default() };
    schema.string().pattern = Some(format!("^[0-9a-fA-F]{{{}}}$", 2 * bytes));
    schema.metadata().description = Some(format!("{what}: {} hexadecimal digits.", 2 * bytes));
    schema.into()
}

macro_rules! hexadecimal_schemas {
    ($($name:ident $what:literal,)*) => {$(
        impl JsonSchema for $name {
            fn schema_name() -> String {
                stringify!($name).to_owned()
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
