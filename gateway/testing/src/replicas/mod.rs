//! The storage nodes for the gateway's tests: a [`Store`] over several replicas of the real tables, some dead, some late,
//! some with bad copies of blocks.
//!
//! Messages are handled by the storage crate's real code; this module simulates their delivery and its faults. A dead replica never replies, and
//! without a quorum operations fail with `Unavailable`. A stale replica gets each message late with a given probability (rows with a later message,
//! blocks never), as long as a write quorum of others has it. A torn write reaches only one replica, and fails. Reads use a random read quorum. Nodes
//! release replaced versions as early as allowed (`workers`). Tests trigger the collection of unreferenced blocks ([`Replicas::collect`]) and of the
//! references of uncommitted versions ([`Replicas::give_up_uncommitted`]). The only effect of a layout change is that matching replies do not prove
//! that a write quorum has a row. All randomness comes from a seed. Not modelled: delays, sealed rows, K2V replication (`items` has one replica), and
//! the overlap of a single block with its row. Races in those belong on the simulator's `QuietCluster`.

mod conditional;
mod feed;
mod items;
mod replica;
mod scripted;
mod uplink;
mod workers;

use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::cas::{ReplicaSets, UnackedWrite, Wanted};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::{NodeId, VersionId};
use hayloft_common::schema::{BlockRefRow, ObjectRow, Row as _, StorageClass, placement_hash_of_block};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_common::{block, codec};
use hayloft_gateway_data::store::feed::FeedStore;
use hayloft_gateway_data::store::items::K2vStore;
use hayloft_gateway_data::store::{
    Conditional, EarlyRow, Put, RefPurpose, RefusedWrite, Replies, Store, StoreError, StoredRow, WriteOutcome,
};
use hayloft_proto::message::table::{
    IndexCounters, ListEntry, ListKeys, ListKeysReply, ReadCounters, ReadFolders, ReadFoldersReply,
    ReadRange, ReadRangeReply, ReadRow, RowBytes, RowOutcome, WriteMode,
};
use hayloft_proto::transport::flow_control::{Direction, Flow};
use hayloft_storage::tables::Applied;
use items::Items;
use parking_lot::Mutex;
use replica::{BITS, Replica};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
struct State {
    replicas: Vec<Replica>,
    seed: u64,
    calls: BTreeMap<&'static str, usize>,
    listed_bytes: usize,
    /// The maximum entries in a page, to vary the page boundaries.
    page: usize,
    /// Chance in 256 that a write of rows is torn.
    torn: u8,
    /// Simulates a layout change, in which matching replies do not prove that a write quorum has the row.
    changing: bool,
    /// Gateways must encrypt blocks. Rows are not sealed here.
    encrypted: bool,
    coding: bool,
    /// Blocks that count as trimmed to fragments, although replicas still hold their bytes.
    trimmed: BTreeSet<Hash>,
    /// How long reading a block takes.
    block_delay: Duration,
}

/// An in-memory cluster with injectable faults. See the module documentation.
pub struct Replicas {
    state: Arc<Mutex<State>>,
    /// The K2V store.
    pub items: Items,
    pub uplink: uplink::Uplink,
}

/// A read that was answered at once.
struct ImmediateRead(Result<Replies<StoredRow>, StoreError>);

#[async_trait]
impl EarlyRow for ImmediateRead {
    async fn first(&mut self) -> Result<StoredRow, StoreError> {
        self.0.as_ref().map(|replies| replies.all[0].clone()).map_err(Clone::clone)
    }

    async fn quorum(self: Box<Self>) -> Result<Replies<StoredRow>, StoreError> {
        self.0
    }
}

/// The newest stamp for which a node rejected a row as outdated.
fn newest(applied: &Applied) -> Option<Stamp> {
    let newer = applied.outcomes.iter().filter_map(|outcome| match outcome {
        RowOutcome::Outdated(newer) => Some(*newer),
        _ => None,
    });
    newer.max()
}

impl State {
    fn id(replica: usize) -> NodeId {
        NodeId([replica as u8; 32])
    }

    fn nodes(&self) -> Vec<NodeId> {
        (0..self.replicas.len()).map(Self::id).collect()
    }

    /// The live references of all replicas.
    fn references(&self) -> impl Iterator<Item = BlockRefRow> {
        self.replicas.iter().flat_map(Replica::references)
    }

    /// A pseudo-random number (splitmix64).
    fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.seed;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn read_quorum(&self) -> usize {
        self.replicas.len().div_ceil(2)
    }

    fn write_quorum(&self) -> usize {
        self.replicas.len() + 1 - self.read_quorum()
    }

    /// The live replicas in random order. Fails if there are fewer than `least`.
    fn alive(&mut self, call: &'static str, least: usize) -> Result<Vec<usize>, StoreError> {
        *self.calls.entry(call).or_default() += 1;
        let mut alive: Vec<usize> = (0..self.replicas.len()).filter(|i| !self.replicas[*i].dead).collect();
        if alive.len() < least {
            return Err(StoreError::Unavailable(format!("{} of {} alive", alive.len(), self.replicas.len())));
        }
        for i in (1..alive.len()).rev() {
            let j = (self.random() % (i as u64 + 1)) as usize;
            alive.swap(i, j);
        }
        Ok(alive)
    }

    /// Lets some of the late messages arrive.
    fn deliver(&mut self) {
        for i in 0..self.replicas.len() {
            while !self.replicas[i].dead && self.random().is_multiple_of(6) {
                let Some(late) = self.replicas[i].late.pop_front() else { break };
                late(&self.replicas[i]);
            }
        }
    }

    /// Sends a message to all live replicas: immediately to at least a write quorum, possibly late to the rest. Returns the replies by replica.
    fn send<T>(
        &mut self,
        call: &'static str,
        message: impl Fn(&Replica) -> T + Clone + Send + 'static,
    ) -> Result<Vec<(usize, T)>, StoreError> {
        self.deliver();
        let quorum = self.write_quorum();
        let is_torn = matches!(call, "write_rows" | "accept") && (self.random() % 256) < u64::from(self.torn);
        let alive = self.alive(call, if is_torn { 1 } else { quorum })?;
        if is_torn {
            message(&self.replicas[alive[0]]);
            return Err(StoreError::Unavailable("torn: one replica has it, the others never will".into()));
        }
        let mut answers = Vec::with_capacity(alive.len());
        for (n, i) in alive.iter().enumerate() {
            let is_needed = alive.len() - n <= quorum.saturating_sub(answers.len());
            let is_late = (self.random() % 256) < u64::from(self.replicas[*i].stale);
            if is_needed || !is_late {
                answers.push((*i, message(&self.replicas[*i])));
            } else {
                let message = message.clone();
                self.replicas[*i].late.push_back(Box::new(move |replica| drop(message(replica))));
            }
        }
        self.work();
        Ok(answers)
    }

    /// Writes rows, and returns the result of each replica that replied.
    fn write(&mut self, mode: WriteMode, rows: Vec<RowBytes>) -> Result<Vec<(usize, Applied)>, StoreError> {
        let answers = self.send("write_rows", move |replica| replica.write(mode, &rows))?;
        answers.into_iter().map(|(i, applied)| Ok((i, applied?))).collect()
    }

    fn refer(
        &mut self,
        call: &'static str,
        rows: Vec<RowBytes>,
    ) -> Result<Vec<(usize, Vec<Hash>)>, StoreError> {
        let answers = self.send(call, move |replica| replica.refer(&rows))?;
        answers.into_iter().map(|(i, referred)| Ok((i, referred?))).collect()
    }

    fn read<T>(
        &mut self,
        call: &'static str,
        read: impl Fn(&Replica, usize) -> T,
    ) -> Result<Replies<T>, StoreError> {
        let (quorum, page) = (self.read_quorum(), self.page);
        let alive = self.alive(call, quorum)?;
        let all = alive[..quorum].iter().map(|i| read(&self.replicas[*i], page)).collect();
        Ok(Replies::new(all, quorum >= self.write_quorum() && !self.changing))
    }
}

impl Replicas {
    /// Creates healthy replicas with majority quorums.
    pub fn new(replicas: usize, seed: u64) -> Self {
        let replicas = (0..replicas).map(|_| Replica::new()).collect();
        let state = State { replicas, seed, page: 1000, ..State::default() };
        Self { state: Arc::new(Mutex::new(state)), items: Items::new(), uplink: uplink::Uplink::default() }
    }

    /// Chance in 256 that a write of rows is torn.
    pub fn set_torn(&self, chance: u8) {
        self.state.lock().torn = chance;
    }

    /// Whether the layout is changing.
    pub fn set_changing(&self, changing: bool) {
        self.state.lock().changing = changing;
    }

    /// Whether the cluster is encrypted.
    pub fn set_encrypted(&self, encrypted: bool) {
        self.state.lock().encrypted = encrypted;
    }

    /// Whether the layout has erasure coding.
    pub fn set_coding(&self, coding: bool) {
        self.state.lock().coding = coding;
    }

    /// Gives all replicas the clock of `env`, by which they enforce retention. They start with the real one.
    pub fn set_clock(&self, env: &Env) {
        self.state.lock().replicas.iter_mut().for_each(|replica| replica.env = env.clone());
    }

    pub fn set_block_delay(&self, delay: Duration) {
        self.state.lock().block_delay = delay;
    }

    /// Trims the blocks whose live references are all coded. Returns the number of trimmed blocks.
    pub fn trim(&self) -> usize {
        let mut state = self.state.lock();
        let (standard, coded): (Vec<_>, Vec<_>) = state.references().partition(|row| row.class.is_standard());
        let whole: BTreeSet<Hash> = standard.iter().map(|row| row.block).collect();
        state.trimmed.extend(coded.iter().map(|row| row.block).filter(|block| !whole.contains(block)));
        state.trimmed.len()
    }

    /// The classes of the live references that carry `version`, each merged over the replicas.
    pub fn classes(&self, version: VersionId) -> BTreeSet<StorageClass> {
        let mut classes: BTreeMap<Hash, StorageClass> = BTreeMap::new();
        let state = self.state.lock();
        for row in state.references().filter(|row| row.version == version) {
            let class = classes.entry(row.block).or_default();
            *class = row.class.max(*class);
        }
        classes.into_values().collect()
    }

    /// Kills or revives a replica.
    pub fn set_dead(&self, replica: usize, dead: bool) {
        self.state.lock().replicas[replica].dead = dead;
    }

    /// Whether a replica omits no tombstones from its listings.
    pub fn set_old(&self, replica: usize, is_old: bool) {
        self.state.lock().replicas[replica].is_old = is_old;
    }

    /// Chance in 256 that the replica gets a message late.
    pub fn set_stale(&self, replica: usize, chance: u8) {
        self.state.lock().replicas[replica].stale = chance;
    }

    /// Sets the maximum entries in a page.
    pub fn set_page(&self, entries: usize) {
        self.state.lock().page = entries.max(1);
    }

    /// Flips a bit in, or removes, one replica's copies of all blocks.
    pub fn damage_blocks(&self, replica: usize, remove: bool) {
        let blocks = &mut self.state.lock().replicas[replica].blocks;
        if remove {
            blocks.clear();
        }
        for envelope in blocks.values_mut() {
            let mut bytes = envelope.to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            *envelope = bytes.into();
        }
    }

    /// Deletes the references of all versions that are not committed, as nodes do with those of a certain age.
    pub fn give_up_uncommitted(&self) {
        self.state.lock().give_up_uncommitted();
    }

    /// Removes blocks that no live reference keeps: their grace period is over.
    pub fn collect(&self) {
        self.state.lock().replicas.iter_mut().for_each(Replica::collect);
    }

    /// Runs garbage collection in full: first the references of uncommitted versions, then unreferenced blocks.
    pub fn collect_all(&self) {
        self.give_up_uncommitted();
        self.collect();
    }

    /// The number of quorum operations named `call` so far.
    pub fn count(&self, call: &str) -> usize {
        self.state.lock().calls.get(call).copied().unwrap_or(0)
    }

    /// Quorum operations so far, by name.
    pub fn calls(&self) -> BTreeMap<&'static str, usize> {
        self.state.lock().calls.clone()
    }

    /// The bytes of all entries that replicas have returned to listings.
    pub fn listed_bytes(&self) -> usize {
        self.state.lock().listed_bytes
    }

    /// Distinct blocks on any replica.
    pub fn blocks(&self) -> usize {
        let state = self.state.lock();
        state.replicas.iter().flat_map(|r| r.blocks.keys()).collect::<BTreeSet<_>>().len()
    }

    /// The bytes of the blocks on the first replica.
    pub fn block_bytes(&self) -> usize {
        self.state.lock().replicas[0].blocks.values().map(Bytes::len).sum()
    }

    /// Whether some replica stores `text` in a block.
    pub fn any_block_contains(&self, text: &[u8]) -> bool {
        let state = self.state.lock();
        let blocks: BTreeMap<_, _> = state.replicas.iter().flat_map(|replica| &replica.blocks).collect();
        blocks.values().any(|block| block.windows(text.len()).any(|window| window == text))
    }

    /// The number of version ids that have a live reference on any replica.
    pub fn referring_versions(&self) -> usize {
        self.state.lock().references().map(|row| row.version).collect::<BTreeSet<_>>().len()
    }

    /// Blocks to which `version` has a live reference on a write quorum.
    pub fn referred(&self, version: VersionId) -> BTreeSet<Hash> {
        let state = self.state.lock();
        let mut counts: BTreeMap<Hash, usize> = BTreeMap::new();
        for row in state.references().filter(|row| row.version == version) {
            *counts.entry(row.block).or_default() += 1;
        }
        counts.into_iter().filter(|(_, n)| *n >= state.write_quorum()).map(|(hash, _)| hash).collect()
    }
}

#[async_trait]
impl Store for Replicas {
    fn k2v(&self) -> &dyn K2vStore {
        &self.items
    }

    fn feeds(&self) -> &dyn FeedStore {
        self
    }

    fn partition_of(&self, place: &Hash) -> u16 {
        place.top16() >> (16 - BITS)
    }

    fn has_coding(&self) -> bool {
        self.state.lock().coding
    }

    fn is_encrypted(&self) -> bool {
        self.state.lock().encrypted
    }

    async fn write_rows(
        &self,
        _: Hash,
        mode: WriteMode,
        rows: Vec<RowBytes>,
    ) -> Result<WriteOutcome, StoreError> {
        let mut state = self.state.lock();
        let answers = state.write(mode, rows)?;
        let done = answers.iter().filter(|(_, applied)| applied.kept).count();
        if done >= state.write_quorum() {
            return Ok(WriteOutcome::Done);
        }
        Ok(WriteOutcome::Outdated(answers.iter().filter_map(|(_, applied)| newest(applied)).max().unwrap()))
    }

    async fn put_rows(
        &self,
        _: Hash,
        stamp: Stamp,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<Put, StoreError> {
        let mut state = self.state.lock();
        let sets = ReplicaSets { sets: vec![state.nodes()], version: 1 };
        let shard = codec::decode::<ObjectRow>(&rows[0].bytes).map_or_default(|row| row.partition_key());
        let sent = rows.clone();
        let answers = state.send("write_rows", move |replica| {
            let applied = replica.write(WriteMode::Put, &sent)?;
            replica.store_events(if applied.kept { &events } else { &[] });
            Ok((applied, replica.marks(&shard)))
        })?;
        let answers =
            answers.into_iter().map(|(i, answer)| answer.map(|(applied, marks)| ((i, applied), marks)));
        let (answers, marks): (Vec<_>, Vec<_>) = answers.collect::<Result<_, StoreError>>()?;
        let kept = || answers.iter().zip(&marks).filter(|((_, applied), _)| applied.kept);
        if kept().count() >= state.write_quorum() {
            return Ok(Put::Done(kept().map(|(_, marks)| *marks).collect()));
        }
        let mut account = vec![UnackedWrite::new(stamp, sets); rows.len()];
        for (row, tried) in account.iter_mut().enumerate() {
            for (i, _) in answers.iter().filter(|(_, a)| a.outcomes[row] != RowOutcome::Written) {
                tried.refused(State::id(*i));
            }
            for (i, _) in state.replicas.iter().enumerate().filter(|(_, replica)| replica.dead) {
                tried.refused(State::id(i));
            }
        }
        let newest = answers.iter().filter_map(|(_, applied)| newest(applied)).max().unwrap();
        Ok(Put::Outdated { newest, tried: RefusedWrite::new(stamp, account, &rows) })
    }

    fn conditional(
        &self,
        clock: &HybridClock,
        read: ReadRow,
        wanted: Wanted,
        floor: Stamp,
        tried: Option<RefusedWrite>,
    ) -> Box<dyn Conditional> {
        let (state, clock) = (self.state.clone(), clock.clone());
        Box::new(conditional::Operation::new(state, clock, (read, wanted), floor, tried))
    }

    async fn read_row(&self, request: ReadRow) -> Result<Replies<StoredRow>, StoreError> {
        self.state.lock().read("read_row", |replica, _| replica.read_row(&request)).map(Into::into)
    }

    fn read_row_early(&self, request: ReadRow) -> Box<dyn EarlyRow> {
        Box::new(ImmediateRead(
            self.state.lock().read("read_row", |replica, _| replica.read_row(&request)).map(Into::into),
        ))
    }

    async fn read_range(&self, request: ReadRange) -> Result<Replies<ReadRangeReply>, StoreError> {
        self.state
            .lock()
            .read("read_range", |replica, page| replica.read_range(&request, None, page).into_range())
    }

    async fn read_folders(&self, request: ReadFolders) -> Result<Replies<ReadFoldersReply>, StoreError> {
        let ReadFolders { range, prefix, delimiter } = request;
        let folders = hayloft_storage::tables::read::Folders { prefix, delimiter };
        self.state.lock().read("read_range", |replica, page| replica.read_range(&range, Some(&folders), page))
    }

    async fn list_keys(&self, request: ListKeys) -> Result<Replies<ListKeysReply>, StoreError> {
        let mut state = self.state.lock();
        let replies = state.read("list_keys", |replica, page| replica.list_keys(&request, page))?;
        for entry in replies.all.iter().flat_map(|reply| &reply.entries) {
            state.listed_bytes += match entry {
                ListEntry::Row(bytes) => bytes.len(),
                ListEntry::Prefix { prefix, witness } => prefix.len() + witness.len(),
            };
        }
        Ok(replies)
    }

    async fn read_counters(&self, partition_key: Vec<u8>) -> Result<Vec<IndexCounters>, StoreError> {
        let request = ReadCounters { partition_key };
        Ok(self.state.lock().read("read_counters", |replica, _| replica.read_counters(&request))?.all)
    }

    async fn put_block(&self, block: Hash, reference: RowBytes, envelope: Bytes) -> Result<(), StoreError> {
        self.uplink.carry_block(envelope.len()).await?;
        let mut state = self.state.lock();
        for (i, referred) in state.refer("put_block", vec![reference])? {
            assert_eq!(referred, [block], "a block comes with a reference to it");
            // A copy, so that the sender's memory is free again.
            state.replicas[i].blocks.entry(block).or_insert_with(|| Bytes::copy_from_slice(&envelope));
        }
        state.trimmed.remove(&block);
        Ok(())
    }

    fn round_trip(&self, _: &Hash, _: Direction) -> Option<Duration> {
        self.uplink.round_trip()
    }

    fn flow(&self) -> Arc<Flow> {
        self.uplink.flow.clone()
    }

    async fn refer_blocks(
        &self,
        place: Hash,
        references: Vec<RowBytes>,
        refer: RefPurpose,
    ) -> Result<Vec<Hash>, StoreError> {
        let mut state = self.state.lock();
        let needs_whole = match refer {
            RefPurpose::New(class) | RefPurpose::Restore(class) => {
                class.is_standard() || state.replicas.iter().any(|replica| replica.dead)
            }
            RefPurpose::Renewal => false,
        };
        let mut missing: Option<BTreeSet<Hash>> = None;
        for (i, referred) in state.refer("refer_blocks", references)? {
            let partition = |block: &Hash| self.partition_of(&placement_hash_of_block(block));
            assert!(referred.iter().all(|block| partition(block) == self.partition_of(&place)));
            let lacks = |block: &Hash| {
                !state.replicas[i].blocks.contains_key(block) || needs_whole && state.trimmed.contains(block)
            };
            let here: BTreeSet<Hash> = referred.into_iter().filter(lacks).collect();
            missing = Some(missing.map_or(here.clone(), |before| &before & &here));
        }
        Ok(missing.unwrap_or_default().into_iter().collect())
    }

    async fn get_block(&self, block: Hash, max: usize) -> Result<Bytes, StoreError> {
        let delay = self.state.lock().block_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let mut state = self.state.lock();
        *state.calls.entry("get_block").or_default() += 1;
        let good = |replica: &Replica| block::open(replica.blocks.get(&block)?, &block, max).ok();
        if let Some(plain) = state.replicas.iter().filter(|replica| !replica.dead).find_map(good) {
            return Ok(plain);
        }
        let text = format!("no good copy of block {block}");
        let dead = state.replicas.iter().any(|replica| replica.dead);
        Err(if dead { StoreError::Unavailable(text) } else { StoreError::Damaged(text) })
    }
}
