//! The actions that policies may name, and the resource type of each.

use super::pattern::Pattern;

/// The type of resource that an action applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Bucket,
    Object,
}

/// Actions on a bucket, without `s3:`. ListenBucketNotification is MinIO's.
const BUCKET_ACTIONS: &[&str] = &[
    "CreateBucket",
    "DeleteBucket",
    "DeleteBucketPolicy",
    "DeleteBucketWebsite",
    "GetAccelerateConfiguration",
    "GetAnalyticsConfiguration",
    "GetBucketAcl",
    "GetBucketCORS",
    "GetBucketLocation",
    "GetBucketLogging",
    "GetBucketNotification",
    "GetBucketObjectLockConfiguration",
    "GetBucketOwnershipControls",
    "GetBucketPolicy",
    "GetBucketPolicyStatus",
    "GetBucketPublicAccessBlock",
    "GetBucketRequestPayment",
    "GetBucketTagging",
    "GetBucketVersioning",
    "GetBucketWebsite",
    "GetEncryptionConfiguration",
    "GetIntelligentTieringConfiguration",
    "GetInventoryConfiguration",
    "GetLifecycleConfiguration",
    "GetMetricsConfiguration",
    "GetReplicationConfiguration",
    "ListAllMyBuckets",
    "ListBucket",
    "ListBucketMultipartUploads",
    "ListBucketVersions",
    "ListTagsForResource",
    "ListenBucketNotification",
    "PutAccelerateConfiguration",
    "PutAnalyticsConfiguration",
    "PutBucketAcl",
    "PutBucketCORS",
    "PutBucketLogging",
    "PutBucketNotification",
    "PutBucketObjectLockConfiguration",
    "PutBucketOwnershipControls",
    "PutBucketPolicy",
    "PutBucketPublicAccessBlock",
    "PutBucketRequestPayment",
    "PutBucketTagging",
    "PutBucketVersioning",
    "PutBucketWebsite",
    "PutEncryptionConfiguration",
    "PutIntelligentTieringConfiguration",
    "PutInventoryConfiguration",
    "PutLifecycleConfiguration",
    "PutMetricsConfiguration",
    "PutReplicationConfiguration",
    "TagResource",
    "UntagResource",
];

/// Actions on objects, without `s3:`.
const OBJECT_ACTIONS: &[&str] = &[
    "AbortMultipartUpload",
    "BypassGovernanceRetention",
    "DeleteObject",
    "DeleteObjectTagging",
    "DeleteObjectVersion",
    "DeleteObjectVersionTagging",
    "GetObject",
    "GetObjectAcl",
    "GetObjectAttributes",
    "GetObjectLegalHold",
    "GetObjectRetention",
    "GetObjectTagging",
    "GetObjectTorrent",
    "GetObjectVersion",
    "GetObjectVersionAcl",
    "GetObjectVersionAttributes",
    "GetObjectVersionForReplication",
    "GetObjectVersionTagging",
    "GetObjectVersionTorrent",
    "InitiateReplication",
    "ListMultipartUploadParts",
    "ObjectOwnerOverrideToBucketOwner",
    "PutObject",
    "PutObjectAcl",
    "PutObjectLegalHold",
    "PutObjectRetention",
    "PutObjectTagging",
    "PutObjectVersionAcl",
    "PutObjectVersionTagging",
    "ReplicateDelete",
    "ReplicateObject",
    "ReplicateTags",
    "RestoreObject",
];

/// K2V's actions, each with the S3 action whose denial also denies it.
const K2V_ACTIONS: &[(&str, &str)] = &[
    ("k2v:DeleteBatch", "s3:DeleteObject"),
    ("k2v:DeleteItem", "s3:DeleteObject"),
    ("k2v:InsertBatch", "s3:PutObject"),
    ("k2v:InsertItem", "s3:PutObject"),
    ("k2v:PollItem", "s3:GetObject"),
    ("k2v:PollRange", "s3:GetObject"),
    ("k2v:ReadBatch", "s3:GetObject"),
    ("k2v:ReadIndex", "s3:ListBucket"),
    ("k2v:ReadItem", "s3:GetObject"),
];
pub(super) const K2V: &str = "k2v:";

/// The S3 action that corresponds most closely to a K2V action. `None` if `action` is not a K2V action.
pub(super) fn closest_s3_action(action: &str) -> Option<&'static str> {
    K2V_ACTIONS.iter().find(|(name, _)| *name == action).map(|(_, nearest)| *nearest)
}

/// The resource types of the actions that a pattern matches. Empty if it matches no action.
pub(super) fn levels(pattern: &Pattern) -> Vec<Level> {
    if pattern.starts_with(K2V) {
        let is_known = K2V_ACTIONS.iter().any(|(action, _)| matches_action(pattern, action));
        return if is_known { vec![Level::Bucket, Level::Object] } else { Vec::new() };
    }
    let is_match = |action: &&str| matches_action(pattern, &["s3:", action].concat());
    let matches_any = |actions: &[&str]| actions.iter().any(is_match);
    let tables = [(Level::Bucket, BUCKET_ACTIONS), (Level::Object, OBJECT_ACTIONS)];
    tables.into_iter().filter(|(_, actions)| matches_any(actions)).map(|(level, _)| level).collect()
}

/// Whether `pattern` matches `action`, ignoring case.
pub(super) fn matches_action(pattern: &Pattern, action: &str) -> bool {
    pattern.matches_name(action)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_has_the_resource_levels_of_the_actions_it_matches() {
        let levels_of = |text| levels(&Pattern::plain(text));
        assert_eq!(levels_of("s3:ListBucket"), [Level::Bucket]);
        assert_eq!(levels_of("s3:getobject*"), [Level::Object]);
        assert_eq!(levels_of("*"), [Level::Bucket, Level::Object]);
        assert_eq!(levels_of("s3:Get*"), [Level::Bucket, Level::Object]);
        assert_eq!(levels_of("s3:GetObjekt"), []);
        assert_eq!(levels_of("GetObject"), []);
    }
}
