//! Erasure coding 2+1: a block as three fragments, of which any two rebuild it (`common/docs/shares.md`).
//!
//! Fragments 0 and 1 are the block's halves with their Merkle proofs ([`crate::slice`]), so each can be verified against the block's
//! hash. Fragment 2 is their XOR. Fragments are computed from the uncompressed bytes, because two nodes may have compressed the same
//! block differently.
//!
//! ```text
//! fragment   kind = 2 (1 byte) | index (1 byte) | block length (4 bytes, little-endian) | payload in an envelope (raw or zstd)
//! ```
//!
//! Guarantee: [`cut`] and [`rebuild`] work only on bytes that they have checked against the block's hash.

use crate::block::{self, EnvelopeError, FRAGMENT, RAW};
use crate::hash::Hash;
use crate::limits::MAX_BLOCK_SIZE;
use crate::slice::{self, LEAF};
use bytes::Bytes;
use std::ops::Range;

/// The number of fragments of a block.
pub const FRAGMENTS: u8 = 3;
/// The index of the parity fragment.
pub const PARITY: u8 = 2;
/// The smallest block that is erasure coded. The halves of a shorter block would be too unequal to save space.
pub const MIN_BLOCK: usize = 4 * LEAF;

const HEADER: usize = 6;
/// The zstd level for fragments of a block that was compressed, and for rebuilt blocks.
pub const LEVEL: i32 = 3;

/// Why a fragment cannot be made or used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FragmentError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error("the fragment is malformed")]
    Malformed,
    #[error("the fragment does not match the block's hash")]
    WrongHash,
    #[error("a block is rebuilt from two different fragments")]
    SameFragment,
}

/// A parsed fragment, not yet checked against its block.
struct Fragment {
    index: u8,
    /// The length of the whole block.
    len: usize,
    payload: Bytes,
}

impl Fragment {
    fn parse(stored: &Bytes) -> Result<Self, FragmentError> {
        let Some(&[FRAGMENT, index @ 0..FRAGMENTS, ref len @ ..]) = stored.first_chunk::<HEADER>() else {
            return Err(FragmentError::Malformed);
        };
        let len = u32::from_le_bytes(*len) as usize;
        if !(MIN_BLOCK..=MAX_BLOCK_SIZE).contains(&len) {
            return Err(FragmentError::Malformed);
        }
        let size = payload_size(len, index);
        let payload = block::plain(&stored.slice(HEADER..), size)?;
        if payload.len() == size { Ok(Self { index, len, payload }) } else { Err(FragmentError::Malformed) }
    }
}

/// The bytes of a block of `len` bytes that fragment 0 or 1 holds. The halves meet at the leaf boundary nearest to the middle.
fn half(len: usize, index: u8) -> Range<usize> {
    let middle = (len + LEAF) / (2 * LEAF) * LEAF;
    if index == 0 { 0..middle } else { middle..len }
}

fn payload_size(len: usize, index: u8) -> usize {
    let size = |index| slice::size(len, &half(len, index));
    if index == PARITY { size(0).max(size(1)) } else { size(index) }
}

/// The XOR of two payloads. The shorter one counts as padded with zeros.
fn xor(a: &[u8], b: &[u8]) -> Vec<u8> {
    let (long, short) = if a.len() >= b.len() { (a, b) } else { (b, a) };
    let mut out = long.to_vec();
    for (out, byte) in out.iter_mut().zip(short) {
        *out ^= byte;
    }
    out
}

fn verify_half(payload: &[u8], block: &Hash, len: usize, index: u8) -> Result<Vec<u8>, FragmentError> {
    slice::verify(payload, block, len, &half(len, index)).map_err(|_| FragmentError::WrongHash)
}

/// The index of a stored fragment; `None` for the envelope of a whole block.
pub fn index_of(stored: &[u8]) -> Option<u8> {
    match stored {
        [FRAGMENT, index @ 0..FRAGMENTS, ..] => Some(*index),
        _ => None,
    }
}

/// Computes fragment `index` of the block in `envelope`. `None` if the block is too short, or the fragment is no smaller than `envelope`.
pub fn cut(envelope: &Bytes, block: &Hash, index: u8) -> Result<Option<Bytes>, FragmentError> {
    let plain = block::open(envelope, block, MAX_BLOCK_SIZE)?;
    let level = (envelope.first() != Some(&RAW)).then_some(LEVEL);
    Ok(encode(&plain, index, level).filter(|fragment| fragment.len() < envelope.len()))
}

fn encode(plain: &[u8], index: u8, level: Option<i32>) -> Option<Bytes> {
    if plain.len() < MIN_BLOCK || index >= FRAGMENTS {
        return None;
    }
    let data = |index| slice::cut(plain, &half(plain.len(), index));
    let payload = if index == PARITY { xor(&data(0)?, &data(1)?) } else { data(index)? };
    let len = (plain.len() as u32).to_le_bytes();
    Some([&[FRAGMENT, index], &len[..], &block::encode(&payload, level)].concat().into())
}

/// Checks a fragment against its block. For a parity fragment, only the format can be checked without a second fragment.
pub fn check(stored: &Bytes, block: &Hash) -> Result<(), FragmentError> {
    let Fragment { index, len, payload } = Fragment::parse(stored)?;
    if index == PARITY { Ok(()) } else { verify_half(&payload, block, len, index).map(drop) }
}

/// Verifies any fragment, including parity, against the whole block by performing a trial rebuild.
pub fn check_against(stored: &Bytes, envelope: &Bytes, block: &Hash) -> Result<(), FragmentError> {
    if index_of(stored) != Some(PARITY) {
        return check(stored, block);
    }
    let plain = block::plain(envelope, MAX_BLOCK_SIZE)?;
    for index in [0, 1] {
        rebuild(stored, &encode(&plain, index, None).ok_or(FragmentError::Malformed)?, block)?;
    }
    Ok(())
}

/// The raw envelope of the block, from two different fragments.
pub fn rebuild(a: &Bytes, b: &Bytes, block: &Hash) -> Result<Bytes, FragmentError> {
    let (a, b) = (Fragment::parse(a)?, Fragment::parse(b)?);
    if a.index == b.index {
        return Err(FragmentError::SameFragment);
    }
    let len = a.len;
    if b.len != len {
        return Err(FragmentError::WrongHash);
    }
    let mut envelope = Vec::with_capacity(len + block::OVERHEAD);
    envelope.push(RAW);
    for index in [0, 1] {
        let bytes = if let Some(data) = [&a, &b].into_iter().find(|fragment| fragment.index == index) {
            verify_half(&data.payload, block, len, index)?
        } else {
            let mut payload = xor(&a.payload, &b.payload);
            payload.truncate(payload_size(len, index));
            verify_half(&payload, block, len, index)?
        };
        envelope.extend_from_slice(&bytes);
    }
    Ok(envelope.into())
}

/// The block's bytes in `range` with their Merkle proof, if the fragment holds those bytes.
pub fn slice_of(stored: &Bytes, range: &Range<usize>) -> Result<Option<Vec<u8>>, FragmentError> {
    if index_of(stored) == Some(PARITY) {
        return Ok(None);
    }
    let Fragment { index, len, payload } = Fragment::parse(stored)?;
    Ok(slice::narrow(&payload, len, &half(len, index), range))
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

    fn fragments(envelope: &Bytes, block: &Hash) -> [Bytes; 3] {
        [0, 1, 2].map(|index| cut(envelope, block, index).unwrap().unwrap())
    }

    #[test]
    fn storage_overhead_is_one_and_a_half_times() {
        for len in [1 << 20, (1 << 20) + 4096, (1 << 20) + 256] {
            let plain = random_bytes(len);
            let stored = fragments(&block::encode(&plain, None), &Hash::of(&plain)).concat().len();
            assert!(stored * 1000 <= len * 1504, "{stored} for {len}");
        }
    }

    #[test]
    fn fragments_of_raw_and_compressed_envelopes_rebuild_the_block() {
        let plain = hex::encode(random_bytes(30_000)).into_bytes();
        let (block, compressed) = (Hash::of(&plain), block::encode(&plain, Some(1)));
        let half = cut(&compressed, &block, 0).unwrap().unwrap();
        assert!(half.len() * 3 < plain.len(), "the fragment is compressed too");
        let parity = cut(&block::encode(&plain, None), &block, PARITY).unwrap().unwrap();
        assert_eq!(rebuild(&parity, &half, &block).unwrap()[1..], plain);
    }

    #[test]
    fn blocks_stay_whole_where_a_fragment_saves_nothing() {
        let short = random_bytes(MIN_BLOCK - 1);
        assert_eq!(cut(&block::encode(&short, None), &Hash::of(&short), 0), Ok(None));
        let zeros = vec![0; 1 << 20];
        assert_eq!(cut(&block::encode(&zeros, Some(3)), &Hash::of(&zeros), 0), Ok(None));
        assert!(cut(&block::encode(&zeros, None), &Hash::default(), 0).is_err(), "wrong block hash");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_two_fragments_rebuild_the_block(len in MIN_BLOCK..70_000, at in any::<prop::sample::Index>()) {
            let plain = random_bytes(len);
            let (block, envelope) = (Hash::of(&plain), block::encode(&plain, None));
            let all = fragments(&envelope, &block);
            for (a, b) in [(0, 1), (1, 0), (0, 2), (2, 1)] {
                prop_assert_eq!(&rebuild(&all[a], &all[b], &block).unwrap(), &envelope);
            }
            prop_assert_eq!(rebuild(&all[1], &all[1], &block), Err(FragmentError::SameFragment));
            let byte = at.index(len)..at.index(len) + 1;
            let slices: Vec<_> = all.iter().filter_map(|stored| slice_of(stored, &byte).unwrap()).collect();
            prop_assert_eq!(slices, [slice::cut(&plain, &byte).unwrap()]);
        }

        #[test]
        fn check_against_the_whole_block_detects_a_bit_flip(
            len in MIN_BLOCK..70_000, index in 0..3_usize, at in any::<prop::sample::Index>(), bit in 0_u8..8,
        ) {
            let plain = random_bytes(len);
            let (block, envelope) = (Hash::of(&plain), block::encode(&plain, None));
            let all = fragments(&envelope, &block);
            prop_assert_eq!(check_against(&all[index], &envelope, &block), Ok(()));
            let mut damaged = all[index].to_vec();
            let at = HEADER + at.index(damaged.len() - HEADER);
            damaged[at] ^= 1 << bit;
            let damaged = Bytes::from(damaged);
            prop_assert!(check_against(&damaged, &envelope, &block).is_err());
            if let Ok(rebuilt) = rebuild(&damaged, &all[(index + 1) % 3], &block) {
                prop_assert_eq!(rebuilt, envelope);
            }
        }

        #[test]
        fn arbitrary_bytes_are_rejected_without_panic(index in 0_u8..4, rest in prop::collection::vec(any::<u8>(), 0..40)) {
            let stored = Bytes::from([&[FRAGMENT, index][..], &rest].concat());
            prop_assert!(check(&stored, &Hash::default()).is_err());
        }
    }
}
