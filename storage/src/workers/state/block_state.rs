//! State shared by the block workers: resumable rounds, blocks with resync errors, and bytes left behind by failed puts. A *round* is one full
//! pass, whose progress is stored so that it survives a restart.
//!
//! Requesting, cancelling and advancing a round all update one record under one lock, so that none of them overwrites another.

use crate::blocks::Location;
use crate::commit::Job;
use crate::meta::{Batch, Space};
use crate::node::Node;
use crate::rounds::{Round, round_key};
use crate::workers::WorkerError;
use crate::workers::state::resync_progress::FetchRate;
use hayloft_common::codec;
use hayloft_common::env::{BackOff, Env};
use hayloft_common::hash::Hash;
use hayloft_proto_rpc::message::block::ShareStats;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most blocks whose resync errors are tracked. Further ones show only in the worker's last error.
const MAX_RESYNC_ERRORS: usize = 100_000;
/// The most failed puts that are remembered for cleanup. The next disk scan finds the bytes of further ones.
const MAX_STRAYS: usize = 10_000;
/// The retry backoff of a block. Jitter shortens it by up to half.
const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(2), longest: Duration::from_mins(10) };

#[derive(Default)]
pub struct BlockWork {
    rounds: tokio::sync::Mutex<BTreeMap<&'static str, Round>>,
    resync_errors: Mutex<BTreeMap<Hash, ResyncError>>,
    /// For the blocks that were checked when they were lost, whether an object needs them. It is kept while a replica does not answer.
    is_needed: Mutex<BTreeMap<Hash, bool>>,
    strays: Mutex<Vec<StrayBytes>>,
    pub fetched: FetchRate,
    /// The store's count of file losses for which the block scan has queued the missing blocks.
    pub(crate) scanned_losses: Mutex<u64>,
    /// The backlog after the last pass over the trim queue. Only the trim fields are set.
    pub trims: Mutex<ShareStats>,
}

impl BlockWork {
    /// The round record of the worker `name`.
    pub async fn round(&self, node: &Arc<Node>, name: &'static str) -> Result<Round, WorkerError> {
        let mut rounds = self.rounds.lock().await;
        Self::load(&mut rounds, node, name).await.cloned()
    }

    /// Changes a round record durably.
    pub async fn change_round<T>(
        &self,
        node: &Arc<Node>,
        name: &'static str,
        change: impl FnOnce(&mut Round) -> T,
    ) -> Result<T, WorkerError> {
        let mut rounds = self.rounds.lock().await;
        let round = Self::load(&mut rounds, node, name).await?;
        let mut changed = round.clone();
        let result = change(&mut changed);
        if changed != *round {
            let batch = Batch::of_put(Space::Node, round_key(name), codec::encode(&changed));
            node.rows.plane()?.commit.submit(Job::entries(batch)).await?;
            *round = changed;
        }
        Ok(result)
    }

    /// Begins a round durably, and returns its record. `init` sets the worker's own fields.
    pub async fn begin_round(
        &self,
        node: &Arc<Node>,
        name: &'static str,
        now_ms: u64,
        init: impl FnOnce(&mut Round),
    ) -> Result<Round, WorkerError> {
        self.change_round(node, name, |round| {
            round.begin(now_ms);
            init(round);
            round.clone()
        })
        .await
    }

    /// As [`BlockWork::change_round`], unless the round `number` is over or was cancelled: then it does nothing.
    pub async fn advance_round(
        &self,
        node: &Arc<Node>,
        name: &'static str,
        number: u64,
        change: impl FnOnce(&mut Round),
    ) -> Result<(), WorkerError> {
        self.change_round(node, name, |round| {
            if round.number == number && round.began_ms.is_some() {
                change(round);
            }
        })
        .await
    }

    async fn load<'a>(
        rounds: &'a mut BTreeMap<&'static str, Round>,
        node: &Arc<Node>,
        name: &'static str,
    ) -> Result<&'a mut Round, WorkerError> {
        if !rounds.contains_key(name) {
            let engine = node.rows.engine.clone();
            let read = node.env.run_blocking(move || engine.get(Space::Node, &round_key(name))).await;
            let stored = read.map_err(WorkerError::other)??;
            let round = stored.map(|bytes| codec::decode(&bytes)).transpose().unwrap_or_else(|error| {
                tracing::error!(name, %error, "a worker's progress record is corrupt; restarting its round");
                None
            });
            rounds.insert(name, round.unwrap_or_default());
        }
        Ok(rounds.entry(name).or_default())
    }
}

/// A block that could not be fetched, checked or released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResyncError {
    /// The number of consecutive failures.
    pub errors: u32,
    pub last_error: String,
    /// The time of the last attempt (monotonic clock).
    pub last_try: Duration,
    pub next_try: Duration,
    /// Every other node that should hold the block says that it does not.
    pub lost: bool,
}

impl BlockWork {
    /// Records a failure. `random` adds jitter to the backoff.
    pub fn fail(&self, block: Hash, error: &impl ToString, lost: bool, now: Duration, random: u64) {
        let mut resync_errors = self.resync_errors.lock();
        if resync_errors.len() >= MAX_RESYNC_ERRORS && !resync_errors.contains_key(&block) {
            return;
        }
        let errors = resync_errors.get(&block).map_or(0, |failure| failure.errors).saturating_add(1);
        let wait = BACK_OFF.wait(errors);
        let wait = wait / 2 + wait.mul_f64((random % 1000) as f64 / 1000.0) / 2;
        let last_error = error.to_string();
        resync_errors
            .insert(block, ResyncError { errors, last_error, last_try: now, next_try: now + wait, lost });
    }

    pub fn clear(&self, block: &Hash) {
        self.resync_errors.lock().remove(block);
        self.is_needed.lock().remove(block);
    }

    /// When a block may be tried again, if it failed before.
    pub fn not_before(&self, block: &Hash) -> Option<Duration> {
        self.resync_errors.lock().get(block).map(|failure| failure.next_try)
    }

    /// The first `limit` blocks whose last attempt failed.
    pub fn resync_errors(&self, limit: usize) -> Vec<(Hash, ResyncError)> {
        self.resync_errors
            .lock()
            .iter()
            .take(limit)
            .map(|(block, failure)| (*block, failure.clone()))
            .collect()
    }

    pub fn resync_error_count(&self) -> usize {
        self.resync_errors.lock().len()
    }

    /// The blocks of which no other node had an intact copy at the last attempt.
    pub fn lost(&self) -> BTreeSet<Hash> {
        let errors = self.resync_errors.lock();
        errors.iter().filter(|(_, failure)| failure.lost).map(|(block, _)| *block).collect()
    }

    /// The number of lost blocks that an object may need.
    pub(crate) fn data_loss_count(&self) -> usize {
        let (lost, is_needed) = (self.lost(), self.is_needed.lock());
        lost.iter().filter(|block| is_needed.get(block) != Some(&false)).count()
    }

    /// The blocks that are lost, or were and no object needs. Their absence is no sign that the node lags.
    pub(crate) fn lost_or_unneeded(&self) -> BTreeSet<Hash> {
        let (mut blocks, is_needed) = (self.lost(), self.is_needed.lock());
        blocks.extend(is_needed.iter().filter(|(_, is_needed)| !**is_needed).map(|(block, _)| *block));
        blocks
    }

    /// Those of `blocks` that are newly lost, or were not needed at the last check: their upload may have been committed since.
    pub(crate) fn losses_to_check(&self, mut blocks: Vec<Hash>) -> Vec<Hash> {
        let (errors, is_needed) = (self.resync_errors.lock(), self.is_needed.lock());
        let is_lost = |block: &Hash| errors.get(block).is_some_and(|failure| failure.lost);
        blocks.retain(|block| is_needed.get(block).map_or_else(|| is_lost(block), |is_needed| !is_needed));
        blocks
    }

    pub(crate) fn record_needs(&self, needs: BTreeMap<Hash, bool>) {
        self.is_needed.lock().extend(needs);
    }

    /// Ends the backoff of these blocks.
    pub fn retry(&self, blocks: &BTreeSet<Hash>) {
        for (block, failure) in self.resync_errors.lock().iter_mut() {
            if blocks.contains(block) {
                failure.next_try = Duration::ZERO;
            }
        }
    }
}

/// Bytes on a disk that may have no index entry.
#[derive(Clone, Copy, Debug)]
pub struct StrayBytes {
    pub block: Hash,
    /// `None` if the put was abandoned before it returned: the bytes may be on any disk, or be written later.
    pub location: Option<Location>,
    /// When the put failed or was abandoned (monotonic clock).
    pub since: Duration,
}

impl BlockWork {
    fn record_stray(&self, stray: StrayBytes) {
        let mut strays = self.strays.lock();
        if strays.len() < MAX_STRAYS {
            strays.push(stray);
        }
    }

    /// Takes the strays recorded up to `until`.
    pub fn take_strays(&self, until: Duration) -> Vec<StrayBytes> {
        let mut strays = self.strays.lock();
        let (old, recent) = strays.drain(..).partition(|stray| stray.since <= until);
        *strays = recent;
        old
    }
}

/// Guards a put until its index entry is committed. If it is dropped earlier, after a failure or a cancellation, the bytes are cleaned up later.
pub struct PutGuard<'a> {
    work: &'a BlockWork,
    env: &'a Env,
    bytes: Option<StrayBytes>,
}

impl BlockWork {
    /// Returns a guard that schedules cleanup unless the put commits. Call this before writing the block.
    pub fn guard_put<'a>(&'a self, env: &'a Env, block: Hash) -> PutGuard<'a> {
        PutGuard { work: self, env, bytes: Some(StrayBytes { block, location: None, since: env.now() }) }
    }
}

impl PutGuard<'_> {
    pub fn set_location(&mut self, location: Location) {
        if let Some(bytes) = &mut self.bytes {
            bytes.location = Some(location);
        }
    }

    pub fn committed(mut self) {
        self.bytes = None;
    }
}

impl Drop for PutGuard<'_> {
    fn drop(&mut self) {
        if let Some(bytes) = self.bytes.take() {
            self.work.record_stray(StrayBytes { since: self.env.now(), ..bytes });
        }
    }
}
