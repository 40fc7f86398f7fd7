//! The storage class of an object. It is copied into the object's block references, where storage nodes read it.

use serde::{Deserialize, Serialize};
use std::fmt;

/// How an object's blocks are stored.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum StorageClass {
    /// Whole copies.
    #[default]
    Standard,
    /// Erasure coded 2+1 across three zones. It survives one loss, not two.
    Coded,
}

impl StorageClass {
    /// Whether this is the default class, which is omitted from encoded rows.
    pub fn is_standard(&self) -> bool {
        *self == Self::Standard
    }

    /// The name in `x-amz-storage-class`.
    pub fn s3_name(self) -> &'static str {
        match self {
            Self::Standard => "STANDARD",
            Self::Coded => "STANDARD_IA",
        }
    }
}

impl fmt::Display for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Standard => "standard",
            Self::Coded => "coded",
        })
    }
}
