//! What goes along with a row that is written conditionally: other rows of the same partition, in its transaction.
//!
//! A try that came to nothing may have left such rows on some node, with stamps above those that count. So who builds on a row that may
//! stand on few nodes writes anew what went along with it, right below his ballot, and takes that along with what he writes.
//! (`common/docs/versions.md`, "Changes")

use crate::message::table::RowBytes;
use hayloft_common::cas::{Accept, Governed, Stamped as _};
use hayloft_common::codec;
use hayloft_common::schema::{ObjectRow, Row as _, TableId};
use hayloft_common::stamp::Stamp;
use std::cmp::Reverse;

/// Of one operation, with all its tries.
#[derive(Default)]
pub struct Along {
    /// What went along with the row of each try.
    tries: Vec<(Stamp, Vec<RowBytes>)>,
    withdrawn: Vec<ObjectRow>,
    /// What went along with the row on which this try builds.
    found: Vec<RowBytes>,
}

impl Along {
    /// `tried`: the stamp of the plain write that the operation carries on, and what went along with its row.
    pub fn new(tried: Option<(Stamp, Vec<RowBytes>)>) -> Self {
        Self { tries: tried.into_iter().collect(), ..Self::default() }
    }

    /// How other rows are to stand if nothing is written after all: instead of what was said before.
    pub fn withdraw(&mut self, rows: Vec<ObjectRow>) {
        self.withdrawn = rows;
    }

    /// A try with this ballot builds on `row`, which may stand on few nodes. `told`: what nodes say was written along with the row that
    /// they hold, which has this stamp. What has to be on a quorum before anything is judged on it.
    pub fn build_on(
        &mut self,
        row: &Governed,
        told: Vec<(Stamp, Vec<RowBytes>)>,
        ballot: Stamp,
    ) -> Vec<RowBytes> {
        let of_it = told.into_iter().filter(|(stamp, _)| *stamp == row.stamp()).flat_map(|(_, rows)| rows);
        let kept = match row {
            Governed::Object(object) => object.kept(),
            Governed::Alias(_) => None,
        };
        let stamps = [row.stamp(), row.stamp().before()];
        self.found = restated(of_it.chain(kept.as_ref().map(bytes)), ballot.before(), |object| {
            stamps.contains(&object.stamp)
        });
        self.found.clone()
    }

    /// A try builds on a row that stands.
    pub fn build_on_settled(&mut self) {
        self.found.clear();
    }

    /// What a try that writes `rows` at `ballot` is to send.
    pub fn write(&mut self, ballot: Stamp, mut rows: Vec<RowBytes>) -> Vec<RowBytes> {
        self.tries.push((ballot, rows.get(1..).unwrap_or_default().to_vec()));
        rows.extend(self.found.iter().cloned());
        rows
    }

    /// What is to be sent at `ballot` when the row that was `found` stays. `was_tried`: some node may hold the row of a try.
    pub fn stay(&self, found: &Governed, what: Accept, ballot: Stamp, was_tried: bool) -> Vec<RowBytes> {
        let row = found.clone().restamped(ballot);
        let mut rows = vec![RowBytes { table: row.table(), bytes: row.encode() }];
        rows.extend(self.found.iter().cloned());
        let withdrawn = |row: &ObjectRow| bytes(&ObjectRow { stamp: ballot, ..row.clone() });
        if let Accept::Earlier(stamp) = what
            && let Some((_, companions)) = self.tries.iter().find(|(of, _)| *of == stamp)
        {
            // If others have built on it they may have changed what it left; but what it ended stays so.
            let stands = found.stamp() == stamp;
            rows.extend(restated(companions.iter().cloned(), ballot, |row| {
                row.stamp == stamp && (stands || !row.is_live())
            }));
            // Those others may have had a copy of its row alone. Under the stamp of then, this undoes none of their changes.
            rows.extend(companions.iter().filter(|row| !stands && row.table == TableId::Object).cloned());
        }
        if what == Accept::Same && was_tried {
            rows.extend(self.withdrawn.iter().map(withdrawn));
        }
        rows
    }
}

fn bytes(row: &ObjectRow) -> RowBytes {
    RowBytes { table: TableId::Object, bytes: codec::encode(row) }
}

/// The rows with another stamp, of objects only those that `count`, and of several states of one the last.
fn restated(
    rows: impl Iterator<Item = RowBytes>,
    stamp: Stamp,
    counts: impl Fn(&ObjectRow) -> bool,
) -> Vec<RowBytes> {
    let (objects, mut rows): (Vec<_>, Vec<_>) = rows.partition(|row| row.table == TableId::Object);
    let decoded = objects.iter().filter_map(|row| codec::decode::<ObjectRow>(&row.bytes).ok());
    let mut objects: Vec<ObjectRow> = decoded.filter(counts).collect();
    objects.sort_by_cached_key(|row| (row.sort_key(), Reverse(row.stamp)));
    objects.dedup_by(|later, first| later.sort_key() == first.sort_key() && later.stamp < first.stamp);
    rows.extend(objects.into_iter().map(|object| bytes(&ObjectRow { stamp, ..object })));
    // Each node that has them tells the same.
    rows.sort_by(|a, b| a.bytes.cmp(&b.bytes));
    rows.dedup();
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::{ObjectState, ObjectVersion, Slot};

    fn row(slot: Slot, stamp: Stamp, is_live: bool) -> ObjectRow {
        let version = ObjectVersion {
            id: VersionId([9; 16]),
            modified_ms: 0,
            size: 0,
            etag: "e".into(),
            checksum: None,
            detail: None,
        };
        let state = if is_live { ObjectState::Live(Box::new(version)) } else { ObjectState::Tombstone };
        ObjectRow { bucket: BucketId::default(), shard: 0, key: "k".into(), slot, stamp, state }
    }

    #[test]
    fn a_version_that_was_withdrawn_does_not_come_back_with_the_next_write() {
        let (found, ballot) = (Stamp { micros: 5, writer: 7 }, Stamp { micros: 9, writer: 1 });
        let told = [row(Slot::KEPT_NULL, found.before(), true), row(Slot::KEPT_NULL, found, false)];
        for rows in [told.each_ref().map(bytes), [&told[1], &told[0]].map(bytes)] {
            let current = Governed::Object(row(Slot::Null, found, false));
            let told = vec![(found, rows.to_vec()), (found, rows.to_vec())];
            let built_on = Along::default().build_on(&current, told, ballot);
            assert_eq!(built_on, [bytes(&row(Slot::KEPT_NULL, ballot.before(), false))]);
        }
    }
}
