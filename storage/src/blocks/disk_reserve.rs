//! Connects a data disk to the [`Reserve`] of its file system: the metadata's, or one of its own.

use super::BlockConfig;
use crate::budget::Budget;
use crate::disk::Disk;
use crate::reserve::{Needs, Reserve};
use std::sync::Arc;

/// It is among the temporary files, which every start removes, also that of an earlier release.
const FILE: &str = "tmp/reserve";

pub(super) struct DiskReserve {
    reserve: Option<Arc<Reserve>>,
    /// Whether this disk maintains the file.
    is_own: bool,
    /// The disk for writes that neither count as use nor release the file.
    pub(super) unwatched: Arc<dyn Disk>,
}

impl DiskReserve {
    /// Also returns the disk that all other I/O must use. Blocks its thread.
    pub(super) fn watch(disk: Arc<dyn Disk>, config: &BlockConfig) -> (Self, Arc<dyn Disk>) {
        let is_own = config.metadata_reserve.as_ref().is_some_and(|shared| !shared.covers(&*disk));
        let reserve =
            if is_own { Some(Reserve::open(disk.clone(), FILE)) } else { config.metadata_reserve.clone() };
        let watched = reserve.as_ref().map_or_else(|| disk.clone(), |reserve| reserve.watch(disk.clone()));
        (Self { reserve, is_own, unwatched: disk }, watched)
    }

    fn own(&self) -> Option<&Reserve> {
        self.reserve.as_deref().filter(|_| self.is_own)
    }

    pub(super) fn own_bytes(&self) -> u64 {
        self.own().map_or(0, Reserve::held_bytes)
    }

    /// Returns whether the disk has a file to maintain.
    pub(super) fn maintain(&self, needs: Needs, budget: &Budget) -> bool {
        self.own().inspect(|reserve| reserve.maintain(needs, budget, |trial| trial())).is_some()
    }

    pub(super) fn scale(&self, budget: &Budget) {
        self.reserve.iter().for_each(|reserve| reserve.scale(budget));
    }

    pub(super) fn record_use(&self) {
        self.reserve.iter().for_each(|reserve| reserve.consume(0));
    }

    pub(super) fn has_hidden_limit(&self) -> bool {
        self.reserve.as_deref().is_some_and(Reserve::has_hidden_limit)
    }

    pub(super) fn is_trial_due(&self) -> bool {
        self.reserve.as_deref().is_none_or(Reserve::is_trial_due)
    }
}
