//! The K2V change log. Each change gets a position, which increases across all items on this node.

use super::super::stored::Stored;
use super::super::{Overlay, TablesError, key};
use super::keys::{COLLECTED, LOG, POSITION, entry};
use crate::meta::{Direction, KeyRange, MetaError, Space, Step, View, range};
use bytes::Bytes;
use hayloft_common::schema::TableId;

/// An item that a batch changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The prefix of the item's row key, which encodes its partition key.
    pub base: Vec<u8>,
    pub sort_key: Vec<u8>,
    /// The row as stored.
    pub stored: Bytes,
}

impl Changed {
    /// The encoded row.
    pub(crate) fn row(&self) -> Option<Bytes> {
        Stored::parse(TableId::K2vItem, &self.sort_key, &self.stored).ok().map(|stored| stored.short)
    }
}

fn position(value: &[u8]) -> Result<u64, TablesError> {
    value.try_into().map(u64::from_be_bytes).map_err(|_| TablesError::DamagedEntry {
        what: "a position in the log of K2V changes",
        reason: format!("{} bytes instead of 8", value.len()),
    })
}

fn split_at_sort_key(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let (_, sort_key) = key::split(key)?;
    key.split_at_checked(key.len() - sort_key.len())
}

/// Assigns a log position to each item that the batch has changed. `next` returns positions in ascending order. The log entries stay pending until
/// the caller calls [`Overlay::keep`].
pub(crate) fn assign_positions(
    overlay: &mut Overlay<'_>,
    next: &mut dyn FnMut() -> u64,
) -> Result<Vec<Changed>, MetaError> {
    let mut changed = Vec::new();
    for key in overlay.take_items() {
        // A later job in the batch may have removed the row.
        let Some(stored) = overlay.get(Space::Table(TableId::K2vItem), &key)? else { continue };
        let Some((base, sort_key)) = split_at_sort_key(&key) else { continue };
        let position_key = entry(POSITION, &[&key]);
        if let Some(old) = overlay.get(Space::K2v, &position_key)? {
            overlay.delete(Space::K2v, entry(LOG, &[base, &old]));
        }
        let new = next().to_be_bytes();
        overlay.put(Space::K2v, position_key, new.to_vec());
        overlay.put(Space::K2v, entry(LOG, &[base, &new]), sort_key.to_vec());
        changed.push(Changed { base: base.to_vec(), sort_key: sort_key.to_vec(), stored });
    }
    Ok(changed)
}

/// Removes a collected tombstone from the log, and records the highest position removed this way.
pub(crate) fn remove_collected(overlay: &mut Overlay<'_>, key: &[u8]) -> Result<(), TablesError> {
    let position_key = entry(POSITION, &[key]);
    let (Some(old), Some((base, _))) = (overlay.get(Space::K2v, &position_key)?, split_at_sort_key(key))
    else {
        return Ok(());
    };
    overlay.delete(Space::K2v, entry(LOG, &[base, &old]));
    overlay.delete(Space::K2v, position_key);
    let collected_key = entry(COLLECTED, &[base]);
    let before = overlay.get(Space::K2v, &collected_key)?;
    if before.is_none_or(|before| before < old) {
        overlay.put(Space::K2v, collected_key, old);
    }
    Ok(())
}

/// Visits the sort keys of a partition key that changed after `since`, in log order, until `visit` stops the scan.
pub(super) fn changes_after(
    view: &dyn View,
    base: &[u8],
    since: u64,
    visit: &mut dyn FnMut(&Bytes) -> Step,
) -> Result<(), TablesError> {
    let prefix = entry(LOG, &[base]);
    let from = [&prefix[..], &since.saturating_add(1).to_be_bytes()].concat();
    let keys = KeyRange { from, to: range::after_prefix(&prefix) };
    view.scan(Space::K2v, &keys, Direction::Forward, &mut |_, sort_key| visit(sort_key))?;
    Ok(())
}

/// The position of an item's last change here; 0 if it has none.
pub(super) fn position_of(view: &dyn View, key: &[u8]) -> Result<u64, TablesError> {
    view.get(Space::K2v, &entry(POSITION, &[key]))?.map_or(Ok(0), |value| position(&value))
}

/// The highest position of a tombstone that was collected; 0 if none was.
pub(super) fn last_collected(view: &dyn View, base: &[u8]) -> Result<u64, TablesError> {
    view.get(Space::K2v, &entry(COLLECTED, &[base]))?.map_or(Ok(0), |value| position(&value))
}
