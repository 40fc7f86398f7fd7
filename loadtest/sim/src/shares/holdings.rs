//! Reads a node's share of a block (a full copy, a fragment or nothing) directly from its metadata and disks, even if the node is down.

use crate::net::HostId;
use crate::world::World;
use bytes::Bytes;
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{Layout, Share};
use hayloft_common::schema::{BlockRefRow, StorageClass, TableId};
use hayloft_loadtest_core::check::Holder;
use hayloft_storage::blocks::format::{HEADER, check_record, record_position};
use hayloft_storage::blocks::{DiskAddress, Location, MARKER};
use hayloft_storage::disk::{Access, Disk as _, MemoryDisk};
use hayloft_storage::meta::{Direction, KeyRange, Space, Step, View};
use hayloft_storage::tables::Tables;
use hayloft_storage::tables::stored::Stored;
use std::collections::BTreeSet;
use std::io;

/// The index entry of a block.
pub(super) fn location(view: &dyn View, block: &Hash) -> anyhow::Result<Option<Location>> {
    let entry = view.get(Space::BlockIndex, block.as_bytes())?;
    Ok(entry.map(|entry| Location::decode(&entry)).transpose()?)
}

/// The share that the index claims.
pub(crate) fn indexed_share(view: &dyn View, block: &Hash) -> anyhow::Result<Share> {
    Ok(location(view, block)?.map_or(Share::Nothing, |location| location.share()))
}

pub(super) fn reference(key: &[u8], value: &Bytes) -> anyhow::Result<BlockRefRow> {
    Ok(Stored::parse(TableId::BlockRef, key, value)?.decode_short(key)?)
}

/// The versions of the live references to a block, in a cluster with 2^`bits` partitions.
pub(super) fn references(view: &dyn View, bits: u8, block: &Hash) -> anyhow::Result<BTreeSet<VersionId>> {
    let range = KeyRange::prefix(Tables::new(bits).key(block.as_bytes(), &[]).base());
    let mut rows = Vec::new();
    view.scan(Space::Table(TableId::BlockRef), &range, Direction::Forward, &mut |key, value| {
        rows.push(reference(key, value));
        Step::Next
    })?;
    let rows = rows.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    Ok(rows.into_iter().filter(|row| !row.deleted).map(|row| row.version).collect())
}

/// The share of a block that is on a node's disks. The index may differ, because it can still list a copy on a disk that was lost.
pub(crate) fn stored_share(
    world: &World,
    host: HostId,
    view: &dyn View,
    block: &Hash,
) -> anyhow::Result<Share> {
    Ok(location(view, block)?.map_or(Share::Nothing, |location| stored(world, host, block, &location).0))
}

/// The payload of a record. `None` if this disk has no intact record at that location.
pub(super) fn read_record(disk: &MemoryDisk, block: &Hash, location: &Location) -> io::Result<Option<Bytes>> {
    let (path, offset) = record_position(block, location.place);
    let file = match disk.open(&path, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let len = match location.place {
        DiskAddress::Packed { .. } => HEADER + location.len as usize,
        DiskAddress::Plain => file.len()? as usize,
    };
    let record = Bytes::from(file.read_range(offset, len)?);
    Ok(check_record(&record, block, location.disk, location.place).ok().map(|end| record.slice(HEADER..end)))
}

fn can_read_marker(disk: &MemoryDisk) -> bool {
    disk.open(MARKER, Access::Read).and_then(|file| file.read_range(0, 1)).is_ok()
}

/// The share that is really on a node's disks, and its bytes. If a whole disk cannot be read, the index is trusted.
pub(crate) fn stored(
    world: &World,
    host: HostId,
    block: &Hash,
    location: &Location,
) -> (Share, Option<Bytes>) {
    let mut share = Share::Nothing;
    for disk in 0..world.disks(host).len() {
        let disk = world.disk(host, disk);
        match read_record(&disk, block, location) {
            Ok(Some(bytes)) => {
                return (fragment::index_of(&bytes).map_or(Share::Whole, Share::Fragment), Some(bytes));
            }
            Err(_) if !can_read_marker(&disk) => share = location.share(),
            Ok(None) | Err(_) => {}
        }
    }
    (share, None)
}

/// What `host`, a member of the block's replica set in `layout`, stores of `block`. `is_excused` exempts a node that has lost data.
pub(super) fn holder(
    world: &World,
    layout: &Layout,
    host: HostId,
    block: &Hash,
    is_excused: bool,
) -> anyhow::Result<Holder> {
    let id = world.id(host);
    let mut holder = Holder {
        name: world.name(host),
        zone: layout.zone_of(id).unwrap_or_default().to_owned(),
        minimum: layout.share(id, layout.partition_of_key(&block.0), StorageClass::Coded),
        references: BTreeSet::new(),
        share: Share::Nothing,
        stored: None,
        is_excused,
    };
    if !is_excused && let Some(view) = world.metadata_view(host) {
        holder.references = references(&*view, layout.bits, block)?;
        if let Some(location) = location(&*view, block)? {
            (holder.share, holder.stored) = stored(world, host, block, &location);
        }
    }
    Ok(holder)
}
