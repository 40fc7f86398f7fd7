//! Reads a recovery point whose catalog and runs are built from the input (`storage/docs/recovery-format.md`).
//!
//! The input also changes bytes, before or after their checksum is computed. An intact point must equal a model. One with wrong checksums
//! must equal it or fail. One that was changed under valid checksums must cause no panic, hang or huge allocation.
#![no_main]

use hayloft_common::codec::{self, Format as _};
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_common::schema::TableId;
use hayloft_storage::blocks::format::crc32c;
use hayloft_storage::disk::{Disk, MemoryDisk};
use hayloft_storage::extract::{Sources, When};
use hayloft_storage::meta::{KeyRange, Space, View};
use hayloft_storage::recovery::{Catalog, DIRECTORY, OnDamage, StateView};
use libfuzzer_sys::arbitrary::{Result, Unstructured};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Some keyspaces, with the tags that begin their keys.
const SPACES: [(Space, u8); 4] = [
    (Space::Table(TableId::Bucket), 2),
    (Space::Table(TableId::Object), 5),
    (Space::BlockIndex, 129),
    (Space::Node, 136),
];

/// A run's ID, length, index offset, entries, deletions, and whether it has data.
type RunInfo = (u64, u64, u64, u64, u64, bool);
/// `None` is a deletion.
type Entries = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// Files are changed.
    Corruption,
    /// Payloads are changed, and get valid checksums.
    Forgery,
}

struct Builder<'a> {
    input: Unstructured<'a>,
    fault: Fault,
    disk: Arc<dyn Disk>,
    model: Entries,
}

fn entry(key: &[u8], value: Option<&[u8]>) -> Vec<u8> {
    let lengths = [key.len(), value.map_or(0, |value| value.len() + 1)].map(|len| (len as u32).to_le_bytes());
    [lengths.as_flattened(), key, value.unwrap_or_default()].concat()
}

impl Builder<'_> {
    fn bytes(&mut self) -> Result<Vec<u8>> {
        let len = self.input.int_in_range(0..=63)?.min(self.input.len());
        Ok(self.input.bytes(len)?.to_vec())
    }

    fn frame(&mut self, mut payload: Vec<u8>) -> Result<Vec<u8>> {
        while self.fault == Fault::Forgery && self.input.arbitrary()? {
            let from = self.input.int_in_range(0..=payload.len())?;
            let to = self.input.int_in_range(from..=payload.len())?;
            payload.splice(from..to, self.bytes()?);
        }
        Ok([&(payload.len() as u32).to_le_bytes()[..], &crc32c(&payload).to_le_bytes(), &payload].concat())
    }

    fn write(&mut self, name: &str, mut file: Vec<u8>) -> Result<()> {
        // Only one byte, because the fuzzer could repair a checksum with more.
        if self.fault == Fault::Corruption {
            let at = self.input.choose_index(file.len())?;
            if self.input.arbitrary()? {
                file.truncate(at);
            } else {
                file[at] ^= self.input.arbitrary::<u8>()?;
            }
        }
        self.disk.create_filled(&format!("{DIRECTORY}/{name}"), &[&file], true).unwrap();
        Ok(())
    }

    fn run(&mut self, id: u64) -> Result<RunInfo> {
        let mut entries = Entries::new();
        for _ in 0..self.input.int_in_range(1..=16)? {
            let key = [vec![self.input.choose(&SPACES)?.1], self.bytes()?].concat();
            entries.insert(key, if self.input.arbitrary()? { None } else { Some(self.bytes()?) });
        }
        let (sorted, per_page) = (Vec::from_iter(entries), self.input.int_in_range(1..=4)?);
        let (mut file, mut index) = (Vec::new(), Vec::new());
        for page in sorted.chunk_by(|a, b| a.0[0] == b.0[0]).flat_map(|space| space.chunks(per_page)) {
            file.extend(
                self.frame(page.iter().flat_map(|(key, value)| entry(key, value.as_deref())).collect())?,
            );
            index.extend(entry(&page[page.len() - 1].0, Some(&(file.len() as u64).to_le_bytes())));
        }
        let index_offset = file.len() as u64;
        file.extend(self.frame(index)?);
        let deletions = sorted.iter().filter(|(_, value)| value.is_none()).count();
        let mut info = (id, file.len() as u64, index_offset, sorted.len() as u64, deletions as u64, true);
        if self.fault == Fault::Forgery && self.input.arbitrary()? {
            (info.1, info.2) = self.input.arbitrary()?;
        }
        self.write(&format!("{id:016x}.run"), file)?;
        self.model.extend(sorted);
        Ok(info)
    }

    fn point(&mut self) -> Result<()> {
        self.disk.create_dir("").unwrap();
        self.disk.create_dir(DIRECTORY).unwrap();
        let partition_bits: u8 = if self.fault == Fault::Forgery { self.input.arbitrary()? } else { 8 };
        let runs = (0..self.input.int_in_range(1..=4)?).map(|id| self.run(id)).collect::<Result<Vec<_>>>()?;
        // The numbers are its ID, database, sequence and time.
        let state = (1, NodeId::default(), 1, 1, 1, true, partition_bits, ByteBuf::new(), runs);
        let catalog = (ClusterId::default(), ByteBuf::new(), vec![state]);
        let frame = self.frame(codec::msgpack(&[Catalog::VERSION], &catalog))?;
        self.write("catalog", frame.repeat(2))
    }
}

fn check_view(view: &StateView, model: &Entries, fault: Fault) {
    for (space, tag) in SPACES {
        let mut found = Vec::new();
        let scan = view
            .for_each(space, &KeyRange::all(), &mut |key, value| found.push((key.to_vec(), value.to_vec())));
        let is_complete = scan.is_ok() && view.damage().is_empty();
        assert!(is_complete || fault != Fault::None);
        let mut expected = Vec::new();
        for (key, value) in model.iter().filter(|(key, _)| key[0] == tag) {
            expected.extend(value.clone().map(|value| (key[1..].to_vec(), value)));
            match view.get(space, &key[1..]) {
                Ok(read) if view.damage().is_empty() => {
                    assert!(read.as_deref() == value.as_deref() || fault == Fault::Forgery)
                }
                _ => assert!(fault != Fault::None),
            }
        }
        if is_complete && fault != Fault::Forgery {
            assert_eq!(found, expected);
        }
    }
}

fn check(mut input: Unstructured<'_>) -> Result<()> {
    let fault = *input.choose(&[Fault::None, Fault::Corruption, Fault::Forgery])?;
    let on_damage = *input.choose(&[OnDamage::Fail, OnDamage::Skip])?;
    let mut builder =
        Builder { input, fault, disk: Arc::new(MemoryDisk::new("disk")), model: Entries::new() };
    builder.point()?;
    let Builder { disk, model, .. } = builder;
    let catalog = Catalog::load(&*disk).ok().flatten();
    assert!(catalog.is_some() || fault != Fault::None);
    for state in catalog.unwrap_or_default().states {
        check_view(&StateView::open(&[(disk.clone(), state)], on_damage), &model, fault);
    }
    // An extraction also interprets the state's fields and its rows.
    let mut sources = Sources::default();
    if let Ok(archive) = sources.add_disk(disk).and_then(|()| sources.open(&When::Newest, None)) {
        for bucket in archive.buckets() {
            archive.gaps(bucket);
        }
    }
    Ok(())
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| check(Unstructured::new(bytes)).unwrap());
