//! Ties the block store to the block index in the metadata engine: looks up where a block is stored, and provides the per-block locks.
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing. A *retained copy* is a block
//! copy that was removed from the index, but stays on disk because a recovery point may need it.

use super::rows::Rows;
use crate::arrivals::Arrivals;
use crate::blocks::RetainedCopy;
use crate::blocks::{BlockStore, Location};
use crate::meta::{Batch, KeyRange, MetaError, Space, View};
use crate::write_ahead::Checkpoints;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Share;
use hayloft_proto_rpc::error::RpcError;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::RwLock;

pub struct Blocks {
    rows: Arc<Rows>,
    pub store: BlockStore,
    /// Prevent a block's data from being deleted between its write and the commit of its index entry.
    pub locks: BlockLocks,
    pub checkpoints: Checkpoints,
    pub(crate) arrivals: Arrivals,
    /// The bytes being written to the spool, the bounded space in which a witness (a metadata-only node) keeps blocks temporarily.
    pub(super) spooling: AtomicU64,
    /// Blocks whose whole copy was found corrupt before it had been reduced to this node's share. Other nodes may rely on the whole copy, so repair
    /// restores all of it.
    pub(crate) lost_whole_copies: Mutex<BTreeSet<Hash>>,
}

/// Striped block locks: shared for puts, exclusive for deletions.
pub struct BlockLocks(Vec<RwLock<()>>);

impl Default for BlockLocks {
    fn default() -> Self {
        Self((0..1024).map(|_| RwLock::new(())).collect())
    }
}

impl BlockLocks {
    /// The lock of a block's stripe.
    pub fn of(&self, block: &Hash) -> &RwLock<()> {
        let tail = u16::from_le_bytes([block.0[30], block.0[31]]);
        &self.0[usize::from(tail) % self.0.len()]
    }

    /// The locks of all stripes, in order.
    pub fn all(&self) -> impl Iterator<Item = &RwLock<()>> {
        self.0.iter()
    }
}

impl Blocks {
    pub fn new(rows: Arc<Rows>, store: BlockStore) -> Self {
        Self {
            rows,
            store,
            locks: BlockLocks::default(),
            checkpoints: Checkpoints::default(),
            arrivals: Arrivals::default(),
            spooling: AtomicU64::new(0),
            lost_whole_copies: Mutex::default(),
        }
    }

    /// Looks up a block's location in the index.
    pub async fn locate(&self, block: Hash) -> Result<Option<Location>, RpcError> {
        let read = move |rows: &Rows| {
            let Some(entry) = rows.engine.get(Space::BlockIndex, block.as_bytes())? else { return Ok(None) };
            // A corrupt entry counts as missing. Putting or fetching the block again rewrites it.
            let location = Location::decode(&entry);
            Ok(location
                .inspect_err(|error| tracing::error!(%block, %error, "ignoring a corrupt block index entry"))
                .ok())
        };
        self.rows.read_inline(read).await
    }

    /// The retained copies of a block on readable disks, fragments first.
    pub(crate) async fn retained_copies(&self, block: Hash) -> Result<Vec<Location>, RpcError> {
        let read = move |rows: &Rows| {
            let mut found = Vec::new();
            rows.engine.for_each(Space::Retained, &KeyRange::prefix(&block.0), &mut |key, value| {
                found.extend(RetainedCopy::decode(key, value).map(|copy| copy.location));
            })?;
            Ok(found)
        };
        let mut found = self.rows.read_inline(read).await?;
        found.retain(|location| self.store.is_readable(location));
        found.sort_by_key(|location| location.fragment.is_none());
        Ok(found)
    }

    /// See [`copy_at`].
    pub(crate) async fn copy_at(&self, block: Hash, address: Location) -> Result<Option<Location>, RpcError> {
        self.rows.read_inline(move |rows| Ok(copy_at(&*rows.engine.snapshot(), &block, &address)?)).await
    }

    /// The share stored at `location`, or `Share::Nothing` if there is no location or its disk is unreadable.
    pub fn held(&self, location: Option<Location>) -> Share {
        location
            .filter(|location| self.store.is_readable(location))
            .map_or(Share::Nothing, |location| location.share())
    }

    /// As [`Self::held`], without a copy that has a known bad sector. Such a copy stays in the index, but no peer may rely on it.
    pub(crate) fn readable_share(&self, block: &Hash, location: Option<Location>) -> Share {
        self.held(location.filter(|location| !self.store.has_known_bad_sector(block, *location)))
    }

    /// Whether the index has an entry for a block, readable or not.
    pub async fn has_entry(&self, block: Hash) -> Result<bool, RpcError> {
        let read = move |rows: &Rows| Ok(rows.engine.get(Space::BlockIndex, block.as_bytes())?.is_some());
        self.rows.read_inline(read).await
    }
}

/// The batch that sets a block's index entry.
pub fn index_entry(block: Hash, location: &Location) -> Batch {
    Batch::of_put(Space::BlockIndex, block.as_bytes().to_vec(), location.encode())
}

/// A block's location according to the index. A corrupt entry counts as missing.
pub(crate) fn indexed_location(view: &dyn View, block: &Hash) -> Result<Option<Location>, MetaError> {
    Ok(view.get(Space::BlockIndex, block.as_bytes())?.and_then(|entry| Location::decode(&entry).ok()))
}

/// The retained copy of a block at `address`.
pub(crate) fn retained_at(
    view: &dyn View,
    block: &Hash,
    address: &Location,
) -> Result<Option<RetainedCopy>, MetaError> {
    let key = RetainedCopy::key(block, address);
    Ok(view.get(Space::Retained, &key)?.and_then(|value| RetainedCopy::decode(&key, &value)))
}

/// The indexed or retained copy of a block at `address`. The bytes at that address may be freed only if there is none. `view` must be a snapshot,
/// so that both lookups see the same state while a copy changes from indexed to retained.
pub(crate) fn copy_at(
    view: &dyn View,
    block: &Hash,
    address: &Location,
) -> Result<Option<Location>, MetaError> {
    match indexed_location(view, block)? {
        Some(indexed) if indexed.same_address(address) => Ok(Some(indexed)),
        _ => Ok(retained_at(view, block, address)?.map(|copy| copy.location)),
    }
}
