//! Companion rows: other rows of the same partition, such as an object's versions, that a conditional write commits in one transaction
//! with its target row.
//!
//! A failed attempt may have left companion rows on some node, with higher stamps (timestamps) than the valid ones, so that merging would prefer
//! them. A proposer that builds on an unsettled row (one that is not known to be on a quorum) therefore restamps that row's companions just below
//! its own ballot, writes them to a quorum, and includes them in its own accept. See "Changes" in `common/docs/versions.md`.

use crate::message::table::RowBytes;
use hayloft_common::cas::{Accept, CasRow, Stamped as _};
use hayloft_common::codec;
use hayloft_common::schema::{ObjectRow, Row as _, TableId};
use hayloft_common::stamp::Stamp;
use std::cmp::Reverse;

/// Tracks the companion rows of one operation across all its attempts.
#[derive(Default)]
pub struct CompanionRows {
    /// The stamp and the companion rows of each attempt that was sent.
    attempts: Vec<(Stamp, Vec<RowBytes>)>,
    /// The compensating rows to write if the operation fails after an attempt was sent.
    compensating: Vec<ObjectRow>,
    /// The restamped companions of the row on which the current attempt builds.
    inherited: Vec<RowBytes>,
}

impl CompanionRows {
    /// `refused_write` holds the stamp and the companion rows of the plain write that the operation continues, if any.
    pub fn new(refused_write: Option<(Stamp, Vec<RowBytes>)>) -> Self {
        Self { attempts: refused_write.into_iter().collect(), ..Self::default() }
    }

    /// Sets the compensating rows to write if no attempt takes effect, replacing those of any previous call.
    pub fn set_compensating_rows(&mut self, rows: Vec<ObjectRow>) {
        self.compensating = rows;
    }

    /// Records that the attempt with `ballot` builds on the unsettled `row`. Returns that row's companions, restamped, which must be on
    /// a quorum before the condition is evaluated.
    ///
    /// `reported` holds, for each node that replied, the stamp of its row and its companions.
    pub fn build_on(
        &mut self,
        row: &CasRow,
        reported: Vec<(Stamp, Vec<RowBytes>)>,
        ballot: Stamp,
    ) -> Vec<RowBytes> {
        let row_companions =
            reported.into_iter().filter(|(stamp, _)| *stamp == row.stamp()).flat_map(|(_, rows)| rows);
        let version_row = match row {
            CasRow::Object(object) => object.to_version_row(),
            CasRow::Alias(_) => None,
        };
        let stamps = [row.stamp(), row.stamp().before()];
        self.inherited = restamp_latest(
            row_companions.chain(version_row.as_ref().map(encode_row)),
            ballot.before(),
            |object| stamps.contains(&object.stamp),
        );
        self.inherited.clone()
    }

    /// Records that the attempt builds on a settled row, whose companions are already on a quorum.
    pub fn build_on_settled(&mut self) {
        self.inherited.clear();
    }

    /// The rows to send in an accept that writes the new `rows` at `ballot`.
    pub fn write(&mut self, ballot: Stamp, mut rows: Vec<RowBytes>) -> Vec<RowBytes> {
        self.attempts.push((ballot, rows.get(1..).unwrap_or_default().to_vec()));
        rows.extend(self.inherited.iter().cloned());
        rows
    }

    /// The rows to send in an accept that rewrites `found` unchanged at `ballot`. `has_sent_attempt` says that some node may hold the row of an
    /// earlier attempt.
    pub fn for_rewrite(
        &self,
        found: &CasRow,
        accept: Accept,
        ballot: Stamp,
        has_sent_attempt: bool,
    ) -> Vec<RowBytes> {
        let row = found.clone().restamped(ballot);
        let mut rows = vec![RowBytes { table: row.table(), bytes: row.encode() }];
        rows.extend(self.inherited.iter().cloned());
        let compensating = |row: &ObjectRow| encode_row(&ObjectRow { stamp: ballot, ..row.clone() });
        if let Accept::Earlier(stamp) = accept
            && let Some((_, companions)) =
                self.attempts.iter().find(|(attempt_stamp, _)| *attempt_stamp == stamp)
        {
            // Writes that built on the attempt may have changed its live companions, so these are restamped only if its row is still
            // current. What the attempt deleted stays deleted, so its tombstones are restamped in either case.
            let is_current = found.stamp() == stamp;
            rows.extend(restamp_latest(companions.iter().cloned(), ballot, |row| {
                row.stamp == stamp && (is_current || !row.is_live())
            }));
            // Those writers may have seen a copy of the row without its companions. Sending the companions with their original stamps
            // fills that gap and cannot undo any later change.
            rows.extend(companions.iter().filter(|row| !is_current && row.table == TableId::Object).cloned());
        }
        if accept == Accept::Same && has_sent_attempt {
            rows.extend(self.compensating.iter().map(compensating));
        }
        rows
    }
}

fn encode_row(row: &ObjectRow) -> RowBytes {
    RowBytes { table: TableId::Object, bytes: codec::encode(row) }
}

/// Gives the object rows a new stamp, keeping only those that `is_selected` accepts and only the latest state of each. Rows of other tables
/// pass through unchanged.
fn restamp_latest(
    rows: impl Iterator<Item = RowBytes>,
    stamp: Stamp,
    is_selected: impl Fn(&ObjectRow) -> bool,
) -> Vec<RowBytes> {
    let (objects, mut rows): (Vec<_>, Vec<_>) = rows.partition(|row| row.table == TableId::Object);
    let decoded = objects.iter().filter_map(|row| codec::decode::<ObjectRow>(&row.bytes).ok());
    let mut objects: Vec<ObjectRow> = decoded.filter(is_selected).collect();
    objects.sort_by_cached_key(|row| (row.sort_key(), Reverse(row.stamp)));
    objects.dedup_by(|later, first| later.sort_key() == first.sort_key() && later.stamp < first.stamp);
    rows.extend(objects.into_iter().map(|object| encode_row(&ObjectRow { stamp, ..object })));
    // Several nodes may have reported the same rows.
    rows.sort_by(|a, b| a.bytes.cmp(&b.bytes));
    rows.dedup();
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::{ObjectState, ObjectVersion, Slot, VersionExtension};

    fn row(slot: Slot, stamp: Stamp, is_live: bool) -> ObjectRow {
        let version = ObjectVersion {
            id: VersionId([9; 16]),
            modified_ms: 0,
            size: 0,
            etag: "e".into(),
            checksum: None,
            detail: None,
            extension: VersionExtension::default(),
        };
        let state = if is_live { ObjectState::Live(Box::new(version)) } else { ObjectState::Tombstone };
        ObjectRow { bucket: BucketId::default(), shard: 0, key: "k".into(), slot, stamp, state }
    }

    #[test]
    fn next_write_does_not_resurrect_a_withdrawn_version() {
        let (found, ballot) = (Stamp { micros: 5, writer: 7 }, Stamp { micros: 9, writer: 1 });
        let reported = [row(Slot::NULL_VERSION, found.before(), true), row(Slot::NULL_VERSION, found, false)];
        for rows in [reported.each_ref().map(encode_row), [&reported[1], &reported[0]].map(encode_row)] {
            let current = CasRow::Object(row(Slot::Null, found, false));
            let reported = vec![(found, rows.to_vec()), (found, rows.to_vec())];
            let built_on = CompanionRows::default().build_on(&current, reported, ballot);
            assert_eq!(built_on, [encode_row(&row(Slot::NULL_VERSION, ballot.before(), false))]);
        }
    }
}
