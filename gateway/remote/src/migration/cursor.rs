//! The position of a verification or an export between two calls: the `next` and `after` fields of the admin API.

use hayloft_gateway_data::DomainError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cursor<S> {
    /// The whole run covers the keys after this one.
    pub(super) from: String,
    #[serde(rename = "phase")]
    pub(super) state: S,
}

impl<S: Default + Serialize + DeserializeOwned> Cursor<S> {
    /// Parses a cursor. Any other string is treated as an object key to start after.
    pub(super) fn read(after: Option<String>) -> Self {
        let after = after.unwrap_or_default();
        serde_json::from_str(&after).unwrap_or_else(|_| Self { from: after, state: S::default() })
    }

    pub(super) fn write(from: String, state: Option<S>) -> Result<Option<String>, DomainError> {
        let text = state.map(|state| serde_json::to_string(&Self { from, state }));
        text.transpose().map_err(|e| DomainError::Internal(e.to_string()))
    }
}
