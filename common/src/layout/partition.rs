//! Maps a hash to its partition by its top bits.

use crate::hash::Hash;
use crate::limits::{DEFAULT_PARTITION_BITS, MAX_CHOSEN_PARTITION_BITS, PARTITIONS_PER_NODE};
use serde::{Deserialize, Serialize};

/// The number of a partition, below `2^bits` of the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Partition(pub u16);

/// The partition that `hash` maps to, among `2^bits` (`bits` up to [`crate::limits::MAX_PARTITION_BITS`]; larger values are clamped).
pub fn partition_of(hash: &Hash, bits: u8) -> Partition {
    let bits = u32::from(bits.min(16));
    Partition((u32::from(hash.top16()) >> (16 - bits)) as u16)
}

/// The partition of the rows under partition key `pk`.
pub fn partition_of_key(pk: &[u8], bits: u8) -> Partition {
    partition_of(&Hash::of(pk), bits)
}

/// The base-2 logarithm of the partition count that suits a cluster of up to `nodes` storage nodes.
pub fn partition_bits_for(nodes: usize) -> u8 {
    let needed = nodes.saturating_mul(usize::from(PARTITIONS_PER_NODE));
    let mut choices = DEFAULT_PARTITION_BITS..MAX_CHOSEN_PARTITION_BITS;
    choices.find(|&bits| (1_usize << bits) >= needed).unwrap_or(MAX_CHOSEN_PARTITION_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partition_is_the_top_bits() {
        let mut hash = Hash::default();
        hash.0[0] = 0xab;
        hash.0[1] = 0xcd;
        let at = |bits| partition_of(&hash, bits).0;
        assert_eq!((at(0), at(1), at(4), at(8), at(12), at(16)), (0, 1, 0xa, 0xab, 0xabc, 0xabcd));
    }

    #[test]
    fn partition_count_is_four_per_node_within_the_limits() {
        let nodes = [0, 64, 65, 300, 600, 1024, 4096, usize::MAX];
        assert_eq!(nodes.map(partition_bits_for), [8, 8, 9, 11, 12, 12, 14, 14]);
    }

    #[test]
    fn keys_reach_every_partition() {
        let mut seen = std::collections::BTreeSet::new();
        for key in 0..5000u32 {
            seen.insert(partition_of_key(&key.to_le_bytes(), 8));
        }
        assert_eq!(seen.len(), 256);
    }
}
