//! Computes the usable capacity of a layout, and the amount of data that each node stores.

use super::assignment::Layout;
use super::partition::Partition;
use super::shapes::largest_partition;
use super::share::Share;
use crate::id::NodeId;
use crate::schema::StorageClass;
use std::collections::BTreeMap;

impl Layout {
    /// Bytes of data that fit if all of it is of `class`. Without erasure coding, both classes are stored alike.
    pub fn usable(&self, class: StorageClass) -> u64 {
        let size = if class == StorageClass::Coded && self.parameters.coding {
            largest_partition(self.roles.values().map(|role| role.capacity).zip(self.coded_halves()))
        } else {
            self.partition_size
        };
        size.saturating_mul(self.partitions() as u64)
    }

    /// The most coded data that these nodes could hold with any assignment: the capacity outside the largest zone, and no
    /// more than two thirds of the total.
    pub fn coded_bound(&self) -> u64 {
        let mut zones: BTreeMap<&str, u128> = BTreeMap::new();
        for role in self.roles.values().filter(|role| !role.witness) {
            *zones.entry(&role.zone).or_default() += u128::from(role.capacity);
        }
        let (total, largest) = (zones.values().sum::<u128>(), zones.values().copied().max().unwrap_or(0));
        // In a single zone, the nodes are the failure domains.
        let largest_node = self.roles.values().map(|role| u128::from(role.capacity)).max();
        let largest = largest_node.filter(|_| zones.len() == 1 && self.parameters.coding).unwrap_or(largest);
        u64::try_from((total - largest).min(total * 2 / 3)).unwrap_or(u64::MAX)
    }

    /// The load of each node in half blocks, assuming that every partition holds one block of `class`. If `next` is given, returns the
    /// load during the change to that layout, when each node must store what both layouts assign to it.
    pub fn halves_by_node(&self, class: StorageClass, next: Option<&Self>) -> BTreeMap<NodeId, u64> {
        let mut halves: BTreeMap<NodeId, u64> = BTreeMap::new();
        for partition in (0..self.partitions()).map(|partition| Partition(partition as u16)) {
            let mut nodes = self.nodes_of(partition).unwrap_or_default();
            nodes.extend(next.and_then(|next| next.nodes_of(partition).ok()).unwrap_or_default());
            nodes.sort_unstable();
            nodes.dedup();
            for node in nodes {
                let later = next.map_or(Share::Nothing, |next| next.share(node, partition, class));
                *halves.entry(node).or_default() += self.share(node, partition, class).join(later).halves();
            }
        }
        halves
    }

    pub fn witness(&self) -> Option<NodeId> {
        self.roles.iter().find(|(_, role)| role.witness).map(|(node, _)| *node)
    }

    /// The load of each node for erasure-coded data, as in [`Self::halves_by_node`], but indexed like `nodes`.
    fn coded_halves(&self) -> Vec<u64> {
        let mut halves = vec![0; self.nodes.len()];
        for (node, share) in self.assignment.iter().flatten().zip(self.shares.iter().flatten()) {
            if let Some(sum) = halves.get_mut(usize::from(*node)) {
                *sum += share.halves();
            }
        }
        halves
    }
}
