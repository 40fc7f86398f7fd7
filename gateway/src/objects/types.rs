//! Requests and results about objects and uploads. No HTTP, no XML: an API translates to and from these.

use super::checksums;
use crate::blocks::body::BodyChecks;
use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::rows::precondition::Condition;
use hayloft_common::id::{UploadId, VersionId};
use hayloft_common::schema::{ChecksumKind, Headers, ObjectDetail, ObjectVersion};
use hayloft_common::stamp::Stamp;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Under which name an object's tags stand among its headers, as a request gives them. They are never given back with those.
pub const TAGS: &str = "x-amz-tagging";

/// One PUT of an object.
#[derive(Clone, Debug)]
pub struct PutObject {
    pub bucket: Arc<Bucket>,
    pub key: String,
    /// To be given back with the object, names in lower case.
    pub headers: Headers,
    pub checks: BodyChecks,
}

/// A version of an object as clients name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionName {
    /// What was written while the bucket kept no versions.
    Null,
    Kept(VersionId),
}

impl VersionName {
    pub fn of(id: VersionId) -> Self {
        if id.is_name() { Self::Kept(id) } else { Self::Null }
    }
}

impl fmt::Display for VersionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Kept(id) => id.fmt(f),
        }
    }
}

impl FromStr for VersionName {
    type Err = DomainError;

    fn from_str(text: &str) -> Result<Self, DomainError> {
        let id = text.parse().ok().filter(|id: &VersionId| id.is_name());
        match (text, id) {
            ("null", _) => Ok(Self::Null),
            (_, Some(id)) => Ok(Self::Kept(id)),
            _ => Err(DomainError::InvalidArgument { reason: "Invalid version id specified".into() }),
        }
    }
}

/// What a PUT made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutDone {
    pub version: VersionName,
    /// Without quotes.
    pub etag: String,
    pub checksum: Option<Checksum>,
    pub modified_ms: u64,
    pub size: u64,
}

/// One part of a completed multipart object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartView {
    pub number: u16,
    /// Parts of the whole object; 0 for an object of a single PUT, whose only part is 1.
    pub count: u16,
    /// First byte in the object.
    pub offset: u64,
    pub size: u64,
}

/// What HEAD shows, and GET before its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectHead {
    /// With its detail.
    pub version: ObjectVersion,
    pub stamp: Stamp,
    /// The part asked for.
    pub part: Option<PartView>,
}

impl ObjectHead {
    pub(crate) fn detail(&self) -> Result<&ObjectDetail, DomainError> {
        let missing = || DomainError::Internal("a row without its detail".into());
        self.version.detail.as_deref().ok_or_else(missing)
    }

    /// Headers given at the upload.
    pub fn headers(&self) -> &[(String, String)] {
        self.version.detail.as_ref().map_or(&[], |d| &d.headers)
    }

    /// The extra checksum of the whole object.
    pub fn checksum(&self) -> Option<Checksum> {
        self.version.detail.as_deref().and_then(checksums::of_object)
    }
}

/// A copy within the cluster. The source was opened before (so that its conditions could be judged).
#[derive(Clone, Debug)]
pub struct CopyObject {
    pub bucket: Arc<Bucket>,
    pub key: String,
    /// `Some`: replace the source's headers (metadata directive REPLACE).
    pub headers: Option<Headers>,
    /// Ask for a full-object checksum of this algorithm. The data is read once if it can't be derived from the source's.
    pub checksum: Option<ChecksumAlgorithm>,
}

/// Where a listing of objects begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListStart {
    #[default]
    Beginning,
    /// Behind this key or rolled-up prefix (v1 marker, v2 start-after). A rolled-up prefix that contains it
    /// (`a/` for `a/b`) is behind as well.
    After(String),
    /// Where [`Listing::next`] said.
    Token(String),
}

/// A listing of objects or uploads.
#[derive(Clone, Debug, Default)]
pub struct ListRequest {
    pub prefix: String,
    /// Not empty.
    pub delimiter: Option<String>,
    pub start: ListStart,
    /// Entries and rolled-up prefixes together; at most 1,000. 0 gives an empty, complete page.
    pub max: usize,
}

/// One entry of a listing, in order.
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
    /// `Some`: truncated; give it back as [`ListStart::Token`]. Printable.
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

    /// The last key or prefix of the page (v1's `NextMarker`), given how to name an entry.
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
    /// Without its detail.
    pub version: ObjectVersion,
}

/// Where a listing of uploads begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum UploadStart {
    #[default]
    Beginning,
    /// Behind all uploads of this key (or rolled-up prefix).
    AfterKey(String),
    /// Behind this upload of this key.
    After(String, UploadId),
}

/// A listing of uploads.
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
}

/// The access key that created an upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Initiator {
    pub id: String,
    pub name: String,
}

impl Initiator {
    /// Holds `ID NAME`. It is not a valid HTTP header name, so no release sends it to clients.
    pub(super) const HEADER: &str = ":initiator";

    /// Records the initiator among the headers of a new upload.
    pub fn add_to(&self, headers: &mut Headers) {
        headers.push((Self::HEADER.to_owned(), format!("{} {}", self.id, self.name)));
    }

    pub(super) fn of(headers: &Headers) -> Option<Self> {
        let (id, name) = headers.iter().find(|(name, _)| name == Self::HEADER)?.1.split_once(' ')?;
        Some(Self { id: id.to_owned(), name: name.to_owned() })
    }
}

/// A new multipart upload.
#[derive(Clone, Debug)]
pub struct CreateUpload {
    pub bucket: Arc<Bucket>,
    pub key: String,
    pub headers: Headers,
    /// Which checksum the parts carry and how the object's is made of them.
    pub checksum: Option<(ChecksumAlgorithm, ChecksumKind)>,
}

/// Names an upload.
#[derive(Clone, Debug)]
pub struct UploadRef {
    pub bucket: Arc<Bucket>,
    pub key: String,
    pub upload: UploadId,
}

/// What storing a part made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartDone {
    /// MD5 in hex, without quotes.
    pub etag: String,
    pub checksum: Option<Checksum>,
    pub modified_ms: u64,
    pub size: u64,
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
    /// `Some`: truncated, go on behind this number.
    pub next: Option<u16>,
    pub upload: UploadEntry,
    /// The headers that the object will be stored with.
    pub headers: Headers,
}

/// A part that a complete names.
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
    /// The `-N` of a composite checksum. Some clients leave it out.
    pub parts: Option<usize>,
}

/// Completing an upload.
#[derive(Clone, Debug)]
pub struct CompleteUpload {
    pub target: UploadRef,
    pub parts: Vec<NamedPart>,
    /// The checksum that the client expects the object to have.
    pub checksum: Option<ExpectedChecksum>,
    /// `x-amz-mp-object-size`.
    pub size: Option<u64>,
}

/// What a delete left or took away besides the object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// The delete marker that was made, or that was itself deleted.
    pub marker: Option<VersionName>,
}

/// One object to delete.
#[derive(Clone, Debug, Default)]
pub struct Deletion {
    pub key: String,
    pub version: Option<VersionName>,
    pub condition: Option<Condition>,
    /// Whether retention that may be ended before its time is to be ended.
    pub bypass: bool,
}

/// What a version must be at the moment it is deleted. It may have changed since it was listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionKind {
    Any,
    /// It has not become the latest again.
    Noncurrent,
    /// Without versioning, an object that replaces a delete marker has the same name, `null`.
    DeleteMarker,
}

/// What became of one key of a delete of many.
#[derive(Clone, Debug)]
pub struct DeleteOutcome {
    pub key: String,
    pub version: Option<VersionName>,
    pub result: Result<Deleted, DomainError>,
}

/// Where a listing of versions begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum VersionStart {
    #[default]
    Beginning,
    /// Behind all versions of this key (or rolled-up prefix).
    AfterKey(String),
    /// Behind all keys that begin so.
    AfterPrefix(String),
    /// Behind this version of this key.
    After(String, VersionName),
}

/// A listing of versions.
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
    /// Of the row that says so.
    pub stamp: Stamp,
    /// Without its detail.
    pub version: ObjectVersion,
}

/// A way back to what objects were at a moment.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    pub prefix: String,
    pub at_ms: u64,
    /// Objects that were not there go.
    pub exact: bool,
    /// Only counts.
    pub dry_run: bool,
    /// Where an earlier call ended.
    pub after: Option<String>,
}

/// What a call of it did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    pub objects: u64,
    pub removed: u64,
    /// When each object was deleted that is not restored, because it did not exist at the requested time.
    pub still_deleted_ms: Vec<u64>,
    /// `Some`: there is more behind this key.
    pub next: Option<String>,
}
