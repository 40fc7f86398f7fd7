//! The node's durable layout state: its consensus register, the state of each partition, and the staged layout changes.
//!
//! The register, the partition states derived from it, and the staged changes are durable before any reply that depends on them, and are reloaded at
//! startup. A layout and its partition states are written atomically. All changes go through one lock, and nothing else writes these entries. Looking
//! up a state takes no lock.
//!
//! Any change can be cancelled, as when a proposer has its quorum without this node. Its write then still finishes, before the next one
//! begins. It does not take effect in memory, so a later write may undo it. Only a rollback stops the serving of partitions at once.

use crate::meta::format::{LAYOUT_KEY as REGISTER_KEY, STAGED_KEY};
mod forced;

pub use forced::{ForceError, ForcedLoss};

use crate::meta::{Batch, Engine, MetaError, Space, View};
use arc_swap::ArcSwap;
use async_trait::async_trait;
use hayloft_common::codec::{self, Format};
use hayloft_common::crdt::Crdt;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    AcceptReply, ActiveLayout, Ballot, Holdings, LayoutRegister, LearnError, NotSynced, Partition,
    PartitionState, PrepareReply, StagedChanges,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Mutex, OwnedMutexGuard};

pub(crate) const HOLDINGS_KEY: &[u8] = b"partitions";
const INCARNATION_KEY: &[u8] = b"incarnation";
const ROUNDS_KEY: &[u8] = b"collection rounds";

/// Added to a node's GC round after a rollback. The round then exceeds any that an offline peer has recorded, so the rollback is detected only once.
const SKIPPED_ROUNDS: u64 = 1 << 32;

/// The latest known collection round of each node. A node increments this counter before tombstones are garbage collected, so a node that is behind
/// its peers' record was rolled back (`common/docs/data-safety.md`, "Rolled-back nodes").
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Rounds(BTreeMap<NodeId, u64>);

impl Format for Rounds {
    const NAME: &'static str = "collection rounds";
}

struct Persisted {
    register: LayoutRegister,
    holdings: Holdings,
    staged: StagedChanges,
    rounds: Rounds,
    /// This node's round as recorded by a peer, if it is later than the stored one. It indicates that this node was rolled back.
    rolled_back_round: Option<u64>,
}

type Guard = OwnedMutexGuard<Persisted>;

/// Why a node's sync progress could not be recorded.
#[derive(Debug, thiserror::Error)]
pub enum SyncedError {
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    NotSynced(#[from] NotSynced),
}

/// The durable layout state of this node.
pub struct LayoutStore {
    env: Env,
    engine: Arc<dyn Engine>,
    own_id: NodeId,
    persisted: Arc<Mutex<Persisted>>,
    /// A copy of the stored partition states, for lock-free lookups.
    holdings: ArcSwap<Holdings>,
    /// The epoch of the newest layout that this process has begun to store.
    storing_epoch: AtomicU64,
}

impl LayoutStore {
    /// Loads the stored state of node `own_id`, or uses `empty` if it never had a layout. Blocks its thread.
    pub fn open(
        env: Env,
        engine: Arc<dyn Engine>,
        own_id: NodeId,
        empty: ActiveLayout,
    ) -> Result<Self, MetaError> {
        let register = load(&*engine, REGISTER_KEY)?.unwrap_or_else(|| LayoutRegister::new(empty));
        let holdings = load(&*engine, HOLDINGS_KEY)?
            .unwrap_or_else(|| Holdings::from_legacy(own_id, register.committed()));
        let staged = load(&*engine, STAGED_KEY)?.unwrap_or_default();
        let rounds = load(&*engine, ROUNDS_KEY)?.unwrap_or_default();
        Ok(Self {
            env,
            engine,
            own_id,
            holdings: ArcSwap::from_pointee(holdings.clone()),
            storing_epoch: AtomicU64::new(0),
            persisted: Arc::new(Mutex::new(Persisted {
                register,
                holdings,
                staged,
                rounds,
                rolled_back_round: None,
            })),
        })
    }

    /// The stored committed layout and staged changes.
    pub async fn stored_layout(&self) -> (ActiveLayout, StagedChanges) {
        let persisted = self.persisted.lock().await;
        (persisted.register.committed().clone(), persisted.staged.clone())
    }

    pub async fn register(&self) -> LayoutRegister {
        self.persisted.lock().await.register.clone()
    }

    /// The partition's state on this node. Data requests are served only in the `Member` state.
    pub fn state(&self, partition: Partition) -> PartitionState {
        self.holdings.load().state(partition)
    }

    /// The current state of all partitions on this node.
    pub fn holdings(&self) -> Arc<Holdings> {
        self.holdings.load_full()
    }

    /// The partitions that have moved to other nodes, but whose rows are still here. They are dropped once `common::layout::may_drop` allows it.
    pub fn leftovers(&self) -> Vec<Partition> {
        self.holdings.load().partitions_in(PartitionState::Leftover)
    }

    /// The partitions whose rows must be dropped and pulled again from the nodes that `ActiveLayout::sources` names.
    pub fn lost(&self) -> Vec<Partition> {
        self.holdings.load().partitions_in(PartitionState::Lost)
    }

    /// The newest layout version for which this node is fully synced.
    pub fn synced(&self) -> u64 {
        self.holdings.load().synced()
    }

    /// Records that a leftover partition's rows are durably deleted. If it was reassigned to this node meanwhile, the node becomes a member.
    pub async fn dropped(&self, partition: Partition) -> Result<(), MetaError> {
        self.update_holdings(|holdings, active| holdings.dropped(self.own_id, active, partition)).await
    }

    /// Records that a lost partition was durably dropped and pulled again, so that this node serves it again.
    pub async fn refilled(&self, partition: Partition) -> Result<(), MetaError> {
        self.update_holdings(|holdings, _| holdings.refilled(partition)).await
    }

    /// Records that this node is fully synced for `version`. Fails while any partition is incomplete.
    pub async fn set_synced(&self, version: u64) -> Result<(), SyncedError> {
        Ok(self
            .update_holdings(|holdings, active| holdings.set_synced(self.own_id, active, version))
            .await??)
    }

    /// Handles a rollback, in which peers know a later state of this node than its own. Atomically marks all its partitions as untrusted and sets its
    /// incarnation to `incarnation`.
    pub async fn handle_rollback(&self, incarnation: u64) -> Result<(), MetaError> {
        let mut persisted = self.lock().await;
        let mut holdings = persisted.holdings.clone();
        holdings.handle_rollback(self.own_id, persisted.register.committed());
        let mut rounds = persisted.rounds.clone();
        let own = rounds.0.entry(self.own_id).or_default();
        *own = persisted.rolled_back_round.unwrap_or(0).max(*own).saturating_add(SKIPPED_ROUNDS);
        let mut batch = self.layout_batch(&persisted, None, Some(&holdings));
        batch.put(Space::Node, ROUNDS_KEY, codec::encode(&rounds));
        batch.put(Space::Node, INCARNATION_KEY, incarnation.to_le_bytes().to_vec());
        // Publish before the write is durable, so that untrusted data stops being served immediately.
        self.holdings.store(Arc::new(holdings.clone()));
        persisted = self.write(persisted, batch).await?;
        (persisted.holdings, persisted.rounds, persisted.rolled_back_round) = (holdings, rounds, None);
        Ok(())
    }

    /// The latest known collection round of each of `nodes`.
    pub async fn rounds(&self, nodes: impl IntoIterator<Item = NodeId>) -> BTreeMap<NodeId, u64> {
        let persisted = self.persisted.lock().await;
        nodes.into_iter().map(|node| (node, persisted.rounds.0.get(&node).copied().unwrap_or(0))).collect()
    }

    /// Durably records the rounds that a peer knows, and with `advance` begins this node's next round. Returns false if a peer knows a
    /// later round of this node than the stored one. The node was then rolled back, and [`Self::handle_rollback`] must run.
    pub async fn merge_rounds(
        &self,
        peer_rounds: &BTreeMap<NodeId, u64>,
        advance: bool,
    ) -> Result<bool, MetaError> {
        let mut persisted = self.lock().await;
        let own = persisted.rounds.0.get(&self.own_id).copied().unwrap_or(0);
        persisted.rolled_back_round = persisted
            .rolled_back_round
            .max(peer_rounds.get(&self.own_id).copied().filter(|round| *round > own));
        if persisted.rolled_back_round.is_some() {
            return Ok(false);
        }
        let mut rounds = persisted.rounds.clone();
        let next = (self.own_id, own.saturating_add(advance.into()));
        for (node, round) in peer_rounds.iter().map(|(node, round)| (*node, *round)).chain([next]) {
            if round > rounds.0.get(&node).copied().unwrap_or(0) {
                rounds.0.insert(node, round);
            }
        }
        if rounds != persisted.rounds {
            persisted =
                self.write(persisted, Batch::of_put(Space::Node, ROUNDS_KEY, codec::encode(&rounds))).await?;
            persisted.rounds = rounds;
        }
        Ok(true)
    }

    /// Applies `step` to the partition states, and stores them durably if they changed.
    async fn update_holdings<T>(
        &self,
        step: impl FnOnce(&mut Holdings, &ActiveLayout) -> T,
    ) -> Result<T, MetaError> {
        let mut persisted = self.lock().await;
        let mut holdings = persisted.holdings.clone();
        let result = step(&mut holdings, persisted.register.committed());
        if holdings != persisted.holdings {
            let batch = self.layout_batch(&persisted, None, Some(&holdings));
            persisted = self.write(persisted, batch).await?;
            self.holdings.store(Arc::new(holdings.clone()));
            persisted.holdings = holdings;
        }
        Ok(result)
    }

    /// Layout consensus, phase 1 (prepare).
    pub async fn prepare(&self, epoch: u64, ballot: Ballot) -> Result<PrepareReply, MetaError> {
        self.update_register(|register| register.prepare(epoch, ballot)).await
    }

    /// Layout consensus, phase 2 (accept).
    pub async fn accept(&self, ballot: Ballot, layout: &ActiveLayout) -> Result<AcceptReply, MetaError> {
        self.update_register(|register| register.accept(ballot, layout)).await
    }

    /// Applies `step` to the consensus register, and stores the register durably if it changed.
    async fn update_register<T>(&self, step: impl FnOnce(&mut LayoutRegister) -> T) -> Result<T, MetaError> {
        let mut persisted = self.lock().await;
        let mut register = persisted.register.clone();
        let result = step(&mut register);
        if register != persisted.register {
            let batch = self.layout_batch(&persisted, Some(&register), None);
            persisted = self.write(persisted, batch).await?;
            persisted.register = register;
        }
        Ok(result)
    }

    /// Whether a layout newer than `epoch` may already be durable. A layout is stored before it takes effect.
    pub(crate) fn has_newer_epoch(&self, epoch: u64) -> bool {
        self.storing_epoch.load(Ordering::SeqCst) > epoch
    }

    /// Durably adopts a committed layout, together with this node's partition states under it.
    async fn learn(&self, layout: &ActiveLayout) -> Result<Result<(), LearnError>, MetaError> {
        self.store_layout(layout, |holdings, before| {
            // A node votes on the first layout that includes it, so it always has a promise unless it lost its state.
            holdings.learn(self.own_id, before.committed(), layout, before.promised() != Ballot::ZERO);
        })
        .await
    }

    /// Stores a layout in one transaction with the partition states that `update` derives from the previous register.
    async fn store_layout(
        &self,
        layout: &ActiveLayout,
        update: impl FnOnce(&mut Holdings, &LayoutRegister),
    ) -> Result<Result<(), LearnError>, MetaError> {
        let mut persisted = self.lock().await;
        let (mut register, mut holdings) = (persisted.register.clone(), persisted.holdings.clone());
        match register.learn(layout) {
            Ok(true) => update(&mut holdings, &persisted.register),
            Ok(false) if register.replace_signature(layout) => {}
            Ok(false) => return Ok(Ok(())),
            Err(error) => return Ok(Err(error)),
        }
        self.storing_epoch.fetch_max(layout.epoch, Ordering::SeqCst);
        let batch = self.layout_batch(&persisted, Some(&register), Some(&holdings));
        persisted = self.write(persisted, batch).await?;
        let lost = holdings.partitions_in(PartitionState::Lost).len();
        if lost > persisted.holdings.partitions_in(PartitionState::Lost).len() {
            tracing::error!(
                partitions = lost,
                "this node has no record of partitions that the layout assigns to it (was its metadata lost?); it fetches them from \
                 other nodes before serving them"
            );
        }
        self.holdings.store(Arc::new(holdings.clone()));
        persisted.register = register;
        persisted.holdings = holdings;
        Ok(Ok(()))
    }

    /// Merges staged changes, durably, and returns all of them.
    pub async fn stage(&self, changes: &StagedChanges) -> Result<StagedChanges, MetaError> {
        let mut persisted = self.lock().await;
        let mut staged = persisted.staged.clone();
        staged.merge(changes);
        if staged != persisted.staged {
            persisted =
                self.write(persisted, Batch::of_put(Space::Node, STAGED_KEY, codec::encode(&staged))).await?;
            persisted.staged = staged;
        }
        Ok(persisted.staged.clone())
    }

    /// Stores the given parts. After a cancelled write of a newer layout, it also restores the other part, because partition states are
    /// valid only with their own layout.
    fn layout_batch(
        &self,
        persisted: &Persisted,
        register: Option<&LayoutRegister>,
        holdings: Option<&Holdings>,
    ) -> Batch {
        let was_cancelled = self.has_newer_epoch(persisted.register.committed().epoch);
        let mut batch = Batch::new();
        if let Some(register) = register.or(was_cancelled.then_some(&persisted.register)) {
            batch.put(Space::Node, REGISTER_KEY, codec::encode(register));
        }
        if let Some(holdings) = holdings.or(was_cancelled.then_some(&persisted.holdings)) {
            batch.put(Space::Node, HOLDINGS_KEY, codec::encode(holdings));
        }
        batch
    }

    async fn lock(&self) -> Guard {
        self.persisted.clone().lock_owned().await
    }

    /// The writing thread holds the lock, so that the write of a cancelled caller cannot overwrite a later one.
    async fn write(&self, persisted: Guard, batch: Batch) -> Result<Guard, MetaError> {
        let engine = self.engine.clone();
        // Always synced, regardless of `metadata_fsync`: a lost promise could split the cluster.
        let write = move || engine.commit(batch, true).map(|()| persisted);
        self.env.run_blocking(write).await.map_err(|_| MetaError::Closed)?
    }
}

/// The committed layout and the known collection rounds.
type StoredState = (ActiveLayout, BTreeMap<NodeId, u64>);

/// Reads the layout state from a metadata view. Returns `None` if it has no layout.
pub(crate) fn stored_state(view: &dyn View) -> Result<Option<StoredState>, MetaError> {
    let Rounds(rounds) = load(view, ROUNDS_KEY)?.unwrap_or_default();
    Ok(load::<LayoutRegister>(view, REGISTER_KEY)?.map(|register| (register.committed().clone(), rounds)))
}

fn load<T: Format>(engine: &dyn View, key: &[u8]) -> Result<Option<T>, MetaError> {
    let Some(bytes) = engine.get(Space::Node, key)? else { return Ok(None) };
    codec::decode(&bytes).map(Some).map_err(|e| MetaError::corrupt("the node's layout record", e))
}

/// The incarnation of the last start; 0 before the first.
pub(crate) fn stored_incarnation(view: &dyn View) -> Result<u64, MetaError> {
    Ok(view
        .get(Space::Node, INCARNATION_KEY)?
        .and_then(|bytes| bytes[..].try_into().ok())
        .map_or(0, u64::from_le_bytes))
}

/// An incarnation above `known`. Its low bits are `nonce`, so that two clones of a node get different numbers from the same one.
pub(crate) fn incarnation_after(known: u64, nonce: u16) -> u64 {
    (known | u64::from(u16::MAX)).saturating_add(1 + u64::from(nonce))
}

/// Returns a number that increases at every start, regardless of the clock, and whose low bits are `nonce`. It is durable before it is
/// returned. Blocks its thread.
pub fn next_incarnation(engine: &dyn Engine, nonce: u16) -> Result<u64, MetaError> {
    let next = incarnation_after(stored_incarnation(engine)?, nonce);
    engine.commit(Batch::of_put(Space::Node, INCARNATION_KEY, next.to_le_bytes().to_vec()), true)?;
    Ok(next)
}

#[async_trait]
impl hayloft_proto_rpc::cluster::LayoutStore for LayoutStore {
    async fn persist(&self, layout: &ActiveLayout) -> Result<(), String> {
        self.learn(layout).await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    fn has_partitions(&self) -> bool {
        let holdings = self.holdings.load();
        let states = [PartitionState::Member, PartitionState::Leftover, PartitionState::Lost];
        states.into_iter().any(|state| !holdings.partitions_in(state).is_empty())
    }
}

#[cfg(test)]
mod tests;
