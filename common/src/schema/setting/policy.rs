//! The storage format of a bucket policy. [`crate::policy`] parses and evaluates it.

use super::{Refusal, Setting};
use crate::policy::{Policy, PolicyError};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct BucketPolicy {
    /// The bucket's name when the policy was set, which its resources refer to.
    pub bucket: String,
    /// The policy document exactly as the client sent it.
    pub policy: String,
}

impl BucketPolicy {
    pub fn read(&self) -> Result<Policy, PolicyError> {
        Policy::parse(self.policy.as_bytes(), &self.bucket)
    }
}

impl Setting for BucketPolicy {
    const NUMBER: u16 = super::number::POLICY;
    const NAME: &'static str = "policy";
    const ELEMENT: &'static str = "Policy";

    fn check(&self) -> Result<(), Refusal> {
        self.read().map(drop).map_err(|error| Refusal::Policy(error.to_string()))
    }
}
