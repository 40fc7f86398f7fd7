//! A bucket's default storage class, and the conversion of its existing objects.

use hayloft_common::schema::StorageClass;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Sets the class of a bucket's new objects. The coded class survives one loss, not two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SetStorageClass {
    /// Setting `standard` also cancels a conversion.
    pub default: StorageClass,
    /// Also convert all existing versions, in the background. Only for `coded`.
    #[serde(default)]
    pub convert_existing: bool,
}

/// The progress of converting a bucket's existing versions to the coded class. Storage nodes free the space later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClassConversion {
    pub converted: u64,
    pub converted_bytes: u64,
    /// Versions that could not be converted. The gateway's log names them.
    pub failed: u64,
    pub done: bool,
}
