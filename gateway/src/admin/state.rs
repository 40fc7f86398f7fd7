//! What the port knows besides the cluster: where buckets are called by name, who asks.

use hayloft_common::schema::AdminTokenRow;
use std::sync::Arc;

/// Below which domains buckets are called by their names.
#[derive(Debug, Clone, Default)]
pub struct Domains {
    pub s3: Option<String>,
    pub web: Option<String>,
}

/// Who may use the interface, or a part of it.
#[derive(Clone)]
pub(crate) enum Holder {
    /// With the token of the configuration.
    Master,
    Token(Arc<AdminTokenRow>),
    /// An operator who signed on with his e-mail address.
    Person(String),
}

impl Holder {
    pub(crate) fn covers(&self, endpoint: &str) -> bool {
        match self {
            Self::Master | Self::Person(_) => true,
            Self::Token(row) => row.covers(endpoint),
        }
    }

    /// For people.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Master => "admin_token".to_owned(),
            Self::Token(row) if row.name.value.is_empty() => row.id.clone(),
            Self::Token(row) => row.name.value.clone(),
            Self::Person(name) => name.clone(),
        }
    }
}
