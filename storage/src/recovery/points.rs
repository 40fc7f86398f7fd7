//! Decides whether a recovery point still needs a block copy that was removed from the block index, by looking the block up in the point's own
//! index.

use super::catalog::State;
use super::view::{OnDamage, OpenRuns, StateView};
use crate::blocks::{Location, RetainedCopy};
use crate::disk::Disk;
use crate::node::indexed_location;
use crate::tables::Tables;
use hayloft_common::id::NodeId;
use hayloft_proto_rpc::message::point::Trigger;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A point that gateways are reading.
pub(crate) struct OpenPoint {
    pub(crate) view: StateView,
    pub(crate) tables: Tables,
    /// The node that took the point. On an adopted disk, that is another node.
    pub(crate) node: NodeId,
}

pub(super) struct PointCopies {
    pub(super) sequence: u64,
    pub(super) is_hourly: bool,
    /// Its state on each disk that stores it.
    pub(super) copies: Vec<(Arc<dyn Disk>, State)>,
}

/// All recovery points of a node. Their files are opened on first use, so that sleeping disks are not woken unnecessarily.
pub struct Points {
    /// Newest first.
    copies: Vec<PointCopies>,
    views: BTreeMap<usize, StateView>,
    runs: OpenRuns,
}

impl Points {
    pub(super) fn new(mut copies: Vec<PointCopies>) -> Self {
        copies.sort_by_key(|point| Reverse(point.sequence));
        Self { copies, views: BTreeMap::new(), runs: OpenRuns::default() }
    }

    /// The sequence number of the newest point that needs `copy`. An unreadable point is assumed to need every copy. Blocks its thread.
    ///
    /// An hourly point is named only if the last other point before it does not need the copy, so that the other points' sizes mean what they
    /// would without hourly ones.
    pub fn newest_requiring(&mut self, copy: &RetainedCopy) -> Option<u64> {
        self.newest_requiring_beside(copy, None)
    }

    /// As [`Points::newest_requiring`], where `live` has replaced the copy in the index. A point that lists `live` needs nothing else.
    pub(crate) fn newest_requiring_beside(
        &mut self,
        copy: &RetainedCopy,
        live: Option<Location>,
    ) -> Option<u64> {
        if copy.point.is_some_and(|known| self.copies.iter().any(|point| point.sequence == known)) {
            return copy.point;
        }
        let newest = (0..self.copies.len()).find(|index| self.requires(*index, copy, live))?;
        let lasting = (newest..self.copies.len()).find(|index| !self.copies[*index].is_hourly);
        let named = lasting.filter(|index| *index == newest || self.requires(*index, copy, live));
        Some(self.copies[named.unwrap_or(newest)].sequence)
    }

    /// The sequence numbers of all points that need `copy`.
    pub(super) fn requiring(&mut self, copy: &RetainedCopy) -> impl Iterator<Item = u64> {
        (0..self.copies.len())
            .filter_map(move |index| self.requires(index, copy, None).then_some(self.copies[index].sequence))
    }

    fn requires(&mut self, index: usize, copy: &RetainedCopy, live: Option<Location>) -> bool {
        let PointCopies { sequence, is_hourly, copies } = &self.copies[index];
        let is_lasting_after =
            |known| self.copies[index..].iter().any(|point| !point.is_hourly && point.sequence > known);
        match copy.point {
            Some(known) if known == *sequence => return true,
            // Later points rely on another copy of the block, such as the fragment that replaced this one. The entry stands for the hourly points
            // that directly follow its own.
            Some(known) if is_lasting_after(known) => return false,
            _ => {}
        }
        let view = self
            .views
            .entry(index)
            .or_insert_with(|| StateView::open_with(&mut self.runs, copies, OnDamage::Fail));
        let needs_share = indexed_location(view, &copy.block).map_or(true, |indexed| {
            indexed
                .is_some_and(|indexed| Some(indexed) != live && copy.location.share().covers(indexed.share()))
        });
        // These points often follow a deletion. They must not retain the blocks that still await collection.
        let is_unused = |(_, state): &(_, State)| {
            (*is_hourly || Trigger::of(state.id) == Some(Trigger::BucketDeletion))
                && matches!(Tables::new(state.partition_bits).may_be_in_use(view, &copy.block), Ok(false))
        };
        needs_share && !copies.first().is_some_and(is_unused)
    }
}
