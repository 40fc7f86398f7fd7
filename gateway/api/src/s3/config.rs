//! The configuration of the S3 API.

use super::polls::Polls;
use super::unknown::UnknownNameHandler;
use crate::auth::AuthConfig;
use std::sync::Arc;

#[derive(Debug, Clone)]
pub struct S3Config {
    pub auth: AuthConfig,
    /// The domain of virtual-hosted buckets.
    pub root_domain: Option<String>,
    /// How unknown headers and parameters are handled.
    pub unknown: UnknownNameHandler,
    pub polls: Arc<Polls>,
}
