//! The actions and condition values of an S3 request, as AWS documents them for each operation.
//!
//! Every entry point describes what it is about to do as a [`Call`], and [`access_request`] is the only function that
//! turns a call into something that can be authorized. Values come from the parsed request, as the operation will use
//! them, and only from headers and parameters that the operation honours.

use super::cause::REPLICA;
use super::copy_source::{COPY_SOURCE, parse_copy_source};
use super::error::S3Result;
use super::headers::{ACL, has, text_of};
use super::operation::{Level, Operation};
use super::{object_lock, tags};
use crate::authorize::{AccessRequest, Action, Requester};
use hayloft_common::date::write_iso;
use hayloft_common::policy::ConditionKey;
use hayloft_common::schema::setting::TagSet;
use hayloft_common::schema::{Lock, RetentionMode};
use hayloft_gateway_data::{Right, VersionName};
use hayloft_gateway_http::query::Query;
use http::{HeaderMap, HeaderName, header};
use std::sync::LazyLock;

const DAY_SECS: u64 = 24 * 60 * 60;
const GRANTS: [&str; 5] = [
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
];
/// Canned ACLs that grant no access. Many clients send one with every write, so they need no action of their own.
const PRIVATE_ACLS: [&str; 3] = ["private", "bucket-owner-full-control", "bucket-owner-read"];
/// Headers that say how a new object is stored.
const STORAGE_HEADERS: [&str; 5] = [
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
    "x-amz-website-redirect-location",
];

/// A parsed S3 request.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub operation: &'static Operation,
    /// The name of a bucket or of a snapshot.
    pub bucket: &'a str,
    pub object: &'a str,
    pub version: Option<VersionName>,
    pub query: &'a Query,
    pub headers: &'a HeaderMap,
    pub document: &'a Document,
}

impl<'a> Call<'a> {
    /// A call without a version, parameters, headers or a body.
    pub fn plain(operation: &'static Operation, bucket: &'a str, object: &'a str) -> Self {
        static EMPTY: LazyLock<(Query, HeaderMap)> = LazyLock::new(Default::default);
        let (query, headers) = &*EMPTY;
        Self { operation, bucket, object, version: None, query, headers, document: &Document::None }
    }
}

/// Authorization input that comes from the request body or from the source object of a copy.
#[derive(Debug, Default)]
pub enum Document {
    #[default]
    None,
    /// The tags that the object or the new bucket gets.
    Tags(TagSet),
    /// The retention or legal hold that the object gets.
    Lock(Lock),
}

/// Derives everything that must be allowed for a call.
pub fn access_request(requester: Requester, call: Call<'_>) -> S3Result<AccessRequest> {
    let Call { operation, headers, .. } = call;
    let action = Action { name: operation.action, right: operation.right().unwrap_or(Right::Owner) };
    let mut request = AccessRequest::new(requester, call.bucket, action);
    if operation.level == Level::Object {
        request.object = Some(call.object.to_owned());
        request.version = call.version;
    }
    let mut builder = RequestBuilder { request, headers };
    builder.header("x-amz-content-sha256")?;
    match operation.name {
        "GetObject" | "HeadObject" => builder.request.checks_object = !call.query.has("partNumber"),
        "GetObjectAttributes" => builder.require("s3:GetObject", Right::Read),
        "PutObject" | "CopyObject" | "CreateMultipartUpload" => builder.new_object(call)?,
        "UploadPart" | "CompleteMultipartUpload" => builder.continued_upload()?,
        "UploadPartCopy" => {
            builder.continued_upload()?;
            builder.copy_source()?;
        }
        "DeleteObject" => builder.etag_conditions()?,
        "PutObjectAcl" | "PutBucketAcl" => drop(builder.acl()?),
        "CreateBucket" => builder.new_bucket(call.document)?,
        "ListObjects" | "ListObjectsV2" | "ListObjectVersions" | "ListMultipartUploads" => {
            builder.listing(call.query);
        }
        "ListenBucketNotification" => {
            // Events reveal object keys, so listening requires the permission to list.
            builder.require("s3:ListBucket", Right::Read);
            builder.value(ConditionKey::Prefix, call.query.get("prefix").unwrap_or_default());
        }
        _ => match call.document {
            Document::None => {}
            Document::Tags(tags) => builder.tags(tags),
            Document::Lock(lock) => builder.lock(lock),
        },
    }
    if let Some(creates) = operation.creates() {
        builder.value(ConditionKey::ObjectCreationOperation, creates.to_string());
        if creates {
            builder.write_conditions()?;
        }
    }
    if operation.changes_objects() && has(headers, REPLICA) {
        // The replica header excludes the write from this bucket's own replication, so it requires a separate permission.
        let is_delete = operation.action == "s3:DeleteObject";
        builder.require(if is_delete { "s3:ReplicateDelete" } else { "s3:ReplicateObject" }, Right::Write);
    }
    let mut request = builder.request;
    if request.version.is_some() || request.snapshot.is_some() {
        for action in std::iter::once(&mut request.action).chain(&mut request.extra_actions) {
            *action = on_version(*action);
        }
    }
    Ok(request)
}

/// The versioned variant of `action`, required when a request names a version or a snapshot.
pub fn on_version(action: Action) -> Action {
    let name = match action.name {
        "s3:DeleteObject" => "s3:DeleteObjectVersion",
        "s3:DeleteObjectTagging" => "s3:DeleteObjectVersionTagging",
        "s3:GetObject" => "s3:GetObjectVersion",
        "s3:GetObjectAcl" => "s3:GetObjectVersionAcl",
        "s3:GetObjectAttributes" => "s3:GetObjectVersionAttributes",
        "s3:GetObjectTagging" => "s3:GetObjectVersionTagging",
        "s3:ListBucket" => "s3:ListBucketVersions",
        "s3:PutObjectAcl" => "s3:PutObjectVersionAcl",
        "s3:PutObjectTagging" => "s3:PutObjectVersionTagging",
        other => other,
    };
    Action { name, ..action }
}

/// An access request that is being filled in.
struct RequestBuilder<'a> {
    request: AccessRequest,
    headers: &'a HeaderMap,
}

impl RequestBuilder<'_> {
    fn require(&mut self, name: &'static str, right: Right) {
        self.request.extra_actions.push(Action { name, right });
    }

    fn value(&mut self, condition: ConditionKey, value: impl Into<String>) {
        self.request.values.push((condition, value.into()));
    }

    fn header(&mut self, name: &'static str) -> S3Result<()> {
        if let Some(value) = text_of(self.headers, name)? {
            self.value(ConditionKey::Header(name), value);
        }
        Ok(())
    }

    fn listing(&mut self, query: &Query) {
        use ConditionKey::{Delimiter, MaxKeys, Prefix};
        for (condition, name) in [(Prefix, "prefix"), (Delimiter, "delimiter"), (MaxKeys, "max-keys")] {
            if let Some(value) = query.get(name) {
                self.value(condition, value);
            }
        }
    }

    /// Adds the write preconditions. Policies see `If-None-Match` only if it is `*`, because they use it to forbid overwrites.
    fn write_conditions(&mut self) -> S3Result<()> {
        if text_of(self.headers, "if-none-match")? == Some("*") {
            self.value(ConditionKey::Header("if-none-match"), "*");
        }
        self.etag_conditions()
    }

    /// Requires read permission for an `ETag` condition, because the result can confirm a guess of the object's content.
    fn etag_conditions(&mut self) -> S3Result<()> {
        let has_etag = |name: HeaderName| self.headers.get_all(name).iter().any(|value| value != "*");
        if has_etag(header::IF_MATCH) || has_etag(header::IF_NONE_MATCH) {
            self.require("s3:GetObject", Right::Read);
        }
        self.header("if-match")
    }

    fn new_object(&mut self, call: Call<'_>) -> S3Result<()> {
        for name in STORAGE_HEADERS {
            self.header(name)?;
        }
        if self.acl()? {
            self.require("s3:PutObjectAcl", Right::Write);
        }
        let lock = object_lock::of_request(self.headers, self.request.requester.now_secs * 1000)?;
        if lock.retention.is_some() {
            self.require("s3:PutObjectRetention", Right::Write);
        }
        if lock.legal_hold.is_some() {
            self.require("s3:PutObjectLegalHold", Right::Write);
        }
        self.lock(&lock);
        let is_copy = call.operation.name == "CopyObject";
        if is_copy {
            self.copy_source()?;
            self.header("x-amz-metadata-directive")?;
        }
        let request_tags = if is_copy && text_of(self.headers, "x-amz-tagging-directive")? != Some("REPLACE")
        {
            TagSet::default()
        } else {
            tags::of_request(self.headers)?
        };
        let tags = if let Document::Tags(copied) = call.document { copied } else { &request_tags };
        if !tags.tags.is_empty() {
            self.require("s3:PutObjectTagging", Right::Write);
        }
        self.tags(tags);
        Ok(())
    }

    fn continued_upload(&mut self) -> S3Result<()> {
        self.request.continues_upload = true;
        self.header("x-amz-server-side-encryption-customer-algorithm")
    }

    fn new_bucket(&mut self, document: &Document) -> S3Result<()> {
        if self.acl()? {
            self.require("s3:PutBucketAcl", Right::Owner);
        }
        let has_lock = text_of(self.headers, "x-amz-bucket-object-lock-enabled")?;
        if has_lock.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            self.require("s3:PutBucketObjectLockConfiguration", Right::Owner);
            self.require("s3:PutBucketVersioning", Right::Owner);
        }
        if self.headers.contains_key("x-amz-object-ownership") {
            self.require("s3:PutBucketOwnershipControls", Right::Owner);
        }
        if matches!(document, Document::Tags(set) if !set.tags.is_empty()) {
            self.require("s3:TagResource", Right::Owner);
        }
        self.header("x-amz-object-ownership")
    }

    /// Adds the ACL headers. Returns whether they grant anything.
    fn acl(&mut self) -> S3Result<bool> {
        for name in GRANTS.into_iter().chain([ACL]) {
            self.header(name)?;
        }
        let is_not_private = text_of(self.headers, ACL)?.is_some_and(|acl| !PRIVATE_ACLS.contains(&acl));
        Ok(is_not_private || GRANTS.iter().any(|name| has(self.headers, name)))
    }

    fn copy_source(&mut self) -> S3Result<()> {
        let source = parse_copy_source(text_of(self.headers, COPY_SOURCE)?.unwrap_or_default())?;
        self.request.copy_source = Some((source.bucket, source.key));
        Ok(())
    }

    fn tags(&mut self, set: &TagSet) {
        for tag in &set.tags {
            self.value(ConditionKey::RequestObjectTagKeys, &tag.key);
            self.value(ConditionKey::RequestObjectTag(tag.key.clone()), &tag.value);
        }
    }

    fn lock(&mut self, lock: &Lock) {
        if let Some(retention) = lock.retention {
            let mode = if retention.mode == RetentionMode::Governance { "GOVERNANCE" } else { "COMPLIANCE" };
            let remaining_secs = (retention.until_ms / 1000).saturating_sub(self.request.requester.now_secs);
            self.value(ConditionKey::LockMode, mode);
            self.value(ConditionKey::LockRetainUntilDate, write_iso(retention.until_ms));
            let remaining_days = remaining_secs.div_ceil(DAY_SECS);
            self.value(ConditionKey::LockRemainingRetentionDays, remaining_days.to_string());
        }
        if let Some(hold) = lock.legal_hold {
            self.value(ConditionKey::LockLegalHold, if hold { "ON" } else { "OFF" });
        }
    }
}
