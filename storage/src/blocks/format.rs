//! The on-disk format of blocks. Numbers are little-endian; every header is 64 bytes and checksummed.
//!
//! ```text
//! data directory   hayloft-disk                the marker (marker.rs)
//!                  segments/00000001.seg       packed blocks: segment header, then records
//!                  blocks/ab/abcdef….blk       one large block: a single record, named by its hash
//!                  tmp/                        files being written; emptied when opened
//!
//! segment header   magic "HAYLSEG\n" 8 | format 2 | 0 2 | disk 4 | segment 4 | 0 4 | node 32 | 0 4 | crc 4
//! record header    magic "HBLK" 4 | format 1 | fragment 1 | 0 2 | length 4 | payload crc 4 | place 8 | hash 32
//!                  | disk 4 | crc 4
//! record           header, payload of `length` bytes, zeros up to a multiple of 64
//! ```
//!
//! `fragment` is 0 for a whole block, else the erasure-coded fragment's index plus one. Release 0.2 rejects a fragment's record as an unknown format.
//!
//! A packed block may be followed by a redo record, with the magic "HNOT" and the block's hash, whose payload is the metadata writes that belong to
//! the block (`write_ahead.rs`). Release 0.1 skips redo records as it does corrupt bytes.
//!
//! Zeros between records are preallocated space, or the hole that a deleted block left.
//!
//! Each record identifies its block and its own address (`place` is segment and offset, or `u64::MAX` in a file of its own). The index can therefore
//! be rebuilt by scanning, and a misdirected write, or a copy of a record inside user data, is not mistaken for a valid record. After a torn write, a
//! scan resumes at the next multiple of 64 that has a valid header.

use super::index::{DiskAddress, DiskId};
use crc_fast::{CrcAlgorithm, checksum};
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;

/// Size of a segment header and of a record header, and the alignment of records, in bytes.
pub const HEADER: usize = 64;
/// The format of data directories, segments and records written today.
pub const FORMAT: u8 = 1;

const SEGMENT_MAGIC: &[u8; 8] = b"HAYLSEG\n";
const RECORD_MAGIC: &[u8; 4] = b"HBLK";
const REDO_MAGIC: &[u8; 4] = b"HNOT";

/// Why a header or record cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("truncated: {found} of {needed} bytes")]
    Short { found: usize, needed: usize },
    #[error("no data was written at this position")]
    Unwritten,
    #[error("no {what} header at this position")]
    NoMagic { what: &'static str },
    #[error("the {what} header is corrupt (checksum mismatch)")]
    HeaderDamaged { what: &'static str },
    #[error(
        "{what} format {found} is not supported by this release, which reads up to format {FORMAT}; upgrade Hayloft"
    )]
    UnknownFormat { what: &'static str, found: u16 },
    #[error("the record contains a different block, {found}")]
    OtherBlock { found: Hash },
    #[error("the record belongs to another location (it was misplaced or copied)")]
    Misplaced,
    #[error("the payload is corrupt (checksum mismatch)")]
    PayloadDamaged,
    #[error("a payload of {found} bytes exceeds the limit of {max}")]
    TooLong { found: usize, max: usize },
}

/// The CRC-32C (Castagnoli) checksum of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Rounds a length up to the record alignment.
pub const fn aligned(len: u64) -> u64 {
    len.next_multiple_of(HEADER as u64)
}

/// Bytes a payload of `len` bytes takes in a segment.
pub const fn record_size(len: usize) -> u64 {
    aligned((HEADER + len) as u64)
}

fn u32_at(bytes: &[u8; HEADER], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// The first [`HEADER`] bytes. Fails if the input is shorter.
fn header_bytes(bytes: &[u8]) -> Result<&[u8; HEADER], FormatError> {
    bytes.first_chunk().ok_or(FormatError::Short { found: bytes.len(), needed: HEADER })
}

fn write_checksum(header: &mut [u8; HEADER]) {
    let crc = crc32c(&header[..HEADER - 4]);
    header[HEADER - 4..].copy_from_slice(&crc.to_le_bytes());
}

fn check(header: &[u8; HEADER], what: &'static str) -> Result<(), FormatError> {
    if u32_at(header, HEADER - 4) == crc32c(&header[..HEADER - 4]) {
        Ok(())
    } else {
        Err(FormatError::HeaderDamaged { what })
    }
}

/// The start of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub node: NodeId,
    pub disk: DiskId,
    pub segment: u32,
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        out[..8].copy_from_slice(SEGMENT_MAGIC);
        out[8..10].copy_from_slice(&u16::from(FORMAT).to_le_bytes());
        out[12..16].copy_from_slice(&self.disk.0.to_le_bytes());
        out[16..20].copy_from_slice(&self.segment.to_le_bytes());
        out[24..56].copy_from_slice(&self.node.0);
        write_checksum(&mut out);
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let what = "segment";
        let header = header_bytes(bytes)?;
        if &header[..8] != SEGMENT_MAGIC {
            return Err(FormatError::NoMagic { what });
        }
        check(header, what)?;
        let found = u16::from_le_bytes([header[8], header[9]]);
        if found != u16::from(FORMAT) {
            return Err(FormatError::UnknownFormat { what, found });
        }
        let mut node = NodeId::default();
        node.0.copy_from_slice(&header[24..56]);
        Ok(Self { node, disk: DiskId(u32_at(header, 12)), segment: u32_at(header, 16) })
    }
}

/// What a record holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    Block,
    /// The metadata writes that belong to the preceding block.
    Redo,
}

/// The start of a record, packed or in a file of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHeader {
    pub kind: RecordKind,
    /// The block's hash.
    pub hash: Hash,
    pub disk: DiskId,
    pub place: DiskAddress,
    /// Length of the payload (for a block, its stored encoding) in bytes.
    pub len: u32,
    pub payload_crc: u32,
    /// The fragment index, if the payload is an erasure-coded fragment.
    pub fragment: Option<u8>,
}

impl RecordHeader {
    /// The header for `payload` at `place`.
    pub fn new(hash: Hash, disk: DiskId, place: DiskAddress, payload: &[u8]) -> Self {
        let (len, payload_crc) = (payload.len() as u32, crc32c(payload));
        let fragment = fragment::index_of(payload);
        Self { kind: RecordKind::Block, hash, disk, place, len, payload_crc, fragment }
    }

    /// The header of the redo record for the block `hash`.
    pub fn for_redo(hash: Hash, disk: DiskId, place: DiskAddress, payload: &[u8]) -> Self {
        Self { kind: RecordKind::Redo, fragment: None, ..Self::new(hash, disk, place, payload) }
    }

    pub fn encode(&self) -> [u8; HEADER] {
        let place = match self.place {
            DiskAddress::Packed { segment, offset } => u64::from(segment) << 32 | u64::from(offset),
            DiskAddress::Plain => u64::MAX,
        };
        let mut out = [0; HEADER];
        out[..4].copy_from_slice(match self.kind {
            RecordKind::Block => RECORD_MAGIC,
            RecordKind::Redo => REDO_MAGIC,
        });
        out[4] = FORMAT;
        out[5] = self.fragment.map_or(0, |index| index + 1);
        out[8..12].copy_from_slice(&self.len.to_le_bytes());
        out[12..16].copy_from_slice(&self.payload_crc.to_le_bytes());
        out[16..24].copy_from_slice(&place.to_le_bytes());
        out[24..56].copy_from_slice(&self.hash.0);
        out[56..60].copy_from_slice(&self.disk.0.to_le_bytes());
        write_checksum(&mut out);
        out
    }

    /// Decodes a header read from `place` on `disk`. Rejects it if it records a different address.
    pub fn decode(bytes: &[u8], disk: DiskId, place: DiskAddress) -> Result<Self, FormatError> {
        let what = "record";
        let header = header_bytes(bytes)?;
        let kind = match header.first_chunk() {
            Some(RECORD_MAGIC) => RecordKind::Block,
            Some(REDO_MAGIC) => RecordKind::Redo,
            _ if *header == [0; HEADER] => return Err(FormatError::Unwritten),
            _ => return Err(FormatError::NoMagic { what }),
        };
        check(header, what)?;
        if header[4] != FORMAT || header[5] > fragment::FRAGMENTS {
            return Err(FormatError::UnknownFormat { what, found: u16::from(header[4]) });
        }
        let mut hash = Hash::default();
        hash.0.copy_from_slice(&header[24..56]);
        let decoded = Self {
            kind,
            hash,
            disk: DiskId(u32_at(header, 56)),
            place,
            len: u32_at(header, 8),
            payload_crc: u32_at(header, 12),
            fragment: header[5].checked_sub(1),
        };
        // Re-encoding the header with the address it was read from must reproduce the stored bytes.
        if decoded.disk == disk && decoded.encode() == *header {
            Ok(decoded)
        } else {
            Err(FormatError::Misplaced)
        }
    }

    /// Verifies the payload against this header.
    pub fn check_payload(&self, payload: &[u8]) -> Result<(), FormatError> {
        if payload.len() != self.len as usize {
            return Err(FormatError::Short { found: payload.len(), needed: self.len as usize });
        }
        if crc32c(payload) == self.payload_crc { Ok(()) } else { Err(FormatError::PayloadDamaged) }
    }
}

/// Checks a whole record that was read where block `hash` should be; the payload is `bytes[HEADER..end]`
/// and `end` is returned.
pub fn check_record(
    bytes: &[u8],
    hash: &Hash,
    disk: DiskId,
    place: DiskAddress,
) -> Result<usize, FormatError> {
    let header = RecordHeader::decode(bytes, disk, place)?;
    if header.kind != RecordKind::Block {
        return Err(FormatError::NoMagic { what: "block" });
    }
    if header.hash != *hash {
        return Err(FormatError::OtherBlock { found: header.hash });
    }
    let end = HEADER + header.len as usize;
    let payload = bytes.get(HEADER..end).ok_or(FormatError::Short { found: bytes.len(), needed: end })?;
    header.check_payload(payload)?;
    Ok(end)
}

/// Name of a segment file in the data directory.
pub fn segment_path(segment: u32) -> String {
    format!("{SEGMENTS}/{segment:08}.seg")
}

/// The number in a segment's file name (without its directory).
pub fn segment_number(name: &str) -> Option<u32> {
    name.strip_suffix(".seg").filter(|digits| digits.len() >= 8)?.parse().ok()
}

/// Directory, and path in the data directory, of a large block's file.
pub fn plain_path(hash: &Hash) -> (String, String) {
    let name = hash.to_string();
    let dir = format!("{BLOCKS}/{}", &name[..2]);
    let path = format!("{dir}/{name}.blk");
    (dir, path)
}

/// The path of the file that has a block's record, and the record's offset in it.
pub fn record_position(hash: &Hash, place: DiskAddress) -> (String, u64) {
    match place {
        DiskAddress::Plain => (plain_path(hash).1, 0),
        DiskAddress::Packed { segment, offset } => (segment_path(segment), u64::from(offset)),
    }
}

/// The hash in a large block's file name (without its directory).
pub fn plain_hash(name: &str) -> Option<Hash> {
    name.strip_suffix(".blk")?.parse().ok()
}

/// Directory of the packed segments.
pub const SEGMENTS: &str = "segments";
/// Directory of the large blocks; below it one directory per first byte of the hash, in hex.
pub const BLOCKS: &str = "blocks";
/// Directory of the large blocks being written.
pub const TMP: &str = "tmp";

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn header() -> RecordHeader {
        let place = DiskAddress::Packed { segment: 3, offset: 640 };
        RecordHeader::new(Hash([0xab; 32]), DiskId(7), place, b"payload")
    }

    #[test]
    fn headers_round_trip_and_names_parse_back() {
        let segment = SegmentHeader { node: NodeId([5; 32]), disk: DiskId(9), segment: 77 };
        assert_eq!(SegmentHeader::decode(&segment.encode()), Ok(segment));
        for place in [DiskAddress::Plain, DiskAddress::Packed { segment: 1, offset: 64 }] {
            let record = RecordHeader { place, ..header() };
            assert_eq!(RecordHeader::decode(&record.encode(), DiskId(7), place), Ok(record));
        }
        assert_eq!(segment_number("00000012.seg"), Some(12));
        let (_, path) = plain_path(&Hash([0xab; 32]));
        assert_eq!(plain_hash(path.rsplit('/').next().unwrap()), Some(Hash([0xab; 32])));
    }

    /// The bytes of format 1, which may never change.
    #[test]
    fn the_first_format_stays_readable() {
        let segment = SegmentHeader { node: NodeId([5; 32]), disk: DiskId(9), segment: 77 };
        let golden = "4841594c5345470a01000000090000004d0000000000000005050505050505050505050505050505\
                      050505050505050505050505050505050000000092009e01";
        assert_eq!(hex::encode(segment.encode()), golden);
        let golden = "48424c4b01000000070000007069e3f48002000003000000abababababababababababababababab\
                      abababababababababababababababab07000000e4dcafc9";
        assert_eq!(hex::encode(header().encode()), golden);
        let redo = RecordHeader { kind: RecordKind::Redo, ..header() };
        let golden = "484e4f5401000000070000007069e3f48002000003000000abababababababababababababababab\
                      abababababababababababababababab07000000";
        assert_eq!(hex::encode(&redo.encode()[..HEADER - 4]), golden);
    }

    #[test]
    fn record_with_wrong_address_disk_or_format_is_rejected() {
        let bytes = header().encode();
        let place = header().place;
        let moved = DiskAddress::Packed { segment: 3, offset: 704 };
        assert_eq!(RecordHeader::decode(&bytes, DiskId(7), moved), Err(FormatError::Misplaced));
        assert_eq!(RecordHeader::decode(&bytes, DiskId(8), place), Err(FormatError::Misplaced));
        let mut newer = bytes;
        newer[4] = 2;
        write_checksum(&mut newer);
        let error = RecordHeader::decode(&newer, DiskId(7), place).unwrap_err();
        assert!(error.to_string().contains("format 2 is not supported"), "{error}");
    }

    proptest! {
        #[test]
        fn every_flipped_bit_of_a_record_is_noticed(
            payload in prop::collection::vec(any::<u8>(), 0..200), at in any::<prop::sample::Index>(),
        ) {
            let hash = Hash::of(&payload);
            let mut bytes = RecordHeader::new(hash, DiskId(1), DiskAddress::Plain, &payload).encode().to_vec();
            bytes.extend_from_slice(&payload);
            prop_assert_eq!(check_record(&bytes, &hash, DiskId(1), DiskAddress::Plain), Ok(bytes.len()));
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1_u8 << (bit % 8);
            prop_assert!(check_record(&bytes, &hash, DiskId(1), DiskAddress::Plain).is_err());
        }
    }
}
