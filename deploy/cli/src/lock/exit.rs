//! Exit codes of `hayloft lock`.

/// Exit code: the lock was not acquired in time.
pub const NOT_ACQUIRED: u8 = 75;
/// Exit code: the lock is not, or no longer, held by this token.
pub const LOST: u8 = 76;

/// The exit code and message of a lock command.
#[derive(Debug)]
pub struct Exit {
    pub code: u8,
    /// Printed on standard error.
    pub message: Option<String>,
}

impl Exit {
    pub(super) fn ok() -> Self {
        Self { code: 0, message: None }
    }

    pub(super) fn not_acquired() -> Self {
        Self { code: NOT_ACQUIRED, message: Some("the lock is held by another client".into()) }
    }

    pub(super) fn lost() -> Self {
        Self {
            code: LOST,
            message: Some("the lock is not held by this token; its lease may have expired".into()),
        }
    }
}
