//! The table of S3 operations, used for routing, header validation, authorization and metrics.
//!
//! To add an operation, add its row, its function in [`op`] and a test. Among the rows with the same method and level, the first that
//! matches a request wins, so rows without a selector come last.

use super::error::Code;
use super::op::setting;
use super::op::setting::Unset::{DefaultValue, Empty, Missing};
use super::op::{self, Function};
pub use super::operation::Level;
use super::operation::{Operation, RequiredAuth, UnsupportedHeader};
use hayloft_common::schema::setting::{
    Accelerate, Cors, Notification, OwnershipControls, PublicAccessBlock, Replication, RequestPayment,
    Setting as _, Tagging, Website,
};
use hayloft_gateway_data::Right;

/// An operation and its handler.
pub(super) struct Row {
    pub(super) operation: Operation,
    pub(super) function: Function,
}

const fn unsupported(header: &'static str) -> UnsupportedHeader {
    UnsupportedHeader { header, no_op_values: &[] }
}

const fn unsupported_except(
    header: &'static str,
    no_op_values: &'static [&'static str],
) -> UnsupportedHeader {
    UnsupportedHeader { header, no_op_values }
}

/// Storage options. Despite these patterns, `strict::check` accepts the supported storage classes and the known encryption headers.
const STORAGE_OPTIONS: &[UnsupportedHeader] = &[
    unsupported("x-amz-object-lock-event-*"),
    unsupported("x-amz-server-side-encryption*"),
    unsupported_except("x-amz-storage-class", &[]),
];
const CUSTOMER_KEY: &[UnsupportedHeader] = &[unsupported("x-amz-server-side-encryption-customer-*")];
const SOURCE_CUSTOMER_KEY: &[UnsupportedHeader] =
    &[unsupported("x-amz-copy-source-server-side-encryption-customer-*")];
/// Ignoring `Content-Range` on a write would replace the whole object with a fragment.
const RANGE: &[UnsupportedHeader] = &[unsupported("content-range")];
const OFFSET: &[UnsupportedHeader] = &[unsupported("x-amz-write-offset-bytes")];
const DATE_CONDITIONS: &[UnsupportedHeader] =
    &[unsupported("if-modified-since"), unsupported("if-unmodified-since")];
const ETAG_CONDITIONS: &[UnsupportedHeader] = &[unsupported("if-match"), unsupported("if-none-match")];
const IF_NONE_MATCH: &[UnsupportedHeader] = &[unsupported("if-none-match")];
/// Preconditions that S3 defines for directory buckets.
const DIRECTORY_BUCKET_CONDITIONS: &[UnsupportedHeader] = &[unsupported("x-amz-if-match-*")];
/// `RestoreStatus` is accepted as a no-op, because objects are never archived.
const ATTRIBUTES: &[UnsupportedHeader] =
    &[unsupported_except("x-amz-optional-object-attributes", &["RestoreStatus"])];
const NEW_BUCKET: &[UnsupportedHeader] = &[
    unsupported_except("x-amz-bucket-object-lock-enabled", &["false", "true"]),
    unsupported_except("x-amz-bucket-namespace", &["global"]),
];
/// The parameters of an object read.
const READ_PARAMS: [&str; 8] = [
    "versionId",
    "partNumber",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
];

macro_rules! function {
    (Key $($path:ident)::+) => {
        Function::NoBucket(|cx| Box::pin(op::$($path)::+(cx)))
    };
    ($right:ident $($path:ident)::+) => {
        Function::OnBucket(|cx, bucket| Box::pin(op::$($path)::+(cx, bucket)))
    };
}

macro_rules! caller {
    (Key) => {
        RequiredAuth::Key
    };
    (Form) => {
        RequiredAuth::Form
    };
    ($right:ident) => {
        RequiredAuth::Right(Right::$right)
    };
}

const fn first_or_empty(lists: &'static [&'static [&'static str]]) -> &'static [&'static str] {
    if let [list, ..] = lists { list } else { &[] }
}

/// Each row: method, level, name; selectors, other parameters, unsupported headers; action, required right (`Key`: any key), handler.
macro_rules! operations {
    ($(
        $method:ident $level:ident $name:ident
            $(by [$($by:literal),+])? $(with $with:literal)? $(params $params:expr,)? $(rejects [$($rejects:ident),+])?
            ($action:literal, $right:ident) => $($path:ident)::+;
    )*) => {
        &[$(Row {
            operation: Operation {
                name: stringify!($name),
                method: stringify!($method),
                level: Level::$level,
                selected_by: &[$($($by),+)?],
                required_headers: &[$($with)?],
                params: first_or_empty(&[$(&$params)?]),
                rejects: &[$($($rejects),+)?],
                action: $action,
                caller: caller!($right),
            },
            function: function!($right $($path)::+),
        },)*]
    };
}

/// All operations except generic bucket settings.
pub(super) static OPERATIONS: &[Row] = operations! {
    GET Service ListBuckets
        params ["max-buckets", "prefix", "continuation-token", "bucket-region"],
        ("s3:ListAllMyBuckets", Key) => bucket::list;

    PUT Bucket PutBucketAcl by ["acl"] ("s3:PutBucketAcl", Owner) => acl::put_bucket;
    GET Bucket GetBucketEncryption by ["encryption"] ("s3:GetEncryptionConfiguration", Read) => encryption::get;
    PUT Bucket PutBucketEncryption by ["encryption"]
        ("s3:PutEncryptionConfiguration", Owner) => encryption::put;
    DELETE Bucket DeleteBucketEncryption by ["encryption"] ("s3:PutEncryptionConfiguration", Owner) => encryption::delete;
    GET Bucket GetBucketPolicyStatus by ["policyStatus"] ("s3:GetBucketPolicyStatus", Read) => policy::status;
    GET Bucket GetBucketPolicy by ["policy"] ("s3:GetBucketPolicy", Owner) => policy::get;
    PUT Bucket PutBucketPolicy by ["policy"] ("s3:PutBucketPolicy", Owner) => policy::put;
    DELETE Bucket DeleteBucketPolicy by ["policy"] ("s3:DeleteBucketPolicy", Owner) => policy::delete;
    GET Bucket GetBucketVersioning by ["versioning"] ("s3:GetBucketVersioning", Read) => versioning::get;
    PUT Bucket PutBucketVersioning by ["versioning"]
        ("s3:PutBucketVersioning", Owner) => versioning::put;
    GET Bucket GetObjectLockConfiguration by ["object-lock"]
        ("s3:GetBucketObjectLockConfiguration", Read) => lock::get_configuration;
    PUT Bucket PutObjectLockConfiguration by ["object-lock"]
        ("s3:PutBucketObjectLockConfiguration", Owner) => lock::put_configuration;
    GET Bucket GetBucketLifecycleConfiguration by ["lifecycle"]
        ("s3:GetLifecycleConfiguration", Read) => lifecycle::get;
    PUT Bucket PutBucketLifecycleConfiguration by ["lifecycle"]
        ("s3:PutLifecycleConfiguration", Owner) => lifecycle::put;
    DELETE Bucket DeleteBucketLifecycle by ["lifecycle"]
        ("s3:PutLifecycleConfiguration", Owner) => lifecycle::delete;
    GET Bucket ListenBucketNotification by ["events"]
        params ["prefix", "suffix", "ping", "hayloft-after"],
        ("s3:ListenBucketNotification", Read) => listen::listen;

    PUT Bucket CreateBucket
        rejects [ETAG_CONDITIONS, DATE_CONDITIONS, NEW_BUCKET]
        ("s3:CreateBucket", Key) => bucket::create;
    HEAD Bucket HeadBucket ("s3:ListBucket", Read) => bucket::head;
    DELETE Bucket DeleteBucket rejects [ETAG_CONDITIONS, DATE_CONDITIONS] ("s3:DeleteBucket", Owner) => bucket::delete;
    GET Bucket ListMultipartUploads by ["uploads"]
        params ["prefix", "delimiter", "key-marker", "upload-id-marker", "max-uploads", "encoding-type"],
        ("s3:ListBucketMultipartUploads", Read) => list::uploads;
    GET Bucket GetBucketLocation by ["location"] ("s3:GetBucketLocation", Read) => bucket::location;
    GET Bucket ListObjectVersions by ["versions"]
        params ["prefix", "delimiter", "key-marker", "version-id-marker", "max-keys", "encoding-type"],
        rejects [ATTRIBUTES]
        ("s3:ListBucketVersions", Read) => list::versions;
    GET Bucket GetBucketAcl by ["acl"] ("s3:GetBucketAcl", Read) => acl::get_bucket;
    GET Bucket ListObjectsV2 by ["list-type=2"]
        params [
            "prefix", "delimiter", "start-after", "continuation-token", "max-keys", "encoding-type", "fetch-owner"
        ],
        rejects [ATTRIBUTES]
        ("s3:ListBucket", Read) => list::objects_v2;
    GET Bucket ListObjects
        params ["prefix", "delimiter", "marker", "max-keys", "encoding-type"],
        rejects [ATTRIBUTES]
        ("s3:ListBucket", Read) => list::objects_v1;
    POST Bucket DeleteObjects by ["delete"]
        rejects [ETAG_CONDITIONS, DATE_CONDITIONS]
        ("s3:DeleteObject", Write) => delete::objects;

    POST Bucket PostObject with "content-type=multipart/form-data" ("s3:PutObject", Form) => put::object;

    GET Object ListParts by ["uploadId"]
        params ["max-parts", "part-number-marker", "encoding-type"],
        rejects [CUSTOMER_KEY]
        ("s3:ListMultipartUploadParts", Read) => multipart::list_parts;
    GET Object GetObjectAcl by ["acl"] params ["versionId"], ("s3:GetObjectAcl", Read) => acl::get_object;
    PUT Object PutObjectAcl by ["acl"]
        params ["versionId"],
        ("s3:PutObjectAcl", Write) => acl::put_object;
    GET Object GetObjectTagging by ["tagging"]
        params ["versionId"],
        ("s3:GetObjectTagging", Read) => tags::get;
    PUT Object PutObjectTagging by ["tagging"]
        params ["versionId"],
        ("s3:PutObjectTagging", Write) => tags::put;
    DELETE Object DeleteObjectTagging by ["tagging"]
        params ["versionId"],
        ("s3:DeleteObjectTagging", Write) => tags::delete;
    GET Object GetObjectRetention by ["retention"]
        params ["versionId"],
        ("s3:GetObjectRetention", Read) => lock::get_retention;
    PUT Object PutObjectRetention by ["retention"]
        params ["versionId"],
        ("s3:PutObjectRetention", Write) => lock::put_retention;
    GET Object GetObjectLegalHold by ["legal-hold"]
        params ["versionId"],
        ("s3:GetObjectLegalHold", Read) => lock::get_hold;
    PUT Object PutObjectLegalHold by ["legal-hold"]
        params ["versionId"],
        ("s3:PutObjectLegalHold", Write) => lock::put_hold;
    GET Object GetObjectAttributes by ["attributes"]
        params ["versionId"],
        rejects [CUSTOMER_KEY, ETAG_CONDITIONS, DATE_CONDITIONS]
        ("s3:GetObjectAttributes", Read) => attributes::get;
    GET Object GetObject params READ_PARAMS, rejects [CUSTOMER_KEY] ("s3:GetObject", Read) => get::get;
    HEAD Object HeadObject params READ_PARAMS, rejects [CUSTOMER_KEY] ("s3:GetObject", Read) => get::head;
    PUT Object UploadPartCopy by ["partNumber", "uploadId"] with "x-amz-copy-source"
        rejects [CUSTOMER_KEY, SOURCE_CUSTOMER_KEY, ETAG_CONDITIONS, DATE_CONDITIONS]
        ("s3:PutObject", Write) => copy::part;
    PUT Object UploadPart by ["partNumber", "uploadId"]
        rejects [CUSTOMER_KEY, RANGE, ETAG_CONDITIONS, DATE_CONDITIONS]
        ("s3:PutObject", Write) => multipart::put_part;
    PUT Object CopyObject with "x-amz-copy-source"
        rejects [STORAGE_OPTIONS, SOURCE_CUSTOMER_KEY, DATE_CONDITIONS]
        ("s3:PutObject", Write) => copy::object;
    PUT Object PutObject
        rejects [STORAGE_OPTIONS, RANGE, OFFSET, DATE_CONDITIONS]
        ("s3:PutObject", Write) => put::object;
    POST Object CreateMultipartUpload by ["uploads"]
        rejects [STORAGE_OPTIONS, ETAG_CONDITIONS, DATE_CONDITIONS]
        ("s3:PutObject", Write) => multipart::create;
    POST Object CompleteMultipartUpload by ["uploadId"]
        rejects [CUSTOMER_KEY, DATE_CONDITIONS]
        ("s3:PutObject", Write) => multipart::complete;
    DELETE Object AbortMultipartUpload by ["uploadId"]
        rejects [ETAG_CONDITIONS, DATE_CONDITIONS, DIRECTORY_BUCKET_CONDITIONS]
        ("s3:AbortMultipartUpload", Write) => multipart::abort;
    DELETE Object DeleteObject
        params ["versionId"],
        rejects [IF_NONE_MATCH, DATE_CONDITIONS]
        ("s3:DeleteObject", Write) => delete::object;
};

/// An operation on a bucket setting.
const fn setting_row(
    (name, method): (&'static str, &'static str),
    selected_by: &'static [&'static str],
    (action, right): (&'static str, Right),
    function: Function,
) -> Row {
    let operation = Operation {
        name,
        method,
        level: Level::Bucket,
        selected_by,
        required_headers: &[],
        params: &[],
        rejects: &[],
        action,
        caller: RequiredAuth::Right(right),
    };
    Row { operation, function }
}

/// The policy action needed to delete a setting: the same as to put it, except for the website configuration.
const fn delete_action(put: &'static str) -> &'static str {
    if matches!(put.as_bytes(), b"s3:PutBucketWebsite") { "s3:DeleteBucketWebsite" } else { put }
}

/// Each row: a setting's type; its get, put and delete operations; the action's suffix after `s3:Get` and `s3:Put`; and the response when it
/// is not set.
macro_rules! settings {
    ($($setting:ident: $get:ident $put:ident $($delete:ident)? ($action:literal) $unset:expr;)*) => {
        &[$(&[
            setting_row((stringify!($get), "GET"), &[$setting::NAME], (concat!("s3:Get", $action), Right::Read),
                Function::OnBucket(|cx, bucket| Box::pin(setting::get::<$setting>(cx, bucket, $unset)))),
            setting_row((stringify!($put), "PUT"), &[$setting::NAME], (concat!("s3:Put", $action), Right::Owner),
                Function::OnBucket(|cx, bucket| Box::pin(setting::put::<$setting>(cx, bucket)))),
            $(setting_row((stringify!($delete), "DELETE"), &[$setting::NAME], (delete_action(concat!("s3:Put", $action)), Right::Owner),
                Function::OnBucket(|cx, bucket| Box::pin(setting::delete::<$setting>(cx, bucket)))),)?
        ],)*]
    };
}

/// Settings that can be stored.
pub(super) static SETTINGS: &[&[Row]] = settings! {
    Tagging: GetBucketTagging PutBucketTagging DeleteBucketTagging ("BucketTagging")
        Missing(Code::NoSuchTagSet, "The TagSet does not exist");
    RequestPayment: GetBucketRequestPayment PutBucketRequestPayment ("BucketRequestPayment")
        DefaultValue("Payer", "BucketOwner");
    Accelerate: GetBucketAccelerateConfiguration PutBucketAccelerateConfiguration ("AccelerateConfiguration") Empty;
    Cors: GetBucketCors PutBucketCors DeleteBucketCors ("BucketCORS")
        Missing(Code::NoSuchCORSConfiguration, "The CORS configuration does not exist");
    PublicAccessBlock: GetPublicAccessBlock PutPublicAccessBlock DeletePublicAccessBlock ("BucketPublicAccessBlock")
        Missing(Code::NoSuchPublicAccessBlockConfiguration, "The public access block configuration was not found");
    Website: GetBucketWebsite PutBucketWebsite DeleteBucketWebsite ("BucketWebsite")
        Missing(Code::NoSuchWebsiteConfiguration, "The specified bucket does not have a website configuration");
    OwnershipControls: GetBucketOwnershipControls PutBucketOwnershipControls DeleteBucketOwnershipControls
        ("BucketOwnershipControls")
        Missing(Code::OwnershipControlsNotFoundError, "The bucket ownership controls were not found");
    Notification: GetBucketNotificationConfiguration PutBucketNotificationConfiguration ("BucketNotification") Empty;
    Replication: GetBucketReplication PutBucketReplication DeleteBucketReplication ("ReplicationConfiguration")
        Missing(Code::ReplicationConfigurationNotFoundError, "The replication configuration was not found");
};

/// Unsupported settings. They are reported as unset, as in S3, so that programs that read all settings keep working.
pub(super) static UNSUPPORTED_SETTINGS: &[&[Row]] = &[&[setting_row(
    ("GetBucketLogging", "GET"),
    &["logging"],
    ("s3:GetBucketLogging", Right::Read),
    Function::OnBucket(|_, bucket| {
        Box::pin(async move { Empty.into_response("BucketLoggingStatus", &bucket) })
    }),
)]];

pub(super) fn rows() -> impl Iterator<Item = &'static Row> {
    SETTINGS.iter().chain(UNSUPPORTED_SETTINGS).copied().flatten().chain(OPERATIONS)
}

/// Every operation.
pub fn all() -> impl Iterator<Item = &'static Operation> {
    rows().map(|row| &row.operation)
}

/// All S3 subresource parameters, supported or not.
pub const SUB_RESOURCES: &[&str] = &[
    "abac",
    "accelerate",
    "acl",
    "analytics",
    "annotation",
    "attributes",
    "cors",
    "default-storage-class",
    "delete",
    "encryption",
    "intelligent-tiering",
    "inventory",
    "legal-hold",
    "lifecycle",
    "location",
    "logging",
    "metadataAnnotationTable",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "metadataTable",
    "metrics",
    "notification",
    "object-lock",
    "ownershipControls",
    "part",
    "policy",
    "policyStatus",
    "publicAccessBlock",
    "renameObject",
    "replication",
    "replication-metrics",
    "requestPayment",
    "restore",
    "retention",
    "select",
    "session",
    "tagging",
    "torrent",
    "uploads",
    "versioning",
    "versions",
    "website",
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// The manual's section on operations names all of them, and no others.
    #[test]
    fn the_manual_lists_the_operations() {
        let manual = include_str!("../../../../deploy/docs/s3.md");
        let section = manual.split("\n## ").find(|section| section.starts_with("Operations\n")).unwrap();
        let is_operation = |word: &&str| {
            let verbs = [
                "Abort", "Complete", "Copy", "Create", "Delete", "Get", "Head", "Listen", "List", "Post",
                "Put", "Upload",
            ];
            let object = verbs.iter().find_map(|verb| word.strip_prefix(verb));
            object.is_some_and(|object| object.starts_with(|c: char| c.is_ascii_uppercase()))
        };
        let listed: BTreeSet<&str> =
            section.split(|c: char| !c.is_ascii_alphanumeric()).filter(is_operation).collect();
        let implemented: BTreeSet<&str> = all().map(|operation| operation.name).collect();
        let (missing, extra): (Vec<_>, Vec<_>) =
            (implemented.difference(&listed).collect(), listed.difference(&implemented).collect());
        assert!(
            missing.is_empty() && extra.is_empty(),
            "deploy/docs/s3.md lacks {missing:?} and lists unknown {extra:?}"
        );
    }

    #[test]
    fn implied_operations_are_authorized_like_their_rows() {
        use crate::s3::operation::{DELETE_OBJECT, GET_OBJECT, LIST_OBJECTS};
        for implied in [&GET_OBJECT, &DELETE_OBJECT, &LIST_OBJECTS] {
            let row = all().find(|operation| operation.name == implied.name).unwrap();
            assert_eq!((row.action, row.caller, row.level), (implied.action, implied.caller, implied.level));
        }
    }

    #[test]
    fn no_operation_has_two_rows() {
        let mut names = BTreeSet::new();
        assert!(all().all(|operation| names.insert(operation.name)));
    }
}
