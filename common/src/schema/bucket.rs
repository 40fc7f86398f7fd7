//! Buckets and their global aliases.
//!
//! The alias row decides which bucket a name refers to. The bucket row repeats its aliases for display.

use super::{Row, RowError, TableId, control_partition_key, ensure};
use crate::codec::Format;
use crate::crdt::{Crdt, Lww, LwwMap};
use crate::crypt::Tag;
use crate::id::BucketId;
use crate::limits;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// A bucket's quotas, which count objects and K2V items together; `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quotas {
    pub max_bytes: Option<u64>,
    pub max_objects: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRow {
    pub id: BucketId,
    pub created_ms: u64,
    /// The number of shards over which the bucket's object metadata is spread. It is a power of two, and is fixed at creation.
    pub index_shards: u16,
    /// Deletion is permanent: a bucket created under the same name has a new id.
    pub deleted: bool,
    /// Global aliases. The value is true while the alias points to this bucket.
    pub aliases: LwwMap<String, bool>,
    /// Whether a read never returns older data than an earlier one (`common/docs/design.md`, "Monotonic reads").
    /// Off in rows that predate the field.
    #[serde(default)]
    pub monotonic_reads: Lww<bool>,
    /// No quotas in rows that predate the field.
    #[serde(default)]
    pub quotas: Lww<Quotas>,
    /// The authentication tag of the fields that are not [`Lww`] registers. Set only in the stored rows of an encrypted cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<Tag>,
}

impl Format for BucketRow {
    const NAME: &'static str = "bucket row";
}

impl BucketRow {
    /// The bucket's current aliases, sorted.
    pub fn names(&self) -> Vec<String> {
        self.aliases.iter().filter(|(_, on)| on.value).map(|(name, _)| name.clone()).collect()
    }
}

impl Row for BucketRow {
    const TABLE: TableId = TableId::Bucket;

    fn partition_key(&self) -> Vec<u8> {
        control_partition_key(Self::TABLE)
    }

    fn sort_key(&self) -> Vec<u8> {
        self.id.0.to_vec()
    }

    fn merge(&mut self, other: &Self) {
        // These fields are authenticated together, so all of them are taken from one side.
        let authenticated_fields = |row: &Self| (row.deleted, row.tag, row.created_ms, row.index_shards);
        (self.deleted, self.tag, self.created_ms, self.index_shards) =
            authenticated_fields(self).max(authenticated_fields(other));
        Crdt::merge(&mut self.aliases, &other.aliases);
        self.monotonic_reads.merge(&other.monotonic_reads);
        self.quotas.merge(&other.quotas);
    }

    fn is_live(&self) -> bool {
        !self.deleted
    }

    fn validate(&self) -> Result<(), RowError> {
        let shards = self.index_shards;
        ensure(Self::TABLE, shards.is_power_of_two() && shards <= limits::MAX_INDEX_SHARDS, "index shards")?;
        let settings = [self.monotonic_reads.stamp, self.quotas.stamp];
        let mut stamps = self.aliases.values().map(|a| a.stamp).chain(settings);
        ensure(Self::TABLE, stamps.all(|stamp| stamp.is_valid()), "stamp too far in the future")
    }
}

/// Maps a global alias to a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AliasRow {
    pub name: String,
    pub target: Lww<Option<BucketId>>,
}

impl Format for AliasRow {
    const NAME: &'static str = "alias row";
}

impl Row for AliasRow {
    const TABLE: TableId = TableId::Alias;

    fn partition_key(&self) -> Vec<u8> {
        control_partition_key(Self::TABLE)
    }

    fn sort_key(&self) -> Vec<u8> {
        self.name.as_bytes().to_vec()
    }

    fn merge(&mut self, other: &Self) {
        self.target.merge(&other.target);
    }

    fn stamp(&self) -> Option<Stamp> {
        Some(self.target.stamp)
    }

    fn is_live(&self) -> bool {
        self.target.value.is_some()
    }

    fn validate(&self) -> Result<(), RowError> {
        ensure(Self::TABLE, self.target.stamp.is_valid(), "stamp too far in the future")?;
        ensure(Self::TABLE, !self.name.is_empty() && self.name.len() <= 255, "name length")
    }
}

/// S3's rules for bucket names. The error is the rule that `name` breaks.
pub fn check_bucket_name(name: &str) -> Result<(), &'static str> {
    let is_valid_edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    if !(3..=63).contains(&name.len()) {
        return Err("it must have 3 to 63 characters");
    }
    if !name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.') {
        return Err("it may contain only lower-case letters, digits, dots and hyphens");
    }
    if !is_valid_edge(name.chars().next()) || !is_valid_edge(name.chars().last()) {
        return Err("it must begin and end with a letter or digit");
    }
    if name.contains("..") || name.contains(".-") || name.contains("-.") {
        return Err("a dot must be between letters or digits");
    }
    if name.split('.').count() == 4 && name.split('.').all(|p| p.parse::<u8>().is_ok()) {
        return Err("it must not look like an IP address");
    }
    if name.starts_with("xn--") || name.ends_with("-s3alias") || name.ends_with("--ol-s3") {
        return Err("xn--, -s3alias and --ol-s3 are reserved");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    /// The encodings from before `monotonic_reads` was added, from before `quotas` was added, and the current one.
    const OLDEST: &str =
        "01 95 c4 10 01 01 01 01 01 01 01 01 01 01 01 01 01 01 01 01 07 04 c2 81 a1 6e 92 92 05 06 c3";
    const OLD: &str = "01 96 c4 10 01 01 01 01 01 01 01 01 01 01 01 01 01 01 01 01 07 04 c2 81 a1 6e 92 92 05 06 c3 92 92 08 09 c3";
    const CURRENT: &str = "01 97 c4 10 01 01 01 01 01 01 01 01 01 01 01 01 01 01 01 01 07 04 c2 81 a1 6e 92 92 05 06 c3 92 92 08 09 c3 92 92 0a 0b 92 cd 01 00 c0";

    fn row(monotonic_reads: Lww<bool>, quotas: Lww<Quotas>) -> BucketRow {
        let alias = Lww::new(Stamp { micros: 5, writer: 6 }, true);
        BucketRow {
            id: BucketId([1; 16]),
            created_ms: 7,
            index_shards: 4,
            deleted: false,
            aliases: [("n".to_owned(), alias)].into(),
            monotonic_reads,
            quotas,
            tag: None,
        }
    }

    fn bytes(text: &str) -> Vec<u8> {
        text.split(' ').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
    }

    #[test]
    fn older_bucket_row_encodings_still_decode() {
        let read = |text| codec::decode::<BucketRow>(&bytes(text)).unwrap();
        let monotonic = Lww::new(Stamp { micros: 8, writer: 9 }, true);
        assert_eq!(read(OLDEST), row(Lww::default(), Lww::default()));
        assert_eq!(read(OLD), row(monotonic.clone(), Lww::default()));
        let quotas = Quotas { max_bytes: Some(256), max_objects: None };
        let current = row(monotonic, Lww::new(Stamp { micros: 10, writer: 11 }, quotas));
        assert_eq!(codec::encode(&current), bytes(CURRENT));
        assert_eq!(read(CURRENT), current);
    }
}
