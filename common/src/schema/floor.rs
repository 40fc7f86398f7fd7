//! The highest stamp among the garbage-collected tombstones of a partition key.
//!
//! A tombstone makes replicas reject older writes of its row. Replicas collect it at different times, so those that have collected it
//! could acknowledge an older write, which would then lose to the tombstone on another replica. To prevent that, a replica records the
//! highest stamp that it has collected, the *floor*. It answers `Outdated` to a write of an absent row whose stamp is not above the floor.
//! The floor is replicated like any other row, so nodes that receive the partition later enforce it too.

use super::{Row, RowError, TableId, ensure};
use crate::codec::Format;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloorRow {
    /// The table whose tombstones were collected. Its rows must be last-writer-wins registers.
    pub of: TableId,
    /// The partition key of those rows, and of this one.
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    /// The highest stamp of a tombstone removed.
    pub stamp: Stamp,
}

impl FloorRow {
    /// The sort key of the floor of a table's rows.
    pub fn sort_key_of(of: TableId) -> Vec<u8> {
        vec![of.into()]
    }
}

impl Format for FloorRow {
    const NAME: &'static str = "floor row";
}

impl Row for FloorRow {
    const TABLE: TableId = TableId::Floor;

    fn partition_key(&self) -> Vec<u8> {
        self.partition_key.clone()
    }

    fn sort_key(&self) -> Vec<u8> {
        Self::sort_key_of(self.of)
    }

    fn merge(&mut self, other: &Self) {
        self.stamp = self.stamp.max(other.stamp);
    }

    fn is_live(&self) -> bool {
        true
    }

    fn validate(&self) -> Result<(), RowError> {
        ensure(Self::TABLE, self.partition_key.len() <= 1024, "partition key length")?;
        ensure(Self::TABLE, self.stamp.is_valid(), "stamp too far in the future")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn floor_only_increases_and_encoding_is_stable() {
        let floor = |micros, writer| FloorRow {
            of: TableId::Object,
            partition_key: vec![7; 18],
            stamp: Stamp { micros, writer },
        };
        let mut merged = floor(3, 1);
        merged.merge(&floor(2, 9));
        assert_eq!(merged, floor(3, 1));
        merged.merge(&floor(3, 2));
        assert_eq!(merged, floor(3, 2));
        let bytes = codec::encode(&merged);
        let hex: Vec<String> = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex.join(" "),
            "01 93 05 c4 12 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 92 03 02"
        );
        assert_eq!(codec::decode::<FloorRow>(&bytes).unwrap(), merged);
        assert!(floor(u64::MAX, 0).validate().is_err());
    }
}
