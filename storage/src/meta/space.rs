//! The keyspaces of a node and what each holds.
//!
//! There is one keyspace per replicated table, not per partition, because 2,560 keyspaces take a minute to create. Instead, every row key starts with
//! its partition. Keyspace names are part of the on-disk format and must never be reused.

use super::range::KeyRange;
use hayloft_common::schema::TableId;

/// A keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// Rows of a replicated table, without the bulky parts that `Detail` holds.
    Table(TableId),
    /// What [`hayloft_common::schema::Row::detach`] takes out of rows: inline data, block lists.
    Detail,
    /// The location of each block on this node.
    BlockIndex,
    /// Objects, bytes and uploads per partition and bucket, updated in the same batch as the rows.
    Counters,
    /// Anti-entropy data: sums of row hashes per table, partition and hash bucket (*leaf*), and the index of the rows in large leaves
    /// (`tables::leaf_index`).
    Fingerprint,
    /// Pending work caused by row changes.
    Queue,
    /// The Paxos promises made to proposers of conditional writes, for as long as they may be needed.
    Promise,
    /// The K2V change log and the index of K2V partition keys (`tables::k2v`).
    K2v,
    /// Copies of blocks that have left the index, and that a recovery point may need (`blocks::RetainedCopy`).
    Retained,
    /// Node-local state: format record, layout, settings.
    Node,
}

impl Space {
    /// Number of keyspaces.
    pub const COUNT: usize = TableId::ALL.len() + 9;

    /// Every keyspace.
    pub const ALL: [Self; Self::COUNT] = {
        let mut all = [Self::Node; Self::COUNT];
        let mut i = 0;
        while i < TableId::ALL.len() {
            all[i] = Self::Table(TableId::ALL[i]);
            i += 1;
        }
        all[i] = Self::Detail;
        all[i + 1] = Self::BlockIndex;
        all[i + 2] = Self::Counters;
        all[i + 3] = Self::Fingerprint;
        all[i + 4] = Self::Queue;
        all[i + 5] = Self::Promise;
        all[i + 6] = Self::K2v;
        all[i + 7] = Self::Retained;
        all
    };

    /// The keyspace's position in [`Space::ALL`].
    pub(crate) fn index(self) -> usize {
        let tables = TableId::ALL.len();
        match self {
            Self::Table(table) => TableId::ALL.iter().position(|t| *t == table).unwrap_or(0),
            Self::Detail => tables,
            Self::BlockIndex => tables + 1,
            Self::Counters => tables + 2,
            Self::Fingerprint => tables + 3,
            Self::Queue => tables + 4,
            Self::Promise => tables + 5,
            Self::K2v => tables + 6,
            Self::Retained => tables + 7,
            Self::Node => tables + 8,
        }
    }

    /// The keyspace's name on disk and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Table(table) => table.name(),
            Self::Detail => "detail",
            Self::BlockIndex => "block_index",
            Self::Counters => "counters",
            Self::Fingerprint => "fingerprint",
            Self::Queue => "queue",
            Self::Promise => "promise",
            Self::K2v => "k2v_order",
            Self::Retained => "retained",
            Self::Node => "node",
        }
    }

    /// The byte that precedes the keyspace's keys in the metadata mirror. It is part of the on-disk format.
    pub(crate) fn tag(self) -> u8 {
        match self {
            Self::Table(table) => table.into(),
            Self::Detail => 128,
            Self::BlockIndex => 129,
            Self::Counters => 130,
            Self::Fingerprint => 131,
            Self::Queue => 132,
            Self::Promise => 133,
            Self::K2v => 134,
            Self::Retained => 135,
            Self::Node => 136,
        }
    }

    pub(crate) fn tagged(self, key: &[u8]) -> Vec<u8> {
        [&[self.tag()], key].concat()
    }

    pub(crate) fn tagged_range(self, range: &KeyRange) -> KeyRange {
        KeyRange::new(
            self.tagged(&range.from),
            range.to.as_ref().map_or_else(|| vec![self.tag() + 1], |to| self.tagged(to)),
        )
    }

    /// Whether every object write adds entries to it, so that it needs a larger memtable.
    pub(crate) fn is_busy(self) -> bool {
        matches!(
            self,
            Self::Table(TableId::Object | TableId::BlockRef | TableId::Part)
                | Self::Detail
                | Self::BlockIndex
                | Self::Fingerprint
                | Self::Counters
                | Self::Queue
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_keyspace_has_a_unique_index_and_name() {
        let mut names: Vec<_> = Space::ALL.iter().map(|s| s.name()).collect();
        assert!(Space::ALL.iter().enumerate().all(|(i, s)| s.index() == i));
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Space::COUNT);
    }
}
