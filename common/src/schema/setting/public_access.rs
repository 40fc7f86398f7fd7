//! The public access block, which prevents a bucket from being made public by mistake.

use super::Setting;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "as in S3")]
pub struct PublicAccessBlock {
    /// Refuses public ACLs when they are put.
    pub block_public_acls: bool,
    /// Ignores the public grants of existing ACLs.
    pub ignore_public_acls: bool,
    /// Refuses public policies when they are put.
    pub block_public_policy: bool,
    /// Applies a public policy only to access keys that have permissions on the bucket.
    pub restrict_public_buckets: bool,
}

impl Setting for PublicAccessBlock {
    const NUMBER: u16 = super::number::PUBLIC_ACCESS;
    const NAME: &'static str = "publicAccessBlock";
    const ELEMENT: &'static str = "PublicAccessBlockConfiguration";
}
