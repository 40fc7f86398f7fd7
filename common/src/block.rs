//! The block envelope: how a plain block is wrapped for the wire and for the disk.
//!
//! One kind byte (raw or zstd), then the payload. The gateway encodes and decodes envelopes; a storage node stores them
//! unchanged and decodes them only to verify them. A block is identified by the blake3 hash of its *plain* bytes,
//! so raw and compressed envelopes of one block may replace each other.
//!
//! Guarantees: [`open`] returns bytes only if they match the expected hash, and never allocates more
//! than the caller's bound, whatever the envelope claims. Opening a raw envelope copies nothing.

use crate::hash::Hash;
use bytes::Bytes;
use std::cell::RefCell;
use std::io::Cursor;
use zstd::bulk::{Compressor, Decompressor};

/// Kind byte of a payload that is the plain block itself.
pub const RAW: u8 = 0;
/// Kind byte of a payload that is one zstd frame with its content size recorded.
pub const ZSTD: u8 = 1;
/// Kind byte of an erasure-coded fragment ([`crate::fragment`]).
pub const FRAGMENT: u8 = 2;

/// Lowest zstd level that may be configured (the fastest).
pub const MIN_LEVEL: i32 = -99;
/// Highest zstd level that may be configured (the smallest).
pub const MAX_LEVEL: i32 = 22;

/// Bytes an envelope adds to a block that does not compress.
pub const OVERHEAD: usize = 1;

/// Smaller blocks are not compressed, because that saves nothing on disk or on the wire.
const MIN_COMPRESS: usize = 128;
/// For blocks of at least this size, a sample is compressed first to see whether the data is compressible.
const MIN_SIZE_TO_SAMPLE: usize = 64 << 10;
/// Three pieces of this size make the sample: start, middle and end.
const SAMPLE_PIECE: usize = 4 << 10;

/// Why an envelope cannot be decoded. In every case the copy is unusable, and the caller should read another replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    #[error("the block envelope is empty")]
    Empty,
    #[error(
        "unknown block envelope kind {0} (this release supports 0 = raw, 1 = zstd and 2 = fragment); upgrade Hayloft"
    )]
    UnknownKind(u8),
    #[error("only a fragment of the block is stored here")]
    Fragment,
    #[error("the block expands to {size} bytes, more than the {max} allowed")]
    TooLarge { size: u64, max: usize },
    #[error("the block's compressed payload is corrupt: {0}")]
    Damaged(String),
    #[error("the block is corrupt: its hash is {found}, expected {expected}")]
    WrongHash { expected: Hash, found: Hash },
}

/// A parsed envelope, not yet checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Envelope<'a> {
    Raw(&'a [u8]),
    Zstd(&'a [u8]),
}

impl<'a> Envelope<'a> {
    /// Splits the kind byte from the payload.
    pub fn parse(envelope: &'a [u8]) -> Result<Self, EnvelopeError> {
        match envelope.split_first() {
            None => Err(EnvelopeError::Empty),
            Some((&RAW, payload)) => Ok(Self::Raw(payload)),
            Some((&ZSTD, payload)) => Ok(Self::Zstd(payload)),
            Some((&FRAGMENT, _)) => Err(EnvelopeError::Fragment),
            Some((&kind, _)) => Err(EnvelopeError::UnknownKind(kind)),
        }
    }

    /// The plain size that the envelope declares, in bytes. It is unverified until `open` succeeds.
    pub fn plain_size(&self) -> Result<u64, EnvelopeError> {
        match self {
            Self::Raw(payload) => Ok(payload.len() as u64),
            Self::Zstd(frame) => zstd::zstd_safe::get_frame_content_size(frame)
                .map_err(|_| EnvelopeError::Damaged("not a zstd frame".into()))?
                .ok_or_else(|| EnvelopeError::Damaged("the frame does not record its size".into())),
        }
    }
}

thread_local! {
    // Each thread reuses one zstd context, because creating one costs more than compressing a small block.
    static COMPRESSOR: RefCell<Option<(i32, Compressor<'static>)>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Wraps a plain block. With a level (clamped to −99..=22; 0 is zstd's default) it is compressed when that saves at least 1/32; with `None`, or when
/// it saves less, it is stored raw. Data that does not compress is recognised from a sample, so a high level costs little on it.
pub fn encode(plain: &[u8], level: Option<i32>) -> Bytes {
    level.and_then(|level| compressed(plain, level)).unwrap_or_else(|| [&[RAW], plain].concat().into())
}

/// As [`encode`], but `None` if compression saves too little.
pub fn compressed(plain: &[u8], level: i32) -> Option<Bytes> {
    let level = level.clamp(MIN_LEVEL, MAX_LEVEL);
    if plain.len() < MIN_COMPRESS
        || plain.len() >= MIN_SIZE_TO_SAMPLE && sampled_percent(plain, level).is_none()
    {
        return None;
    }
    let mut envelope = vec![ZSTD];
    append_frame(&mut envelope, plain, level, max_compressed_len(plain.len())).then(|| {
        envelope.shrink_to_fit();
        envelope.into()
    })
}

/// The longest result that justifies compressing a block of `len` bytes.
pub(crate) fn max_compressed_len(len: usize) -> usize {
    len - len / 32
}

/// Decodes an envelope, and checks that the plain block has the hash `expect` and at most `max_size` bytes.
pub fn open(envelope: &Bytes, expect: &Hash, max_size: usize) -> Result<Bytes, EnvelopeError> {
    let plain = plain(envelope, max_size)?;
    let found = Hash::of(&plain);
    if found == *expect { Ok(plain) } else { Err(EnvelopeError::WrongHash { expected: *expect, found }) }
}

/// Decodes an envelope like [`open`], but without checking the hash. The caller must verify the bytes in another way.
pub fn plain(envelope: &Bytes, max_size: usize) -> Result<Bytes, EnvelopeError> {
    let parsed = Envelope::parse(envelope)?;
    let size = parsed.plain_size()?;
    if size > max_size as u64 {
        return Err(EnvelopeError::TooLarge { size, max: max_size });
    }
    match parsed {
        Envelope::Raw(_) => Ok(envelope.slice(1..)),
        // The size fits: it is at most `max_size`, a usize.
        Envelope::Zstd(frame) => decompress(frame, size as usize).map(Bytes::from),
    }
}

/// Estimates a block's compressed size, in percent, by compressing three samples at level 1 or lower. `None` if they do not compress.
pub(crate) fn sampled_percent(plain: &[u8], level: i32) -> Option<usize> {
    let (middle, last) = (plain.len() / 2, plain.len().checked_sub(SAMPLE_PIECE)?);
    let sample = [0, middle.min(last), last].map(|at| &plain[at..at + SAMPLE_PIECE]).concat();
    let mut frame = Vec::new();
    append_frame(&mut frame, &sample, level.min(1), sample.len() - sample.len() / 64)
        .then(|| 100 * frame.len() / sample.len())
}

/// Appends `plain` to `out` as one zstd frame, unless that would be longer than `limit`. Returns whether it did.
pub(crate) fn append_frame(out: &mut Vec<u8>, plain: &[u8], level: i32, limit: usize) -> bool {
    let start = out.len();
    let written = COMPRESSOR.with_borrow_mut(|slot| {
        if slot.as_ref().is_none_or(|(cached_level, _)| *cached_level != level) {
            // Fails only when out of memory. The block is then stored raw, which is always valid.
            *slot = Some((level, Compressor::new(level).ok()?));
        }
        let (_, compressor) = slot.as_mut()?;
        out.reserve_exact(limit);
        let mut cursor = Cursor::new(&mut *out);
        cursor.set_position(start as u64);
        // The only expected failure is that the output exceeds the buffer, which means that compression saves too little.
        compressor.compress_to_buffer(plain, &mut cursor).ok()
    });
    // The buffer may be larger than `limit`, so the length must be checked explicitly.
    let fits = written.is_some_and(|len| len <= limit);
    if !fits {
        out.truncate(start);
    }
    fits
}

/// Decompresses the zstd frame at the start of `padded` into the spare capacity of `out`, which bounds its size.
pub(crate) fn append_plain(out: &mut Vec<u8>, padded: &[u8]) -> Result<(), EnvelopeError> {
    let len = zstd::zstd_safe::find_frame_compressed_size(padded).ok();
    let frame = len.and_then(|len| padded.get(..len));
    decompress_into(out, frame.ok_or_else(|| EnvelopeError::Damaged("not a zstd frame".into()))?)
}

fn decompress_into(out: &mut Vec<u8>, frames: &[u8]) -> Result<(), EnvelopeError> {
    let damaged = |e: std::io::Error| EnvelopeError::Damaged(e.to_string());
    DECOMPRESSOR.with_borrow_mut(|slot| {
        let decompressor = match slot {
            Some(decompressor) => decompressor,
            None => slot.insert(Decompressor::new().map_err(damaged)?),
        };
        let start = out.len();
        let mut cursor = Cursor::new(out);
        cursor.set_position(start as u64);
        decompressor.decompress_to_buffer(frames, &mut cursor).map(drop).map_err(damaged)
    })
}

fn decompress(frame: &[u8], size: usize) -> Result<Vec<u8>, EnvelopeError> {
    let mut plain = Vec::with_capacity(size);
    decompress_into(&mut plain, frame)?;
    if plain.len() == size {
        Ok(plain)
    } else {
        Err(EnvelopeError::Damaged(format!("decompressed to {} bytes, expected {size}", plain.len())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MAX: usize = 4 << 20;

    fn random_bytes(len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut out);
        out
    }

    fn kind(envelope: &Bytes) -> u8 {
        envelope[0]
    }

    #[test]
    fn text_is_compressed_and_random_data_is_not() {
        let text = b"the quick brown fox jumps over the lazy dog; ".repeat(4000);
        for level in [-99, -3, 0, 1, 3, 19, 22, 1000] {
            let envelope = encode(&text, Some(level));
            assert_eq!(kind(&envelope), ZSTD, "level {level}");
            assert!(envelope.len() < text.len() / 2, "level {level}");
            assert_eq!(open(&envelope, &Hash::of(&text), MAX).unwrap(), text);
            assert_eq!(kind(&encode(&random_bytes(200_000), Some(level))), RAW);
        }
        assert_eq!(kind(&encode(&text, None)), RAW);
    }

    #[test]
    fn a_raw_envelope_is_opened_without_a_copy() {
        let envelope = encode(&random_bytes(5000), None);
        let plain = open(&envelope, &Hash::of(&random_bytes(5000)), MAX).unwrap();
        assert_eq!(plain.as_ptr(), envelope[1..].as_ptr());
    }

    #[test]
    fn decompression_bomb_is_rejected_before_allocation() {
        let zeros = vec![0; MAX + 1];
        let envelope = encode(&zeros, Some(3));
        assert_eq!(
            open(&envelope, &Hash::of(&zeros), MAX),
            Err(EnvelopeError::TooLarge { size: MAX as u64 + 1, max: MAX })
        );
        // Append a second frame, so that the first header understates the decompressed size.
        let mut double = encode(&vec![1; 50_000], Some(3)).to_vec();
        double.extend_from_slice(&encode(&vec![1; 50_000], Some(3))[1..]);
        assert!(matches!(open(&double.into(), &Hash::default(), MAX), Err(EnvelopeError::Damaged(_))));
    }

    #[test]
    fn unknown_kind_and_empty_envelope_have_distinct_errors() {
        let hash = Hash::of(b"");
        assert_eq!(open(&Bytes::new(), &hash, MAX), Err(EnvelopeError::Empty));
        assert_eq!(open(&Bytes::from_static(&[7, 1]), &hash, MAX), Err(EnvelopeError::UnknownKind(7)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn open_is_the_inverse_of_encode(
            piece in prop::collection::vec(any::<u8>(), 0..2000), repeats in 1_usize..100,
            level in prop::option::of(-10_i32..6),
        ) {
            let plain = piece.repeat(repeats);
            let envelope = encode(&plain, level);
            prop_assert!(envelope.len() <= plain.len() + OVERHEAD);
            prop_assert_eq!(open(&envelope, &Hash::of(&plain), MAX).unwrap(), plain);
        }

        #[test]
        fn bit_flip_never_decodes_to_wrong_bytes(
            piece in prop::collection::vec(any::<u8>(), 1..500), at in any::<prop::sample::Index>(), bit in 0_u8..8,
        ) {
            let plain = piece.repeat(40);
            let mut envelope = encode(&plain, Some(1)).to_vec();
            let at = at.index(envelope.len());
            envelope[at] ^= 1_u8 << bit;
            // zstd ignores some bits, so a flip may go undetected. It must never change the decoded bytes.
            if let Ok(opened) = open(&envelope.into(), &Hash::of(&plain), MAX) {
                prop_assert_eq!(opened, plain);
            }
        }

        #[test]
        fn arbitrary_bytes_are_rejected_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(open(&bytes.into(), &Hash([0; 32]), 1000).is_err());
        }
    }
}
