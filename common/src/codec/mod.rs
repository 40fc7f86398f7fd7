//! Encoding of everything stored or sent: one format byte, then msgpack.
//!
//! A type's fields are written in order, without names. A new format version may append fields with
//! `#[serde(default)]`; anything else takes a new [`Format::VERSION`] and a [`Format::upgrade`]. A newer
//! format than this program knows is refused with an error that names both
//! (`common/docs/design.md`, "Formats").

mod reader;
/// Splits `bytes` after their first msgpack value. `None` if they begin with none.
pub fn split_value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes;
    let mut parser = rmp_serde::Deserializer::new(&mut rest);
    parser.set_max_depth(reader::MAX_DEPTH.into());
    <serde::de::IgnoredAny as serde::Deserialize>::deserialize(&mut parser).ok()?;
    Some(bytes.split_at(bytes.len() - rest.len()))
}

#[cfg(test)]
mod tests;

pub use reader::Reader;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::Cell;

/// The largest encoding buffer that a thread keeps for reuse, in bytes.
const MAX_SCRATCH: usize = 16 << 10;

/// A type with a versioned encoding.
pub trait Format: Serialize + DeserializeOwned {
    /// The human-readable name, for error messages.
    const NAME: &'static str;
    /// The version that this release writes. Never reuse a number for a different format.
    const VERSION: u8 = 1;

    /// Decodes an older format. `body` is the msgpack after the format byte.
    fn upgrade(version: u8, _body: &[u8]) -> Result<Self, CodecError> {
        Err(CodecError::UnknownFormat { what: Self::NAME, found: version, known: Self::VERSION })
    }
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum CodecError {
    #[error(
        "{what}: format {found} is not supported by this release, which reads up to format {known}; upgrade Hayloft"
    )]
    UnknownFormat { what: &'static str, found: u8, known: u8 },
    #[error("{what}: empty")]
    Empty { what: &'static str },
    #[error("{what}: damaged: {reason}")]
    Damaged { what: &'static str, reason: String },
}

/// Encodes `value` with its format byte.
pub fn encode<T: Format>(value: &T) -> Vec<u8> {
    msgpack(&[T::VERSION], value)
}

/// Returns `prefix` followed by `value` as msgpack.
pub fn msgpack<T: Serialize>(prefix: &[u8], value: &T) -> Vec<u8> {
    // Encode into a reused buffer, then copy the result. One copy is cheaper than growing a new buffer, and leaves no unused capacity.
    thread_local!(static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
    let mut bytes = SCRATCH.take();
    bytes.clear();
    bytes.extend_from_slice(prefix);
    // Writing to memory fails only for types that msgpack cannot represent, which tests would show at once.
    #[expect(clippy::expect_used, reason = "in-memory encoding of our own plain types cannot fail")]
    rmp_serde::encode::write(&mut bytes, value).expect("our types can be encoded as msgpack");
    if bytes.len() > MAX_SCRATCH {
        return bytes;
    }
    let exact = bytes.clone();
    SCRATCH.set(bytes);
    exact
}

/// Decodes what [`encode`] wrote, now or in an older release.
pub fn decode<T: Format>(bytes: &[u8]) -> Result<T, CodecError> {
    let (&version, body) = bytes.split_first().ok_or(CodecError::Empty { what: T::NAME })?;
    if version != T::VERSION {
        return T::upgrade(version, body);
    }
    Reader::strict(body).read().map_err(|e| CodecError::Damaged { what: T::NAME, reason: e.to_string() })
}
