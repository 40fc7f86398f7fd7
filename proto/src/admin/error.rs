//! JSON of a failed request.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of every response with a status of 400 or more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// For programs, such as `NoSuchBucket`.
    pub code: String,
    /// For people: what is wrong and what to do.
    pub message: String,
    /// The cluster's S3 region.
    pub region: String,
    /// The path of the request.
    pub path: String,
    /// *Extension*: where a refused bucket policy is wrong, such as `Statement[0].Action`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}
