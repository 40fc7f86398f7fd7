//! Checks and repairs fjall's journals before fjall opens them. Only this file knows their encoding (fjall's format 3).
//!
//! fjall treats the first unreadable record as the end of a journal and discards the rest. If only the record's contents are corrupt, it refuses to
//! open. Such a record is expected at the unsynced tail after a power cut. In the middle of a journal it is corruption, and acknowledged rows and
//! promises are lost. This module keeps the intact records, removes the corrupt one and informs the caller, which marks the metadata as untrusted
//! ([`crate::meta::format::mark_untrusted`]).
//!
//! A newer format looks like damage to this parser. So nothing is changed until the directory's version and all its journals are
//! known to be in the format that it reads.

#![expect(clippy::disallowed_methods, reason = "the engine's own files, before the engine opens them")]

use crate::meta::MetaError;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
/// The highest known value type (weak tombstone) and compression (LZ4) of an item.
const MAX_VALUE_TYPE: u8 = 2;
const MAX_COMPRESSION: u8 = 1;
/// The contents of the file `version`.
const VERSION: &[u8] = b"FJL\x03";
/// Bytes of a record before its items: tag, item count, sequence number.
const RECORD_HEAD: usize = 1 + 4 + 8;
/// Ends every record.
const TRAILER: &[u8] = b"FJL\x03";
/// The unit that disks write atomically.
const SECTOR: u64 = 512;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Why the journals were not repaired.
#[derive(Debug, thiserror::Error)]
pub(super) enum RepairError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("unknown format: {0}")]
    UnknownFormat(String),
}

impl RepairError {
    pub(super) fn in_directory(self, dir: &Path) -> MetaError {
        match self {
            Self::Io(error) => {
                MetaError::Io { operation: "checking the journals", reason: error.to_string() }
            }
            Self::UnknownFormat(found) => MetaError::UnknownEngineFormat { path: dir.to_owned(), found },
        }
    }
}

/// Repairs the journals of a database so that fjall opens it. Returns the damage that a power cut cannot explain, if any.
pub(super) fn repair(dir: &Path) -> Result<Option<String>, RepairError> {
    match std::fs::read(dir.join("version")) {
        Ok(version) if version == VERSION => {}
        Ok(version) => {
            let escaped = version[..version.len().min(16)].escape_ascii();
            return Err(RepairError::UnknownFormat(format!("its `version` file contains \"{escaped}\"")));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            reset_interrupted(dir)?;
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    }
    let mut damage = None;
    let journals = list(dir)?;
    let (Some((first, _)), Some((last, _))) = (journals.first(), journals.last()) else {
        return Ok(Some("its journals are missing".into()));
    };
    if last - first + 1 != journals.len() as u64 {
        damage = Some("one of its journals is missing".to_owned());
    }
    let mut repairs = Vec::new();
    for (number, path) in &journals {
        let mut file = BufReader::with_capacity(1 << 20, File::open(path)?);
        let mut intact_len = 0;
        while let Some(length) = read_record(&mut file)? {
            intact_len += length;
        }
        file.seek(SeekFrom::Start(intact_len))?;
        if is_zero(&mut file)? {
            continue;
        }
        file.seek(SeekFrom::Start(intact_len))?;
        let mut rest = Vec::new();
        file.read_to_end(&mut rest)?;
        let rest = trim_trailing_zeros(&rest);
        if is_unknown_record(rest) {
            return Err(RepairError::UnknownFormat(format!(
                "{number}.jnl has a record of an unknown kind at byte {intact_len}"
            )));
        }
        let later_records = records_after_damage(rest)?;
        // All journals but the last were synced to their ends.
        if number != last || !later_records.is_empty() || !is_torn(rest, intact_len) {
            damage = Some(format!("{} is corrupt at byte {intact_len}", path.display()));
        }
        repairs.push((path, intact_len, later_records.concat()));
    }
    for (path, intact_len, records) in repairs {
        rewrite(path, intact_len, &records)?;
    }
    Ok(damage)
}

/// Removes the empty journal left by an interrupted first start, which fjall would refuse to open. fjall writes `version` before any data.
fn reset_interrupted(dir: &Path) -> io::Result<()> {
    let (keyspaces, journals) = (dir.join("keyspaces"), list(dir)?);
    let mut has_data = keyspaces.try_exists()? && std::fs::read_dir(keyspaces)?.next().is_some();
    for (_, path) in &journals {
        has_data = has_data || !is_zero(&mut File::open(path)?)?;
    }
    if has_data {
        let text = format!(
            "{} contains data but no `version` file: move the directory away, and the node will start empty and fetch its rows from \
             other nodes",
            dir.display()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    journals.into_iter().try_for_each(|(_, path)| std::fs::remove_file(path))
}

/// The space that the journals take, which is less than their length because they are sparse. Any of them may be deleted meanwhile.
pub(super) fn allocated_bytes(dir: &Path) -> u64 {
    list(dir)
        .iter()
        .flatten()
        .filter_map(|(_, path)| path.metadata().ok())
        .map(|file| file.blocks() * SECTOR)
        .sum()
}

/// The journals by number, in order.
fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_suffix(".jnl")).and_then(|name| name.parse().ok());
        found.extend(number.map(|number: u64| (number, path)));
    }
    found.sort();
    Ok(found)
}

fn take<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Reads one record. Returns its length if it is intact.
fn read_record(from: &mut impl Read) -> io::Result<Option<u64>> {
    match try_record(from) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        read => read,
    }
}

fn try_record(from: &mut impl Read) -> io::Result<Option<u64>> {
    if take::<1>(from)? != [START] {
        return Ok(None);
    }
    let items = u32::from_le_bytes(take(from)?);
    let _sequence_number: [u8; 8] = take(from)?;
    let mut length = RECORD_HEAD as u64;
    let mut checksum = Xxh3::new();
    for _ in 0..items {
        let tag: [u8; 1] = take(from)?;
        checksum.update(&tag);
        length += 1 + match tag {
            // An item's header holds its value type, compression and keyspace, then the lengths of the key, the value and the stored value.
            [ITEM] => {
                let head: [u8; 20] = take(from)?;
                if head[0] > MAX_VALUE_TYPE || head[1] > MAX_COMPRESSION {
                    return Ok(None);
                }
                checksum.update(&head);
                let key = u16::from_le_bytes([head[10], head[11]]);
                let value = u32::from_le_bytes([head[16], head[17], head[18], head[19]]);
                let bytes = u64::from(key) + u64::from(value);
                if io::copy(&mut Read::take(&mut *from, bytes), &mut checksum)? < bytes {
                    return Ok(None);
                }
                head.len() as u64 + bytes
            }
            [CLEAR] => {
                let keyspace: [u8; 8] = take(from)?;
                checksum.update(&keyspace);
                keyspace.len() as u64
            }
            _ => return Ok(None),
        };
    }
    let (tag, expected, trailer): ([u8; 1], [u8; 8], [u8; 4]) = (take(from)?, take(from)?, take(from)?);
    let is_intact = tag == [END] && trailer == TRAILER && checksum.digest() == u64::from_le_bytes(expected);
    Ok(is_intact.then_some(length + 1 + 8 + 4))
}

fn is_zero(from: &mut impl Read) -> io::Result<bool> {
    let mut buffer = vec![0; ZEROS.len()];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(true),
            length if buffer[..length] != ZEROS[..length] => return Ok(false),
            _ => {}
        }
    }
}

/// Strips the trailing zeros that preallocation leaves in a journal.
fn trim_trailing_zeros(mut bytes: &[u8]) -> &[u8] {
    while let Some(rest) = bytes.strip_suffix(&ZEROS) {
        bytes = rest;
    }
    let zeros = bytes.iter().rev().take_while(|byte| **byte == 0).count();
    &bytes[..bytes.len() - zeros]
}

/// Finds the intact records after a corrupt one. Each starts right after a trailer.
fn records_after_damage(rest: &[u8]) -> io::Result<Vec<&[u8]>> {
    let (mut found, mut at) = (Vec::new(), 0);
    while let Some(next) = memchr::memmem::find(&rest[at..], TRAILER) {
        at += next + TRAILER.len();
        while let Some(length) = read_record(&mut &rest[at..])? {
            found.push(&rest[at..at + length as usize]);
            at += length as usize;
        }
    }
    Ok(found)
}

/// Whether `bytes` begin with a record that has a correct checksum but cannot be parsed. This indicates a newer format, because corruption would
/// break the checksum.
fn is_unknown_record(bytes: &[u8]) -> bool {
    let (mut checksum, mut hashed_len) = (Xxh3::new(), RECORD_HEAD);
    bytes.first() == Some(&START)
        && memchr::memmem::find_iter(bytes, TRAILER).any(|trailer| {
            let Some(end) = trailer.checked_sub(1 + 8).filter(|end| *end > hashed_len) else { return false };
            checksum.update(&bytes[hashed_len..end]);
            hashed_len = end;
            bytes[end] == END && bytes[end + 1..trailer] == checksum.digest().to_le_bytes()
        })
}

/// Whether the journal's tail is a torn write from a power cut: the last record is truncated or lacks whole sectors. `at` is the file offset of
/// `rest`.
fn is_torn(rest: &[u8], at: u64) -> bool {
    let to_sector = (SECTOR - at % SECTOR) % SECTOR;
    let (sectors, _) = rest.get(to_sector as usize..).unwrap_or_default().as_chunks();
    !rest.ends_with(TRAILER) || sectors.contains(&[0; SECTOR as usize])
}

/// Truncates a journal to `intact_len` bytes and appends `records`.
fn rewrite(path: &Path, intact_len: u64, records: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    if records.is_empty() {
        file.set_len(intact_len)?;
        return file.sync_all();
    }
    // Write a separate file, so that the old journal stays intact until the new one is complete.
    let new = path.with_extension("new");
    let mut out = File::create(&new)?;
    io::copy(&mut File::open(path)?.take(intact_len), &mut out)?;
    out.write_all(records)?;
    out.sync_all()?;
    std::fs::rename(&new, path)?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::fjall::{Config, FjallEngine};
    use crate::meta::{Batch, Engine, Space, View as _};

    /// Creates a database with ten values, one per record. Returns its journal's path and written length.
    fn database(dir: &Path) -> (PathBuf, usize) {
        let engine = open(dir);
        for n in 0..10u8 {
            engine.commit(Batch::of_put(Space::Queue, vec![n], vec![n + 1; 2000]), true).unwrap();
        }
        drop(engine);
        let journal = list(dir).unwrap().pop().unwrap().1;
        let written = trim_trailing_zeros(&std::fs::read(&journal).unwrap()).len();
        (journal, written)
    }

    fn open(dir: &Path) -> FjallEngine {
        FjallEngine::open_unclaimed(&Config { cache_bytes: 1 << 20, ..Config::new(dir) }).unwrap()
    }

    /// Applies `change` to the journal. Returns the surviving values, and whether corruption was reported.
    fn repair_after(change: impl Fn(&mut Vec<u8>, usize)) -> (Vec<u8>, bool) {
        let dir = tempfile::tempdir().unwrap();
        let (journal, written) = database(dir.path());
        let mut bytes = std::fs::read(&journal).unwrap();
        change(&mut bytes, written);
        std::fs::write(&journal, bytes).unwrap();
        let damage = repair(dir.path()).unwrap();
        assert_eq!(repair(dir.path()).unwrap(), None, "a second repair must find no corruption");
        let engine = open(dir.path());
        let surviving = (0..10).filter(|n| engine.get(Space::Queue, &[*n]).unwrap().is_some()).collect();
        (surviving, damage.is_some())
    }

    #[test]
    fn power_cut_loses_the_last_record_without_reporting_corruption() {
        assert_eq!(repair_after(|_, _| {}), ((0..10).collect(), false));
        let all_but_last: Vec<u8> = (0..9).collect();
        assert_eq!(
            repair_after(|bytes, written| bytes.truncate(written - 700)),
            (all_but_last.clone(), false)
        );
        assert_eq!(
            repair_after(|bytes, written| bytes[written - 700..].fill(0)),
            (all_but_last.clone(), false)
        );
        let hole = |bytes: &mut Vec<u8>, written: usize| {
            let sector = (written - 1200).next_multiple_of(512);
            bytes[sector..sector + 512].fill(0);
        };
        assert_eq!(repair_after(hole), (all_but_last, false));
    }

    #[test]
    fn corruption_loses_one_record_and_is_reported() {
        // The offsets hit a value byte, tag bytes and a length field.
        let middle = |offset: usize| {
            move |bytes: &mut Vec<u8>, written: usize| {
                let trailer =
                    |from: usize| from + bytes[from..].windows(4).position(|b| b == TRAILER).unwrap() + 4;
                let start = trailer(written / 2);
                bytes[start + offset] ^= 0x55;
            }
        };
        for offset in [500, 0, 13, 30] {
            let (surviving, is_damaged) = repair_after(middle(offset));
            assert_eq!((surviving.len(), is_damaged), (9, true), "{offset}");
        }
        let (surviving, is_damaged) = repair_after(|bytes, written| bytes[written - 700] ^= 1);
        assert_eq!((surviving.len(), is_damaged), (9, true));
    }

    /// Returns the error from opening `dir`, and asserts that the attempt changed no journal.
    fn open_error(dir: &Path) -> MetaError {
        let read = |(number, path): (u64, PathBuf)| (number, std::fs::read(path).unwrap());
        let journals = || list(dir).unwrap().into_iter().map(read).collect::<Vec<_>>();
        let before = journals();
        let error = FjallEngine::open_unclaimed(&Config::new(dir)).err().unwrap();
        assert!(journals() == before, "a journal was changed");
        error
    }

    #[test]
    fn a_journal_of_another_version_is_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("0.jnl"), "rows in a format of the future").unwrap();
        assert!(open_error(dir.path()).to_string().contains("no `version` file"));
        for version in [&b"FJL\x04"[..], b"FJL\x02", b"FJL\x03\x01", b"other", b""] {
            std::fs::write(dir.path().join("version"), version).unwrap();
            assert!(matches!(open_error(dir.path()), MetaError::UnknownEngineFormat { .. }), "{version:?}");
        }
    }

    #[test]
    fn an_intact_record_of_an_unknown_kind_leaves_all_journals_untouched() {
        let item =
            |value_type: u8, compression: u8| [&[ITEM, value_type, compression][..], &[0; 18]].concat();
        for items in [b"\x09holds FJL\x03 by chance".to_vec(), item(9, 0), item(0, 9)] {
            let dir = tempfile::tempdir().unwrap();
            let checksum = xxhash_rust::xxh3::xxh3_64(&items).to_le_bytes();
            let record = [&[START, 1, 0, 0, 0][..], &[0; 8], &items, &[END], &checksum, TRAILER].concat();
            std::fs::write(dir.path().join("version"), VERSION).unwrap();
            std::fs::write(dir.path().join("0.jnl"), "damaged").unwrap();
            std::fs::write(dir.path().join("1.jnl"), record).unwrap();
            assert!(matches!(open_error(dir.path()), MetaError::UnknownEngineFormat { .. }), "{items:?}");
        }
    }

    #[test]
    fn missing_journals_are_reported_but_an_interrupted_first_start_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (journal, _) = database(dir.path());
        std::fs::remove_file(&journal).unwrap();
        assert!(repair(dir.path()).unwrap().is_some());
        database(dir.path());
        std::fs::remove_file(dir.path().join("version")).unwrap();
        assert!(repair(dir.path()).unwrap_err().to_string().contains("move the directory away"));
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("0.jnl"), [0; 1000]).unwrap();
        assert_eq!(repair(dir.path()).unwrap(), None);
        database(dir.path());
    }
}
