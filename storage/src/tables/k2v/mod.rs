//! K2V reads and writes, and the auxiliary state that is written in the same batch as the items' rows.
//!
//! Like object counters, item counters are stored under the rows' key prefix (their *base*). Totals per bucket and partition are stored under a
//! prefix that no row uses (`totals_base`).

mod insert;
mod keys;
mod log;
mod read;

pub use insert::Inserted;
pub(crate) use keys::{index_key, of_partition};
pub use log::Changed;
pub(crate) use log::{assign_positions, remove_collected};
pub use read::{IndexPage, LogPosition};

use super::reaction::Counts;
use super::{Overlay, TablesError, counters};
use crate::meta::{Space, View};
use keys::totals_of;
use std::collections::BTreeMap;

/// Updates the bucket's totals and the index after the counters of `base` changed by `delta`.
pub(crate) fn update_totals(
    overlay: &mut Overlay<'_>,
    base: &[u8],
    delta: Counts,
) -> Result<(), TablesError> {
    if let Some(totals) = totals_of(base) {
        counters::change(overlay, &totals, delta)?;
    }
    if delta.items == 0 { Ok(()) } else { index(overlay, base) }
}

/// Updates the index entry of `base` to match its item count.
pub(crate) fn index(overlay: &mut Overlay<'_>, base: &[u8]) -> Result<(), TablesError> {
    let Some((partition_key, _)) = super::key::split(base) else { return Ok(()) };
    let key = index_key(partition_key);
    let has_items = counters::items(overlay, base)? > 0;
    match (has_items, overlay.get(Space::K2v, &key)?.is_some()) {
        (true, false) => overlay.put(Space::K2v, key, Vec::new()),
        (false, true) => overlay.delete(Space::K2v, key),
        _ => {}
    }
    Ok(())
}

/// Adds the expected bucket totals to a recount of item rows.
pub(crate) fn add_totals(counted: &mut BTreeMap<Vec<u8>, Counts>) {
    let mut totals: BTreeMap<Vec<u8>, Counts> = BTreeMap::new();
    for (base, counts) in &*counted {
        let Counts { items, conflicts, values, value_bytes, .. } = *counts;
        let counts = Counts { items, conflicts, values, value_bytes, ..Counts::default() };
        if let Some(total) = totals_of(base).filter(|_| counts != Counts::default()) {
            let sum = totals.entry(total).or_default();
            *sum = *sum + counts;
        }
    }
    counted.extend(totals);
}

/// Whether the index entry of `base` disagrees with a recount.
pub(crate) fn is_index_entry_wrong(
    view: &dyn View,
    base: &[u8],
    counted: Counts,
) -> Result<bool, TablesError> {
    let Some((partition_key, _)) = super::key::split(base) else { return Ok(false) };
    Ok(view.get(Space::K2v, &index_key(partition_key))?.is_some() != (counted.items > 0))
}
