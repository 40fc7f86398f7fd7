//! The checksums that S3 offers besides the ETag.
//!
//! The stored metadata schema has enum variants for only five of the algorithms. `objects::checksums` converts between these types
//! and what is stored.

use hayloft_common::schema::{self, ChecksumKind};

/// A checksum algorithm of S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumAlgorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Sha512,
    Md5,
    XxHash64,
    XxHash3,
    XxHash128,
}

impl ChecksumAlgorithm {
    pub const ALL: [Self; 10] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
        Self::Sha512,
        Self::Md5,
        Self::XxHash64,
        Self::XxHash3,
        Self::XxHash128,
    ];

    /// The name in S3's API, such as `CRC32`. Stored rows use it too, so it must not change.
    pub fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Crc64Nvme => "CRC64NVME",
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
            Self::Sha512 => "SHA512",
            Self::Md5 => "MD5",
            Self::XxHash64 => "XXHASH64",
            Self::XxHash3 => "XXHASH3",
            Self::XxHash128 => "XXHASH128",
        }
    }

    /// The algorithm with this name, in any case.
    pub fn by_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// The length of a digest in bytes.
    pub fn digest_len(self) -> usize {
        match self {
            Self::Crc32 | Self::Crc32c => 4,
            Self::Crc64Nvme | Self::XxHash64 | Self::XxHash3 => 8,
            Self::Md5 | Self::XxHash128 => 16,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
            Self::Sha512 => 64,
        }
    }

    /// The equivalent algorithm in the stored metadata schema, if the schema has one.
    pub(crate) fn in_schema(self) -> Option<schema::ChecksumAlgorithm> {
        match self {
            Self::Crc32 => Some(schema::ChecksumAlgorithm::Crc32),
            Self::Crc32c => Some(schema::ChecksumAlgorithm::Crc32c),
            Self::Crc64Nvme => Some(schema::ChecksumAlgorithm::Crc64Nvme),
            Self::Sha1 => Some(schema::ChecksumAlgorithm::Sha1),
            Self::Sha256 => Some(schema::ChecksumAlgorithm::Sha256),
            Self::Sha512 | Self::Md5 | Self::XxHash64 | Self::XxHash3 | Self::XxHash128 => None,
        }
    }
}

impl From<schema::ChecksumAlgorithm> for ChecksumAlgorithm {
    fn from(stored: schema::ChecksumAlgorithm) -> Self {
        match stored {
            schema::ChecksumAlgorithm::Crc32 => Self::Crc32,
            schema::ChecksumAlgorithm::Crc32c => Self::Crc32c,
            schema::ChecksumAlgorithm::Crc64Nvme => Self::Crc64Nvme,
            schema::ChecksumAlgorithm::Sha1 => Self::Sha1,
            schema::ChecksumAlgorithm::Sha256 => Self::Sha256,
        }
    }
}

/// The checksum of an object or a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub algorithm: ChecksumAlgorithm,
    pub kind: ChecksumKind,
    /// The raw digest.
    pub value: Vec<u8>,
}
