//! Recomputes a partition's fingerprints and counters, concurrently with writes.
//!
//! Fingerprints and counters are updated by deltas, so any error in them stays constant as rows change. It can therefore be measured on a snapshot
//! and corrected later. The caller must ensure that the partition has not been dropped in between.

use super::counters::{self, CountersCorrection};
use super::fingerprint::{self, LeafCorrection};
use super::reaction::{Counts, React};
use super::stored::Stored;
use super::{Overlay, Tables, TablesError, k2v, key, try_scan};
use crate::meta::{Direction, KeyRange, Space, Step, View};
use hayloft_common::schema::{K2vItemRow, ObjectRow, PartRow, TableId, UploadRow};
use std::collections::BTreeMap;

/// The corrections to a partition's fingerprints and counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Correction {
    partition: u16,
    leaves: Vec<(TableId, LeafCorrection)>,
    counters: Vec<CountersCorrection>,
}

impl Correction {
    /// The number of leaves and index shards to correct.
    pub fn len(&self) -> usize {
        self.leaves.len() + self.counters.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Recounts a partition on one view.
pub fn recount(view: &dyn View, partition: u16) -> Result<Correction, TablesError> {
    let mut correction = Correction { partition, ..Correction::default() };
    for table in TableId::ALL {
        let leaves = fingerprint::corrections(view, table, partition)?;
        correction.leaves.extend(leaves.into_iter().map(|leaf| (table, leaf)));
    }
    let mut counted = count_rows(view, partition)?;
    k2v::add_totals(&mut counted);
    correction.counters = counters::corrections(view, partition, counted)?;
    Ok(correction)
}

/// Adds up the rows of a partition, by the key prefix of their partition key.
pub(crate) fn count_rows(view: &dyn View, partition: u16) -> Result<BTreeMap<Vec<u8>, Counts>, TablesError> {
    let mut counted = BTreeMap::new();
    count::<ObjectRow>(view, partition, &mut counted)?;
    count::<UploadRow>(view, partition, &mut counted)?;
    count::<PartRow>(view, partition, &mut counted)?;
    count::<K2vItemRow>(view, partition, &mut counted)?;
    Ok(counted)
}

fn count<R: React>(
    view: &dyn View,
    partition: u16,
    counted: &mut BTreeMap<Vec<u8>, Counts>,
) -> Result<(), TablesError> {
    let range = KeyRange::prefix(&partition.to_be_bytes());
    try_scan(view, Space::Table(R::TABLE), &range, Direction::Forward, |key, value| {
        let row: R = Stored::parse(R::TABLE, key, value)?.decode_short(key)?;
        let sort_key_len = key::split(key).map_or(0, |(_, sort_key)| sort_key.len());
        let counts = counted.entry(key[..key.len() - sort_key_len].to_vec()).or_default();
        *counts = *counts + row.counts();
        Ok(Step::Next)
    })
}

impl Tables {
    /// Applies the corrections from a recount.
    pub fn correct(&self, overlay: &mut Overlay<'_>, correction: &Correction) -> Result<(), TablesError> {
        for (table, leaf) in &correction.leaves {
            fingerprint::correct(overlay, *table, correction.partition, leaf)?;
        }
        for counters in &correction.counters {
            counters::correct(overlay, counters)?;
            k2v::index(overlay, &counters.base)?;
        }
        Ok(())
    }
}
