//! Writes K2V items. The gateway gives each write a unique version (a *dot*, see [`super::dots`]), and sends it to all replicas concurrently, as a
//! row that holds only the change. Retries are idempotent.

use super::K2v;
use super::batch_write::{CALL_BYTES, PlacedRow, write_batch};
use super::dots::{self, Dots};
use super::types::{Insert, K2vError};
use crate::message::k2v::K2vRefusal;
use crate::message::table::{RowBytes, WriteMode};
use crate::quorum::{QuorumError, space};
use futures::future::try_join_all;
use hayloft_common::codec;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Item;
use hayloft_common::limits::MAX_K2V_ITEM;
use hayloft_common::schema::{K2vItemRow, TableId, placement_hash_of};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The writes of one item, with their indexes in the request.
#[derive(Default)]
struct Writes {
    key: dots::Key,
    item: Item,
    indexes: Vec<usize>,
}

impl Dots {
    /// Assigns dots to `items`, and passes one change for each item to `write`, which returns the indexes of those that are too large.
    pub async fn insert<F: Future<Output = Result<Vec<usize>, K2vError>>>(
        &self,
        bucket: BucketId,
        items: Vec<Insert>,
        write: impl FnOnce(Vec<K2vItemRow>) -> F,
    ) -> Result<(), K2vError> {
        let (mut refused, mut by_item) = (Vec::new(), BTreeMap::<(String, String), Writes>::new());
        let batch = Arc::default();
        for (index, insert) in items.into_iter().enumerate() {
            let Insert { partition_key, sort_key, seen, value } = insert;
            let key = dots::key(&bucket, &partition_key, &sort_key);
            let bytes = value.as_ref().map_or(0, bytes::Bytes::len);
            let writes = by_item.entry((partition_key, sort_key)).or_default();
            if !writes.indexes.is_empty() && writes.item.value_bytes() + bytes > MAX_K2V_ITEM {
                refused.push((index, K2vRefusal::TooLarge));
                continue;
            }
            match seen.is_valid().then(|| self.write(&batch, key, &seen, value)).flatten() {
                Some(item) => {
                    writes.key = key;
                    writes.item.merge(&item);
                    writes.indexes.push(index);
                }
                None => refused.push((index, K2vRefusal::Token)),
            }
        }
        let (mut rows, mut indexes, mut keys) = (Vec::new(), Vec::new(), Vec::new());
        for ((partition_key, sort_key), writes) in by_item {
            if writes.indexes.is_empty() {
                continue;
            }
            keys.push(writes.key);
            indexes.push(writes.indexes);
            rows.push(K2vItemRow { bucket, partition_key, sort_key, item: writes.item });
        }
        let too_large = match write(rows).await {
            Err(K2vError::Unavailable(error)) if error.is_no_space() => {
                for key in &keys {
                    self.refused(key);
                }
                return Err(if batch.is_sent_again() { error.with_rows_stored() } else { error }.into());
            }
            result => result?,
        };
        for row in too_large {
            self.refused(&keys[row]);
            refused.extend(indexes[row].iter().map(|index| (*index, K2vRefusal::TooLarge)));
        }
        if refused.is_empty() {
            return Ok(());
        }
        refused.sort_by_key(|(index, _)| *index);
        Err(K2vError::Refused(refused))
    }
}

impl K2v {
    /// Writes items. On return they are durable on write quorums, except those reported as refused, which a few nodes may still have stored.
    /// If too few nodes have space for any of them, none is sent. After any other error, some may have been written or may be written later.
    pub async fn insert(&self, bucket: BucketId, items: Vec<Insert>) -> Result<(), K2vError> {
        self.dots.insert(bucket, items, |rows| async move { self.write(&rows).await }).await
    }

    /// Writes changes whose dots the caller has assigned. Returns the indexes of those that would make their items too large.
    pub async fn write(&self, changes: &[K2vItemRow]) -> Result<Vec<usize>, K2vError> {
        let place = |row: &K2vItemRow| PlacedRow {
            place: placement_hash_of(&K2vItemRow::partition_key_of(&row.bucket, &row.partition_key)),
            row: RowBytes { table: TableId::K2vItem, bytes: codec::encode(row) },
        };
        let (rows, are_values): (Vec<_>, Vec<_>) =
            changes.iter().map(|row| (place(row), !row.item.is_tombstone())).unzip();
        self.check_space(&rows, &are_values).await?;
        Ok(write_batch(&self.cluster, rows, WriteMode::Put, None, &self.stragglers)
            .await?
            .into_iter()
            .collect())
    }

    /// Checks each replica set once. One value shows that a write adds data, so the others are not sent.
    async fn check_space(&self, rows: &[PlacedRow], are_values: &[bool]) -> Result<(), QuorumError> {
        let (layout, mut groups) = (self.cluster.layout(), BTreeMap::<_, Vec<_>>::new());
        for (row, is_value) in rows.iter().zip(are_values) {
            let mut sets = layout.write_sets(layout.partition_of(&row.place)).unwrap_or_default();
            for set in &mut sets {
                set.sort_unstable();
            }
            groups.entry(sets).or_default().push((row, *is_value));
        }
        // A node may be in every replica set.
        let bytes = rows.iter().map(|row| row.row.bytes.len() as u64).sum::<u64>();
        let checks = groups.values().filter_map(|group| {
            let sample = || {
                let values = group.iter().filter(|(_, is_value)| *is_value).map(|(row, _)| &row.row);
                if let Some(smallest) = values.min_by_key(|row| row.bytes.len()) {
                    return vec![smallest.clone()];
                }
                let mut size = 0;
                let first = group.iter().map(|(row, _)| &row.row).take_while(|row| {
                    size += row.bytes.len();
                    size <= CALL_BYTES
                });
                first.cloned().collect()
            };
            let (place, own) = (&group.first()?.0.place, group.iter().map(|(row, _)| row.row.bytes.len()));
            space::spend(&self.cluster, place, own.sum::<usize>() * space::ROW_COPIES);
            Some(space::check_with(&self.cluster, place, bytes, sample))
        });
        try_join_all(checks.collect::<Vec<_>>()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{RemoteCode, RpcError};
    use hayloft_common::env::Env;
    use hayloft_common::id::NodeId;
    use hayloft_common::k2v::Context;

    fn item(value: &'static str) -> Vec<Insert> {
        vec![crate::quorum::k2v::insert_of("p", "s", Context::new(), Some(value.into()))]
    }

    /// Writes a value, and returns all that were sent with it.
    async fn store(dots: &Dots, value: &'static str) -> Vec<bytes::Bytes> {
        let mut sent = Vec::new();
        let write = |rows: Vec<K2vItemRow>| {
            sent.extend(rows[0].item.values().into_iter().flatten().cloned());
            async { Ok(Vec::new()) }
        };
        dots.insert(BucketId::default(), item(value), write).await.unwrap();
        sent
    }

    /// Has a value refused for lack of space, after `meanwhile` has run.
    async fn refuse(dots: &Dots, value: &'static str, meanwhile: impl Future<Output = ()>) -> K2vError {
        let write = |_| async {
            meanwhile.await;
            let errors = vec![(NodeId::default(), RpcError::remote(RemoteCode::NoSpace, "full"))];
            Err(QuorumError::NoQuorum { wanted: 1, answered: 0, errors }.into())
        };
        dots.insert(BucketId::default(), item(value), write).await.unwrap_err()
    }

    #[tokio::test]
    async fn a_write_that_was_refused_for_lack_of_space_is_never_sent_again() {
        let dots = Dots::new(Env::real());
        store(&dots, "before").await;
        let error = refuse(&dots, "refused", async {}).await;
        assert!(matches!(error, K2vError::Unavailable(QuorumError::NoQuorum { .. })), "{error:?}");
        assert_eq!(store(&dots, "after").await, ["after"]);
    }

    #[tokio::test]
    async fn a_refused_write_that_another_one_has_carried_has_an_unknown_outcome() {
        let dots = Dots::new(Env::real());
        let concurrent = async { assert_eq!(store(&dots, "second").await, ["first", "second"]) };
        let error = refuse(&dots, "first", concurrent).await;
        assert!(matches!(error, K2vError::Unavailable(QuorumError::PartlyRefused { .. })), "{error:?}");
    }
}
