//! Reads of object rows that a read quorum could not prove to be decided (`common/docs/conditional-writes.md`, "Reads").

use super::folders::Folders;
use super::omitted::{MergedRange, ReadSize};
use super::read::{Confirmation, Consistency, MergedRow, merge};
use super::{Rows, all, decode};
use crate::error::{DomainError, DomainResult};
use hayloft_common::cas::{CasRow, Lineage, RowStamp, Wanted, ballot};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{ObjectRow, Row, TableId, sort_key};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::ReadRow;
use std::collections::BTreeSet;

/// The decided state of an object's row, and the recent writes that led to it.
struct Decision {
    row: Option<CasRow>,
    stamp: RowStamp,
    lineage: Lineage,
    /// The ballot of the read. If it has rewritten the row, all other attempts below it have lost.
    ballot: Stamp,
}

impl Decision {
    /// Whether `version`, one of the key's `versions`, was created by an attempt that has lost, or that follows this decision.
    fn excludes(&self, version: &ObjectRow, versions: &[ObjectRow], import_ceiling: u64) -> bool {
        let Some(created) = created_at(version) else { return false };
        // Another losing attempt may have restamped the version above the winner. But a version's id lies between the base and the ballot
        // of its write, so only one of those in that range is real. Imported versions have older ids, so the rule does not cover them.
        let has_won_instead = |other: &ObjectRow| {
            created_at(other)
                .is_some_and(|at| self.lineage.skips(at.min(created)..=at.max(created), self.stamp))
                && self.has_written(other)
        };
        self.lineage.skips(created..=version.stamp, self.stamp)
            || ballot(version.stamp) < self.ballot.max(self.stamp.stamp())
                && created.micros >= import_ceiling
                && !self.has_written(version)
                && versions.iter().any(has_won_instead)
    }

    /// Whether the version is current, or its row may come from a write that took effect. Inherited rows are stamped just below the ballot.
    fn has_written(&self, version: &ObjectRow) -> bool {
        matches!(&self.row, Some(CasRow::Object(current)) if created_at(current) == created_at(version))
            || !self.lineage.skips(version.stamp..=ballot(version.stamp), self.stamp)
    }
}

/// `None` for a tombstone or a `null` version.
fn created_at(row: &ObjectRow) -> Option<Stamp> {
    row.live().map(|version| version.id).filter(|id| id.is_versioned())?.created_at()
}

fn object_row(partition_key: &[u8], sort_key: &[u8]) -> ReadRow {
    ReadRow { table: TableId::Object, partition_key: partition_key.to_vec(), sort_key: sort_key.to_vec() }
}

impl Rows {
    pub(super) fn decides_reads(&self) -> bool {
        self.store.decides_reads() && !self.planted.has(PlantedBug::ReadUndecided)
    }

    /// Waits for the decision on an object's row, and finishes it if its writer does not.
    async fn decide(&self, read: ReadRow) -> DomainResult<Decision> {
        let key = sort_key::split(&read.sort_key).map_or_default(|(key, _)| key);
        let mut operation = self.store.conditional(&self.clock, read, Wanted::Never, Stamp::ZERO, None);
        let (stamp, lineage) = operation.read().await.map_err(|error| {
            DomainError::unavailable(format!(
                "the outcome of the last write of {:?} cannot be determined: {error}",
                String::from_utf8_lossy(&key)
            ))
        })?;
        Ok(Decision { row: operation.row().cloned(), stamp, lineage, ballot: operation.stamp() })
    }

    /// Reads the decided state of an object's row.
    pub(super) async fn read_decided<R: Row>(
        &self,
        partition_key: &[u8],
        sort_key: &[u8],
    ) -> DomainResult<Option<R>> {
        let read = object_row(partition_key, sort_key);
        match self.decide(read.clone()).await {
            Ok(decision) => decision.row.map(|row| decode(&row.encode())).transpose(),
            Err(error) => {
                // The writer's mark may have arrived since. A read quorum is then enough, which can be smaller than a write quorum.
                let replies = self.store.read_row(read).await?;
                let decided = merge::<R>(&replies)?.filter(|merged| merged.is_decided(&replies));
                decided.map(|merged| Some(merged.row)).ok_or(error)
            }
        }
    }

    /// As [`Rows::read_page`], for objects with their versions. It leaves out the versions of attempts that have not taken effect.
    pub(crate) async fn read_version_page(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        (from, to): (&[u8], Option<&[u8]>),
        size: ReadSize,
        import_ceiling: u64,
        mut folders: Option<Folders<'_>>,
    ) -> DomainResult<MergedRange<ObjectRow>> {
        let (mut page, replies, _) = self
            .fetch_page::<ObjectRow>(consistency, partition_key, from, to, size, folders.as_mut())
            .await?;
        let is_doubtful = |merged: &&MergedRow<ObjectRow>| {
            if merged.row.is_current() {
                self.confirmation(consistency, merged, &replies) == Confirmation::Decision
            } else {
                // If one reply is a read quorum, every prepare has asked all replicas, so no stored attempt was skipped.
                merged.row.is_live()
                    && replies.all.len() > 1
                    && merged.proof.is_doubtful_companion(replies.all.len(), replies.from_write_quorum)
                    && self.decides_reads()
            }
        };
        let keys: BTreeSet<String> =
            page.rows.values().filter(is_doubtful).map(|merged| merged.row.key.clone()).collect();
        page.rows.retain(|_, merged| !keys.contains(&merged.row.key));
        self.confirm(consistency, partition_key, &mut page.rows, &replies).await?;
        let end = page.next.as_deref().or(to);
        let reads = keys
            .iter()
            .map(|key| self.decided_versions(consistency, partition_key, key, from, end, import_ceiling));
        let rows = all(reads.collect()).await?;
        page.rows.extend(rows.into_iter().flatten().map(|row| (row.sort_key(), MergedRow::new(row, &[]))));
        if let Some(folders) = folders {
            folders.end_in_first_uncertain(from, &mut page);
        }
        Ok(page)
    }

    /// Those decided rows of `key` whose sort keys are between `from` and `to`.
    async fn decided_versions(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        key: &str,
        from: &[u8],
        to: Option<&[u8]>,
        import_ceiling: u64,
    ) -> DomainResult<Vec<ObjectRow>> {
        let current_key = ObjectRow::current_key(key);
        let decision = self.decide(object_row(partition_key, &current_key)).await?;
        // The versions are read after the decision, so that they include those of all writes up to it.
        let first = [&current_key[..], &[0]].concat().max(from.to_vec());
        let end_of_key = sort_key::after_prefix(&sort_key::encode(key.as_bytes()));
        let end = end_of_key.into_iter().chain(to.map(<[u8]>::to_vec)).min();
        let (versions, _) =
            self.read_range::<ObjectRow>(consistency, partition_key, first, end, usize::MAX).await?;
        let mut rows: Vec<_> = versions
            .iter()
            .filter(|row| !decision.excludes(row, &versions, import_ceiling))
            .cloned()
            .collect();
        if let Some(CasRow::Object(mut current)) = decision.row.filter(|_| from <= &current_key[..]) {
            current.detach();
            rows.push(current);
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::row::empty_version;
    use hayloft_common::cas::Step;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::ObjectState;

    #[test]
    fn only_versions_that_no_effective_write_created_are_excluded() {
        let at = |micros| Stamp { micros, writer: 1 };
        let version = |(created, stamp)| {
            let state = ObjectState::Live(empty_version(VersionId::versioned(at(created))).into());
            ObjectRow::current(BucketId::default(), 0, "key".into(), at(stamp), state)
        };
        let mut lineage = Lineage::default();
        for stamp in [20, 30, 40] {
            lineage.push(Step { stamp: at(stamp), base: RowStamp::Row(at(stamp - 10)) });
        }
        let decision = Decision {
            row: Some(CasRow::Object(version((38, 40)))),
            stamp: RowStamp::Row(at(40)),
            lineage,
            ballot: at(50),
        };
        // Losing attempts have restamped some of each kind.
        let real = [(5, 10), (18, 20), (28, 35), (38, 45)].map(version);
        let lost = [(12, 15), (13, 25), (32, 33), (34, 47), (42, 43)].map(version);
        let all = [&real[..], &lost].concat();
        assert!(all.iter().filter(|row| !decision.excludes(row, &all, 0)).eq(&real));
        assert!(!decision.excludes(&version((13, 25)), &all, 14), "an imported version is real");
    }
}
