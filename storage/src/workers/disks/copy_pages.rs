//! Walks the index of a node's block copies in hash order, for the workers that move them between disks.

use crate::blocks::Location;
use crate::data_disks::{COPY_SPACES, decode_copy};
use crate::meta::{Direction, KeyRange, Step};
use crate::node::Node;
use crate::workers::WorkerError;
use crate::workers::support::pull::read_blocking;
use hayloft_common::hash::Hash;
use std::sync::Arc;

/// The most index entries examined, and blocks moved, in one step.
const PAGE: u64 = 8192;
const MAX_MOVES: usize = 256;

pub(super) struct Page {
    pub(super) copies: Vec<(Hash, Location)>,
    pub(super) next: Option<Vec<u8>>,
    pub(super) examined: u64,
}

/// Reads the indexed and retained copies from the key `from` on, and returns the selected ones.
pub(super) async fn read_page(
    node: &Arc<Node>,
    from: Vec<u8>,
    is_selected: impl Fn(&Node, &Hash, &Location) -> bool + Send + 'static,
) -> Result<Page, WorkerError> {
    read_blocking(node, move |node| {
        let mut page = Page { copies: Vec::new(), next: None, examined: 0 };
        let view = node.rows.engine.snapshot();
        // The keys of both keyspaces begin with the hash, so one cursor serves both.
        for space in COPY_SPACES {
            let range = KeyRange { from: from.clone(), to: page.next.clone() };
            let (max_examined, max_moves) = (page.examined + PAGE, page.copies.len() + MAX_MOVES);
            view.scan(space, &range, Direction::Forward, &mut |key, value| {
                if page.examined >= max_examined || page.copies.len() >= max_moves {
                    page.next = Some(key.to_vec());
                    return Step::Stop;
                }
                page.examined += 1;
                page.copies.extend(
                    decode_copy(space, key, value)
                        .filter(|(block, location)| is_selected(node, block, location)),
                );
                Step::Next
            })?;
        }
        Ok(page)
    })
    .await
}
