//! Reads rows from several nodes' metadata for an offline extraction. Like a gateway, it authenticates each copy and then merges the valid ones.
//!
//! A row's *detail* is its bulky part (inline data or a block list), which is stored in a separate keyspace.

use super::error::{Problem, ProblemKind};
use super::replica::{Coverage, Replica};
use crate::meta::range::after_prefix;
use crate::meta::{KeyRange, Space, Step};
use crate::tables::read::PAGE_BYTES;
use crate::tables::stored::{self, Stored};
use crate::tables::{Tables, TablesError, key};
use bytes::Bytes;
use hayloft_common::crypt::{Generation, Keys, PLAINTEXT, Rejection};
use hayloft_common::schema::TableId;
use hayloft_common::sealing::{RejectedRow, Sealable};
use std::collections::BTreeMap;

pub(super) struct Rows {
    pub(super) replicas: Vec<Replica>,
    pub(super) tables: Tables,
    pub(super) keys: Keys,
}

/// The merge of all copies of a row.
pub(super) struct Merged<R> {
    pub(super) sort_key: Vec<u8>,
    pub(super) row: Option<R>,
    /// Set if no copy is valid, or if an invalid one is newer than `row`.
    pub(super) problem: Option<Problem>,
}

/// The stored copies of rows, by key.
type Page<'a> = BTreeMap<Bytes, Vec<(&'a Replica, Bytes)>>;
type RowCopy<'a, R> = (&'a Replica, Result<R, TablesError>);

impl Rows {
    fn coverage(&self, partition: u16) -> Coverage {
        self.replicas.iter().map(|replica| replica.coverage(partition)).max().unwrap_or(Coverage::None)
    }

    /// The nodes to read a partition key from. Stale replicas can bring deleted objects back, so they are used only if no node has the complete
    /// partition.
    fn replicas_of(&self, partition_key: &[u8]) -> impl Iterator<Item = &Replica> + use<'_> {
        let partition = self.tables.partition(partition_key);
        let is_complete = self.coverage(partition) == Coverage::Complete;
        self.replicas
            .iter()
            .filter(move |replica| !is_complete || replica.coverage(partition) > Coverage::Stale)
    }

    /// One row with its detail.
    pub(super) fn get<R: Sealable>(&self, partition_key: &[u8], sort_key: &[u8]) -> Merged<R> {
        let key = self.tables.key(partition_key, sort_key);
        let copies = self.replicas_of(partition_key).filter_map(|replica| {
            Some((replica, stored::load::<R>(&*replica.view, key.as_bytes()).transpose()?))
        });
        self.merge(
            key.as_bytes(),
            copies.map(|(replica, copy)| (replica, copy.map(|(row, _)| row))).collect(),
        )
    }

    /// The rows whose sort keys begin with `prefix`, in order and without details.
    pub(super) fn scan<'a, R: Sealable>(
        &'a self,
        partition_key: Vec<u8>,
        prefix: &[u8],
    ) -> impl Iterator<Item = Merged<R>> + use<'a, R> {
        let mut rest = Some(KeyRange::prefix(self.tables.key(&partition_key, prefix).as_bytes()));
        let pages = std::iter::from_fn(move || {
            let range = rest.take()?;
            let (page, next) = self.page(R::TABLE, &partition_key, &range);
            rest = next.map(|from| KeyRange { from, to: range.to });
            Some(page)
        });
        pages.flatten().map(|(key, values)| {
            let decode = |value: &Bytes| Stored::parse(R::TABLE, &key, value)?.decode_short(&key);
            self.merge(&key, values.iter().map(|(replica, value)| (*replica, decode(value))).collect())
        })
    }

    /// All copies of the first rows of a range, and the key at which the next page begins.
    fn page(&self, table: TableId, partition_key: &[u8], range: &KeyRange) -> (Page<'_>, Option<Vec<u8>>) {
        let mut page = Page::new();
        let mut next: Option<Vec<u8>> = None;
        for replica in self.replicas_of(partition_key) {
            let range = KeyRange { from: range.from.clone(), to: next.clone().or_else(|| range.to.clone()) };
            let mut bytes = 0;
            replica.scan(Space::Table(table), &range, &mut |key, value| {
                if bytes >= PAGE_BYTES {
                    next = Some(key.to_vec());
                    return Step::Stop;
                }
                bytes += key.len() + value.len();
                page.entry(key.clone()).or_default().push((replica, value.clone()));
                Step::Next
            });
        }
        page.retain(|key, _| next.as_ref().is_none_or(|next| key[..] < next[..]));
        (page, next)
    }

    /// The oldest acceptable key generation for a row. Older copies are rejected, because a removed gateway still has those keys and could have
    /// forged them.
    fn min_generation<R: Sealable>(&self, partition_key: &[u8], copies: &[RowCopy<'_, R>]) -> Generation {
        let partition = self.tables.partition(partition_key);
        let replica_minimum = |replica: &Replica| {
            let own = copies.iter().find(|(holder, _)| std::ptr::eq(*holder, replica));
            replica.min_generation(partition, own.and_then(|(_, copy)| copy.as_ref().ok()?.generation()))
        };
        self.replicas.iter().map(replica_minimum).max().unwrap_or(PLAINTEXT)
    }

    fn merge<R: Sealable>(&self, key: &[u8], copies: Vec<RowCopy<'_, R>>) -> Merged<R> {
        let (partition_key, sort_key) = key::split(key).unwrap_or_default();
        let (mut merged, mut invalid) = (None::<R>, Vec::new());
        let min_generation = self.min_generation(partition_key, &copies);
        for (_, copy) in copies {
            let mut row = match copy {
                Ok(row) => row,
                Err(error) => {
                    let reason = match error {
                        TablesError::Damaged { reason, .. } => reason,
                        other => other.to_string(),
                    };
                    let message = format!("the {} row is corrupt: {reason}", R::TABLE.name());
                    invalid.push((None, Problem::new(ProblemKind::DamagedMetadata, message)));
                    continue;
                }
            };
            let matches_key = row.partition_key() == partition_key && row.sort_key() == sort_key;
            let opened = match row.generation() {
                _ if !matches_key => Err(Rejection::Misplaced),
                Some(generation @ 1..) if generation < min_generation => Err(Rejection::Retired(generation)),
                _ => row.open(&self.keys),
            };
            match (opened, &mut merged) {
                (Ok(()), Some(merged)) => merged.merge(&row),
                (Ok(()), None) => merged = Some(row),
                (Err(reason), _) => {
                    let rejected = RejectedRow::new(R::TABLE, partition_key, sort_key, reason);
                    invalid.push((row.stamp(), Problem::new(ProblemKind::RejectedRow, rejected)));
                }
            }
        }
        invalid.retain(|(stamp, _)| merged.as_ref().is_none_or(|row| *stamp > row.stamp()));
        Merged {
            sort_key: sort_key.to_vec(),
            row: merged,
            problem: invalid.pop().map(|(_, problem)| problem),
        }
    }

    /// Visits each partition key of a table, once for each node that has rows under it.
    pub(super) fn partition_keys(&self, table: TableId, mut visit: impl FnMut(&[u8])) {
        for replica in &self.replicas {
            replica.scan(Space::Table(table), &KeyRange::all(), &mut |key, _| {
                let Some((partition_key, sort_key)) = key::split(key) else { return Step::Next };
                visit(partition_key);
                after_prefix(&key[..key.len() - sort_key.len()]).map_or(Step::Stop, Step::Seek)
            });
        }
    }

    /// Why a scan of a partition key may have missed rows. `what` names those rows for the message.
    pub(super) fn gap(&self, table: TableId, partition_key: &[u8], what: &str) -> Option<Problem> {
        let key = self.tables.key(partition_key, &[]);
        let (partition, range) = (key.partition(), KeyRange::prefix(key.base()));
        let (kind, reason) = match self.coverage(partition) {
            Coverage::None => (
                ProblemKind::MissingPartition,
                format!("is missing: none of these nodes held partition {partition}"),
            ),
            Coverage::Stale | Coverage::Filling => (
                ProblemKind::IncompletePartition,
                format!(
                    "may be incomplete or outdated: none of these nodes is known to have held all of partition {partition}"
                ),
            ),
            Coverage::Complete => {
                let complete =
                    self.replicas.iter().filter(|node| node.coverage(partition) == Coverage::Complete);
                let damage: Option<Vec<_>> =
                    complete.map(|node| node.damage(Space::Table(table), &range)).collect();
                (
                    ProblemKind::DamagedMetadata,
                    format!("may be incomplete or outdated: {}", damage?.join("; ")),
                )
            }
        };
        Some(Problem::new(kind, format!("{what} {reason}. Add another node's disks")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{Engine as _, memory};
    use hayloft_common::crdt::Lww;
    use hayloft_common::crypt::Ring;
    use hayloft_common::id::BucketId;
    use hayloft_common::schema::{AliasRow, Row as _};
    use hayloft_common::stamp::Stamp;

    fn keys(generation: Generation) -> Keys {
        Keys::new(&Ring::new(2, [1; 32]).at(generation).unwrap(), 1)
    }

    fn alias(micros: u64, generation: Generation) -> AliasRow {
        let target = Lww::new(Stamp { micros, writer: 1 }, Some(BucketId([1; 16])));
        let mut row = AliasRow { name: "photos".into(), target };
        row.seal(&keys(generation));
        row
    }

    #[test]
    fn a_row_under_a_retired_key_is_rejected_if_a_complete_replica_has_finished_key_rotation() {
        let view = memory::MemoryDisk::new().open().unwrap().snapshot();
        // The first node knows that key generation 1 is retired. The second node has a newer row that is encrypted under generation 1.
        for (coverage, own, extracted) in [
            (Coverage::Complete, Some(alias(10, 2)), Some(10)),
            (Coverage::Complete, None, None),
            (Coverage::Complete, Some(alias(10, 1)), Some(20)),
            (Coverage::Filling, None, Some(20)),
        ] {
            let nodes = [(coverage, 2), (Coverage::Complete, 1)];
            let replicas = nodes.map(|(coverage, oldest)| Replica::for_test(view.clone(), coverage, oldest));
            let (rows, later) =
                (Rows { replicas: replicas.into(), tables: Tables::new(0), keys: keys(2) }, alias(20, 1));
            let key = rows.tables.key(&later.partition_key(), &later.sort_key());
            let copies =
                rows.replicas.iter().zip([own, Some(later)]).filter_map(|(node, row)| Some((node, Ok(row?))));
            let merged = rows.merge(key.as_bytes(), copies.collect());
            assert_eq!(merged.row.map(|row| row.target.stamp.micros), extracted);
            assert_eq!(merged.problem.is_some(), extracted != Some(20));
        }
    }
}
