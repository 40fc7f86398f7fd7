//! The row types that support conditional writes, and the conditions that a replica can check locally.

use super::proposer::Stamped;
use crate::codec::{self, CodecError};
use crate::schema::{AliasRow, ObjectRow, Row as _, RowError, TableId};
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// A row of a table that supports conditional writes ([`super::supports_cas`]). It is encoded as the inner row, without a tag.
#[derive(Clone, Debug, PartialEq)]
pub enum CasRow {
    Object(ObjectRow),
    Alias(AliasRow),
}

impl CasRow {
    /// Decodes a row of `table`. Returns `None` if that table does not support conditional writes.
    pub fn decode(table: TableId, bytes: &[u8]) -> Result<Option<Self>, CodecError> {
        Ok(match table {
            TableId::Object => Some(Self::Object(codec::decode(bytes)?)),
            TableId::Alias => Some(Self::Alias(codec::decode(bytes)?)),
            _ => None,
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Object(row) => codec::encode(row),
            Self::Alias(row) => codec::encode(row),
        }
    }

    pub fn table(&self) -> TableId {
        match self {
            Self::Object(_) => TableId::Object,
            Self::Alias(_) => TableId::Alias,
        }
    }

    /// Partition key and sort key.
    pub fn keys(&self) -> (Vec<u8>, Vec<u8>) {
        match self {
            Self::Object(row) => (row.partition_key(), row.sort_key()),
            Self::Alias(row) => (row.partition_key(), row.sort_key()),
        }
    }

    pub fn validate(&self) -> Result<(), RowError> {
        match self {
            Self::Object(row) => row.validate(),
            Self::Alias(row) => row.validate(),
        }
    }

    /// The same content under a new stamp.
    #[must_use]
    pub fn restamped(mut self, stamp: Stamp) -> Self {
        match &mut self {
            Self::Object(row) => row.stamp = stamp,
            Self::Alias(row) => row.target.stamp = stamp,
        }
        self
    }

    /// False for a tombstone.
    pub fn is_live(&self) -> bool {
        match self {
            Self::Object(row) => row.is_live(),
            Self::Alias(row) => row.is_live(),
        }
    }

    /// The `ETag` of a live object.
    pub fn etag(&self) -> Option<&str> {
        match self {
            Self::Object(row) => row.live().map(|version| version.etag.as_str()),
            Self::Alias(_) => None,
        }
    }
}

impl Stamped for CasRow {
    fn stamp(&self) -> Stamp {
        match self {
            Self::Object(row) => row.stamp,
            Self::Alias(row) => row.target.stamp,
        }
    }

    fn merge_from(&mut self, other: Self) {
        match (self, other) {
            (Self::Object(ours), Self::Object(theirs)) => ours.merge(&theirs),
            (Self::Alias(ours), Self::Alias(theirs)) => ours.merge(&theirs),
            // Both rows answer the same read, so they are always of the same table.
            _ => {}
        }
    }
}

/// The state that a write's condition requires, sent with *prepare* as an optimization.
///
/// A replica whose row does not match returns the row without making a promise. A failing condition then costs one round trip and no
/// write, however many clients compete. The decision remains with the proposer, which evaluates the condition on what a quorum holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Wanted {
    #[default]
    Anything,
    /// No row, or a tombstone.
    Nothing,
    /// A live row.
    Something,
    /// A live object with this `ETag` (without quotes).
    Etag(String),
    /// Never matches. Used for linearizable reads, which need promises only if the row must be written back to a quorum.
    Never,
}

impl Wanted {
    pub fn is_met(&self, row: Option<&CasRow>) -> bool {
        let live = row.filter(|row| row.is_live());
        match self {
            Self::Anything => true,
            Self::Never => false,
            Self::Nothing => live.is_none(),
            Self::Something => live.is_some(),
            Self::Etag(wanted) => live.and_then(CasRow::etag) == Some(wanted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::Lww;
    use crate::id::BucketId;

    #[test]
    fn restamping_changes_only_the_stamp() {
        let stamp = |micros| Stamp { micros, writer: 1 };
        let alias =
            |at, target| CasRow::Alias(AliasRow { name: "n".into(), target: Lww::new(stamp(at), target) });
        let row = alias(3, Some(BucketId([1; 16])));
        let later = row.clone().restamped(stamp(4));
        assert_eq!((later.stamp(), later.keys()), (stamp(4), row.keys()));
        assert_eq!(later, alias(4, Some(BucketId([1; 16]))));
        assert_eq!(CasRow::decode(TableId::Alias, &later.encode()).unwrap(), Some(later.clone()));
        assert_eq!(CasRow::decode(TableId::Part, &later.encode()).unwrap(), None);
        let (nothing, tombstone) = (Wanted::Nothing, alias(5, None));
        assert!(nothing.is_met(None) && nothing.is_met(Some(&tombstone)) && !nothing.is_met(Some(&row)));
        assert!(Wanted::Something.is_met(Some(&row)) && !Wanted::Etag("e".into()).is_met(Some(&row)));
    }
}
