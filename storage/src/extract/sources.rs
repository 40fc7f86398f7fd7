//! Collects the inputs of an offline extraction (data disks and metadata directories), chooses a state for each node, and derives the encryption
//! keys.
//!
//! A *state* is a snapshot of a node's metadata in the mirror on its data disks. The *roster* is the signed list of the cluster's members and their
//! roles. It also names the key generations in use.

use super::archive::Archive;
use super::blocks::BlockSources;
use super::error::ExtractError;
use super::replica::Replica;
use super::rows::Rows;
use crate::blocks::format::{BLOCKS, SEGMENTS};
use crate::blocks::{DiskId, Scan};
use crate::disk::Disk;
use crate::layout_store;
use crate::meta::{KeyRange, Space, Step, View, format};
use crate::recovery::{Catalog, OnDamage, State, StateView};
use crate::tables::Tables;
use crate::tables::stored::Stored;
use hayloft_common::crypt::{Generation, KeyState, Keys, MAX_GENERATION, PLAINTEXT};
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_common::schema::TableId;
use hayloft_common::sealing::generation_of;
use hayloft_proto_rpc::roster::file::SavedRoster;
use hayloft_proto_rpc::roster::{RecoveryKey, Roster};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Keys are derived for this many generations beyond the roster's, because rows can reach a node before the roster does.
const GENERATIONS_AHEAD: Generation = 16;

/// Which state of each node is read. A node without such a state supplies only blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum When {
    Newest,
    /// The last recovery point at or before this time, in milliseconds. If there is none, the newest state is used, provided that it is not after
    /// this time.
    AsOf(u64),
    /// The states with these IDs.
    States(Vec<u64>),
}

/// The database of a stopped node.
struct Database {
    node: NodeId,
    view: Arc<dyn View>,
    partition_bits: u8,
    roster: Option<Roster>,
}

/// The inputs of an extraction.
#[derive(Default)]
pub struct Sources {
    disks: Vec<(DiskId, Arc<dyn Disk>)>,
    catalogs: Vec<(Arc<dyn Disk>, Catalog)>,
    databases: Vec<Database>,
    /// The cluster, and the first source that named it.
    cluster: Option<(ClusterId, String)>,
    warnings: Vec<String>,
}

impl Sources {
    /// Adds a data directory of any node of the cluster. It needs no marker file.
    pub fn add_disk(&mut self, disk: Arc<dyn Disk>) -> Result<(), ExtractError> {
        let name = disk.name();
        let entries = disk.list("").map_err(|error| ExtractError::unreadable(&name, error))?;
        match Catalog::load(&*disk) {
            Ok(Some(catalog)) => {
                self.check_cluster(catalog.cluster, &name)?;
                self.catalogs.push((disk.clone(), catalog));
            }
            Ok(None) if entries.iter().any(|entry| [SEGMENTS, BLOCKS].contains(&&*entry.name)) => {}
            Ok(None) => return Err(ExtractError::NotDataDisk(name)),
            Err(error) => self.warnings.push(format!("only the blocks of {name} are used: {error}")),
        }
        match Scan::disk_id(&*disk) {
            Ok(id) => self.disks.extend(id.map(|id| (id, disk))),
            Err(error) => self.warnings.push(format!("cannot read the blocks of {name}: {error}")),
        }
        Ok(())
    }

    /// Adds the database of a stopped node. It takes the place of that node's newest state.
    pub fn add_database(
        &mut self,
        name: &str,
        view: Arc<dyn View>,
        roster: Option<Roster>,
    ) -> Result<(), ExtractError> {
        let failed = |error| ExtractError::unreadable(name, error);
        let unused = || ExtractError::unreadable(name, "it has no layout, so its node never stored data");
        let owner = format::owner(&*view).map_err(failed)?.ok_or_else(unused)?;
        let (layout, _) = layout_store::stored_state(&*view).map_err(failed)?.ok_or_else(unused)?;
        self.check_cluster(owner.cluster, name)?;
        self.databases.push(Database { node: owner.node, view, partition_bits: layout.current.bits, roster });
        Ok(())
    }

    fn check_cluster(&mut self, cluster: ClusterId, name: &str) -> Result<(), ExtractError> {
        match self.cluster.get_or_insert_with(|| (cluster, name.to_owned())) {
            (known, _) if *known == cluster => Ok(()),
            (_, first) => Err(ExtractError::MixedClusters(first.clone(), name.to_owned())),
        }
    }

    /// The parts of the disks that cannot be used.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// All states on the disks, by node and then oldest first.
    pub fn states(&self) -> Vec<&State> {
        let mut states: Vec<&State> = self.catalogs.iter().flat_map(|(_, catalog)| &catalog.states).collect();
        states.sort_by_key(|state| (state.node, state.sequence, state.id, !state.is_point));
        states.dedup_by_key(|state| state.id);
        states
    }

    /// The states that [`Sources::open`] reads: at most one for each node.
    pub fn choose(&self, when: &When) -> Vec<&State> {
        let rank = |state: &&State| (matches!(when, When::AsOf(_)) && state.is_point, state.sequence);
        // Choose one state per disk first. A disk that another node adopted may still have older points of its previous owner, which must not be
        // merged in.
        let on_disks = self.catalogs.iter().filter_map(|(_, catalog)| match when {
            When::Newest => {
                catalog.newest().filter(|state| self.databases.iter().all(|db| db.node != state.node))
            }
            When::AsOf(ms) => {
                catalog.states.iter().filter(|state| state.taken_ms <= *ms).max_by_key(|state| state.is_point)
            }
            When::States(ids) => catalog.states.iter().rfind(|state| ids.contains(&state.id)),
        });
        let mut states: Vec<&State> = on_disks.collect();
        states.sort_by_key(rank);
        let last_of_node: BTreeMap<NodeId, &State> =
            states.into_iter().map(|state| (state.node, state)).collect();
        last_of_node.into_values().collect()
    }

    fn view_of(&self, state: &State) -> Arc<StateView> {
        let copies = self.catalogs.iter().filter_map(|(disk, catalog)| {
            Some((
                disk.clone(),
                catalog.states.iter().find(|copy| (copy.id, copy.node) == (state.id, state.node))?.clone(),
            ))
        });
        Arc::new(StateView::open(&copies.collect::<Vec<_>>(), OnDamage::Skip))
    }

    /// Opens the chosen states. The key is needed only if the cluster is encrypted.
    pub fn open(&self, when: &When, key: Option<&RecoveryKey>) -> Result<Archive, ExtractError> {
        let (cluster, _) = self.cluster.as_ref().ok_or(ExtractError::NoMetadata)?;
        let (mut replicas, mut rosters, mut partition_bits) = (Vec::new(), Vec::new(), None);
        for database in self.databases.iter().filter(|_| *when == When::Newest) {
            replicas.push(Replica::new(database.node, database.view.clone(), database.roster.as_ref()));
            rosters.extend(database.roster.clone());
            partition_bits = Some(database.partition_bits);
        }
        for state in self.choose(when) {
            let name = format!("the roster of node {}", state.node.short());
            let saved = (!state.roster.is_empty()).then(|| SavedRoster::decode(&state.roster)).transpose();
            let roster = saved.map_err(|e| ExtractError::unreadable(&name, e))?.map(|saved| saved.roster);
            replicas.push(Replica::of_state(state.node, self.view_of(state), roster.as_ref()));
            rosters.extend(roster);
            partition_bits = Some(state.partition_bits);
        }
        let no_state_error =
            if *when == When::Newest { ExtractError::NoMetadata } else { ExtractError::NoSuchPoint };
        let tables = Tables::new(partition_bits.ok_or(no_state_error)?);

        let state = rosters.iter().map(Roster::key_state).max().unwrap_or_default();
        let keys = match key {
            Some(key) if rosters.iter().any(|roster| roster.authority().root != key.root_key().id()) => {
                return Err(ExtractError::WrongKey);
            }
            Some(key) => derive_keys(key, *cluster, (!rosters.is_empty()).then_some(state)),
            None if state.is_encrypted() || replicas.iter().any(has_encrypted_rows) => {
                return Err(ExtractError::KeyNeeded);
            }
            None => Keys::default(),
        };
        let mut indexes: Vec<Arc<dyn View>> = Vec::new();
        if *when != When::Newest {
            indexes.extend(self.databases.iter().map(|database| database.view.clone()));
            indexes.extend(
                self.choose(&When::Newest).into_iter().map(|state| self.view_of(state) as Arc<dyn View>),
            );
        }
        indexes.extend(replicas.iter().map(|replica| replica.view.clone()));
        Ok(Archive::new(Rows { replicas, tables, keys }, BlockSources { disks: self.disks.clone(), indexes }))
    }
}

/// Derives the decryption keys from the recovery key. Unlike a gateway's keys, they include retired generations, because a lagging node may have a
/// row only under such a generation.
///
/// Two kinds of rows are still rejected: unauthenticated rows in a fully encrypted cluster, and rows below [`Replica::min_generation`].
fn derive_keys(key: &RecoveryKey, cluster: ClusterId, state: Option<KeyState>) -> Keys {
    let KeyState { newest, oldest } = state.unwrap_or(KeyState { newest: MAX_GENERATION, oldest: PLAINTEXT });
    let ring = key.ring(cluster).at(newest.saturating_add(GENERATIONS_AHEAD).min(MAX_GENERATION));
    ring.map_or_else(Keys::default, |ring| Keys::new(&ring, oldest.min(1)))
}

/// Whether any bucket row is encrypted. This detects an encrypted cluster when the roster is missing.
fn has_encrypted_rows(replica: &Replica) -> bool {
    let (table, mut is_encrypted) = (TableId::Bucket, false);
    replica.scan(Space::Table(table), &KeyRange::all(), &mut |key, value| {
        let generation =
            Stored::parse(table, key, value).ok().and_then(|row| generation_of(table, &row.short).ok()?);
        is_encrypted = generation > Some(PLAINTEXT);
        if is_encrypted { Step::Stop } else { Step::Next }
    });
    is_encrypted
}
