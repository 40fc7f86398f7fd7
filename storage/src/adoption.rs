//! Handles data disks that already hold data when a node is set up: finds their owner, checks whether they are in use, and takes them over.
//!
//! Each data disk holds a copy of its node's metadata (the *metadata mirror*) and an encrypted (*escrowed*) copy of the node's key. There are two
//! ways to reuse such disks:
//! - The original node *returns*: it restores its key and its metadata from them.
//! - Another node *adopts* them. It takes only the blocks, and gets its rows from its peers, so that deleted rows cannot reappear.

use crate::blocks::{self, DiskConfig, DiskId, Identity, OpenError};
use crate::data_disks::known_disks;
use crate::disk::{Disk, RealDisk};
use crate::layout_store::{ForceError, ForcedLoss, stored_state};
use crate::meta::format::IDENTITY_FILE;
use crate::meta::{Batch, Engine, MetaError, Space, View as _};
use crate::recovery::{Catalog, OnDamage, RecoveryError, State, StateView};
use crate::rounds::{BLOCK_SCAN, Round, round_key};
use crate::workers::repair::block_scan;
use crate::workers::repair::resync_queue::ADOPTING_KEY;
use crate::workers::{Background, WorkerError};
use hayloft_common::codec;
use hayloft_common::config::{DataDir, StorageConfig};
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use hayloft_proto_rpc::roster::{escrow, identity};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A file in the metadata directory that makes the next start accept the restored metadata as complete. `hayloft recover` writes it if all nodes
/// of the cluster return at once, because each would otherwise wait for the others to refill it.
pub const TRUST_FILE: &str = "trust_restored";
/// A file in the metadata directory that makes the next start force a layout of this node alone. It comes with a [`TRUST_FILE`].
/// It holds a roster that chooses that layout and revokes the lost gateways. The node adopts the roster once it has the layout.
pub const FORCE_FILE: &str = "force_new_cluster";
/// If two mirrors were written within this time of each other, neither counts as outdated. This is safe because no tombstone is garbage
/// collected so soon after the deletion.
const MAX_MIRROR_SKEW_MS: u64 = 60_000;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A data directory that some node has initialized, as its marker file shows.
#[derive(Clone, Debug)]
pub struct UsedDisk {
    pub path: PathBuf,
    pub owner: Identity,
    pub id: DiskId,
}

/// What a disk's metadata mirror says about the disk's node.
pub struct MirroredNode {
    pub state: State,
    pub escrowed_key: Vec<u8>,
    /// The disks that the node was using.
    pub disks: BTreeSet<DiskId>,
    pub layout: ActiveLayout,
    gc_rounds: BTreeMap<NodeId, u64>,
    view: StateView,
}

/// Why a metadata mirror cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error(transparent)]
    Catalog(#[from] RecoveryError),
    #[error(transparent)]
    State(#[from] MetaError),
}

impl UsedDisk {
    /// Reads the marker file of the directory `path`. Returns `None` if it has none.
    pub fn at(path: &Path) -> Result<Option<Self>, OpenError> {
        Ok(blocks::owner(&RealDisk::new(path))?.map(|(owner, id)| Self { path: path.to_owned(), owner, id }))
    }

    /// Whether a running node has locked the directory.
    pub fn is_in_use(&self) -> bool {
        let directory = File::options().read(true).open(&self.path);
        directory.is_ok_and(|directory| matches!(directory.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Reads the newest state of the disk's metadata mirror. Returns `None` if the disk's owner has written no mirror to it.
    pub fn mirrored_node(&self) -> Result<Option<MirroredNode>, MirrorError> {
        MirroredNode::read(Arc::new(RealDisk::new(&self.path)), self.owner.node)
    }

    /// The node to bring back: the disk's owner, or the node that it was meant to replace, if that still has the role.
    pub fn restorable_node(&self) -> Result<Option<MirroredNode>, MirrorError> {
        let (own, disk) = (self.mirrored_node()?, Arc::new(RealDisk::new(&self.path)));
        let has_role = |node| own.as_ref().is_none_or(|own| own.layout.has_role(node));
        let states = Catalog::load(&*disk)?.unwrap_or_default().states;
        match states.iter().rfind(|state| has_role(state.node)) {
            Some(state) if state.node != self.owner.node => Ok(MirroredNode::read(disk, state.node)?.or(own)),
            _ => Ok(own),
        }
    }

    /// Assigns the disk to another node of its cluster.
    pub fn assign_to(&self, node: NodeId) -> Result<(), OpenError> {
        blocks::adopt(&RealDisk::new(&self.path), &Identity { node, ..self.owner }).map(drop)
    }
}

impl MirroredNode {
    /// Reads the last state that `owner` has written to a disk's metadata mirror.
    pub fn read(disk: Arc<dyn Disk>, owner: NodeId) -> Result<Option<Self>, MirrorError> {
        let Some(catalog) = Catalog::load(&*disk)? else { return Ok(None) };
        let state = catalog.states.iter().rfind(|state| state.node == owner).cloned();
        let Some((state, escrowed_key)) = state.zip(catalog.key_of(&*disk, owner)) else {
            return Ok(None);
        };
        let view = StateView::open(&[(disk, state.clone())], OnDamage::Fail);
        let scan = view.get(Space::Node, &round_key(BLOCK_SCAN))?;
        let scan: Round = scan.and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default();
        // Prefer the list of disks from the last block scan, because the recorded disk paths also include retired disks.
        let disks =
            if scan.disks.is_empty() { known_disks(&view)? } else { scan.disks.into_keys().collect() };
        Ok(stored_state(&view)?.map(|(layout, gc_rounds)| Self {
            state,
            escrowed_key,
            disks,
            layout,
            gc_rounds,
            view,
        }))
    }

    /// What the cluster would lose if it continued with this node alone.
    pub fn forced_loss(&self) -> Result<ForcedLoss, ForceError> {
        ForcedLoss::read(&self.view, self.state.node, &[])
    }

    /// Whether this mirror may hold deleted rows. That is the case if the mirror `other` records a layout change or a garbage collection that
    /// happened after this disk went offline.
    pub fn is_outdated_by(&self, other: &Self) -> bool {
        let node = &self.state.node;
        other.state.taken_ms.abs_diff(self.state.taken_ms) > MAX_MIRROR_SKEW_MS
            && (other.layout.epoch > self.layout.epoch
                || other.gc_rounds.get(node) > self.gc_rounds.get(node))
    }
}

/// The configured disks that have a marker file. Disks with an unreadable marker are omitted; opening the block store reports them.
fn used_disks(config: &StorageConfig) -> impl Iterator<Item = UsedDisk> {
    config.data_dir.iter().filter_map(|dir| UsedDisk::at(&dir.path).ok().flatten())
}

/// Corrects the `node` numbers in `data_dir` by the disks' markers, because mount points can be swapped. Blocks its thread.
pub fn match_disks_to_nodes(config: &StorageConfig) -> StorageConfig {
    let (nodes, mut matched) = (config.nodes(), config.clone());
    if nodes.len() < 2 {
        return matched;
    }
    let id_and_number = |node: &StorageConfig| {
        let key = identity::Identity::read(&node.metadata_dir.join(IDENTITY_FILE), true).ok()?;
        Some((key.id(), node.data_dir.first()?.node))
    };
    let numbers: BTreeMap<NodeId, u8> = nodes.iter().filter_map(id_and_number).collect();
    let owner = |dir: &DataDir| numbers.get(&UsedDisk::at(&dir.path).ok()??.owner.node).copied();
    let (owners, dirs): (Vec<_>, _) = (config.data_dir.iter().map(owner).collect(), &mut matched.data_dir);
    for (index, number) in owners.iter().enumerate().filter_map(|(index, owner)| Some((index, (*owner)?))) {
        // Only entries that trade places are corrected. A number that was changed by hand precedes `accept-disk`.
        let vacated =
            (0..dirs.len()).find(|other| dirs[*other].node == number && owners[*other] != Some(number));
        if let Some(vacated) = vacated.filter(|_| dirs[index].node != number) {
            dirs[vacated].node = std::mem::replace(&mut dirs[index].node, number);
        }
    }
    matched
}

/// The key of the node that owns the configured disks, if the cluster secret decrypts its escrowed copy.
pub(crate) fn escrowed_identity(config: &StorageConfig) -> Option<identity::Identity> {
    let secret = config.rpc_secret()?;
    used_disks(config).filter(|disk| !disk.is_in_use()).find_map(|disk| {
        let mirrored = disk
            .mirrored_node()
            .inspect_err(|error| tracing::warn!(%error, "cannot read the node's key from a data disk"));
        escrow::open_with_secret(&mirrored.ok()??.escrowed_key, secret)
    })
}

/// Starts an adoption if this new node's disks were used before. Until the adoption ends, unreferenced blocks are not deleted.
pub fn begin(engine: &dyn Engine, disks: &[DiskConfig]) -> Result<(), MetaError> {
    if !disks.iter().any(|config| matches!(blocks::owner(&*config.disk), Ok(Some(_)))) {
        return Ok(());
    }
    engine.commit(Batch::of_put(Space::Node, ADOPTING_KEY, "1"), true)
}

/// Starts the task that ends the node's adoption.
pub(crate) fn watch(background: &Arc<Background>) {
    let (env, background) = (&background.node.env, background.clone());
    env.spawn("finish adoption", async move {
        while let Err(error) = finish(&background).await {
            tracing::warn!(%error, "cannot finish adopting the data disks; retrying");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
}

/// Ends an adoption once the node has partitions and all their rows, and releases the blocks that it does not need.
async fn finish(background: &Arc<Background>) -> Result<(), WorkerError> {
    let node = &background.node;
    if node.rows.blocking(|rows| Ok(rows.engine.get(Space::Node, ADOPTING_KEY)?)).await?.is_none() {
        return Ok(());
    }
    let has_rows = || {
        let layout = node.control.cluster.layout();
        !layout.current.partitions_of(node.id).is_empty() && node.control.synced() >= layout.newest().version
    };
    while !has_rows() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    node.rows
        .blocking(|rows| Ok(rows.engine.commit(Batch::of_delete(Space::Node, ADOPTING_KEY), true)?))
        .await?;
    block_scan::start(background).await
}

/// Holds a shared lock on each data directory that is online, so that no setup command takes it. An offline disk is unlocked, because the open
/// directory handle would prevent unmounting it.
pub(crate) async fn lock_disks(background: Arc<Background>) {
    let (env, store) = (&background.node.env, &background.node.blocks.store);
    loop {
        let online = store.readable_disks();
        let Ok(disks) = store.stats().await else { return };
        // Some file systems cannot lock directories. The node works without the lock.
        let lock = |path: &str| {
            File::options().read(true).open(path).ok().filter(|directory| directory.lock_shared().is_ok())
        };
        let readable = disks.into_iter().filter(|disk| disk.health.accepts_reads());
        let _locks =
            env.run_blocking(move || readable.filter_map(|disk| lock(&disk.path)).collect::<Vec<_>>()).await;
        while store.readable_disks() == online {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
