//! Computes which data is lost if some nodes never return. Every command that abandons a node uses it (`common/docs/data-safety.md`).

use super::assignment::Layout;
use super::partition::Partition;
use super::quorum::{ConsistencyMode, write_quorum};
use super::share::Share;
use crate::id::NodeId;
use crate::schema::StorageClass;

/// What a replica still contributes to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SurvivingData {
    /// The operator has abandoned the node.
    Abandoned,
    /// The node is down, or has lost its rows.
    Nothing,
    /// The node has the rows, but may lack blocks.
    Rows,
    Everything,
}

/// The number of partitions affected by each kind of data loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    pub partitions: usize,
    /// Partitions with any of the following losses.
    pub affected: usize,
    /// No replica has the rows.
    pub rows: usize,
    /// A write quorum is missing, so the remaining rows may lack acknowledged writes.
    pub recent_writes: usize,
    /// The remaining whole blocks and fragments may not rebuild every block.
    pub blocks: usize,
}

impl Loss {
    /// The loss in the partitions of `layout` that have an abandoned replica.
    pub fn of(layout: &Layout, surviving: impl Fn(NodeId, Partition) -> SurvivingData) -> Self {
        let mut loss = Self { partitions: layout.partitions(), ..Self::default() };
        for partition in (0..layout.partitions()).map(|number| Partition(number as u16)) {
            let nodes = layout.nodes_of(partition).unwrap_or_default();
            let replicas: Vec<_> = nodes.into_iter().map(|node| (node, surviving(node, partition))).collect();
            if replicas.iter().all(|(_, surviving)| *surviving != SurvivingData::Abandoned) {
                continue;
            }
            let without_rows =
                replicas.iter().filter(|(_, surviving)| *surviving < SurvivingData::Rows).count();
            let complete = replicas.iter().filter(|(_, surviving)| *surviving == SurvivingData::Everything);
            let shares: Vec<Share> =
                complete.map(|(node, _)| layout.share(*node, partition, StorageClass::Coded)).collect();
            let has_rows = without_rows < replicas.len();
            let lacks_writes = without_rows >= write_quorum(ConsistencyMode::Consistent, replicas.len());
            let lacks_blocks = !Share::can_rebuild(&shares);
            loss.affected += usize::from(lacks_writes || lacks_blocks);
            loss.rows += usize::from(!has_rows);
            loss.recent_writes += usize::from(has_rows && lacks_writes);
            loss.blocks += usize::from(has_rows && lacks_blocks);
        }
        loss
    }

    /// A sentence for each kind of loss.
    pub fn lines(&self) -> Vec<String> {
        let kinds = [
            (self.rows, "All data is lost", "no remaining node has a complete copy"),
            (
                self.recent_writes,
                "Recent writes can be lost",
                "the other nodes may have acknowledged them while the remaining ones were unreachable",
            ),
            (
                self.blocks,
                "Blocks can be lost",
                "the remaining nodes hold only a fragment of coded objects, are witnesses, or have not fetched them",
            ),
        ];
        let line = |(count, what, why)| {
            format!("{what} in {count} of {} partitions, because {why}.", self.partitions)
        };
        kinds.into_iter().filter(|(count, ..)| *count > 0).map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::SurvivingData::{Abandoned, Everything, Nothing, Rows};
    use super::*;
    use crate::layout::{Parameters, Role, ZoneRedundancy, compute};

    /// Returns how many of a layout's four partitions lose (all rows, recent writes, blocks).
    fn loss(coding: bool, surviving: [SurvivingData; 3]) -> (usize, usize, usize) {
        let role =
            |n: u8| Role { zone: format!("z{n}"), capacity: 1 << 40, tags: Vec::new(), witness: false };
        let roles = (0..3).map(|n| (NodeId([n; 32]), role(n))).collect();
        let parameters =
            Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding };
        let (layout, _) = compute(None, &roles, &parameters, 2).unwrap();
        let loss = Loss::of(&layout, |node, _| surviving[usize::from(node.0[0])]);
        assert_eq!(loss.lines().is_empty(), loss.affected == 0);
        (loss.rows, loss.recent_writes, loss.blocks)
    }

    #[test]
    fn rows_whole_blocks_and_fragments_are_counted() {
        for coding in [false, true] {
            let fragments = if coding { 4 } else { 0 };
            assert_eq!(loss(coding, [Abandoned, Everything, Everything]), (0, 0, 0));
            assert_eq!(loss(coding, [Abandoned, Rows, Everything]), (0, 0, fragments));
            assert_eq!(loss(coding, [Abandoned, Rows, Rows]), (0, 0, 4));
            assert_eq!(loss(coding, [Abandoned, Abandoned, Everything]), (0, 4, fragments));
            assert_eq!(loss(coding, [Abandoned, Abandoned, Nothing]), (4, 0, 0));
            assert_eq!(loss(coding, [Nothing, Nothing, Everything]), (0, 0, 0), "no node is abandoned");
        }
    }
}
