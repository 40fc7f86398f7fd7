//! JSON of the admin endpoints GetReview and ConfirmReview (*extensions*). A removed gateway may have been compromised, so the operator reviews the
//! credentials and settings that it could have created, changed or read.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of GetReview and ConfirmReview. It contains no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReviewInfo {
    /// A gateway was removed, and the operator has not yet confirmed everything.
    pub is_open: bool,
    /// Unconfirmed access keys, admin tokens and anonymous access are refused.
    pub pauses_clients: bool,
    /// What is not confirmed yet.
    pub items: Vec<ReviewItem>,
    /// For example, that a gateway of an earlier release ignores the pause.
    pub warnings: Vec<String>,
}

/// Something that a removed gateway could have created, changed or learned the secret of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReviewItem {
    /// `target`, `origin`, `lifecycle`, `access`, `key`, `token` or `machine`, then a slash and a name or ID.
    pub id: String,
    /// A human-readable description of the item.
    pub description: String,
    /// How to check, replace or delete an item of this kind.
    pub advice: String,
    pub is_paused: bool,
}

/// Request of ConfirmReview. The review ends when no item is left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfirmReview {
    /// The IDs of the items to confirm and resume.
    pub items: Vec<String>,
    /// Confirm all items.
    pub all: bool,
}
