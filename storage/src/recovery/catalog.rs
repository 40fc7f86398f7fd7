//! The catalog file of a metadata mirror, the copy of a node's metadata on a data disk. It lists the mirror's states and decides which runs to
//! merge.
//!
//! A *state* is a snapshot of the node's metadata, stored as a list of immutable sorted files (*runs*). A recovery *point* is an earlier state that
//! is kept.

use super::error::RecoveryError;
use crate::blocks::format::crc32c;
use crate::disk::{Access, Disk};
use hayloft_common::codec::{self, CodecError, Format};
use hayloft_common::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;

/// The mirror's directory in a data directory.
pub const DIRECTORY: &str = "recovery";
const PATH: &str = "recovery/catalog";
const TEMPORARY_PATH: &str = "recovery/catalog.tmp";
/// The alignment of the catalog's two copies. They are in different sectors for redundancy, because the mirror is unreadable without a catalog.
const SECTOR: usize = 4096;
const MAX_FILE_BYTES: u64 = 1 << 30;
/// A run is merged with the later ones when they have this many times its entries.
const MERGE_RATIO: u64 = 3;

/// A frame's length and checksum.
pub(super) const FRAME_HEADER: usize = 8;

pub(super) fn append_frame(out: &mut Vec<u8>, payload: &[u8]) {
    out.extend((payload.len() as u32).to_le_bytes());
    out.extend(crc32c(payload).to_le_bytes());
    out.extend_from_slice(payload);
}

/// The payload of the frame at the start of `bytes`, if it is intact. Zeroed bytes are not a valid frame.
pub(super) fn frame_payload(bytes: &[u8]) -> Option<&[u8]> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let payload = rest.get(..u32::from_le_bytes(*len) as usize)?;
    (!payload.is_empty() && crc32c(payload) == u32::from_le_bytes(*crc)).then_some(payload)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RunInfo {
    pub(super) id: u64,
    pub(super) bytes: u64,
    pub(super) index_offset: u64,
    pub(super) entries: u64,
    pub(super) deletions: u64,
    /// Whether the run changes rows or the block index, rather than only bookkeeping entries.
    pub(super) has_data: bool,
}

pub(super) fn run_path(id: u64) -> String {
    format!("{DIRECTORY}/{id:016x}.run")
}

fn key_path(node: NodeId) -> String {
    format!("{DIRECTORY}/{node}.key")
}

/// A consistent state of a node's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// A random ID, which is the same on all disks of the node.
    pub id: u64,
    pub node: NodeId,
    /// Identifies the node's database, which keeps this number when it is restored.
    pub database: u64,
    /// Rises with each state of the node.
    pub sequence: u64,
    pub taken_ms: u64,
    pub is_point: bool,
    pub partition_bits: u8,
    /// The node's roster file. Empty in a cluster without a roster.
    #[serde(with = "serde_bytes")]
    pub roster: Vec<u8>,
    /// The state's runs, oldest first. An entry overrides entries with the same key in earlier runs.
    pub(super) runs: Vec<RunInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    pub cluster: ClusterId,
    /// The encrypted private key of the node that wrote the newest state, from `Trust::escrowed_key`.
    #[serde(with = "serde_bytes")]
    pub node_key: Vec<u8>,
    /// Oldest first.
    pub states: Vec<State>,
}

impl Format for Catalog {
    const NAME: &'static str = "catalog of a metadata mirror";
}

impl Catalog {
    /// Reads a disk's catalog. Returns `None` if the disk has no mirror. Blocks its thread.
    pub fn load(disk: &dyn Disk) -> Result<Option<Self>, RecoveryError> {
        let file = match disk.open(PATH, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(RecoveryError::io(disk))?,
        };
        let half = file.len().map_err(RecoveryError::io(disk))?.min(MAX_FILE_BYTES).div_ceil(2);
        let read = |offset| {
            let bytes = file.read_range(offset, half as usize).map_err(RecoveryError::io(disk))?;
            match frame_payload(&bytes).map(codec::decode) {
                Some(Ok(catalog)) => Ok(Some(catalog)),
                Some(Err(CodecError::UnknownFormat { .. })) => {
                    Err(RecoveryError::UnknownFormat { disk: disk.name() })
                }
                _ => Err(RecoveryError::CorruptCatalog { disk: disk.name() }),
            }
        };
        match read(0) {
            Err(RecoveryError::CorruptCatalog { .. }) => read(half),
            Err(error) => read(half).or(Err(error)),
            intact => intact,
        }
    }

    /// Replaces the disk's catalog atomically and durably. The contents of its runs must be synced.
    pub(super) fn save(&self, disk: &dyn Disk) -> io::Result<()> {
        let mut bytes = Vec::new();
        append_frame(&mut bytes, &codec::encode(self));
        bytes.resize(bytes.len().next_multiple_of(SECTOR), 0);
        if disk.exists(TEMPORARY_PATH)? {
            disk.remove(TEMPORARY_PATH)?;
        }
        disk.create_filled(TEMPORARY_PATH, &[&bytes, &bytes], true)?.sync()?;
        // The names of new runs must be durable before the catalog that refers to them.
        disk.sync_dir(DIRECTORY)?;
        disk.rename(TEMPORARY_PATH, PATH)?;
        disk.sync_dir(DIRECTORY)
    }

    /// Keeps the key of the node that wrote the newest state, before another node's replaces it. The disk may be needed to bring that node back.
    pub(super) fn keep_former_key(&self, disk: &dyn Disk, successor: NodeId) -> io::Result<()> {
        let Some(former) = self.newest().filter(|state| state.node != successor) else { return Ok(()) };
        Self::keep_key(disk, former.node, &self.node_key)
    }

    pub(super) fn keep_key(disk: &dyn Disk, node: NodeId, key: &[u8]) -> io::Result<()> {
        let path = key_path(node);
        if disk.exists(&path)? {
            disk.remove(&path)?;
        }
        disk.create_filled(&path, &[key], true)?.sync()
    }

    /// The escrowed key of a node that has written one of the states.
    pub(crate) fn key_of(&self, disk: &dyn Disk, node: NodeId) -> Option<Vec<u8>> {
        if self.newest()?.node == node {
            return Some(self.node_key.clone());
        }
        disk.open(&key_path(node), Access::Read).and_then(|file| file.read_range(0, SECTOR)).ok()
    }

    pub fn newest(&self) -> Option<&State> {
        self.states.last()
    }

    pub(super) fn state(&self, id: u64) -> Option<&State> {
        self.states.iter().find(|state| state.id == id)
    }

    /// The size of every run, by its ID.
    pub(super) fn run_sizes(&self) -> BTreeMap<u64, u64> {
        self.states.iter().flat_map(|state| &state.runs).map(|run| (run.id, run.bytes)).collect()
    }

    /// Whether rows or blocks have changed since the state `id`. If the catalog lacks that state, all data counts as changed.
    pub(super) fn has_changed_since(&self, id: u64) -> bool {
        let earlier = self.state(id).map_or(&[][..], |state| &state.runs);
        self.newest()
            .is_some_and(|newest| newest.runs.iter().any(|run| run.has_data && !earlier.contains(run)))
    }

    fn is_last_of_point(&self, run: &RunInfo) -> bool {
        self.states.iter().any(|state| state.is_point && state.runs.last() == Some(run))
    }

    /// The newest state's runs, in groups that may be merged. A recovery point's last run is never merged with later runs, so that the point keeps
    /// sharing its files with later states.
    pub(super) fn groups(&self) -> impl Iterator<Item = &[RunInfo]> {
        self.newest()
            .into_iter()
            .flat_map(|state| state.runs.split_inclusive(|run| self.is_last_of_point(run)))
    }

    /// The next runs to merge, and whether they include the oldest run.
    pub(super) fn next_merge(&self, max_bytes: u64) -> Option<(Vec<RunInfo>, bool)> {
        for (group_index, group) in self.groups().enumerate() {
            for (index, run) in group[..group.len() - 1].iter().enumerate() {
                let later = &group[index + 1..];
                let entries: u64 = later.iter().map(|run| run.entries).sum();
                let is_oldest = group_index == 0 && index == 0;
                let is_due = if is_oldest {
                    // A deletion counts twice, because this merge also drops the entry that it deletes.
                    entries + later.iter().map(|run| run.deletions).sum::<u64>() >= run.entries
                } else {
                    entries >= MERGE_RATIO * run.entries
                        || group_index > 0 && group.last().is_some_and(|run| self.is_last_of_point(run))
                };
                if is_due && group[index..].iter().map(|run| run.bytes).sum::<u64>() <= max_bytes {
                    return Some((group[index..].to_vec(), is_oldest));
                }
            }
        }
        None
    }

    /// Replaces `inputs` with the result of their merge in every state that has them all.
    pub(super) fn replace_runs(&mut self, inputs: &[RunInfo], merged: Option<RunInfo>) {
        for state in &mut self.states {
            if let Some(index) = state.runs.windows(inputs.len()).position(|runs| runs == inputs) {
                state.runs.splice(index..index + inputs.len(), merged);
            }
        }
    }
}
