//! The format and ownership record of the metadata directory, written at creation and checked at every start.
//!
//! A node that opened the data of another node or cluster would serve copies that it does not own, so a mismatch is refused before anything else is
//! read. The record's encoding may only be extended at its end.

use super::{Batch, Engine, MetaError, Space};
use hayloft_common::codec::{self, Format};
pub use hayloft_common::id::Identity;
use hayloft_common::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

/// The node's key, in its metadata directory.
pub(crate) const IDENTITY_FILE: &str = "node_key.pem";
/// The keyspace format version that this release writes. Version 1 is the first.
pub const FORMAT: u16 = 1;
pub(crate) const RECORD_KEY: &[u8] = b"format";

#[derive(Serialize, Deserialize)]
struct Record {
    format: u16,
    cluster: ClusterId,
    node: NodeId,
}

impl Format for Record {
    const NAME: &'static str = "the metadata directory's format record";
}

/// Checks that the engine's data has a known format and belongs to `identity`. Writes the format record if the engine is empty.
/// A node that is [unused](is_unused) moves to the cluster of `identity`, so that a wrong secret can be corrected.
/// Call it before any other use.
pub fn claim(engine: &dyn Engine, identity: &Identity) -> Result<(), MetaError> {
    let Some(bytes) = engine.get(Space::Node, RECORD_KEY)? else {
        if let Some(space) = first_used(engine, Space::ALL)? {
            let reason = format!("it contains `{}` entries but no format record", space.name());
            return Err(MetaError::corrupt("the metadata directory", reason));
        }
        return write_record(engine, identity);
    };
    let record: Record = codec::decode(&bytes).map_err(|e| match e {
        codec::CodecError::UnknownFormat { found, .. } => {
            MetaError::UnknownFormat { found: u16::from(found), known: FORMAT }
        }
        other => MetaError::corrupt("the metadata directory's format record", other),
    })?;
    if record.format > FORMAT {
        return Err(MetaError::UnknownFormat { found: record.format, known: FORMAT });
    }
    if record.cluster != identity.cluster {
        if record.node == identity.node && is_unused(engine)? {
            tracing::warn!(
                from = %record.cluster, to = %identity.cluster,
                "rpc_secret has changed; this node has no layout and no data, so it joins the cluster of the new secret"
            );
            return write_record(engine, identity);
        }
        return Err(MetaError::OtherCluster { found: record.cluster, expected: identity.cluster });
    }
    if record.node != identity.node {
        return Err(MetaError::OtherNode { found: record.node, expected: identity.node });
    }
    Ok(())
}

/// The cluster and node that the metadata belongs to. `None` if it was never claimed.
pub fn owner(view: &dyn super::View) -> Result<Option<Identity>, MetaError> {
    let record = view.get(Space::Node, RECORD_KEY)?.map(|bytes| codec::decode::<Record>(&bytes)).transpose();
    let record = record.map_err(|error| MetaError::corrupt(Record::NAME, error))?;
    Ok(record.map(|Record { cluster, node, .. }| Identity { cluster, node }))
}

fn write_record(engine: &dyn Engine, identity: &Identity) -> Result<(), MetaError> {
    let record = Record { format: FORMAT, cluster: identity.cluster, node: identity.node };
    let mut batch = Batch::of_put(Space::Node, RECORD_KEY, codec::encode(&record));
    // Changes that were staged in one cluster mean nothing in another.
    if engine.get(Space::Node, STAGED_KEY)?.is_some() {
        batch.delete(Space::Node, STAGED_KEY);
    }
    engine.commit(batch, true)
}

/// Whether the node has never learned or voted on a layout, and has no rows or blocks.
pub fn is_unused(engine: &dyn Engine) -> Result<bool, MetaError> {
    let data = Space::ALL.into_iter().filter(|space| *space != Space::Node);
    Ok(engine.get(Space::Node, LAYOUT_KEY)?.is_none() && first_used(engine, data)?.is_none())
}

/// The layout register, written when the node first learns or votes on a layout.
pub const LAYOUT_KEY: &[u8] = b"layout";

/// The staged layout changes.
pub const STAGED_KEY: &[u8] = b"staged";

/// Marks the metadata as untrusted: it may lack acknowledged writes. The value is the reason. The key is named after its original use, a restored
/// snapshot, for which the value is the snapshot's time in milliseconds.
pub const UNTRUSTED_KEY: &[u8] = b"restored";
/// The time of the state that the database was last restored to, in milliseconds (u64).
pub(crate) const RESTORED_KEY: &[u8] = b"restored to";

/// The key of a flag that is set once the block index covers all blocks on the disks. Without it, startup rebuilds the index.
pub const INDEX_KEY: &[u8] = b"block index";

/// The names of all keyspaces that were ever made here.
const SPACES_KEY: &[u8] = b"keyspaces";

/// Returns the keyspaces in `created` that had existed before, which happens when the engine drops one with corrupt files. Also records all current
/// keyspaces.
pub fn lost_keyspaces(engine: &dyn Engine, created: &[Space]) -> Result<Vec<Space>, MetaError> {
    let known = engine.get(Space::Node, SPACES_KEY)?.unwrap_or_default();
    let is_known =
        |space: &Space| known.split(|byte| *byte == b' ').any(|name| name == space.name().as_bytes());
    if !Space::ALL.iter().all(is_known) {
        let batch = Batch::of_put(Space::Node, SPACES_KEY, Space::ALL.map(Space::name).join(" "));
        engine.commit(batch, true)?;
    }
    Ok(created.iter().copied().filter(is_known).collect())
}

/// Marks the metadata as untrusted for `reason`, unless it is marked already.
pub fn mark_untrusted(engine: &dyn Engine, reason: &str) -> Result<(), MetaError> {
    if engine.get(Space::Node, UNTRUSTED_KEY)?.is_some() {
        return Ok(());
    }
    engine.commit(Batch::of_put(Space::Node, UNTRUSTED_KEY, reason.to_owned()), true)
}

fn first_used(
    engine: &dyn Engine,
    spaces: impl IntoIterator<Item = Space>,
) -> Result<Option<Space>, MetaError> {
    for space in spaces {
        if !engine.is_empty(space)? {
            return Ok(Some(space));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::View as _;
    use crate::meta::memory::MemoryDisk;

    const IDENTITY: Identity = Identity { cluster: ClusterId([1; 16]), node: NodeId([2; 32]) };

    fn put(engine: &dyn Engine, space: Space, key: &'static [u8]) {
        engine.commit(Batch::of_put(space, key, "value"), true).unwrap();
    }

    #[test]
    fn only_an_unused_node_moves_to_another_cluster() {
        let moved = Identity { cluster: ClusterId([9; 16]), ..IDENTITY };
        for space in Space::ALL {
            let engine = MemoryDisk::new().open().unwrap();
            claim(&engine, &IDENTITY).unwrap();
            put(&engine, Space::Node, STAGED_KEY);
            assert!(claim(&engine, &Identity { node: NodeId([9; 32]), ..moved }).is_err());
            claim(&engine, &moved).unwrap();
            assert_eq!(engine.get(Space::Node, STAGED_KEY).unwrap(), None);
            put(&engine, space, LAYOUT_KEY);
            let refusal = MetaError::OtherCluster { found: moved.cluster, expected: IDENTITY.cluster };
            assert_eq!(claim(&engine, &IDENTITY), Err(refusal), "{space:?}");
        }
    }

    #[test]
    fn format_record_encoding_is_stable() {
        crate::golden::check::<Record>();
    }

    #[test]
    fn a_directory_of_another_node_cluster_or_format_is_refused() {
        let engine = MemoryDisk::new().open().unwrap();
        claim(&engine, &IDENTITY).unwrap();
        claim(&engine, &IDENTITY).unwrap();
        let other = NodeId([9; 32]);
        assert_eq!(
            claim(&engine, &Identity { node: other, ..IDENTITY }),
            Err(MetaError::OtherNode { found: IDENTITY.node, expected: other })
        );
        put(&engine, Space::Node, LAYOUT_KEY);
        let cluster = ClusterId([9; 16]);
        assert_eq!(
            claim(&engine, &Identity { cluster, ..IDENTITY }),
            Err(MetaError::OtherCluster { found: IDENTITY.cluster, expected: cluster })
        );
        let future = Record { format: 7, cluster: IDENTITY.cluster, node: IDENTITY.node };
        engine.commit(Batch::of_put(Space::Node, RECORD_KEY, codec::encode(&future)), true).unwrap();
        assert_eq!(claim(&engine, &IDENTITY), Err(MetaError::UnknownFormat { found: 7, known: FORMAT }));
    }

    #[test]
    fn data_without_a_record_is_not_adopted() {
        let engine = MemoryDisk::new().open().unwrap();
        engine.commit(Batch::of_put(Space::Queue, "x", "y"), true).unwrap();
        assert!(matches!(claim(&engine, &IDENTITY), Err(MetaError::Corrupt { .. })));
        assert_eq!(engine.get(Space::Node, RECORD_KEY).unwrap(), None);
    }
}
