//! A streaming ZIP writer: it needs no checksum before a file is read, and supports archives of any size.
//!
//! Nothing is compressed, because most stored data already is. Uncompressed deflate blocks let streaming readers find each file's end.

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Files of this size or more use ZIP64 fields. Below it, 32 bits are enough, block headers included.
const ZIP64_THRESHOLD: u64 = 0xF000_0000;
/// Names are UTF-8, and the CRC and sizes follow the data in a data descriptor.
const FLAGS: u16 = 0x0808;
const DEFLATE: u16 = 8;
/// The maximum length of an uncompressed deflate block.
const MAX_BLOCK_LEN: usize = 0xFFFF;

struct Entry {
    name: Vec<u8>,
    /// Time and date in MS-DOS format.
    dos_time: (u16, u16),
    begin: u64,
    crc: u32,
    deflated: u64,
    size: u64,
    is_zip64: bool,
}

#[derive(Default)]
pub(super) struct Zip {
    entries: Vec<Entry>,
    offset: u64,
}

struct Record(Vec<u8>);

impl Record {
    fn new(signature: u32) -> Self {
        Self(signature.to_le_bytes().to_vec())
    }

    fn u16s(mut self, values: &[u16]) -> Self {
        self.0.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        self
    }

    fn u32s(mut self, values: &[u32]) -> Self {
        self.0.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        self
    }

    fn u64s(mut self, values: &[u64]) -> Self {
        self.0.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        self
    }

    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

/// Converts a key into an entry name that cannot escape the extraction directory on any system. Percent-encodes backslashes, control
/// characters, a drive letter's colon, and the dots in segments that have only dots and spaces (Windows ignores trailing spaces).
fn entry_name(key: &str) -> String {
    let mut name = String::with_capacity(key.len());
    for segment in key.trim_start_matches('/').split_inclusive('/') {
        let is_dots = segment.chars().all(|c| matches!(c, '.' | ' ' | '/'));
        for c in segment.chars() {
            let is_drive = c == ':' && name.len() == 1;
            if (is_dots && c == '.') || is_drive || c == '\\' || c.is_ascii_control() {
                name.push('%');
                name.push_str(&hex::encode_upper([c as u8]));
            } else {
                name.push(c);
            }
        }
    }
    if name.is_empty() { "%2F".to_owned() } else { name }
}

fn dos_time(modified_ms: u64) -> (u16, u16) {
    let time = i64::try_from(modified_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let time = time.unwrap_or(Timestamp::UNIX_EPOCH).to_zoned_datetime(TimeZone::UTC).datetime();
    let part = |value: i8| u16::try_from(value).unwrap_or(0);
    let year = u16::try_from((i32::from(time.year()) - 1980).clamp(0, 127)).unwrap_or(0);
    (
        (part(time.hour()) << 11) | (part(time.minute()) << 5) | (part(time.second()) / 2),
        (year << 9) | (part(time.month()) << 5) | part(time.day()),
    )
}

fn saturate_u32(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

impl Zip {
    fn advance(&mut self, bytes: Vec<u8>) -> Vec<u8> {
        self.offset += bytes.len() as u64;
        bytes
    }

    /// The local header of a file of about `size` bytes.
    pub(super) fn begin(&mut self, name: &str, size: u64, modified_ms: u64) -> Vec<u8> {
        let mut name = entry_name(name).into_bytes();
        name.truncate(usize::from(u16::MAX));
        let (is_zip64, dos_time) = (size >= ZIP64_THRESHOLD, dos_time(modified_ms));
        let sizes = if is_zip64 { u32::MAX } else { 0 };
        let mut head = Record::new(0x0403_4b50)
            .u16s(&[if is_zip64 { 45 } else { 20 }, FLAGS, DEFLATE, dos_time.0, dos_time.1])
            .u32s(&[0, sizes, sizes])
            .u16s(&[name.len() as u16, if is_zip64 { 20 } else { 0 }])
            .bytes(&name);
        if is_zip64 {
            head = head.u16s(&[1, 16]).u64s(&[0, 0]);
        }
        self.entries.push(Entry {
            name,
            dos_time,
            begin: self.offset,
            crc: 0,
            deflated: 0,
            size: 0,
            is_zip64,
        });
        self.advance(head.0)
    }

    /// The deflate block headers for the next `len` bytes, each with the offset at which its data ends.
    pub(super) fn frames(&mut self, len: usize) -> Vec<(Vec<u8>, usize)> {
        let ends =
            (0..len.div_ceil(MAX_BLOCK_LEN)).map(|i| (i * MAX_BLOCK_LEN, ((i + 1) * MAX_BLOCK_LEN).min(len)));
        let frames: Vec<(Vec<u8>, usize)> = ends
            .map(|(begin, end)| {
                let len = (end - begin) as u16;
                ([&[0][..], &len.to_le_bytes(), &(!len).to_le_bytes()].concat(), end)
            })
            .collect();
        let added = (len + 5 * frames.len()) as u64;
        self.offset += added;
        if let Some(entry) = self.entries.last_mut() {
            entry.deflated += added;
            entry.size += len as u64;
        }
        frames
    }

    /// The end of a file: the final block and the data descriptor.
    pub(super) fn end(&mut self, crc: u32) -> Vec<u8> {
        // An empty final block.
        let mut tail = vec![1, 0, 0, 0xFF, 0xFF];
        if let Some(entry) = self.entries.last_mut() {
            entry.deflated += 5;
            entry.crc = crc;
            let descriptor = Record::new(0x0807_4b50).u32s(&[crc]);
            let descriptor = if entry.is_zip64 {
                descriptor.u64s(&[entry.deflated, entry.size])
            } else {
                descriptor.u32s(&[saturate_u32(entry.deflated), saturate_u32(entry.size)])
            };
            tail.extend(descriptor.0);
        }
        self.advance(tail)
    }

    /// The central directory, which ends the archive.
    pub(super) fn finish(mut self) -> Vec<u8> {
        let (begin, count) = (self.offset, self.entries.len() as u64);
        let mut out = Vec::new();
        for entry in std::mem::take(&mut self.entries) {
            let Entry { name, dos_time, begin, crc, deflated, size, is_zip64 } = entry;
            let needs_zip64 = is_zip64 || begin >= ZIP64_THRESHOLD;
            let field = |value| if needs_zip64 { u32::MAX } else { saturate_u32(value) };
            let mut record = Record::new(0x0201_4b50)
                .u16s(&[45, if needs_zip64 { 45 } else { 20 }, FLAGS, DEFLATE, dos_time.0, dos_time.1])
                .u32s(&[crc, field(deflated), field(size)])
                .u16s(&[name.len() as u16, if needs_zip64 { 28 } else { 0 }, 0, 0, 0])
                .u32s(&[0, field(begin)])
                .bytes(&name);
            if needs_zip64 {
                record = record.u16s(&[1, 24]).u64s(&[size, deflated, begin]);
            }
            out.extend(record.0);
        }
        let len = out.len() as u64;
        if count >= u64::from(u16::MAX) || begin + len >= ZIP64_THRESHOLD {
            let record = Record::new(0x0606_4b50)
                .u64s(&[44])
                .u16s(&[45, 45])
                .u32s(&[0, 0])
                .u64s(&[count, count, len, begin]);
            let locator = Record::new(0x0706_4b50).u32s(&[0]).u64s(&[begin + len]).u32s(&[1]);
            out.extend(record.0);
            out.extend(locator.0);
        }
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        let end = Record::new(0x0605_4b50)
            .u16s(&[0, 0, count, count])
            .u32s(&[saturate_u32(len), saturate_u32(begin)])
            .u16s(&[0]);
        out.extend(end.0);
        out
    }
}
