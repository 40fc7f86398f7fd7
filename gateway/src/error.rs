//! What an operation can end with when it does not succeed: one typed enum, which each API maps to its own codes
//! in one function. Nothing here knows HTTP.

use crate::blocks::body::BodyError;
use crate::blocks::checksum::ChecksumAlgorithm;
use hayloft_common::capability::UpgradeRequired;

/// Why an operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DomainError {
    #[error("access key {id} does not exist, was deleted or has expired")]
    NoSuchKeyId { id: String },
    #[error("access key {id} exists already")]
    KeyExists { id: String },
    #[error("{action} is not allowed on bucket {bucket}: check the key's rights and the bucket's policy")]
    AccessDenied { bucket: String, action: &'static str },
    #[error("the access key may not create buckets")]
    MayNotCreateBucket,

    #[error("bucket {name} does not exist")]
    NoSuchBucket { name: String },
    #[error("bucket {name} exists and belongs to someone else")]
    BucketAlreadyExists { name: String },
    #[error("bucket {name} exists and is yours")]
    BucketAlreadyOwnedByYou { name: String },
    #[error("bucket {name} is not empty")]
    BucketNotEmpty { name: String },
    #[error("`{name}` is not a bucket name: {rule}")]
    InvalidBucketName { name: String, rule: &'static str },
    /// Removing the last name a bucket is known by.
    #[error("{name} is the bucket's only name: give it another one first, or delete the bucket")]
    LastAlias { name: String },

    #[error("bucket {bucket} has a quota of {most} {what}; {used} are used, and this would add {more}")]
    QuotaExceeded { bucket: String, what: &'static str, used: u64, most: u64, more: u64 },

    #[error("object {key} does not exist")]
    NoSuchKey { key: String },
    #[error("object {key} has no version {version}")]
    NoSuchVersion { key: String, version: String },
    /// What was asked for by its version id says only that the object was deleted.
    #[error("version {version} of object {key} is a delete marker")]
    DeleteMarker { key: String, version: String, modified_ms: u64 },
    /// An object lock keeps it.
    #[error("this version of object {key} is protected by an object lock: {why}")]
    Locked { key: String, why: String },
    /// What the bucket's other settings say does not go with it.
    #[error("{reason}")]
    BucketState { reason: &'static str },
    #[error("an object key has 1 to 1024 bytes, this one {len}")]
    KeyLength { len: usize },
    #[error("upload {upload} does not exist; it may have been completed or aborted")]
    NoSuchUpload { upload: String },
    #[error("the object has no part {number}")]
    NoSuchPart { number: u16 },
    #[error("a part number is 1 to 10000, not {number}")]
    PartNumber { number: u32 },
    #[error("the range {first}..={last} is not inside the source of {size} bytes")]
    InvalidSourceRange { first: u64, last: u64, size: u64 },

    #[error("the body's MD5 is not the one announced")]
    BadDigest,
    #[error("the body's {} is {found}, not {expected}", .algorithm.name())]
    BadChecksum { algorithm: ChecksumAlgorithm, expected: String, found: String },
    #[error(
        "the {name} checksum of the object cannot be verified because its parts have no {name} checksums; name the algorithm in CreateMultipartUpload",
        name = .algorithm.name()
    )]
    UnverifiableChecksum { algorithm: ChecksumAlgorithm },
    #[error("the upload was created with the checksum algorithm {}", .wanted.map_or("none", ChecksumAlgorithm::name))]
    ChecksumMismatch { wanted: Option<ChecksumAlgorithm> },
    #[error("the trailer that was announced with the checksum did not come")]
    MissingTrailer,
    #[error("the body ended after {got} of {want} bytes")]
    IncompleteBody { got: u64, want: u64 },
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("{size} bytes are more than the {max} allowed")]
    EntityTooLarge { size: u64, max: u64 },
    #[error("part {number} has {size} bytes; all but the last need at least {min}")]
    EntityTooSmall { number: u16, size: u64, min: u64 },
    #[error("part {number} was not uploaded, or its ETag or checksum is not the one named")]
    InvalidPart { number: u16 },
    #[error("the parts named are not in ascending order")]
    InvalidPartOrder,
    #[error("the list of parts is empty")]
    NoParts,
    #[error("the completed object would have {found} bytes, not the {expected} announced")]
    WrongObjectSize { expected: u64, found: u64 },
    #[error(transparent)]
    UpgradeRequired(#[from] UpgradeRequired),
    /// The request makes no sense for a reason that needs no type of its own.
    #[error("{reason}")]
    InvalidArgument { reason: String },

    /// What is there is not what the request asked for; nothing was written, nor will be.
    #[error("the condition {condition} does not hold of the object that is there")]
    PreconditionFailed { condition: &'static str },
    /// A conditional write met others again and again; nothing was written, nor will be.
    #[error(
        "other writers of the same key kept coming first; nothing was written: look again, then try again"
    )]
    Conflict,
    /// Not enough storage nodes answered. What was to be written may have been, or may still be.
    #[error("not enough storage nodes answer: {detail}")]
    Unavailable {
        detail: String,
        /// It can't be told whether a write was carried out.
        is_unknown: bool,
    },
    /// Another S3 store failed, refused or sent something unexpected. The reason may name its address, so it is for operators only.
    #[error("the other S3 store: {reason}")]
    Origin { reason: String },
    #[error("the object is archived in the store from which this bucket is being migrated: restore it there")]
    Archived { key: String },
    /// Storage nodes have no room left.
    #[error("the storage nodes have no space left: {detail}")]
    NoSpace { detail: String },
    /// This gateway is at a limit of its own: the client should slow down.
    #[error("overloaded: {what}")]
    Overloaded { what: &'static str },
    /// Other writers of the same row kept winning.
    #[error("other writers of the same key kept coming first; try again")]
    Contention,
    /// Others wrote the same row while not all nodes answered. What was to be written may have stood for a moment, or not.
    #[error(
        "other writers of the same key came in between, and it can't be found out whether this was carried out: look \
         before you repeat it"
    )]
    Overtaken,
    /// All copies of data that should be there are missing or damaged.
    #[error("data is damaged: {detail}")]
    Damaged { detail: String },
    #[error("internal error: {0}")]
    Internal(String),
}

impl DomainError {
    /// It can't be told whether a write was carried out.
    pub(crate) fn outcome_unknown(why: impl std::fmt::Display) -> Self {
        let detail =
            format!("{why}. It is not known whether this was carried out: look before you repeat it");
        Self::Unavailable { detail, is_unknown: true }
    }

    pub(crate) fn unavailable(detail: impl Into<String>) -> Self {
        Self::Unavailable { detail: detail.into(), is_unknown: false }
    }

    /// Whether the same request may succeed later, with nothing changed by the client.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Unavailable { .. }
                | Self::Origin { .. }
                | Self::NoSpace { .. }
                | Self::Overloaded { .. }
                | Self::Contention
                | Self::Overtaken
        )
    }
}

impl From<hayloft_common::env::Dropped> for DomainError {
    fn from(error: hayloft_common::env::Dropped) -> Self {
        Self::Internal(error.to_string())
    }
}
