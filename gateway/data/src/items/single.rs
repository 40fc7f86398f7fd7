//! Reads, inserts and deletes single K2V items.

use super::Items;
use super::claimed::{Claimed, cost};
use super::error::{ItemError, ItemResult, check_keys};
use crate::control::types::Bucket;
use bytes::Bytes;
use hayloft_common::boxed;
use hayloft_common::k2v::{Context, Item};
use hayloft_proto::quorum::k2v::{Insert, insert_of};

/// Sets the batch size in a `Refused` error.
pub(crate) fn with_batch_size(total: usize) -> impl Fn(hayloft_proto::quorum::k2v::K2vError) -> ItemError {
    move |error| match ItemError::from(error) {
        ItemError::Refused { items, .. } => ItemError::Refused { items, total },
        other => other,
    }
}

impl Items {
    /// An item with all its values; deleted ones are returned as tombstones. One round trip.
    #[tracing::instrument(level = "debug", skip_all)]
    #[boxed]
    pub async fn read(
        &self,
        bucket: &Bucket,
        partition_key: &str,
        sort_key: &str,
    ) -> ItemResult<Claimed<Item>> {
        check_keys(partition_key, sort_key)?;
        let keys = [sort_key.to_owned()];
        let monotonic = bucket.row.monotonic_reads.value;
        let found = self.store().read(bucket.id(), partition_key, &keys, monotonic).await?;
        let item = found.into_iter().next().flatten().filter(|item| item.dots().next().is_some());
        let item = item.ok_or(ItemError::NoSuchItem)?;
        let cost = cost(sort_key, &item);
        self.claim_response(item, cost).await
    }

    /// Writes a value that supersedes the values in the causal context `seen`. A `None` value deletes them. One round trip.
    #[tracing::instrument(level = "debug", skip_all)]
    #[boxed]
    pub async fn insert(
        &self,
        bucket: &Bucket,
        partition_key: &str,
        sort_key: &str,
        seen: Context,
        value: Option<Bytes>,
    ) -> ItemResult<()> {
        let item = insert_of(partition_key, sort_key, seen, value);
        self.check_insert(&item)?;
        let items = vec![item];
        let _quota = self.admit(bucket, &items).await?;
        self.store().insert(bucket.id(), items).await.map_err(with_batch_size(1))
    }

    /// Refuses keys and values that are too large.
    pub(crate) fn check_insert(&self, item: &Insert) -> ItemResult<()> {
        check_keys(&item.partition_key, &item.sort_key)?;
        let (size, max) = (item.value.as_ref().map_or(0, Bytes::len), self.limits.max_value_size);
        if size <= max { Ok(()) } else { Err(ItemError::ValueTooLarge { size, max }) }
    }
}
