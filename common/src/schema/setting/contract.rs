//! The trait that every bucket setting implements, and its validation errors.

use crate::capability::Requirement;
use crate::limits::MAX_SETTING;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A bucket setting. Its fields are named as the elements of S3's XML, in JSON too.
pub trait Setting: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The number under which the setting is stored. Numbers are allocated in [`number`](super::number).
    const NUMBER: u16;
    /// The setting's name: its query parameter in S3, its field in JSON and its name on the command line.
    const NAME: &'static str;
    /// The root element of the setting's XML document.
    const ELEMENT: &'static str;

    /// Rejects invalid and unsupported values.
    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }

    /// The capability that this value requires, if a gateway of an earlier release would mishandle it.
    fn requirement(&self) -> Option<Requirement> {
        None
    }
}

/// Why a setting is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Tag(String),
    #[error("{0}")]
    Malformed(String),
    /// Well-formed, but S3 rejects it.
    #[error("{0}")]
    Request(String),
    #[error("{0}")]
    Argument(String),
    #[error("{0}")]
    Policy(String),
    #[error("Default retention period must be a positive integer value, at most {max}")]
    Period { max: i64 },
    #[error("{0} is not supported")]
    NotSupported(&'static str),
    #[error("the setting is too large: {len} bytes, and the limit is {MAX_SETTING}")]
    TooLarge { len: usize },
}
