//! Chooses the number of index shards (partitions of the object index) for a new bucket, and a bucket id that spreads them evenly
//! over the nodes.

use crate::error::{DomainError, DomainResult};
use hayloft_common::id::BucketId;
use hayloft_common::layout::Layout;
use hayloft_common::limits::MAX_INDEX_SHARDS;
use hayloft_common::schema::index_partition_key;

/// The most shards that a bucket gets by default. Every listing and every feed subscriber must query each shard, even in an empty bucket.
const MAX_DEFAULT_SHARDS: u16 = 16;
/// The number of shard placements evaluated when choosing a bucket id. Each costs one short hash.
const MAX_TRIAL_PLACEMENTS: u16 = 16_384;
/// Keeps the precision of a node's load in integer division.
const LOAD_SCALE: u64 = 1 << 24;

/// Refuses a number of shards that a bucket's row cannot hold.
pub(super) fn check_count(shards: u16) -> DomainResult<()> {
    if shards.is_power_of_two() && shards <= MAX_INDEX_SHARDS {
        return Ok(());
    }
    let reason = format!(
        "a bucket cannot have {shards} index shards: choose a power of two from 1 to {MAX_INDEX_SHARDS}"
    );
    Err(DomainError::InvalidArgument { reason })
}

/// The default number of shards. It is 1 if every node stores all partitions. Otherwise each node gets several shards, so that one extra shard on a
/// node causes little imbalance.
pub(super) fn default_count(layout: &Layout) -> u16 {
    match layout.nodes.len().div_ceil(layout.parameters.replication_factor.max(1)) {
        0 | 1 => 1,
        2 => 4,
        _ => MAX_DEFAULT_SHARDS,
    }
}

/// Chooses the bucket id whose shards load the nodes most evenly, by varying the last two bytes of `random`.
///
/// Shards are placed by hash. With an arbitrary id, the busiest of 12 nodes typically gets 7 of 16 shards instead of 4.
pub(super) fn balanced_id(layout: &Layout, shards: u16, random: BucketId) -> BucketId {
    let partitions_held = count_copies(layout, 0..layout.assignment.len());
    let candidates = (0..MAX_TRIAL_PLACEMENTS / shards.max(1)).map(|number| {
        let mut id = random;
        id.0[14..].copy_from_slice(&number.to_be_bytes());
        id
    });
    candidates
        .min_by_key(|id| imbalance(&shards_by_node(layout, shards, *id), &partitions_held))
        .unwrap_or(random)
}

/// How many of the bucket's shards each node of the layout holds.
fn shards_by_node(layout: &Layout, shards: u16, id: BucketId) -> Vec<u64> {
    let partition = |shard| usize::from(layout.partition_of_key(&index_partition_key(&id, shard)).0);
    count_copies(layout, (0..shards).map(partition))
}

/// How many of `partitions` each node of the layout holds.
fn count_copies(layout: &Layout, partitions: impl Iterator<Item = usize>) -> Vec<u64> {
    let mut counts = vec![0; layout.nodes.len()];
    for node in partitions.filter_map(|partition| layout.assignment.get(partition)).flatten() {
        if let Some(count) = counts.get_mut(usize::from(*node)) {
            *count += 1;
        }
    }
    counts
}

/// The load of the busiest node, then a sum of squares that breaks ties. Loads are relative to the partitions that a node holds, so a
/// larger node gets more shards.
fn imbalance(shards: &[u64], partitions: &[u64]) -> (u64, u64) {
    shards.iter().zip(partitions).fold((0, 0), |(busiest, squares), (&count, &partitions_held)| {
        let load = count * LOAD_SCALE / partitions_held.max(1);
        (load.max(busiest), squares + load * count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::NodeId;
    use hayloft_common::layout::{Parameters, Role, ZoneRedundancy, compute};

    /// Equal nodes in three zones.
    fn layout(nodes: u8, replication_factor: usize) -> Layout {
        let role = |node: u8| Role {
            zone: format!("zone{}", node % 3),
            capacity: 1 << 40,
            tags: Vec::new(),
            witness: false,
        };
        let roles = (0..nodes).map(|node| (NodeId([node; 32]), role(node))).collect();
        let parameters =
            Parameters { replication_factor, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
        compute(None, &roles, &parameters, 8).unwrap().0
    }

    #[test]
    fn the_default_follows_the_size_of_the_cluster() {
        for (nodes, copies, shards) in [(1, 1, 1), (3, 3, 1), (5, 5, 1), (4, 3, 4), (6, 3, 4), (7, 3, 16)] {
            assert_eq!(default_count(&layout(nodes, copies)), shards, "{nodes} nodes, {copies} copies");
        }
    }

    #[test]
    fn only_powers_of_two_up_to_the_limit_are_accepted() {
        let accepted: Vec<u16> = (0..=1024).filter(|shards| check_count(*shards).is_ok()).collect();
        assert_eq!(accepted, [1, 2, 4, 8, 16, 32, 64, 128, 256]);
    }

    #[test]
    fn the_default_shards_spread_evenly_over_twelve_nodes() {
        let layout = layout(12, 3);
        let shards = default_count(&layout);
        for seed in 0..10 {
            let id = balanced_id(&layout, shards, BucketId([seed; 16]));
            let counts = shards_by_node(&layout, shards, id);
            assert_eq!(counts.iter().sum::<u64>(), 48);
            assert!(counts.iter().all(|count| (2..=5).contains(count)), "{counts:?}");
            assert_eq!(id.0[..14], [seed; 14]);
        }
    }
}
