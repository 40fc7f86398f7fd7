//! Converts fjall's errors to `MetaError`.

use crate::meta::MetaError;

pub(super) fn engine_error(operation: &'static str, error: fjall::Error) -> MetaError {
    use fjall::Error;
    match error {
        Error::Poisoned => MetaError::Poisoned,
        Error::Io(e) => MetaError::Io { operation, reason: e.to_string() },
        Error::Storage(e) => match std::error::Error::source(&e) {
            Some(io) => MetaError::Io { operation, reason: io.to_string() },
            None => MetaError::corrupt("a table file", e),
        },
        Error::KeyspaceDeleted => MetaError::Closed,
        other => MetaError::corrupt("the journal", other),
    }
}
