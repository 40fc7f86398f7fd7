//! Determines which object versions are still recoverable from the nodes' disks. Nodes that are stopped or have no layout role count too.

use crate::inspect;
use crate::net::HostId;
use crate::shares::stored_share;
use crate::world::World;
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{Partition, Share, partition_of_key};
use hayloft_common::schema::{ObjectRow, Row as _, TableId};
use hayloft_storage::meta::Engine as _;
use hayloft_storage::tables::stored::Stored;
use std::collections::{BTreeMap, BTreeSet};

/// Versions and their blocks.
pub(super) type LiveVersions = BTreeMap<VersionId, BTreeSet<Hash>>;

/// The live versions of a quiescent cluster.
pub(super) async fn live_versions(world: &World) -> anyhow::Result<LiveVersions> {
    let nodes = inspect::cluster(world, false).await?.nodes;
    let mut live_versions: LiveVersions = nodes.iter().flat_map(|node| node.live_versions.clone()).collect();
    for (version, blocks) in nodes.iter().flat_map(|node| &node.manifests) {
        live_versions.entry(*version).and_modify(|all| all.extend(blocks));
    }
    Ok(live_versions)
}

#[derive(Default)]
struct Holdings {
    rows: Vec<(Bytes, ObjectRow)>,
    shares: BTreeMap<Hash, Share>,
}

/// A snapshot of the object rows and block shares (full copies or erasure-coded fragments) that each member stores.
pub(super) struct Inventory(BTreeMap<HostId, Holdings>);

impl Inventory {
    pub(super) fn take(world: &World, live_versions: &LiveVersions) -> anyhow::Result<Self> {
        let mut nodes = BTreeMap::<HostId, Holdings>::new();
        for host in world.storage_hosts().filter(|host| !world.is_gone(*host)) {
            let view = match world.node(host) {
                Some(node) => node.rows.engine.snapshot(),
                None => world.metadata(host).copy().open()?.snapshot(),
            };
            let holdings = nodes.entry(host).or_default();
            for (key, value) in inspect::rows_of(&*view, TableId::Object)? {
                let row = Stored::parse(TableId::Object, &key, &value)?.decode_short(&key)?;
                holdings.rows.push((key, row));
            }
            for block in live_versions.values().flatten() {
                holdings.shares.insert(*block, stored_share(world, host, &*view, block)?);
            }
        }
        Ok(Self(nodes))
    }

    /// Removes a node's rows from the inventory. Its blocks still count, because the node must rediscover them without its block index.
    pub(super) fn lose_metadata(&mut self, host: HostId) {
        self.0.entry(host).or_default().rows.clear();
    }

    pub(super) fn without(mut self, is_excluded: impl Fn(HostId) -> bool) -> Self {
        self.0.retain(|host, _| !is_excluded(*host));
        self
    }

    pub(super) fn without_partitions(mut self, excluded: &BTreeSet<(HostId, Partition)>, bits: u8) -> Self {
        for (host, node) in &mut self.0 {
            node.shares.retain(|block, _| !excluded.contains(&(*host, partition_of_key(&block.0, bits))));
            node.rows.retain(|(key, _)| {
                !inspect::partition_of(key).is_some_and(|partition| excluded.contains(&(*host, partition)))
            });
        }
        self
    }

    pub(super) fn can_rebuild(&self, block: &Hash) -> bool {
        let shares: Vec<Share> = self.0.values().filter_map(|node| node.shares.get(block).copied()).collect();
        Share::can_rebuild(&shares)
    }

    /// Whether each node has the row of `version`, and its shares of `blocks`.
    pub(super) fn describe(&self, version: VersionId, blocks: &BTreeSet<Hash>) -> String {
        let describe = |(host, node): (&HostId, &Holdings)| {
            let has_row =
                node.rows.iter().any(|(_, row)| row.live().is_some_and(|live| live.blocks_id() == version));
            let shares: Vec<_> = blocks.iter().map(|block| (block, node.shares.get(block))).collect();
            format!("[s{host}: row {has_row}, {shares:?}]")
        };
        self.0.iter().map(describe).collect()
    }

    /// Returns the key and id of each recoverable version in `live_versions`. A version is recoverable if it is still live after the rows of all nodes are
    /// merged, and all its blocks can be rebuilt.
    pub(super) fn recoverable(&self, live_versions: &LiveVersions) -> BTreeSet<(String, VersionId)> {
        let mut merged = BTreeMap::<&Bytes, ObjectRow>::new();
        for (key, row) in self.0.values().flat_map(|node| &node.rows) {
            merged.entry(key).and_modify(|known| known.merge(row)).or_insert_with(|| row.clone());
        }
        let if_recoverable = |row: &ObjectRow| {
            let version = row.live()?.blocks_id();
            live_versions
                .get(&version)?
                .iter()
                .all(|block| self.can_rebuild(block))
                .then(|| (row.key.clone(), version))
        };
        merged.values().filter_map(if_recoverable).collect()
    }
}
