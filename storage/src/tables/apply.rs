//! Applies incoming rows: validates each, merges it with the stored row, and writes the result and its side effects to the pending batch (the
//! overlay).
//!
//! The *floor* of a partition key is a minimum stamp (write timestamp) for new rows, which stands in for garbage-collected tombstones and promises.

use super::leaf_index::LeafIndex;
use super::queue::Work;
use super::reaction::React;
use super::stored::{self, EncodedRow, ExistingRow, Stored};
use super::{Overlay, RowKey, Tables, TablesError, counters, k2v, promise, queue, with_row};
use crate::meta::Space;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{FloorRow, Row as _, RowError, TableId};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::table::{RowBytes, RowOutcome, WriteMode};

/// The result of applying a request's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// One for each row, in order.
    pub outcomes: Vec<RowOutcome>,
    /// Whether the overlay now holds the request's writes. False if a row was outdated: then none is written.
    pub kept: bool,
    /// The blocks of incoming live references that are still live after the merge.
    pub referenced: Vec<Hash>,
    /// The blocks of incoming live references for which a tombstone is stored.
    pub refused: Vec<Hash>,
}

/// The kind of write that delivers a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// An unconditional client write. It is refused if the stored row, the floor or a Paxos promise has a newer stamp.
    Put,
    /// A row copied from another replica.
    Merge,
    /// The accept phase of a conditional write, which has already been checked.
    Accept,
}

impl From<WriteMode> for WriteKind {
    fn from(mode: WriteMode) -> Self {
        match mode {
            WriteMode::Put => Self::Put,
            WriteMode::Merge => Self::Merge,
        }
    }
}

/// The result of applying one row.
pub(super) struct RowResult {
    pub(super) outcome: RowOutcome,
    /// For an incoming live row, whether it is still live after the merge.
    live: Option<bool>,
    partition_key: Vec<u8>,
}

impl Tables {
    /// Applies the rows of one request in order, all or none. `now_ms` (wall clock) only timestamps queue entries.
    /// After an error, or if a row is outdated, the overlay is unchanged. Otherwise the writes stay pending until the caller calls [`Overlay::keep`]
    /// or [`Overlay::discard`].
    pub fn apply(
        &self,
        overlay: &mut Overlay<'_>,
        mode: WriteMode,
        rows: &[RowBytes],
        now_ms: u64,
    ) -> Result<Applied, TablesError> {
        let mut outcomes = Vec::with_capacity(rows.len());
        let (mut referenced, mut refused) = (Vec::new(), Vec::new());
        if mode == WriteMode::Put
            && let Some(null_version_stamp) = self.admit_marker(overlay, rows)?
        {
            let outcomes = vec![RowOutcome::Outdated(null_version_stamp); rows.len()];
            return Ok(Applied { outcomes, kept: false, referenced, refused });
        }
        for row in rows {
            let result =
                with_row!(row.table, R => self.apply_row::<R>(overlay, mode.into(), &row.bytes, now_ms));
            let RowResult { outcome, live, partition_key } = result.inspect_err(|_| overlay.discard())?;
            outcomes.push(outcome);
            if row.table == TableId::BlockRef
                && let (Some(live), Ok(block)) = (live, <[u8; 32]>::try_from(partition_key))
            {
                if live { &mut referenced } else { &mut refused }.push(Hash(block));
            }
        }
        let kept = outcomes.iter().all(|o| *o == RowOutcome::Written);
        if !kept {
            overlay.discard();
        }
        Ok(Applied { outcomes, kept, referenced, refused })
    }

    pub(super) fn apply_row<R: React>(
        self,
        overlay: &mut Overlay<'_>,
        kind: WriteKind,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<RowResult, TablesError> {
        if bytes.len() > R::MAX_SIZE {
            return Err(TablesError::TooLarge { table: R::TABLE, len: bytes.len(), max: R::MAX_SIZE });
        }
        self.apply_decoded::<R>(overlay, kind, codec::decode(bytes).map_err(RowError::from)?, now_ms)
    }

    fn apply_decoded<R: React>(
        self,
        overlay: &mut Overlay<'_>,
        kind: WriteKind,
        new: R,
        now_ms: u64,
    ) -> Result<RowResult, TablesError> {
        new.validate()?;
        let partition_key = new.partition_key();
        let sort_key = new.sort_key();
        if R::TABLE == TableId::Feed && self.is_dropped(overlay, &partition_key, &sort_key)? {
            return Ok(RowResult { outcome: RowOutcome::Written, live: None, partition_key });
        }
        let key = self.key(&partition_key, &sort_key);
        let old = stored::load_old::<R>(overlay, key.as_bytes())?;
        let arrived_live = new.is_live();
        let arrival_work = new.work_on_arrival();
        if let (WriteKind::Put, Some(stamp)) = (kind, new.stamp())
            && let Err(promised) = promise::admits(overlay, R::TABLE, key.as_bytes(), stamp)?
        {
            return Ok(RowResult { outcome: RowOutcome::Outdated(promised), live: None, partition_key });
        }
        let merged = match &old {
            None => {
                if let (WriteKind::Put, Some(stamp)) = (kind, new.stamp())
                    && let Some(floor) =
                        self.floor(overlay, R::TABLE, &partition_key)?.filter(|f| *f >= stamp)
                {
                    return Ok(RowResult { outcome: RowOutcome::Outdated(floor), live: None, partition_key });
                }
                new
            }
            Some(ExistingRow { row: old, is_damaged, .. }) => {
                if let (WriteKind::Put, Some(stored_stamp), Some(new_stamp)) =
                    (kind, old.stamp(), new.stamp())
                    && (stored_stamp > new_stamp || old.companion_source().is_none() && new.displaces(old))
                {
                    return Ok(RowResult {
                        outcome: RowOutcome::Outdated(stored_stamp),
                        live: None,
                        partition_key,
                    });
                }
                let mut merged = old.clone();
                if *is_damaged && new.stamp() >= old.stamp() {
                    merged.clone_from(&new);
                } else {
                    merged.merge(&new);
                }
                if merged == *old {
                    // The row is already known, or it lost the tie-break between two contents with equal stamps, which no correct writer produces.
                    let outcome = match (kind, old.stamp()) {
                        (WriteKind::Put, Some(stored_stamp)) if new != *old => {
                            RowOutcome::Outdated(stored_stamp)
                        }
                        _ => RowOutcome::Written,
                    };
                    if let Some(work) = arrival_work.filter(|_| old.is_live()) {
                        queue::add(overlay, key.partition(), work, now_ms);
                    }
                    let live = arrived_live.then(|| old.is_live());
                    return Ok(RowResult { outcome, live, partition_key });
                }
                if kind == WriteKind::Put && merged.is_full() {
                    return Ok(RowResult { outcome: RowOutcome::TooLarge, live: None, partition_key });
                }
                merged
            }
        };
        if let (Some(old), Some(now_ms), true) = (&old, overlay.request_ms(), kind != WriteKind::Merge) {
            let read = |sort_key: &[u8]| {
                let key = self.key(&partition_key, sort_key);
                Ok(stored::load::<R>(&*overlay, key.as_bytes())?.map(|(row, _)| row))
            };
            old.row.check_change(&merged, now_ms, &read)?;
        }
        let old = old.map(|old| (old.row, old.stored));
        if let Some(work) = arrival_work.filter(|_| merged.is_live()) {
            queue::add(overlay, key.partition(), work, now_ms);
        }
        if let Some((table, sort_key, work)) = merged.parent().filter(|_| merged.is_live())
            && !self.is_live_at(overlay, table, &partition_key, &sort_key)?
        {
            queue::add(overlay, key.partition(), work, now_ms);
        }
        let live = arrived_live.then(|| merged.is_live());
        let companion = merged.companion();
        store(overlay, self.leaf_index(), &key, old, merged, kind != WriteKind::Merge, now_ms)?;
        if let Some(companion) = companion {
            let kind = if kind == WriteKind::Merge { WriteKind::Merge } else { WriteKind::Accept };
            self.apply_decoded(overlay, kind, companion, now_ms)?;
        }
        Ok(RowResult { outcome: RowOutcome::Written, live, partition_key })
    }

    /// The highest stamp of a tombstone that was removed under `partition_key` (see [`FloorRow`]).
    pub(super) fn floor(
        self,
        overlay: &Overlay<'_>,
        table: TableId,
        partition_key: &[u8],
    ) -> Result<Option<Stamp>, TablesError> {
        let key = self.key(partition_key, &FloorRow::sort_key_of(table));
        Ok(stored::load::<FloorRow>(overlay, key.as_bytes())?.map(|(floor, _)| floor.stamp))
    }

    /// Raises the floor to `stamp`.
    pub(super) fn raise_floor(
        self,
        overlay: &mut Overlay<'_>,
        floor: &FloorRow,
        now_ms: u64,
    ) -> Result<(), TablesError> {
        let key = self.key(&floor.partition_key(), &floor.sort_key());
        let old = stored::load::<FloorRow>(overlay, key.as_bytes())?;
        if old.as_ref().is_some_and(|(old, _)| old.stamp >= floor.stamp) {
            return Ok(());
        }
        store(overlay, self.leaf_index(), &key, old, floor.clone(), false, now_ms)
    }

    fn is_live_at(
        self,
        overlay: &Overlay<'_>,
        table: TableId,
        partition_key: &[u8],
        sort_key: &[u8],
    ) -> Result<bool, TablesError> {
        let key = self.key(partition_key, sort_key);
        let Some(value) = overlay.get(Space::Table(table), key.as_bytes())? else { return Ok(false) };
        Ok(Stored::parse(table, key.as_bytes(), &value)?.live)
    }
}

/// Replaces `old` with a row, and applies the side effects. `direct` means that the row was not copied from another replica.
pub(super) fn store<R: React>(
    overlay: &mut Overlay<'_>,
    index: LeafIndex,
    key: &RowKey,
    old: Option<(R, Stored)>,
    new: R,
    direct: bool,
    now_ms: u64,
) -> Result<(), TablesError> {
    let (old_row, old_stored) = old.unzip();
    let counts = new.counts() - old_row.as_ref().map_or_default(R::counts);
    let follow_up = R::work(old_row.as_ref(), &new);
    let is_live = new.is_live();
    let EncodedRow { value, hash, detail } = stored::split_row(new, key, direct);
    counters::change(overlay, key.base(), counts)?;
    if R::TABLE == TableId::K2vItem {
        k2v::update_totals(overlay, key.base(), counts)?;
        overlay.record_item(key);
    }
    let old_hash = old_stored.as_ref().map(|s| s.hash);
    index.row_stored(overlay, R::TABLE, key.partition(), key.as_bytes(), old_hash, hash)?;
    for work in follow_up {
        queue::add(overlay, key.partition(), work, now_ms);
    }
    if !is_live {
        let work = Work::Collect { table: R::TABLE, key: key.as_bytes().to_vec() };
        queue::add(overlay, key.partition(), work, now_ms);
    }
    match detail {
        Some(detail) => overlay.put(Space::Detail, key.detail(R::TABLE), detail),
        None if old_stored.is_some_and(|s| s.has_detail) => {
            overlay.delete(Space::Detail, key.detail(R::TABLE));
        }
        None => {}
    }
    overlay.put(Space::Table(R::TABLE), key.as_bytes().to_vec(), value);
    Ok(())
}
