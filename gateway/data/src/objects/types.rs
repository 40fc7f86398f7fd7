//! The requests and results of operations on objects and uploads. They are independent of HTTP and XML, which the API
//! layer translates.

use super::checksums;
use crate::blocks::body::BodyChecks;
use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::precondition::Condition;
use hayloft_common::crypt::CustomerKey;
use hayloft_common::id::{UploadId, VersionId};
use hayloft_common::schema::{
    ChecksumKind, Encryption, Initiator, ObjectDetail, ObjectMetadata, ObjectVersion, StorageClass,
};
use hayloft_common::stamp::RestoreId;
use hayloft_common::stamp::Stamp;
use hayloft_proto::admin::RestoreAction;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// A PutObject request, without its body.
#[derive(Clone, Debug)]
pub struct PutObject {
    pub bucket: Arc<Bucket>,
    pub key: String,
    pub metadata: ObjectMetadata,
    pub checks: BodyChecks,
    /// `None`: the bucket's default.
    pub class: Option<StorageClass>,
}

/// A version id as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionName {
    /// The version written while versioning was off or suspended.
    Null,
    Id(VersionId),
}

impl VersionName {
    pub fn of(id: VersionId) -> Self {
        if id.is_versioned() { Self::Id(id) } else { Self::Null }
    }
}

impl fmt::Display for VersionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Id(id) => id.fmt(f),
        }
    }
}

impl FromStr for VersionName {
    type Err = DomainError;

    fn from_str(text: &str) -> DomainResult<Self> {
        let id = text.parse().ok().filter(|id: &VersionId| id.is_versioned());
        match (text, id) {
            ("null", _) => Ok(Self::Null),
            (_, Some(id)) => Ok(Self::Id(id)),
            _ => Err(DomainError::invalid_argument("Invalid version id specified")),
        }
    }
}

/// The encryption that a request wants for the destination of a copy. The default is none.
#[derive(Clone, Debug, Default)]
pub struct RequestedEncryption {
    pub mode: Option<Encryption>,
    /// Required if, and only if, the mode is [`Encryption::Customer`].
    pub customer_key: Option<CustomerKey>,
}

/// What a response reports about the encryption of an object or a part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// The mode that was requested when it was written.
    pub mode: Option<Encryption>,
    /// Whether storage nodes hold only its ciphertext, whatever the mode.
    pub is_encrypted: bool,
}

/// The result of writing an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutDone {
    pub version: VersionName,
    /// Without quotes.
    pub etag: String,
    pub checksum: Option<Checksum>,
    pub modified_ms: u64,
    pub size: u64,
    pub encryption: EncryptionStatus,
}

/// One part of a completed multipart object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartView {
    pub number: u16,
    /// The number of parts in the object. It is 0 for an object from a single PUT, which can still be read as part 1.
    pub count: u16,
    /// The offset of the part's first byte in the object.
    pub offset: u64,
    pub size: u64,
}

/// An object without its content, as HEAD and GET return it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectHead {
    /// The version with its detail: metadata, checksum, parts and data.
    pub version: ObjectVersion,
    pub stamp: Stamp,
    /// The requested part, if any.
    pub part: Option<PartView>,
    /// See [`EncryptionStatus::is_encrypted`].
    pub(super) is_encrypted: bool,
    /// Set by [`ObjectHead::unlock`].
    pub(super) customer_key: Option<CustomerKey>,
}

impl ObjectHead {
    /// The head of a whole version that is not known to be encrypted.
    pub fn new(version: ObjectVersion, stamp: Stamp) -> Self {
        Self { version, stamp, part: None, is_encrypted: false, customer_key: None }
    }

    pub(crate) fn detail(&self) -> DomainResult<&ObjectDetail> {
        detail_of(&self.version)
    }

    pub fn metadata(&self) -> &ObjectMetadata {
        self.version.detail.as_ref().map_or(ObjectMetadata::EMPTY, |detail| &detail.metadata)
    }

    /// The object's additional checksum (`x-amz-checksum-*`), if it has one.
    pub fn checksum(&self) -> Option<Checksum> {
        self.version.detail.as_deref().and_then(checksums::of_object)
    }
}

/// The detail of a version. Rows from listings lack it.
pub(super) fn detail_of(version: &ObjectVersion) -> DomainResult<&ObjectDetail> {
    let missing = || DomainError::Internal("an object row was read without its detail".into());
    version.detail.as_deref().ok_or_else(missing)
}

/// The destination and options of a copy. The caller opens the source first, to check the conditions on it.
#[derive(Clone, Debug)]
pub struct CopyObject {
    pub bucket: Arc<Bucket>,
    pub key: String,
    /// Metadata that replaces the source's (metadata directive `REPLACE`). `None` keeps the source's.
    pub metadata: Option<ObjectMetadata>,
    /// Ask for a full-object checksum of this algorithm. The data is read once if it can't be derived from the source's.
    pub checksum: Option<ChecksumAlgorithm>,
    /// The destination's encryption. A copy never inherits the encryption mode of its source.
    pub encryption: RequestedEncryption,
    /// `None`: the bucket's default, whatever the source's class.
    pub class: Option<StorageClass>,
}

/// Where a listing of objects begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListStart {
    #[default]
    Beginning,
    /// After this key or common prefix (`marker` in v1, `start-after` in v2). A common prefix that contains the key,
    /// such as `a/` for `a/b`, is skipped too.
    After(String),
    /// At a continuation token from [`Listing::next`].
    Token(String),
}

/// A request for one page of objects.
#[derive(Clone, Debug, Default)]
pub struct ListRequest {
    pub prefix: String,
    /// An empty delimiter is treated as none.
    pub delimiter: Option<String>,
    pub start: ListStart,
    /// The limit on entries and common prefixes together, at most 1,000. 0 gives an empty page that is not truncated.
    pub max: usize,
}

/// An entry or a common prefix in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listed<T> {
    Entry(T),
    Prefix(String),
}

impl Listed<ObjectEntry> {
    /// The key or the common prefix.
    pub fn name(&self) -> &str {
        match self {
            Self::Entry(entry) => &entry.key,
            Self::Prefix(prefix) => prefix,
        }
    }
}

/// A page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing<T> {
    /// In order of keys.
    pub entries: Vec<Listed<T>>,
    /// Set if the listing is truncated: a printable continuation token for [`ListStart::Token`].
    pub next: Option<String>,
}

impl<T> Listing<T> {
    /// The entries without the common prefixes.
    pub fn items(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().filter_map(|listed| match listed {
            Listed::Entry(entry) => Some(entry),
            Listed::Prefix(_) => None,
        })
    }

    /// The last key or prefix of the page (v1's `NextMarker`), where `key` returns an entry's key.
    pub fn last_name(&self, key: impl Fn(&T) -> &str) -> Option<String> {
        self.entries.last().map(|e| match e {
            Listed::Entry(entry) => key(entry).to_owned(),
            Listed::Prefix(prefix) => prefix.clone(),
        })
    }
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectEntry {
    pub key: String,
    /// The version without its detail (metadata, parts and data).
    pub version: ObjectVersion,
}

/// Where a listing of uploads begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum UploadStart {
    #[default]
    Beginning,
    /// After all uploads of this key or common prefix.
    AfterKey(String),
    /// After this upload of this key.
    After(String, UploadId),
}

/// A request for one page of open uploads.
#[derive(Clone, Debug, Default)]
pub struct ListUploads {
    pub prefix: String,
    pub delimiter: Option<String>,
    pub start: UploadStart,
    pub max: usize,
}

/// An open upload in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UploadEntry {
    pub key: String,
    pub upload: UploadId,
    pub created_ms: u64,
    pub checksum: Option<(ChecksumAlgorithm, ChecksumKind)>,
    /// `None` if release 0.2 or the gateway itself created the upload.
    pub initiator: Option<Initiator>,
    pub class: StorageClass,
}

/// A new multipart upload.
#[derive(Clone, Debug)]
pub struct CreateUpload {
    pub bucket: Arc<Bucket>,
    pub key: String,
    pub metadata: ObjectMetadata,
    /// The checksum algorithm of the parts, and how the object's checksum is derived from theirs.
    pub checksum: Option<(ChecksumAlgorithm, ChecksumKind)>,
    /// `None`: the bucket's default.
    pub class: Option<StorageClass>,
}

/// Identifies a multipart upload.
#[derive(Clone, Debug)]
pub struct UploadRef {
    pub bucket: Arc<Bucket>,
    pub key: String,
    pub upload: UploadId,
}

/// The result of storing a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartDone {
    /// MD5 in hex, without quotes. It is concealed if the upload has a customer key.
    pub etag: String,
    pub checksum: Option<Checksum>,
    pub modified_ms: u64,
    pub size: u64,
    pub encryption: EncryptionStatus,
}

/// One stored part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartInfo {
    pub number: u16,
    pub etag: String,
    pub size: u64,
    pub modified_ms: u64,
    pub checksum: Option<Checksum>,
}

/// A page of parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartListing {
    pub parts: Vec<PartInfo>,
    /// Set if the listing is truncated: the part number to continue after.
    pub next: Option<u16>,
    pub upload: UploadEntry,
    /// The metadata that the object will be stored with.
    pub metadata: ObjectMetadata,
}

/// A part as a CompleteMultipartUpload request names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedPart {
    pub number: u32,
    /// Without quotes.
    pub etag: String,
    /// Raw digest, if the client named one.
    pub checksum: Option<Vec<u8>>,
}

/// The checksum of the whole object that a CompleteMultipartUpload request states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedChecksum {
    pub algorithm: ChecksumAlgorithm,
    /// The raw digest.
    pub value: Vec<u8>,
    /// The part count (`-N` suffix) of a composite checksum. Some clients leave it out.
    pub parts: Option<usize>,
}

/// A CompleteMultipartUpload request.
#[derive(Clone, Debug)]
pub struct CompleteUpload {
    pub target: UploadRef,
    pub parts: Vec<NamedPart>,
    /// The checksum that the client expects the object to have.
    pub checksum: Option<ExpectedChecksum>,
    /// `x-amz-mp-object-size`.
    pub size: Option<u64>,
}

/// The result of a delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// The delete marker that was created or deleted, if any.
    pub marker: Option<VersionName>,
}

/// A request to delete an object or one of its versions.
#[derive(Clone, Debug, Default)]
pub struct Deletion {
    pub key: String,
    pub version: Option<VersionName>,
    pub condition: Option<Condition>,
    /// Whether to bypass a governance retention (`x-amz-bypass-governance-retention`).
    pub bypass: bool,
}

/// What a version must be at the moment it is deleted. It may have changed since it was listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionKind {
    Any,
    /// The version must still be noncurrent.
    Noncurrent,
    /// The version must still be a delete marker. With versioning suspended, an object can replace the marker under the same id,
    /// `null`.
    DeleteMarker,
}

/// The result for one entry of a DeleteObjects request.
#[derive(Clone, Debug)]
pub struct DeleteOutcome {
    pub key: String,
    pub version: Option<VersionName>,
    pub result: DomainResult<Deleted>,
}

/// Where a listing of versions begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum VersionStart {
    #[default]
    Beginning,
    /// After all versions of this key or common prefix.
    AfterKey(String),
    /// After all keys with this prefix.
    AfterPrefix(String),
    /// After this version of this key.
    After(String, VersionName),
}

/// A request for one page of versions.
#[derive(Clone, Debug, Default)]
pub struct ListVersions {
    pub prefix: String,
    pub delimiter: Option<String>,
    pub start: VersionStart,
    pub max: usize,
}

/// A version, or a delete marker, in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionEntry {
    pub key: String,
    pub name: VersionName,
    pub is_latest: bool,
    /// The stamp of the row that this entry was read from.
    pub stamp: Stamp,
    /// The version without its detail (metadata, parts and data).
    pub version: ObjectVersion,
}

/// A request to restore the objects under a prefix to their state at `at_ms`.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    pub prefix: String,
    /// `prefix` is a whole key.
    pub is_one_key: bool,
    pub at_ms: u64,
    /// Also delete objects that did not exist at that time.
    pub exact: bool,
    /// Count the changes without making them.
    pub dry_run: bool,
    /// The key to continue after, from the previous batch's `next`.
    pub after: Option<String>,
    /// Objects get their ACLs back.
    pub with_access: bool,
    /// The bucket's versions cover `at_ms`, so no object comes from a point.
    pub versions_decide: bool,
    /// The result as a whole is known to fit the quotas, so they do not limit its steps.
    pub fits_quota: bool,
    /// Undo this restore instead. `at_ms` and `exact` are then those of that restore.
    pub undoes: Option<RestoreId>,
}

/// The result of one batch of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    pub objects: u64,
    pub removed: u64,
    /// The restored objects that replace other content.
    pub replaced: u64,
    pub bytes: u64,
    /// Objects that are as they were at that time.
    pub unchanged: u64,
    /// Objects that stay because they are newer.
    pub kept: u64,
    /// The first few keys that change.
    pub examples: Vec<(String, RestoreAction)>,
    /// The keys that could not be restored, and why.
    pub failed: Vec<(String, String)>,
    /// The deletion time of each object that stays deleted because it did not exist at the requested time.
    pub still_deleted_ms: Vec<u64>,
    /// What the changes add to the number and the bytes that count for the quotas.
    pub growth: [i64; 2],
    /// Restored objects that had an ACL, and did not get it back.
    pub without_acl: u64,
    pub with_acl: u64,
    /// Objects that points have, and that the deciding versions lack.
    pub only_in_points: u64,
    /// Missing objects that are not restored, because they were deleted before the requested time.
    pub deleted_earlier: u64,
    /// The number and the bytes of the missing objects that are restored, by the day of their deletion and by folder.
    pub groups: BTreeMap<(u64, String), (u64, u64)>,
    /// Set if more keys remain: the key to continue after.
    pub next: Option<String>,
}
