//! Types that the admin endpoints share: the root domains of virtual-hosted buckets, and the authenticated caller of a request.

use hayloft_common::schema::AdminTokenRow;
use hayloft_gateway_http::access_log;
use std::sync::Arc;

/// The root domains for virtual-hosted-style requests (`BUCKET.DOMAIN`), and the URL at which clients reach S3.
#[derive(Debug, Clone, Default)]
pub struct Domains {
    pub s3: Option<String>,
    pub web: Option<String>,
    pub public_url: Option<String>,
}

/// An authenticated caller of the admin API.
#[derive(Clone)]
pub(crate) enum AdminCaller {
    /// Authenticated with the admin token from the configuration.
    Master,
    Token(Arc<AdminTokenRow>),
    /// Authenticated through single sign-on. Holds the operator's e-mail address.
    SsoUser(String),
}

impl AdminCaller {
    pub(crate) fn covers(&self, endpoint: &str) -> bool {
        match self {
            Self::Master | Self::SsoUser(_) => true,
            Self::Token(row) => row.covers(endpoint),
        }
    }

    /// Names the caller in the access log. Call it once the credential is verified.
    pub(crate) fn logged(self) -> Self {
        access_log::annotate(|request| {
            request.admin_token =
                Some(if let Self::Token(row) = &self { row.id.clone() } else { self.name() });
        });
        self
    }

    /// The name in the event log.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Master => "admin_token".to_owned(),
            Self::Token(row) if row.name.value.is_empty() => row.id.clone(),
            Self::Token(row) => row.name.value.clone(),
            Self::SsoUser(name) => name.clone(),
        }
    }
}
