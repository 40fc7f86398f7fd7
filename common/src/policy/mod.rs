//! Bucket policies and session policies, in S3's policy language.
//!
//! An unsupported element is refused when the policy is set, with its path in the document, because ignoring it could expose a
//! bucket or lock users out. Pure: no I/O and no clock. [`PolicyContext`] supplies the values of a request.

mod actions;
mod condition;
mod condition_key;
mod document;
mod evaluation;
mod json;
mod pattern;
mod publish;
mod region;

pub use actions::Level;
pub use condition_key::ConditionKey;
pub use document::{Effect, Policy, Principals, Statement};
pub use evaluation::{Assumption, Evaluation, MAX_STEPS};
pub use publish::{PUBLISHED, WEBSITE, creators, publish, set_create_only, without_grants};
pub use region::{Region, is_listing};

/// Longest policy, in bytes, as in S3.
pub const MAX_POLICY: usize = 20 << 10;

/// The account that all access keys and buckets belong to.
pub const ACCOUNT: &str = "000000000000";

/// Why a policy document is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{at}: {what}")]
pub struct PolicyError {
    /// The path of the invalid element, such as `Statement[0].Condition.IpAddress`.
    pub at: String,
    pub what: String,
}

impl PolicyError {
    fn new(at: &str, what: impl Into<String>) -> Self {
        Self { at: at.to_owned(), what: what.into() }
    }
}

/// The request context, which supplies the values of condition keys.
pub trait PolicyContext {
    /// The request's values for a condition key. Empty if the key is absent.
    fn values(&self, key: &ConditionKey) -> Vec<String>;

    /// Whether the values of a key are unknown in a hypothetical request. Used by [`Evaluation::assuming`].
    fn is_unknown(&self, _: &ConditionKey) -> bool {
        false
    }

    /// Whether conditions on a key were checked when this request's multipart upload was created. Such conditions hold in
    /// `Allow` statements and fail in `Deny` statements.
    fn was_checked(&self, _: &ConditionKey) -> bool {
        false
    }
}

/// The principal, action and resource that a policy is evaluated for.
#[derive(Clone, Copy)]
pub struct PolicyQuery<'a> {
    /// The access key's ID; `None` for an anonymous caller.
    pub key: Option<&'a str>,
    /// Such as `s3:GetObject`.
    pub action: &'a str,
    /// `None` for bucket-level actions.
    pub object: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    /// An explicit deny, which overrides every allow.
    Denied,
    /// No statement applies.
    NoMatch,
}

/// How policies name an access key.
pub fn arn_of_key(key: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT}:user/{key}")
}

#[cfg(test)]
mod tests;
