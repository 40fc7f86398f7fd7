//! The S3 actions that both MinIO and Hayloft authorize.

use hayloft_common::policy::Level;

/// The right on a bucket that includes an action in Hayloft.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Right {
    Read,
    Write,
    Owner,
}

pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) level: Level,
    pub(super) right: Right,
    /// The action that MinIO checks for the same request. It differs where the request names a version.
    pub(super) checked_as: &'static str,
}

const fn action(name: &'static str, level: Level, right: Right) -> Action {
    Action { name, level, right, checked_as: name }
}

impl Action {
    const fn checked_as(self, checked_as: &'static str) -> Self {
        Self { checked_as, ..self }
    }
}

pub(super) const ACTIONS: &[Action] = &[
    action("s3:GetObject", Level::Object, Right::Read),
    action("s3:GetObjectVersion", Level::Object, Right::Read).checked_as("s3:GetObject"),
    action("s3:GetObjectAttributes", Level::Object, Right::Read),
    action("s3:GetObjectVersionAttributes", Level::Object, Right::Read),
    action("s3:GetObjectTagging", Level::Object, Right::Read),
    action("s3:GetObjectVersionTagging", Level::Object, Right::Read).checked_as("s3:GetObjectTagging"),
    action("s3:GetObjectRetention", Level::Object, Right::Read),
    action("s3:GetObjectLegalHold", Level::Object, Right::Read),
    action("s3:ListMultipartUploadParts", Level::Object, Right::Read),
    action("s3:PutObject", Level::Object, Right::Write),
    action("s3:AbortMultipartUpload", Level::Object, Right::Write),
    action("s3:DeleteObject", Level::Object, Right::Write),
    action("s3:DeleteObjectVersion", Level::Object, Right::Write).checked_as("s3:DeleteObject"),
    action("s3:PutObjectTagging", Level::Object, Right::Write),
    action("s3:PutObjectVersionTagging", Level::Object, Right::Write).checked_as("s3:PutObjectTagging"),
    action("s3:DeleteObjectTagging", Level::Object, Right::Write),
    action("s3:DeleteObjectVersionTagging", Level::Object, Right::Write).checked_as("s3:DeleteObjectTagging"),
    action("s3:PutObjectRetention", Level::Object, Right::Write),
    action("s3:PutObjectLegalHold", Level::Object, Right::Write),
    action("s3:BypassGovernanceRetention", Level::Object, Right::Owner),
    action("s3:ListBucket", Level::Bucket, Right::Read),
    action("s3:ListBucketVersions", Level::Bucket, Right::Read).checked_as("s3:ListBucket"),
    action("s3:ListBucketMultipartUploads", Level::Bucket, Right::Read),
    action("s3:GetBucketLocation", Level::Bucket, Right::Read),
    action("s3:GetBucketVersioning", Level::Bucket, Right::Read),
    action("s3:GetBucketTagging", Level::Bucket, Right::Read),
    action("s3:GetBucketObjectLockConfiguration", Level::Bucket, Right::Read),
    action("s3:GetBucketPolicyStatus", Level::Bucket, Right::Read),
    action("s3:GetEncryptionConfiguration", Level::Bucket, Right::Read),
    action("s3:GetLifecycleConfiguration", Level::Bucket, Right::Read),
    action("s3:DeleteBucket", Level::Bucket, Right::Owner),
    action("s3:GetBucketPolicy", Level::Bucket, Right::Owner),
    action("s3:PutBucketPolicy", Level::Bucket, Right::Owner),
    action("s3:DeleteBucketPolicy", Level::Bucket, Right::Owner),
    action("s3:PutBucketVersioning", Level::Bucket, Right::Owner),
    action("s3:PutBucketTagging", Level::Bucket, Right::Owner),
    action("s3:PutBucketObjectLockConfiguration", Level::Bucket, Right::Owner),
    action("s3:PutEncryptionConfiguration", Level::Bucket, Right::Owner),
    action("s3:PutLifecycleConfiguration", Level::Bucket, Right::Owner),
];
