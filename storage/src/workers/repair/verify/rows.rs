//! The local checks of rows: reads a page of a partition, collects its references to other rows, and recomputes its fingerprints and counters.

use crate::meta::{KeyRange, Space, View};
use crate::node::Node;
use crate::tables::digest::keys_from;
use crate::tables::fingerprint::Leaves;
use crate::tables::reaction::React;
use crate::tables::stored;
use crate::tables::{TablesError, counters, k2v, key, recount, with_row};
use crate::workers::WorkerError;
use crate::workers::gc::tombstones::is_permanent;
use crate::workers::state::findings::StepFindings;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::Partition;
use hayloft_common::schema::{
    BlockOwner, BlockRefRow, ManifestRow, ObjectData, ObjectRow, PartRow, Row, TableId,
};
use hayloft_proto_rpc::message::k2v::K2vCounts;
use hayloft_proto_rpc::message::table::IndexCounters;
use std::any::Any;
use std::sync::Arc;

/// Rows of one page.
const PAGE: usize = 256;

/// What a row implies about other rows and blocks.
pub(super) enum Claim {
    /// A live version with these blocks (or manifest rows): each must have a live reference from it.
    Version { owner: BlockOwner, version: VersionId, blocks: Vec<Hash>, manifests: u32 },
    /// A live part: its upload must be open.
    Part(Box<PartRow>),
    /// A live manifest row: its first block must have a live reference of its version.
    Manifest { version: VersionId, chunk: u32, block: Option<Hash> },
    /// A live reference: its version must exist, and this node must hold its share of the block.
    Reference(BlockRefRow),
}

impl Claim {
    pub(super) fn reference(&self) -> Option<&BlockRefRow> {
        if let Self::Reference(reference) = self { Some(reference) } else { None }
    }
}

pub(super) struct Page {
    pub(super) partition: Partition,
    pub(super) claims: Vec<Claim>,
    pub(super) rows: u64,
    /// The number of tombstones awaiting garbage collection.
    pub(super) tombstones: u64,
    /// Rows that cannot be read.
    pub(super) damaged: Vec<String>,
    pub(super) next: Option<Vec<u8>>,
}

/// Reads a page from stored key `from` on.
pub(super) async fn page(
    node: &Arc<Node>,
    partition: Partition,
    table: TableId,
    from: Option<Vec<u8>>,
) -> Result<Page, WorkerError> {
    let page = node.blocking(move |node| {
        Ok(with_row!(table, R => read_page::<R>(&*node.rows.engine.snapshot(), partition, from))?)
    });
    let mut page = page.await?;
    if is_permanent(table, node.control.cluster.key_state()) {
        page.tombstones = 0;
    }
    Ok(page)
}

fn read_page<R: React>(
    view: &dyn View,
    partition: Partition,
    from: Option<Vec<u8>>,
) -> Result<Page, TablesError> {
    let (keys, mut entries) = (keys_from(partition, from), Vec::new());
    let next = view.scan_page(Space::Table(R::TABLE), &keys, PAGE, &mut |key, value| {
        entries.push((key.clone(), value.clone()));
    })?;
    let mut page = Page { partition, claims: Vec::new(), rows: 0, tombstones: 0, damaged: Vec::new(), next };
    for (key, value) in entries {
        page.rows += 1;
        match stored::decode::<R>(view, &key, &value) {
            Ok((row, _)) if row.is_live() => page.claims.extend(claim_of(&row)),
            Ok(_) => page.tombstones += 1,
            Err(error @ TablesError::Damaged { .. }) => page.damaged.push(error.to_string()),
            Err(error) => return Err(error),
        }
    }
    Ok(page)
}

fn claim_of<R: Row>(row: &R) -> Option<Claim> {
    let row: &dyn Any = row;
    if let Some(object) = row.downcast_ref::<ObjectRow>() {
        let version = object.live()?;
        let owner = BlockOwner::of_version(object, version);
        let (blocks, manifests) = match &version.detail.as_ref()?.data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => return None,
            ObjectData::Blocks(blocks) => (blocks.iter().map(|b| b.hash).collect(), 0),
            ObjectData::Manifest { chunk_offsets, .. } => (Vec::new(), chunk_offsets.len() as u32),
        };
        return Some(Claim::Version { owner, version: version.blocks_id(), blocks, manifests });
    }
    if let Some(part) = row.downcast_ref::<PartRow>() {
        return Some(Claim::Part(Box::new(part.clone())));
    }
    if let Some(manifest) = row.downcast_ref::<ManifestRow>() {
        let block = manifest.blocks.first().map(|block| block.hash);
        return Some(Claim::Manifest { version: manifest.version, chunk: manifest.chunk, block });
    }
    row.downcast_ref::<BlockRefRow>().map(|reference| Claim::Reference(reference.clone()))
}

/// Compares a partition's fingerprints and counters with a recount, on one snapshot. Returns the tables whose leaf index is stale. A stale index is
/// reported as pending work, not as a problem: it is normal after an upgrade, and readers detect it.
pub(super) async fn sums(
    node: &Arc<Node>,
    partition: Partition,
    found: &mut StepFindings,
) -> Result<Vec<TableId>, WorkerError> {
    let checked = node.blocking(move |node| {
        let view = node.rows.engine.snapshot();
        Ok((wrong_sums(&*view, partition.0)?, node.rows.leaf_index().stale_tables(&*view, partition.0)?))
    });
    let (wrong, stale) = checked.await?;
    for (kind, what) in wrong {
        found.add_problem(kind, what);
    }
    for _ in &stale {
        found.pending("leaf index to be rebuilt");
    }
    Ok(stale)
}

fn wrong_sums(view: &dyn View, partition: u16) -> Result<Vec<(&'static str, String)>, TablesError> {
    let mut wrong = Vec::new();
    for table in TableId::ALL {
        if Leaves::read(view, table, partition)? != Leaves::recompute(view, table, partition)? {
            wrong.push(("wrong fingerprint", format!("table {} partition {partition}", table.name())));
        }
    }
    let mut counted = recount::count_rows(view, partition)?;
    // A row with a malformed key has no counters.
    counted.retain(|base, _| key::split(base).is_some());
    k2v::add_totals(&mut counted);
    // Stored counters without any row must be found too.
    view.for_each(Space::Counters, &KeyRange::prefix(&partition.to_be_bytes()), &mut |key, _| {
        counted.entry(key.to_vec()).or_default();
    })?;
    for (base, counts) in counted {
        let stored = counters::read(view, &base)?;
        let unsigned = |count: i64| u64::try_from(count).unwrap_or(0);
        let recount = IndexCounters {
            objects: unsigned(counts.objects),
            bytes: unsigned(counts.bytes),
            uploads: unsigned(counts.uploads),
            parts: unsigned(counts.parts),
            part_bytes: unsigned(counts.part_bytes),
        };
        if stored != recount {
            wrong.push(("wrong counter", format!("{stored:?}, recounted {recount:?}")));
        }
        let stored = counters::read_k2v(view, &base)?;
        let recount = K2vCounts {
            entries: unsigned(counts.items),
            conflicts: unsigned(counts.conflicts),
            values: unsigned(counts.values),
            bytes: unsigned(counts.value_bytes),
        };
        if stored != recount {
            wrong.push(("wrong counter", format!("{stored:?}, recounted {recount:?}")));
        }
        if k2v::is_index_entry_wrong(view, &base, counts)? {
            wrong.push(("wrong index", format!("of K2V partition keys, at {}", hex::encode(&base))));
        }
    }
    Ok(wrong)
}
