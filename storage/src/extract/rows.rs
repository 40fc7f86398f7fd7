//! Reads rows from several nodes' metadata. Like a gateway, it authenticates each copy and then merges the valid ones.

use super::error::{Problem, ProblemKind};
use super::replica::{Coverage, Replica};
use crate::meta::range::after_prefix;
use crate::meta::{KeyRange, Space, Step};
use crate::tables::read::PAGE_BYTES;
use crate::tables::stored::{self, Stored};
use crate::tables::{Tables, TablesError, key};
use bytes::Bytes;
use hayloft_common::crypt::{Keys, Rejection};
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

impl Rows {
    fn coverage(&self, partition: u16) -> Coverage {
        self.replicas.iter().map(|replica| replica.coverage(partition)).max().unwrap_or(Coverage::None)
    }

    /// Stale rows can bring deleted objects back, so they are used only if no node has the complete partition.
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
        let copies = self
            .replicas_of(partition_key)
            .filter_map(|replica| stored::load::<R>(&*replica.view, key.as_bytes()).transpose());
        self.merge(key.as_bytes(), copies.map(|copy| copy.map(|(row, _)| row)))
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
            self.merge(
                &key,
                values.iter().map(|value| Stored::parse(R::TABLE, &key, value)?.decode_short(&key)),
            )
        })
    }

    /// All copies of the first rows of a range, and the key at which the next page begins.
    fn page(
        &self,
        table: TableId,
        partition_key: &[u8],
        range: &KeyRange,
    ) -> (BTreeMap<Bytes, Vec<Bytes>>, Option<Vec<u8>>) {
        let mut page = BTreeMap::<Bytes, Vec<Bytes>>::new();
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
                page.entry(key.clone()).or_default().push(value.clone());
                Step::Next
            });
        }
        page.retain(|key, _| next.as_ref().is_none_or(|next| key[..] < next[..]));
        (page, next)
    }

    fn merge<R: Sealable>(
        &self,
        key: &[u8],
        copies: impl Iterator<Item = Result<R, TablesError>>,
    ) -> Merged<R> {
        let (partition_key, sort_key) = key::split(key).unwrap_or_default();
        let (mut merged, mut invalid) = (None::<R>, Vec::new());
        for copy in copies {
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
            let is_in_place = row.partition_key() == partition_key && row.sort_key() == sort_key;
            let opened = if is_in_place { row.open(&self.keys) } else { Err(Rejection::Misplaced) };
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
