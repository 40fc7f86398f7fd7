//! Converts fjall's errors to `MetaError`.

use crate::meta::MetaError;

pub(super) fn engine_error(doing: &'static str, error: fjall::Error) -> MetaError {
    use fjall::Error;
    match error {
        Error::Poisoned => MetaError::Poisoned,
        Error::Io(e) => MetaError::Io { doing, reason: e.to_string() },
        Error::Storage(e) => match std::error::Error::source(&e) {
            Some(io) => MetaError::Io { doing, reason: io.to_string() },
            None => MetaError::corrupt("a table file", e),
        },
        Error::KeyspaceDeleted => MetaError::Closed,
        other => MetaError::corrupt("the journal", other),
    }
}
