//! JSON of a failed request.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of every response with a status of 400 or more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// A machine-readable error code, such as `NoSuchBucket`.
    pub code: String,
    /// A human-readable description of the error and how to fix it.
    pub message: String,
    /// The cluster's S3 region.
    pub region: String,
    /// The path of the request.
    pub path: String,
    /// *Extension*: the location of the error in an invalid bucket policy, such as `Statement[0].Action`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}
