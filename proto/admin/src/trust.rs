//! The identities that access keys trust. *Extension*.

use hayloft_common::id::BucketId;
pub use hayloft_common::schema::setting::key_trust::TrustRule;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request of AddKeyTrust. For an identity that the key already trusts, it replaces `jwks` and `ca`, and ends no session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AddKeyTrust {
    pub access_key_id: String,
    pub rule: TrustRule,
    /// Accept a rule that can match third parties, such as every repository of a shared issuer.
    #[serde(default)]
    pub allow_wide: bool,
}

/// An entry of ListKeyTrusts, and the response of AddKeyTrust.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyTrustInfo {
    pub id: BucketId,
    pub access_key_id: String,
    pub rule: TrustRule,
    /// The rule can match third parties.
    pub is_wide: bool,
    /// From AddKeyTrust: why the gateway cannot fetch the issuer's keys now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}
