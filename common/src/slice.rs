//! Verified slices: a byte range of a block with its Merkle proof, so that a 4 KiB read need not transfer a whole block over a slow uplink.
//!
//! A block is addressed by its blake3 hash, the root of a Merkle tree over its bytes (BLAKE3 paper, section 2.1). A slice is that tree walked
//! from left to right: a subtree outside the range contributes only its 32-byte chaining value, and the rest is sent as leaves of up to
//! [`LEAF`] bytes. A reader that knows the block's hash and length recomputes the root from the slice.
//!
//! Guarantee: [`verify`] returns only bytes of the original block, as hashed by [`crate::hash::Hash::of`].
//!
//! Rejected alternatives: trusting the node's checksum would let corrupt or forged data reach clients. Smaller blocks would cost all workloads more
//! rows, references and syncs. The `bao` crate hashes chunk by chunk, which is several times slower than blake3's SIMD code.

use crate::hash::Hash;
use blake3::hazmat::{
    ChainingValue, HasherExt as _, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};
use std::ops::Range;

/// The leaf size, which is the smallest unit of data in a slice. Blocks of at most this size have no slices.
pub const LEAF: usize = 4 << 10;
const CHAINING_VALUE_LEN: usize = blake3::OUT_LEN;
/// The tree depth of the largest possible block. Each level adds at most two chaining values to a slice.
const LEVELS: usize = 52;

/// The slice failed verification: it is corrupt, or belongs to another block or range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the slice does not match the block's hash")]
pub struct InvalidSlice;

/// Whether a block of `len` bytes has a slice for `range`.
pub fn exists(len: usize, range: &Range<usize>) -> bool {
    len > LEAF && range.start < range.end && range.end <= len
}

/// The most bytes that the slice for `range` can have.
pub fn max_size(range: &Range<usize>) -> usize {
    range.len() + 2 * LEAF + 2 * LEVELS * CHAINING_VALUE_LEN
}

/// Extracts the slice of `block` for `range`, if one [`exists`]. Costs about as much as hashing the block.
pub fn cut(block: &[u8], range: &Range<usize>) -> Option<Vec<u8>> {
    if !exists(block.len(), range) {
        return None;
    }
    let mut out = Vec::with_capacity(max_size(range));
    let (left, right) = split(0, block.len());
    encode_subtree(block, left, range, &mut out);
    encode_subtree(block, right, range, &mut out);
    Some(out)
}

/// Verifies a slice against the block's hash and length, and returns the bytes in `range`.
pub fn verify(slice: &[u8], block: &Hash, len: usize, range: &Range<usize>) -> Result<Vec<u8>, InvalidSlice> {
    if !exists(len, range) {
        return Err(InvalidSlice);
    }
    let mut reader = Reader { rest: slice, range: range.clone(), found: Vec::with_capacity(range.len()) };
    let (left, right) = split(0, len);
    let root = merge_subtrees_root(&reader.value(left)?, &reader.value(right)?, Mode::Hash);
    if root.as_bytes() == &block.0 && reader.rest.is_empty() { Ok(reader.found) } else { Err(InvalidSlice) }
}

/// The exact size of the slice for `range` of a block of `len` bytes, which must [exist](exists).
pub fn size(len: usize, range: &Range<usize>) -> usize {
    let (left, right) = split(0, len);
    size_of(left, range) + size_of(right, range)
}

fn size_of(subtree: Range<usize>, range: &Range<usize>) -> usize {
    if is_outside(&subtree, range) {
        CHAINING_VALUE_LEN
    } else if subtree.len() <= LEAF {
        subtree.len()
    } else {
        let (left, right) = split(subtree.start, subtree.len());
        size_of(left, range) + size_of(right, range)
    }
}

/// Converts a slice that covers `range` into a slice for the subrange `wanted`, without verifying it.
pub fn narrow(slice: &[u8], len: usize, range: &Range<usize>, wanted: &Range<usize>) -> Option<Vec<u8>> {
    if !exists(len, wanted) || wanted.start < range.start || wanted.end > range.end {
        return None;
    }
    let mut reader = Reader { rest: slice, range: range.clone(), found: Vec::new() };
    let mut out = Vec::with_capacity(max_size(wanted));
    let (left, right) = split(0, len);
    reader.narrow(left, wanted, &mut out).ok()?;
    reader.narrow(right, wanted, &mut out).ok()?;
    Some(out)
}

/// The children of the subtree over `len` bytes from `at`; it must be larger than a leaf.
fn split(at: usize, len: usize) -> (Range<usize>, Range<usize>) {
    let middle = at + left_subtree_len(len as u64) as usize;
    (at..middle, middle..at + len)
}

fn chaining_value(at: usize, bytes: &[u8]) -> ChainingValue {
    blake3::Hasher::new().set_input_offset(at as u64).update(bytes).finalize_non_root()
}

fn is_outside(subtree: &Range<usize>, range: &Range<usize>) -> bool {
    subtree.end <= range.start || subtree.start >= range.end
}

fn encode_subtree(block: &[u8], subtree: Range<usize>, range: &Range<usize>, out: &mut Vec<u8>) {
    if is_outside(&subtree, range) {
        out.extend_from_slice(&chaining_value(subtree.start, &block[subtree]));
    } else if subtree.len() <= LEAF {
        out.extend_from_slice(&block[subtree]);
    } else {
        let (left, right) = split(subtree.start, subtree.len());
        encode_subtree(block, left, range, out);
        encode_subtree(block, right, range, out);
    }
}

struct Reader<'a> {
    rest: &'a [u8],
    range: Range<usize>,
    found: Vec<u8>,
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], InvalidSlice> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(InvalidSlice)?;
        self.rest = rest;
        Ok(taken)
    }

    fn narrow(
        &mut self,
        subtree: Range<usize>,
        wanted: &Range<usize>,
        out: &mut Vec<u8>,
    ) -> Result<(), InvalidSlice> {
        if is_outside(&subtree, wanted) {
            out.extend_from_slice(&self.value(subtree)?);
        } else if subtree.len() <= LEAF {
            out.extend_from_slice(self.take(subtree.len())?);
        } else {
            let (left, right) = split(subtree.start, subtree.len());
            self.narrow(left, wanted, out)?;
            self.narrow(right, wanted, out)?;
        }
        Ok(())
    }

    /// The chaining value of a subtree.
    fn value(&mut self, subtree: Range<usize>) -> Result<ChainingValue, InvalidSlice> {
        if is_outside(&subtree, &self.range) {
            return self.take(CHAINING_VALUE_LEN)?.try_into().map_err(|_| InvalidSlice);
        }
        if subtree.len() <= LEAF {
            let leaf = self.take(subtree.len())?;
            let from = self.range.start.max(subtree.start) - subtree.start;
            let to = self.range.end.min(subtree.end) - subtree.start;
            self.found.extend_from_slice(&leaf[from..to]);
            return Ok(chaining_value(subtree.start, leaf));
        }
        let (left, right) = split(subtree.start, subtree.len());
        Ok(merge_subtrees_non_root(&self.value(left)?, &self.value(right)?, Mode::Hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn random_bytes(len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut out);
        out
    }

    #[test]
    fn slice_of_4_kib_from_a_1_mib_block_is_at_most_three_leaves() {
        let block = random_bytes(1 << 20);
        let range = 500_000..504_096;
        let slice = cut(&block, &range).unwrap();
        assert!(slice.len() <= 3 * LEAF, "{}", slice.len());
        assert_eq!(verify(&slice, &Hash::of(&block), block.len(), &range).unwrap(), block[range]);
    }

    #[test]
    fn short_blocks_and_invalid_ranges_have_no_slice() {
        let block = random_bytes(LEAF + 1);
        assert_eq!(cut(&block[1..], &(0..1)), None);
        assert_eq!(cut(&block, &(5..5)), None);
        assert_eq!(cut(&block, &(5..LEAF + 2)), None);
        assert!(cut(&block, &(LEAF..LEAF + 1)).is_some());
        assert_eq!(verify(&[], &Hash::of(&block), block.len(), &(5..5)), Err(InvalidSlice));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn valid_slice_verifies_and_tampered_slice_is_rejected(
            len in LEAF + 1..70_000, a in any::<prop::sample::Index>(), b in any::<prop::sample::Index>(),
            at in any::<prop::sample::Index>(), bit in 0_u8..8,
        ) {
            let block = random_bytes(len);
            let (a, b) = (a.index(len), b.index(len));
            let range = a.min(b)..a.max(b) + 1;
            let mut slice = cut(&block, &range).unwrap();
            prop_assert!(slice.len() <= max_size(&range));
            prop_assert_eq!(slice.len(), size(len, &range));
            let inner = range.start + at.index(range.len())..range.end;
            prop_assert_eq!(narrow(&slice, len, &range, &inner), cut(&block, &inner));
            prop_assert_eq!(narrow(&slice, len, &range, &(range.start..range.end + 1)), None);
            let hash = Hash::of(&block);
            prop_assert_eq!(&verify(&slice, &hash, len, &range).unwrap(), &block[range.clone()]);
            // A slightly wrong length may go undetected, but must never yield wrong bytes.
            if let Ok(found) = verify(&slice, &hash, len - 1, &range) {
                prop_assert_eq!(&found, &block[range.clone()]);
            }
            let longer = [&slice[..], &[0]].concat();
            prop_assert!(verify(&longer, &hash, len, &range).is_err());
            let at = at.index(slice.len());
            prop_assert!(verify(&slice[..at], &hash, len, &range).is_err());
            slice[at] ^= 1 << bit;
            prop_assert!(verify(&slice, &hash, len, &range).is_err());
        }
    }
}
