//! Compares the block copies that this node's references require with those in its block index, by one ordered scan of each. `verify` and the
//! block scan then look up only the blocks in hash groups where the two sides differ (`storage/docs/verify.md`).

use crate::blocks::Location;
use crate::meta::{KeyRange, Space};
use crate::node::Node;
use crate::tables::TablesError;
use crate::tables::digest::{Digest, Term, copy_term, keys_from, negated, scan_live_references};
use crate::workers::WorkerError;
use crate::workers::support::pull::read_blocking;
use hayloft_common::hash::Hash;
use hayloft_common::layout::{Partition, Share};
use std::sync::Arc;

const INDEX_PAGE: usize = 4096;

/// A page's digest terms (one summand per block copy), and the key at which the next page begins.
type Page = Result<(Vec<Term>, Option<Vec<u8>>), TablesError>;
/// Whether the copy that an index entry points to exists. May block its thread.
type Exists = fn(&Node, &Hash, &Location) -> bool;

/// The copies that the references of `partitions` require, minus the readable ones that `exists` accepts.
pub(super) async fn compute(
    node: &Arc<Node>,
    partitions: &[Partition],
    exists: Exists,
) -> Result<Digest, WorkerError> {
    let mut digest = Digest::default();
    for &partition in partitions {
        add_pages(node, &mut digest, move |node, from| required(node, partition, from)).await?;
    }
    add_pages(node, &mut digest, move |node, from| indexed(node, exists, from)).await?;
    Ok(digest)
}

async fn add_pages(
    node: &Arc<Node>,
    digest: &mut Digest,
    read: impl Fn(&Node, Vec<u8>) -> Page + Copy + Send + 'static,
) -> Result<(), WorkerError> {
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let terms;
        (terms, next) = read_blocking(node, move |node| read(node, from)).await?;
        digest.add(terms);
    }
    Ok(())
}

fn required(node: &Node, partition: Partition, from: Vec<u8>) -> Page {
    let (layout, mut terms) = (node.control.cluster.layout(), Vec::new());
    let next =
        scan_live_references(&*node.rows.engine.snapshot(), &keys_from(partition, Some(from)), |row| {
            let share = layout.target_share(node.id, partition, row.class);
            terms.extend((share != Share::Nothing).then(|| copy_term(&row.block, share)));
        })?;
    // The references to one block are adjacent.
    terms.dedup();
    Ok((terms, next))
}

fn indexed(node: &Node, exists: Exists, from: Vec<u8>) -> Page {
    let (keys, mut entries) = (KeyRange { from, to: None }, Vec::new());
    let next = node.rows.engine.scan_page(Space::BlockIndex, &keys, INDEX_PAGE, &mut |key, value| {
        entries.extend(key[..].try_into().map(|block| (Hash(block), Location::decode(value).ok())));
    })?;
    let terms = entries.into_iter().map(|(block, location)| {
        let share = node.blocks.held(location.filter(|location| exists(node, &block, location)));
        negated(copy_term(&block, share))
    });
    Ok((terms.collect(), next))
}
