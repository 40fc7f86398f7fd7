//! What could still be recovered from the disks of all nodes, whether or not they run or have a role.

use crate::sim::inspect;
use crate::sim::net::HostId;
use crate::sim::shares::stored_share;
use crate::sim::world::World;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Share;
use hayloft_common::schema::TableId;
use hayloft_storage::meta::{Engine as _, Space, View};
use hayloft_storage::tables::stored::Stored;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    /// The stored key of an object or version.
    Row(Vec<u8>),
    Block(Hash),
}

impl std::fmt::Display for Item {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Row(key) => write!(f, "the row {}", key.escape_ascii()),
            Self::Block(block) => write!(f, "block {block}"),
        }
    }
}

pub(super) type Inventory = BTreeSet<Item>;

/// The objects and versions of a cluster at rest, and their blocks.
pub(super) async fn wanted(world: &World) -> anyhow::Result<Inventory> {
    let nodes = inspect::cluster(world, false).await?.nodes;
    let rows = nodes.iter().flat_map(|node| &node.rows);
    let rows = rows.filter(|((table, _), row)| *table == TableId::Object && row.live);
    let references = nodes.iter().flat_map(|node| &node.references);
    let blocks = references.filter(|(_, version)| nodes.iter().any(|node| node.wanted.contains_key(version)));
    Ok(rows
        .map(|((_, key), _)| Item::Row(key.clone()))
        .chain(blocks.map(|(block, _)| Item::Block(*block)))
        .collect())
}

fn view(world: &World, host: HostId) -> anyhow::Result<Arc<dyn View>> {
    Ok(match world.node(host) {
        Some(node) => node.rows.engine.snapshot(),
        None => world.metadata(host).copy().open()?.snapshot(),
    })
}

/// The part of `wanted` that is still there.
pub(super) fn recoverable(world: &World, wanted: &Inventory) -> anyhow::Result<Inventory> {
    let hosts = world.storage_hosts().filter(|host| !world.is_gone(*host));
    let views = hosts.map(|host| Ok((host, view(world, host)?))).collect::<anyhow::Result<Vec<_>>>()?;
    let mut found = Inventory::new();
    'items: for item in wanted {
        let mut shares = Vec::new();
        for (host, view) in &views {
            shares.push(match item {
                Item::Block(block) => stored_share(world, *host, &**view, block)?,
                Item::Row(key) => match view.get(Space::Table(TableId::Object), key)? {
                    Some(value) if Stored::parse(TableId::Object, key, &value)?.live => Share::Whole,
                    // A tombstone will replace the other copies.
                    Some(_) => continue 'items,
                    None => Share::Nothing,
                },
            });
        }
        found.extend(Share::can_rebuild(&shares).then(|| item.clone()));
    }
    Ok(found)
}
