//! Checks at every commit that no node stores an object's row before its blocks and their references were on a write quorum
//! (`common/docs/single-block.md`). Every node that ever stored a block or reference counts, so later data loss raises no false alarm.

use super::inspect::open_row;
use super::net::HostId;
use super::world::{Commit, World};
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{BlockRefRow, ObjectData, ObjectRow, TableId};
use hayloft_storage::meta::Space;
use hayloft_storage::tables::stored::Stored;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// The write quorum for a replication factor of two or three.
const WRITE_QUORUM: usize = 2;

#[derive(Default)]
struct Seen {
    blocks: BTreeMap<Hash, BTreeSet<HostId>>,
    references: BTreeMap<(Hash, VersionId), BTreeSet<HostId>>,
    versions: BTreeSet<VersionId>,
}

/// Must be called before any node starts.
pub(super) fn start(world: &World) {
    let (seen, reporter) = (Mutex::new(Seen::default()), world.clone());
    world.on_commit(move |commit| {
        let mut seen = seen.lock();
        seen.record_blocks(commit);
        for early in seen.early_rows(commit, || write_quorum(&reporter, commit.host)) {
            reporter.fail_run(format!("{} {early}", reporter.name(commit.host)));
        }
    });
}

/// The smallest write quorum of a node's layouts. While the replication factor rises from 1, a copied object shares blocks that still have one copy.
fn write_quorum(world: &World, host: HostId) -> usize {
    let has_one_copy = world.membership(host).is_some_and(|node| {
        node.cluster().layout().live().any(|layout| layout.parameters.replication_factor == 1)
    });
    if has_one_copy { 1 } else { WRITE_QUORUM }
}

impl Seen {
    fn record_blocks(&mut self, commit: &Commit<'_>) {
        for (space, key, value) in commit.batch.iter() {
            let Some(value) = value else { continue };
            if space == Space::BlockIndex
                && let Ok(block) = key[..].try_into()
            {
                self.blocks.entry(Hash(block)).or_default().insert(commit.host);
            } else if space == Space::Table(TableId::BlockRef)
                && let Ok(stored) = Stored::parse(TableId::BlockRef, key, value)
                && let Ok(row) = stored.decode_short::<BlockRefRow>(key)
            {
                self.references.entry((row.block, row.version)).or_default().insert(commit.host);
            }
        }
    }

    /// Describes the object rows in `commit` whose blocks or references have not reached a quorum. Skips rows that do not decode: those were
    /// corrupted by an injected fault, and other checks cover them.
    fn early_rows(&mut self, commit: &Commit<'_>, quorum: impl Fn() -> usize) -> Vec<String> {
        let mut found = Vec::new();
        for (space, key, value) in commit.batch.iter() {
            let Some(value) = value.filter(|_| space == Space::Table(TableId::Object)) else { continue };
            let Ok(stored) = Stored::parse(TableId::Object, key, value) else { continue };
            let Ok(row) = open_row::<ObjectRow>(commit.after, None, &stored, key) else { continue };
            let Some(version) = row.live().filter(|version| self.versions.insert(version.blocks_id())) else {
                continue;
            };
            let Some(ObjectData::Blocks(entries)) = version.detail.as_ref().map(|detail| &detail.data) else {
                continue;
            };
            for block in entries.iter().map(|entry| entry.hash) {
                let copies = self.blocks.get(&block).map_or(0, BTreeSet::len);
                let references = self.references.get(&(block, version.blocks_id())).map_or(0, BTreeSet::len);
                if copies.min(references) < quorum() {
                    found.push(format!(
                        "stores the row of {:?} while block {block} has {copies} copies and {references} references",
                        row.key
                    ));
                }
            }
        }
        found
    }
}
