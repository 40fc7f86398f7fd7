//! Bucket policies: who may do what, on which objects, under which conditions, in the language that S3 has for it.
//!
//! A part of the language that is not understood is refused when the policy is put, with its place in the document: one that
//! was ignored could open a bucket, or lock people out. Pure: no I/O, no clock; what is known of a request is asked of [`Facts`].

mod actions;
mod compatibility;
mod condition;
mod document;
mod evaluation;
mod fact;
mod json;
mod pattern;
mod publish;
mod region;

pub use actions::Level;
pub use document::{Effect, Policy, Principals, Statement};
pub use evaluation::{Assumption, Evaluation, MAX_STEPS};
pub use fact::Fact;
pub use publish::{PUBLISHED, WEBSITE, creators, let_create, publish};
pub use region::{Region, is_listing};

/// Longest policy, in bytes, as in S3.
pub const MAX_POLICY: usize = 20 << 10;

/// The account that all access keys and buckets belong to.
pub const ACCOUNT: &str = "000000000000";

/// Why a document is no policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{at}: {what}")]
pub struct PolicyError {
    /// Such as `Statement[0].Condition.IpAddress`.
    pub at: String,
    pub what: String,
}

impl PolicyError {
    fn new(at: &str, what: impl Into<String>) -> Self {
        Self { at: at.to_owned(), what: what.into() }
    }
}

/// What is known of a request.
pub trait Facts {
    /// The values that the request has for a condition's key; none: it has no such thing.
    fn values(&self, fact: &Fact) -> Vec<String>;

    /// Whether the values of a key are open, in a request that is only imagined. Asked by [`Evaluation::assuming`].
    fn is_unknown(&self, _: &Fact) -> bool {
        false
    }
}

/// What a caller wants.
#[derive(Clone, Copy)]
pub struct PolicyQuery<'a> {
    /// The access key's id; `None` for a caller who signed nothing.
    pub key: Option<&'a str>,
    /// Such as `s3:GetObject`.
    pub action: &'a str,
    /// `None` for what concerns the bucket.
    pub object: Option<&'a str>,
}

/// What a policy says to a wish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    /// Whatever else allows it.
    Denied,
    /// The policy does not speak of it.
    Silent,
}

/// How policies name an access key.
pub fn arn_of_key(key: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT}:user/{key}")
}

#[cfg(test)]
mod tests;
