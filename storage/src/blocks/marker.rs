//! The marker file of a data directory, `hayloft-disk`: which cluster, node and disk it belongs to.
//!
//! A directory without a marker is initialized only if it is empty and this node has never seen a disk at that path. Otherwise an unmounted
//! disk would be taken for a new one, and its blocks would appear lost. The marker is written last, by rename, so a directory that has one
//! is complete.

use super::error::OpenError;
use super::format::{BLOCKS, FORMAT, HEADER, SEGMENTS, TMP, crc32c};
use super::index::DiskId;
use crate::disk::{Access, Disk};
use hayloft_common::id::Identity;
use hayloft_common::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use std::io;

pub use hayloft_common::file::DISK_MARKER as MARKER;

const MARKER_TMP: &str = "hayloft-disk.tmp";
const DESCRIPTION: &str = "Hayloft data directory; do not edit or remove";
/// The maximum size of a marker, in bytes.
const MAX_MARKER: usize = 4096;

/// The marker's content, as JSON so that people can read it.
#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    what: String,
    format: u16,
    cluster: ClusterId,
    node: NodeId,
    disk: String,
    crc: u32,
}

/// The only field that every future marker format is guaranteed to have.
#[derive(Deserialize)]
struct MarkerFormat {
    format: u16,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum MarkerFault {
    /// A configuration error that the operator must fix. The daemon does not start.
    #[error(transparent)]
    Refused(#[from] OpenError),
    /// The disk is faulty or missing. The daemon starts without it.
    #[error("{0}")]
    Failed(#[from] io::Error),
    /// The marker exists but is corrupt.
    #[error("{0}")]
    Damaged(String),
}

impl Marker {
    fn new(identity: &Identity, disk: DiskId) -> Self {
        let (Identity { cluster, node }, disk) = (*identity, disk.to_string());
        let mut marker =
            Self { what: DESCRIPTION.into(), format: u16::from(FORMAT), cluster, node, disk, crc: 0 };
        marker.crc = marker.checksum();
        marker
    }

    fn checksum(&self) -> u32 {
        crc32c(format!("{} {} {} {}", self.format, self.cluster, self.node, self.disk).as_bytes())
    }

    fn check(&self, name: &str, identity: &Identity) -> Result<DiskId, MarkerFault> {
        let damaged = || MarkerFault::Damaged("checksum mismatch".into());
        if self.crc != self.checksum() {
            return Err(damaged());
        }
        let disk = name.to_owned();
        if self.cluster != identity.cluster {
            let (found, expected) = (self.cluster, identity.cluster);
            return Err(OpenError::ForeignCluster { disk, found, expected }.into());
        }
        if self.node != identity.node {
            let (found, expected) = (self.node, identity.node);
            return Err(OpenError::ForeignNode { disk, found, expected }.into());
        }
        u32::from_str_radix(&self.disk, 16).map(DiskId).map_err(|_| damaged())
    }
}

/// The disk id of a directory that has a marker; `None` if it has none.
pub(super) fn read(disk: &dyn Disk, identity: &Identity) -> Result<Option<DiskId>, MarkerFault> {
    load(disk)?.map(|marker| marker.check(&disk.name(), identity)).transpose()
}

impl MarkerFault {
    fn into_open_error(self, disk: &dyn Disk) -> OpenError {
        match self {
            Self::Refused(error) => error,
            other => OpenError::NoMarker { disk: disk.name(), reason: other.to_string() },
        }
    }
}

/// The node that a directory belongs to, and its disk ID. `None` if it has no marker.
pub fn owner(disk: &dyn Disk) -> Result<Option<(Identity, DiskId)>, OpenError> {
    let checked = |marker: Marker| {
        let identity = Identity { cluster: marker.cluster, node: marker.node };
        marker.check(&disk.name(), &identity).map(|id| (identity, id))
    };
    load(disk).and_then(|marker| marker.map(checked).transpose()).map_err(|error| error.into_open_error(disk))
}

/// Whether a node could use the directory. Writes nothing.
pub fn inspect(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    let inspect = || match load(disk)? {
        Some(marker) if is_movable(disk, &marker, identity)? => Ok(()),
        Some(marker) => marker.check(&disk.name(), identity).map(drop),
        None if disk.exists("")? => require_empty(disk),
        None => Ok(()),
    };
    inspect().map_err(|error| error.into_open_error(disk))
}

/// Rewrites the marker's cluster ID to that of `identity`, if this node initialized the directory for another cluster and it holds no blocks.
pub fn move_to_cluster(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    let rewrite = || match load(disk)? {
        Some(marker) if is_movable(disk, &marker, identity)? => {
            let id = marker.check(&disk.name(), &Identity { cluster: marker.cluster, ..*identity })?;
            write(disk, identity, id)
        }
        _ => Ok(()),
    };
    rewrite().map_err(|error| error.into_open_error(disk))
}

fn is_movable(disk: &dyn Disk, marker: &Marker, identity: &Identity) -> io::Result<bool> {
    Ok(marker.node == identity.node && marker.cluster != identity.cluster && !holds_blocks(disk)?)
}

/// Whether the disk holds any block data. Ignores segments that are only preallocated, which contain just a header and zeros.
fn holds_blocks(disk: &dyn Disk) -> io::Result<bool> {
    const CHUNK: usize = 1 << 20;
    let zeros = vec![0; CHUNK];
    for entry in disk.list(SEGMENTS)? {
        let file = disk.open(&format!("{SEGMENTS}/{}", entry.name), Access::Read)?;
        for offset in (HEADER as u64..file.len()?).step_by(CHUNK) {
            if !zeros.starts_with(&file.read_range(offset, CHUNK)?) {
                return Ok(true);
            }
        }
    }
    Ok(first_file(disk, BLOCKS)?.is_some())
}

/// Reassigns a directory from a permanently lost node of this cluster to this node. Returns the previous owner, if it was another node. The
/// directory must not be in use.
pub fn adopt(disk: &dyn Disk, identity: &Identity) -> Result<Option<NodeId>, OpenError> {
    let failed = |error: MarkerFault| error.into_open_error(disk);
    let Some(marker) = load(disk).map_err(failed)? else { return Ok(None) };
    let previous_owner = Identity { cluster: identity.cluster, node: marker.node };
    let id = marker.check(&disk.name(), &previous_owner).map_err(failed)?;
    if marker.node == identity.node {
        return Ok(None);
    }
    write(disk, identity, id).map_err(failed)?;
    Ok(Some(marker.node))
}

fn load(disk: &dyn Disk) -> Result<Option<Marker>, MarkerFault> {
    if !disk.exists(MARKER)? {
        return Ok(None);
    }
    let mut bytes = vec![0; MAX_MARKER];
    let len = disk.open(MARKER, Access::Read)?.read_at(&mut bytes, 0)?;
    let damaged = |e: serde_json::Error| MarkerFault::Damaged(e.to_string());
    let MarkerFormat { format } = serde_json::from_slice(&bytes[..len]).map_err(damaged)?;
    if format != u16::from(FORMAT) {
        // Use the checksum to tell a corrupt format number from a newer format.
        let as_current_format = serde_json::from_slice::<Marker>(&bytes[..len]);
        if as_current_format.is_ok_and(|marker| {
            let marker = Marker { format: u16::from(FORMAT), ..marker };
            marker.crc == marker.checksum()
        }) {
            return Err(MarkerFault::Damaged(format!("invalid format number {format}")));
        }
        let known = u16::from(FORMAT);
        return Err(OpenError::UnknownFormat { disk: disk.name(), found: format, known }.into());
    }
    serde_json::from_slice(&bytes[..len]).map(Some).map_err(damaged)
}

/// Initializes an empty directory as disk `id`.
pub(super) fn create(disk: &dyn Disk, identity: &Identity, id: DiskId) -> Result<(), MarkerFault> {
    disk.create_dir("")?;
    require_empty(disk)?;
    make_dirs(disk)?;
    write(disk, identity, id)
}

/// Makes an empty directory a new disk of this node, whichever disk was at its path before.
pub(crate) fn initialize(disk: &dyn Disk, identity: &Identity, id: DiskId) -> Result<(), OpenError> {
    create(disk, identity, id).map_err(|error| error.into_open_error(disk))
}

/// Writes the marker, replacing any existing one.
pub(super) fn write(disk: &dyn Disk, identity: &Identity, id: DiskId) -> Result<(), MarkerFault> {
    let text = serde_json::to_vec_pretty(&Marker::new(identity, id)).map_err(io::Error::other)?;
    if disk.exists(MARKER_TMP)? {
        disk.remove(MARKER_TMP)?;
    }
    let file = disk.create(MARKER_TMP)?;
    file.write_at(&text, 0)?;
    file.sync()?;
    disk.rename(MARKER_TMP, MARKER)?;
    disk.sync_dir("")?;
    Ok(())
}

/// Durably creates any missing block directories.
pub(super) fn make_dirs(disk: &dyn Disk) -> io::Result<()> {
    let mut created_subdir = false;
    let mut created_dir = false;
    for dir in [SEGMENTS, BLOCKS, TMP] {
        created_dir |= disk.create_dir(dir)?;
    }
    for first in 0..=u8::MAX {
        created_subdir |= disk.create_dir(&format!("{BLOCKS}/{first:02x}"))?;
    }
    if created_subdir {
        disk.sync_dir(BLOCKS)?;
    }
    if created_dir {
        disk.sync_dir("")?;
    }
    Ok(())
}

/// Fails unless the directory is empty, apart from a metadata mirror and the leftovers of an interrupted `create`.
fn require_empty(disk: &dyn Disk) -> Result<(), MarkerFault> {
    for entry in disk.list("")? {
        match entry.name.as_str() {
            MARKER_TMP | TMP => {}
            name if hayloft_common::file::is_foreign(name) => {}
            "recovery" if entry.is_dir => {}
            SEGMENTS | BLOCKS if entry.is_dir => {
                if let Some(entry) = first_file(disk, &entry.name)? {
                    return Err(OpenError::MarkerMissing { disk: disk.name(), entry }.into());
                }
            }
            _ => return Err(OpenError::NotEmpty { disk: disk.name(), entry: entry.name }.into()),
        }
    }
    Ok(())
}

/// The path of some file below a directory.
fn first_file(disk: &dyn Disk, dir: &str) -> io::Result<Option<String>> {
    for entry in disk.list(dir)? {
        let path = format!("{dir}/{}", entry.name);
        if !entry.is_dir {
            return Ok(Some(path));
        }
        if let Some(found) = first_file(disk, &path)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// A data directory as found when the store is opened.
pub(super) enum DiskProbe {
    Marked(DiskId),
    /// The directory is unusable for the given reason.
    Failed(String),
}

/// Reads the marker of a data directory, or creates it with `id_if_new`. An `Err` there is the reason why no marker may be created.
pub(super) fn identify(
    disk: &dyn Disk,
    identity: &Identity,
    id_if_new: Result<DiskId, String>,
    known_id: Option<DiskId>,
) -> Result<DiskProbe, OpenError> {
    let marked = read(disk, identity).and_then(|found| match (found, id_if_new) {
        (Some(id), _) => Ok(id),
        (None, Err(reason)) => Err(io::Error::other(reason).into()),
        (None, Ok(id)) => create(disk, identity, id).map(|()| id),
    });
    match marked {
        Ok(id) => Ok(DiskProbe::Marked(id)),
        Err(MarkerFault::Damaged(reason)) => {
            // Assume that it is the disk last seen at this path. A wrong guess cannot serve wrong data, because every record includes its disk ID.
            if let Some(id) = known_id {
                log_corrupt_marker(&disk.name(), &reason);
                if write(disk, identity, id).is_ok() {
                    return Ok(DiskProbe::Marked(id));
                }
            }
            Ok(DiskProbe::Failed(format!("its `{MARKER}` file is corrupt: {reason}; restore it")))
        }
        Err(MarkerFault::Failed(error)) => Ok(DiskProbe::Failed(error.to_string())),
        Err(MarkerFault::Refused(error)) => Err(error),
    }
}

/// Why no marker may be created in the place of the known disk `id`.
pub(super) fn unmounted(id: DiskId) -> String {
    format!("its `{MARKER}` file is missing, but this node knew it as disk {id}; is it mounted?")
}

pub(super) fn log_corrupt_marker(disk: &str, reason: &str) {
    tracing::error!(disk, reason, "the marker file of a data disk is corrupt; rewriting it");
}
