//! The errors of the data layer. Each API maps them to its own codes in one function; nothing here depends on HTTP.

use crate::blocks::body::BodyError;
use crate::blocks::checksum::ChecksumAlgorithm;
use hayloft_common::capability::UpgradeRequired;

pub type DomainResult<T> = Result<T, DomainError>;

/// Why an operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DomainError {
    #[error("access key {id} does not exist, was deleted or has expired")]
    NoSuchKeyId { id: String },
    #[error("access key {id} already exists")]
    KeyExists { id: String },
    #[error(
        "{action} is not allowed on bucket {bucket}: check the key's permissions and the bucket's policy"
    )]
    AccessDenied { bucket: String, action: &'static str },
    #[error("the access key is not allowed to create buckets")]
    CreateBucketDenied,

    #[error("bucket {name} does not exist")]
    NoSuchBucket { name: String },
    #[error("bucket {name} already exists and has another owner: choose a different name")]
    BucketAlreadyExists { name: String },
    #[error("bucket {name} already exists, and you own it")]
    BucketAlreadyOwnedByYou { name: String },
    #[error("bucket {name} is not empty")]
    BucketNotEmpty { name: String },
    #[error("`{name}` is not a valid bucket name: {rule}")]
    InvalidBucketName { name: String, rule: &'static str },
    /// Removing the last name a bucket is known by.
    #[error("{name} is the bucket's only name: give it another one first, or delete the bucket")]
    LastAlias { name: String },

    #[error(
        "bucket {bucket} has a quota of {limit} {what}; {used} are used, and this would add {added}. Delete data or raise the quota"
    )]
    QuotaExceeded { bucket: String, what: &'static str, used: u64, limit: u64, added: u64 },

    #[error("object {key} does not exist")]
    NoSuchKey { key: String },
    #[error("object {key} has no version {version}")]
    NoSuchVersion { key: String, version: String },
    /// The requested version is a delete marker.
    #[error("version {version} of object {key} is a delete marker")]
    DeleteMarker { key: String, version: String, modified_ms: u64 },
    /// A retention, legal hold or snapshot protects the version.
    #[error("this version of object {key} is protected by an object lock: {why}")]
    Locked { key: String, why: String },
    /// The request conflicts with the bucket's settings.
    #[error("{reason}")]
    BucketState { reason: &'static str },
    #[error("the object key is {len} bytes long; it must be 1 to 1024 bytes")]
    KeyLength { len: usize },
    #[error("upload {upload} does not exist; it may have been completed or aborted")]
    NoSuchUpload { upload: String },
    #[error("the object has no part {number}")]
    NoSuchPart { number: u16 },
    #[error("part number {number} is invalid; it must be 1 to 10000")]
    PartNumber { number: u32 },
    #[error("the range {first}..={last} is outside the source object, which has {size} bytes")]
    InvalidSourceRange { first: u64, last: u64, size: u64 },

    #[error(
        "the object is encrypted with a customer-provided key (SSE-C), and its content is accessible only with that key"
    )]
    CustomerKeyMissing,
    #[error("the customer-provided key is not the one that the object is encrypted with")]
    CustomerKeyWrong,
    #[error("the object is not encrypted with a customer-provided key: send the request without one")]
    CustomerKeyUnexpected,

    #[error("the body does not match its Content-MD5")]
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
    #[error("the checksum trailer declared in x-amz-trailer is missing")]
    MissingTrailer,
    #[error("the body ended after {got} of {want} bytes")]
    IncompleteBody { got: u64, want: u64 },
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("the size of {size} bytes exceeds the limit of {max} bytes")]
    EntityTooLarge { size: u64, max: u64 },
    #[error("part {number} has {size} bytes; every part except the last must have at least {min}")]
    EntityTooSmall { number: u16, size: u64, min: u64 },
    #[error("part {number} was not uploaded, or its ETag or checksum does not match the request")]
    InvalidPart { number: u16 },
    #[error("the parts must be listed in ascending order of part number")]
    InvalidPartOrder,
    #[error("the list of parts is empty")]
    NoParts,
    #[error("the completed object would have {found} bytes, but x-amz-mp-object-size is {expected}")]
    WrongObjectSize { expected: u64, found: u64 },
    #[error(transparent)]
    UpgradeRequired(#[from] UpgradeRequired),
    #[error(
        "the coded storage class (STANDARD_IA) needs erasure coding, which is off in this cluster. It needs three zones with storage \
         nodes, and no witness. If the cluster has those, run `hayloft layout config --coding on` and apply the layout. Coded objects survive one loss, not two"
    )]
    CodingDisabled,
    /// An invalid request that needs no variant of its own.
    #[error("{reason}")]
    InvalidArgument { reason: String },

    /// The write has not taken effect, and never will.
    #[error("the precondition {condition} does not hold for the current object")]
    PreconditionFailed { condition: &'static str },
    /// A conditional write lost to concurrent writes. It has not taken effect, and never will.
    #[error(
        "write conflict: concurrent requests changed the same key, and nothing was written. Read it again, then retry"
    )]
    Conflict,
    /// No quorum responded. A write may have taken effect, or may still.
    #[error("too few storage nodes are responding: {detail}")]
    Unavailable {
        detail: String,
        /// A write was sent, and its outcome is unknown.
        is_unknown: bool,
    },
    /// An offline read found the object, but not its bytes. An immediate retry would fail too.
    #[error("no reachable storage node has a whole copy of the object's data: {detail}")]
    NoReachableCopy { detail: String },
    /// Another S3 store failed, refused or sent something unexpected. The reason may name its address, so it is for operators only.
    #[error("the other S3 store: {reason}")]
    Origin { reason: String },
    #[error("the object is archived in the store from which this bucket is being migrated: restore it there")]
    Archived { key: String },
    /// The storage nodes are out of disk space. The write has not taken effect, and never will.
    #[error("the storage nodes have no space left: {detail}")]
    NoSpace { detail: String },
    /// A zone is down, and the witness (the tie-breaker node that buffers writes for an unreachable zone) has no spool space left.
    /// `why` is the witness's own message, which names no address.
    #[error("the write needs the witness's spool, which has no space: {why}")]
    SpoolFull { why: String },
    /// This gateway has reached a local resource limit: the client should slow down.
    #[error("overloaded: {what}")]
    Overloaded { what: &'static str },
    /// A write lost to concurrent writes on every attempt.
    #[error("write conflict: too many concurrent writes to the same key. Retry the request")]
    Contention,
    /// Concurrent writes replaced the row while some nodes did not respond. This write may or may not have taken effect before them.
    #[error(
        "write conflict: concurrent requests changed the same key, and it is not known whether this write took effect. Check \
         the current state before you retry"
    )]
    AmbiguousConflict,
    /// All copies of data that should be there are missing or damaged.
    #[error("data is damaged: {detail}")]
    Damaged { detail: String },
    #[error("internal error: {0}")]
    Internal(String),
}

impl DomainError {
    /// Begins the detail of an unknown outcome that a lack of space has caused.
    pub const OUT_OF_SPACE: &str = "Some storage nodes ran out of space";

    /// This error for a request that may have had an effect already. A lack of space is then no refusal.
    pub(crate) fn after_effect(self) -> Self {
        match self {
            Self::NoSpace { detail } | Self::SpoolFull { why: detail } => {
                Self::outcome_unknown(format!("{}: {detail}", Self::OUT_OF_SPACE))
            }
            error => error,
        }
    }

    /// The error for a write whose outcome is unknown.
    pub(crate) fn outcome_unknown(why: impl std::fmt::Display) -> Self {
        let detail = format!(
            "{why}. It is not known whether the write took effect: check the current state before you retry"
        );
        Self::Unavailable { detail, is_unknown: true }
    }

    pub fn unavailable(detail: impl Into<String>) -> Self {
        Self::Unavailable { detail: detail.into(), is_unknown: false }
    }

    pub fn invalid_argument(reason: impl std::fmt::Display) -> Self {
        Self::InvalidArgument { reason: reason.to_string() }
    }

    /// Whether the same request may succeed later, with nothing changed by the client.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Unavailable { .. }
                | Self::Origin { .. }
                | Self::NoSpace { .. }
                | Self::SpoolFull { .. }
                | Self::Overloaded { .. }
                | Self::Contention
                | Self::AmbiguousConflict
        )
    }
}

impl From<hayloft_common::env::Dropped> for DomainError {
    fn from(error: hayloft_common::env::Dropped) -> Self {
        Self::Internal(error.to_string())
    }
}
