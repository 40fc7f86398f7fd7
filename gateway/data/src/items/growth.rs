//! Quota checks: how much K2V writes add to a bucket's usage.

use super::Items;
use super::fan_out::FanOut;
use crate::control::types::Bucket;
use crate::control::usage::{Admitted, UsageCounts, minus, plus};
use crate::error::{DomainError, DomainResult};
use crate::limits::K2V_READ_BATCH;
use futures::FutureExt as _;
use hayloft_common::k2v::{Item, WriterId};
use hayloft_proto::quorum::k2v::Insert;
use std::collections::BTreeMap;

/// A placeholder for the node that will accept the writes.
const WRITER: WriterId = WriterId(0);

/// An item's usage.
fn usage_of(item: &Item) -> UsageCounts {
    let (values, bytes) = item.size();
    [i64::from(values > 0), bytes as i64, 0]
}

/// The change in an item's usage after `inserts`.
fn usage_delta(mut item: Item, inserts: &[&Insert]) -> UsageCounts {
    let before = usage_of(&item);
    for insert in inserts {
        let time = item.latest(WRITER).max(insert.seen.get(WRITER)) + 1;
        item.insert(WRITER, time, &insert.seen, insert.value.clone());
    }
    minus(usage_of(&item), before)
}

/// Writes of one item, by its partition key and sort key.
type ItemWrites<'a> = ((&'a str, &'a str), Vec<&'a Insert>);

impl Items {
    /// Checks the inserts against the bucket quota. See [`Control::admit`](crate::control::Control::admit).
    pub(super) async fn admit(&self, bucket: &Bucket, inserts: &[Insert]) -> DomainResult<Option<Admitted>> {
        let values = inserts.iter().filter_map(|insert| insert.value.as_ref());
        let max_growth = values.fold([0; 3], |sum, value| plus(sum, [1, value.len() as i64, 0]));
        self.control.admit(bucket, max_growth, || self.growth(bucket, inserts).boxed()).await
    }

    /// Computes the net change in usage by reading the affected items, in batches of [`K2V_READ_BATCH`] per partition key.
    async fn growth(&self, bucket: &Bucket, inserts: &[Insert]) -> DomainResult<UsageCounts> {
        let mut written: BTreeMap<(&str, &str), Vec<&Insert>> = BTreeMap::new();
        for insert in inserts {
            written.entry((&insert.partition_key, &insert.sort_key)).or_default().push(insert);
        }
        let written: Vec<ItemWrites<'_>> = written.into_iter().collect();
        let groups = written.chunk_by(|a, b| a.0.0 == b.0.0).flat_map(|group| group.chunks(K2V_READ_BATCH));
        let groups: Vec<_> = groups.collect();
        let fan_out = self.fan_out(bucket, groups.len()).without_monotonic_reads();
        let deltas =
            fan_out.all(groups.into_iter().map(|group| Self::group_growth(&fan_out, group)).collect());
        Ok(deltas.await?.into_iter().fold([0; 3], plus))
    }

    /// The growth of some items of one partition key.
    async fn group_growth(fan_out: &FanOut<'_>, group: &[ItemWrites<'_>]) -> DomainResult<UsageCounts> {
        let partition_key = group.first().map_or("", |((partition_key, _), _)| partition_key);
        let keys: Vec<String> = group.iter().map(|((_, sort_key), _)| (*sort_key).to_owned()).collect();
        let (mut sum, mut done) = ([0; 3], 0);
        while done < keys.len() {
            let found = fan_out.read(partition_key, &keys[done..]).await?;
            if found.is_empty() {
                return Err(DomainError::Internal("a batch read returned no items".into()));
            }
            for item in found {
                sum = plus(sum, usage_delta(item.unwrap_or_default(), &group[done].1));
                done += 1;
            }
        }
        Ok(sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use hayloft_common::k2v::Context;
    use hayloft_proto::quorum::k2v::insert_of;

    #[test]
    fn superseded_values_are_subtracted_from_usage() {
        let write = |seen: &Context, value: &'static [u8]| {
            insert_of("p", "s", seen.clone(), (!value.is_empty()).then(|| Bytes::from_static(value)))
        };
        let mut item = Item::new();
        assert!(item.insert(WriterId(7), 5, &Context::new(), Some(Bytes::from_static(b"12345"))));
        let (empty_context, seen) = (Context::new(), item.context());
        assert_eq!(usage_delta(Item::new(), &[&write(&empty_context, b"123")]), [1, 3, 0]);
        assert_eq!(usage_delta(item.clone(), &[&write(&empty_context, b"123")]), [0, 3, 0]);
        assert_eq!(usage_delta(item.clone(), &[&write(&empty_context, b"12345")]), [0, 0, 0]);
        assert_eq!(usage_delta(item.clone(), &[&write(&seen, b"123")]), [0, -2, 0]);
        assert_eq!(usage_delta(item.clone(), &[&write(&seen, b"")]), [-1, -5, 0]);
        assert_eq!(usage_delta(item, &[&write(&seen, b"123"), &write(&seen, b"4567")]), [0, 2, 0]);
    }
}
