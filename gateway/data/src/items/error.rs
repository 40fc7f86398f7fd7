//! The errors of K2V operations.

use crate::error::DomainError;
use hayloft_common::k2v::MarkerError;
use hayloft_common::limits::MAX_K2V_KEY;
use hayloft_proto::quorum::k2v::{K2vError, K2vRefusal};

/// Why an operation on items failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ItemError {
    #[error(transparent)]
    Domain(#[from] DomainError),
    #[error("the item does not exist")]
    NoSuchItem,
    #[error("a {what} key can have at most {MAX_K2V_KEY} bytes of UTF-8, but this one has {len}")]
    KeyLength { what: &'static str, len: usize },
    #[error("the value has {size} bytes; the limit is {max}")]
    ValueTooLarge { size: usize, max: usize },
    #[error("the batch has {count} entries; the limit is {max}: split it into several batches")]
    BatchTooLong { count: usize, max: usize },
    #[error("the body is longer than the limit of {max} bytes: split it into several batches")]
    BodyTooLarge { max: usize },
    /// The refused items, by index in the request. All others were written.
    #[error("{}", refusal_text(.items, *.total))]
    Refused { items: Vec<(usize, K2vRefusal)>, total: usize },
    #[error(transparent)]
    Marker(#[from] MarkerError),
    #[error("the changes in the range exceed {max} bytes: poll a smaller range")]
    RangeTooLarge { max: usize },
}

fn refusal_text(items: &[(usize, K2vRefusal)], total: usize) -> String {
    let Some((index, why)) = items.first() else { return "items were refused".into() };
    let why = match why {
        K2vRefusal::TooLarge => {
            "its concurrent values would exceed the size or count limit: read the item, merge the values, and write the result with the causality token"
        }
        K2vRefusal::Token => "its causality token was not issued for this item",
    };
    match total {
        1 => format!("the item was not written: {why}"),
        _ => format!(
            "{} of {total} items were not written, all others were; the first is number {index} (counted from 0): {why}",
            items.len()
        ),
    }
}

impl ItemError {
    /// See [`DomainError::after_effect`].
    pub(super) fn after_effect(self) -> Self {
        match self {
            Self::Domain(error) => Self::Domain(error.after_effect()),
            error => error,
        }
    }
}

impl From<K2vError> for ItemError {
    fn from(error: K2vError) -> Self {
        match error {
            K2vError::Refused(items) => Self::Refused { total: items.len(), items },
            K2vError::Marker(error) => Self::Marker(error),
            K2vError::RangeTooLarge { max } => Self::RangeTooLarge { max },
            error @ (K2vError::Unavailable(_)
            | K2vError::Damaged(_)
            | K2vError::TooManyPolls
            | K2vError::OverLimit) => Self::Domain(error.into()),
        }
    }
}

pub(crate) type ItemResult<T> = Result<T, ItemError>;

pub(super) fn check_key(what: &'static str, key: &str) -> ItemResult<()> {
    if key.len() <= MAX_K2V_KEY { Ok(()) } else { Err(ItemError::KeyLength { what, len: key.len() }) }
}

pub(super) fn check_keys(partition_key: &str, sort_key: &str) -> ItemResult<()> {
    check_key("partition", partition_key)?;
    check_key("sort", sort_key)
}
