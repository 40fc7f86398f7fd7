//! Compression in independent frames, so that a range of an encrypted block can be read without the rest of it.
//!
//! A storage node cannot decompress an encrypted block to cut a range from it. The gateway must therefore know where each frame is before it
//! asks, and so the [`FrameIndex`] is kept with the block's key. One byte per frame is enough, because a compressed frame is padded with zeros
//! to a multiple of 1/256 of the frame size. A frame that does not compress is stored as it is.

use crate::block::{self, EnvelopeError};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::ops::Range;

/// A block of up to this size is compressed as a whole, since a range of it could save little.
pub const MAX_UNFRAMED: usize = 64 << 10;
const MAX_FRAMES: usize = 64;
/// A range read costs one stored frame more than it asks for. Data that compresses well gets the larger frames, which compress better and
/// still are small when stored.
const SMALL_FRAME_BITS: u8 = 14;
const LARGE_FRAME_BITS: u8 = 16;
const MAX_FRAME_BITS: u8 = 18;
const UNITS_PER_FRAME: usize = 256;
/// The length that marks a frame which is not compressed.
const RAW_FRAME: u8 = 0;

const _: () = assert!(MAX_FRAMES << MAX_FRAME_BITS >= crate::limits::MAX_BLOCK_SIZE);

/// The position of each frame of a compressed block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(u8, ByteBuf)", into = "(u8, ByteBuf)")]
pub struct FrameIndex {
    /// Each frame but the last holds `1 << frame_bits` plain bytes.
    frame_bits: u8,
    /// The stored length of each frame, in units of 1/256 of the frame size.
    lengths: [u8; MAX_FRAMES],
}

/// The encoding omits the trailing zeros of the lengths.
impl From<FrameIndex> for (u8, ByteBuf) {
    fn from(index: FrameIndex) -> Self {
        let used = index.lengths.iter().rposition(|length| *length != RAW_FRAME).map_or(0, |last| last + 1);
        (index.frame_bits, index.lengths[..used].to_vec().into())
    }
}

impl TryFrom<(u8, ByteBuf)> for FrameIndex {
    type Error = &'static str;

    fn try_from((frame_bits, used): (u8, ByteBuf)) -> Result<Self, Self::Error> {
        let mut lengths = [RAW_FRAME; MAX_FRAMES];
        lengths.get_mut(..used.len()).ok_or("a block has too many frames")?.copy_from_slice(&used);
        Ok(Self { frame_bits, lengths })
    }
}

/// Compresses a block in frames. `None` if that saves too little.
pub fn compress(plain: &[u8], level: i32) -> Option<(Vec<u8>, FrameIndex)> {
    let level = level.clamp(block::MIN_LEVEL, block::MAX_LEVEL);
    let compresses_well = block::sampled_percent(plain, level)? <= 50;
    let preferred_bits = if compresses_well { LARGE_FRAME_BITS } else { SMALL_FRAME_BITS };
    let frame_bits = (preferred_bits..=MAX_FRAME_BITS).find(|bits| MAX_FRAMES << bits >= plain.len())?;
    let mut index = FrameIndex { frame_bits, lengths: [RAW_FRAME; MAX_FRAMES] };
    let (frame_size, unit) = (index.frame_size(), index.unit());
    let mut payload = Vec::with_capacity(plain.len());
    for (frame, length) in plain.chunks(frame_size).zip(&mut index.lengths) {
        let start = payload.len();
        if block::append_frame(&mut payload, frame, level, (frame.len() - 1) / unit * unit) {
            payload.resize(payload.len().next_multiple_of(unit), 0);
            *length = ((payload.len() - start) / unit) as u8;
        } else {
            payload.extend_from_slice(frame);
        }
    }
    (payload.len() <= block::max_compressed_len(plain.len())).then_some((payload, index))
}

impl FrameIndex {
    /// Bounded, so that a corrupt index cannot cause an overflow or a large allocation.
    fn frame_size(&self) -> usize {
        1 << self.frame_bits.clamp(SMALL_FRAME_BITS, MAX_FRAME_BITS)
    }

    fn unit(&self) -> usize {
        self.frame_size() / UNITS_PER_FRAME
    }

    /// The stored length of a frame. The last frame may be shorter than this if it is raw.
    fn stored_len(&self, length: u8) -> usize {
        if length == RAW_FRAME { self.frame_size() } else { usize::from(length) * self.unit() }
    }

    fn frames_of(&self, range: &Range<usize>) -> Range<usize> {
        range.start / self.frame_size()..range.end.div_ceil(self.frame_size())
    }

    /// The part of the payload that holds a range of the plain bytes. It may extend past the payload's end.
    pub fn payload_range(&self, range: &Range<usize>) -> Range<usize> {
        let offset_of = |frame| self.lengths.iter().take(frame).map(|length| self.stored_len(*length)).sum();
        let frames = self.frames_of(range);
        offset_of(frames.start)..offset_of(frames.end)
    }

    /// Decompresses a range of the plain bytes from the part of the payload that [`FrameIndex::payload_range`] selects.
    pub fn decompress(&self, mut payload: &[u8], range: &Range<usize>) -> Result<Vec<u8>, EnvelopeError> {
        let truncated = || EnvelopeError::Damaged("a frame is truncated".into());
        let frames = self.frames_of(range);
        let skipped = range.start % self.frame_size();
        let lengths = self.lengths.get(frames).ok_or_else(truncated)?;
        let mut plain = Vec::with_capacity(lengths.len() * self.frame_size());
        for (number, length) in lengths.iter().enumerate() {
            if plain.len() != number * self.frame_size() {
                return Err(truncated());
            }
            let (frame, rest) = payload.split_at(self.stored_len(*length).min(payload.len()));
            payload = rest;
            if *length == RAW_FRAME {
                plain.extend_from_slice(frame);
            } else {
                block::append_plain(&mut plain, frame)?;
            }
        }
        if plain.len() < skipped + range.len() {
            return Err(truncated());
        }
        plain.truncate(skipped + range.len());
        plain.drain(..skipped);
        plain.shrink_to_fit();
        Ok(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Runs of 8 KiB. `noise[n]` is how many eighths of run `n` are random; the rest is zeros.
    fn mixed(noise: &[usize], len: usize) -> Vec<u8> {
        let mut plain = vec![0; len];
        let mut random = blake3::Hasher::new().finalize_xof();
        for (run, eighths) in plain.chunks_mut(8 << 10).zip(noise.iter().cycle()) {
            let end = (eighths << 10).min(run.len());
            random.fill(&mut run[..end]);
        }
        plain
    }

    #[test]
    fn a_small_range_needs_one_small_frame_whatever_the_saving() {
        for eighths in 0..8 {
            let plain = mixed(&[eighths, 0], 1 << 20);
            let (payload, index) = compress(&plain, 1).unwrap();
            assert!(payload.len() <= plain.len() * eighths / 16 + plain.len() / 64, "{eighths}");
            assert!(index.payload_range(&(500_000..504_096)).len() <= 32 << 10, "{eighths}");
        }
        assert_eq!(compress(&mixed(&[8], 1 << 20), 1), None);
    }

    #[test]
    fn the_largest_block_fits_the_index() {
        let plain = mixed(&[1], crate::limits::MAX_BLOCK_SIZE);
        let (payload, index) = compress(&plain, 1).unwrap();
        assert!(index.decompress(&payload, &(0..plain.len())).unwrap() == plain);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn every_range_is_read_from_its_frames_alone(
            noise in prop::collection::vec(prop_oneof![0_usize..8, Just(8)], 1..9), len in MAX_UNFRAMED + 1..400_000,
            a in any::<prop::sample::Index>(), b in any::<prop::sample::Index>(),
        ) {
            let plain = mixed(&noise, len);
            let Some((payload, index)) = compress(&plain, 1) else { return Ok(()) };
            prop_assert_eq!(FrameIndex::try_from(<(u8, ByteBuf)>::from(index)), Ok(index));
            let (a, b) = (a.index(len), b.index(len));
            for range in [a.min(b)..a.max(b) + 1, 0..len, a..len] {
                let stored = index.payload_range(&range);
                let frames = &payload[stored.start..stored.end.min(payload.len())];
                prop_assert!(index.decompress(frames, &range).unwrap() == plain[range.clone()]);
                prop_assert!(index.decompress(&[], &range).is_err());
            }
        }

        #[test]
        fn arbitrary_input_causes_no_panic(
            bits in any::<u8>(), index in prop::collection::vec(0_u8..20, 0..70), payload in prop::collection::vec(any::<u8>(), 0..300),
            start in 0_usize..20_000_000, len in 0_usize..100_000,
        ) {
            if let Ok(index) = FrameIndex::try_from((bits, ByteBuf::from(index))) {
                let range = start..start + len;
                prop_assert!(index.payload_range(&range).start <= index.payload_range(&range).end);
                prop_assert!(index.decompress(&payload, &range).map_or(true, |plain| plain.len() == len));
            }
        }
    }
}
