//! A bucket's default storage class, which is standard if unset. S3 has no such setting, so only the admin API writes it.

use super::Setting;
use crate::schema::StorageClass;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct DefaultClass {
    /// The class of new objects whose request does not specify a storage class.
    pub class: StorageClass,
    /// Versions written up to this time are converted to the class in the background.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub convert_until_ms: Option<u64>,
}

impl Setting for DefaultClass {
    const NUMBER: u16 = super::number::STORAGE_CLASS;
    const NAME: &'static str = "storageClass";
    const ELEMENT: &'static str = "StorageClassConfiguration";
}
