//! JSON of the admin token endpoints.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A token. Those of the configuration file have no id.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AdminToken {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    pub expired: bool,
    /// Names of endpoints, `Metrics`, `ShowSecretKey`, or `*` for all.
    pub scope: Vec<String>,
    /// The secret. It is returned only on creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_token: Option<String>,
}

/// Request of CreateAdminToken and UpdateAdminToken (which takes `?id=`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AdminTokenSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    /// Removes the expiration.
    pub never_expires: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<Vec<String>>,
}

/// Response of the console's route [`SignInLink::PATH`], which takes a POST with an admin token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SignInLink {
    /// A secret, for the fragment `#sign-in=CODE`.
    pub code: String,
    /// The console's address, unless it is only on the admin port.
    pub console_url: Option<String>,
    pub expires: String,
}

impl SignInLink {
    pub const PATH: &str = "/sign-in-link";
}
