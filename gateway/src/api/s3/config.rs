//! The configuration of the S3 API.

use super::polls::Polls;
use super::unknown::Unknown;
use crate::api::auth::AuthConfig;
use std::sync::Arc;

#[derive(Debug, Clone)]
pub struct S3Config {
    pub auth: AuthConfig,
    /// Hosts below it name buckets.
    pub root_domain: Option<String>,
    /// What becomes of headers and parameters that nothing here knows.
    pub unknown: Unknown,
    pub polls: Arc<Polls>,
}
