//! The limit on the length of keys.

use super::error::MetaError;

/// The longest key, in bytes. fjall panics on a longer one.
pub const MAX_KEY: usize = u16::MAX as usize;

/// Engines pass every key of a caller through this, because keys are built from names in requests.
pub(super) fn check_key(key: &[u8]) -> Result<(), MetaError> {
    if key.len() > MAX_KEY { Err(MetaError::KeyTooLong { len: key.len() }) } else { Ok(()) }
}
