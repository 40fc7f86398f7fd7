//! Usage counters per index shard of a bucket: objects, bytes, unfinished uploads and their parts; and for K2V items,
//! per partition key and per bucket in a partition.
//!
//! Counters are written in the same batch as their rows, under the same partition and partition key, so they are dropped with the partition. Several
//! replicas count the same rows, so a reader uses one node's answer per shard, never the sum. They are not a replicated table, which would add a
//! write for every object write and need its own repair. They depend only on the rows, so they converge when the rows do.

use super::reaction::Counts;
use super::{Overlay, TablesError};
use crate::meta::{KeyRange, Space, View};
use bytes::Bytes;
use hayloft_common::codec::{self, Format};
use hayloft_proto_rpc::message::k2v::K2vCounts;
use hayloft_proto_rpc::message::table::IndexCounters;
use std::collections::BTreeMap;

impl Format for Counts {
    const NAME: &'static str = "index counters";
}

fn decode(value: Option<Bytes>) -> Result<Counts, TablesError> {
    let Some(value) = value else { return Ok(Counts::default()) };
    codec::decode(&value)
        .map_err(|e| TablesError::DamagedEntry { what: "index counters", reason: e.to_string() })
}

/// Adds to the counters of the partition key whose rows begin with `base`.
pub(crate) fn change(overlay: &mut Overlay<'_>, base: &[u8], delta: Counts) -> Result<(), TablesError> {
    if delta == Counts::default() {
        return Ok(());
    }
    let old = decode(overlay.get(Space::Counters, base)?)?;
    // Sizes are checked when rows come in (at most 5 TiB each): a sum that wraps would take 1.8 million such rows.
    let new = old + delta;
    // All-zero counters are stored as no entry, so that the stored state does not depend on the order in which rows arrived.
    if new == Counts::default() {
        overlay.delete(Space::Counters, base.to_vec());
    } else {
        overlay.put(Space::Counters, base.to_vec(), codec::encode(&new));
    }
    Ok(())
}

/// A correction to the counters of one row key prefix (`base`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CountersCorrection {
    pub(super) base: Vec<u8>,
    /// The difference to add to the stored counters.
    delta: Counts,
    /// The recounted values, used if the stored counters are unreadable. They are still current then, because unreadable counters make every update
    /// fail.
    counted: Counts,
}

/// The counters of a partition that differ from `counted`, a recount on the same view.
pub(crate) fn corrections(
    view: &dyn View,
    partition: u16,
    mut counted: BTreeMap<Vec<u8>, Counts>,
) -> Result<Vec<CountersCorrection>, TablesError> {
    let mut stored: BTreeMap<Vec<u8>, Option<Counts>> = BTreeMap::new();
    let range = KeyRange::prefix(&partition.to_be_bytes());
    view.for_each(Space::Counters, &range, &mut |key, value| {
        stored.insert(key.to_vec(), decode(Some(value.clone())).ok());
    })?;
    for base in stored.keys() {
        counted.entry(base.clone()).or_default();
    }
    let mut mismatches = Vec::new();
    for (base, counted) in counted {
        let actual = stored.get(&base).copied().unwrap_or_else(|| Some(Counts::default()));
        if actual != Some(counted) {
            mismatches.push(CountersCorrection { base, delta: counted - actual.unwrap_or(counted), counted });
        }
    }
    Ok(mismatches)
}

/// Applies a correction. It is a delta, so it stays valid if rows have changed since the recount.
pub(crate) fn correct(overlay: &mut Overlay<'_>, correction: &CountersCorrection) -> Result<(), TablesError> {
    let CountersCorrection { base, delta, counted } = correction;
    let damaged = decode(overlay.get(Space::Counters, base)?).is_err();
    if damaged {
        overlay.delete(Space::Counters, base.clone());
    }
    change(overlay, base, if damaged { *counted } else { *delta })
}

/// The number of K2V items under a key prefix, including uncommitted writes.
pub(crate) fn items(overlay: &Overlay<'_>, base: &[u8]) -> Result<i64, TablesError> {
    Ok(decode(overlay.get(Space::Counters, base)?)?.items)
}

/// The K2V counters of a key prefix.
pub(crate) fn read_k2v(view: &dyn View, base: &[u8]) -> Result<K2vCounts, TablesError> {
    let record = decode(view.get(Space::Counters, base)?)?;
    let count = |n: i64| u64::try_from(n).unwrap_or(0);
    Ok(K2vCounts {
        entries: count(record.items),
        conflicts: count(record.conflicts),
        values: count(record.values),
        bytes: count(record.value_bytes),
    })
}

/// The counters of the partition key whose rows begin with `base`.
pub(crate) fn read(view: &dyn View, base: &[u8]) -> Result<IndexCounters, TablesError> {
    let record = decode(view.get(Space::Counters, base)?)?;
    // The counts are never negative, because they are updated atomically with the rows.
    let count = |n: i64| u64::try_from(n).unwrap_or(0);
    Ok(IndexCounters {
        objects: count(record.objects),
        bytes: count(record.bytes),
        uploads: count(record.uploads),
        parts: count(record.parts),
        part_bytes: count(record.part_bytes),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn counter_encoding_is_stable() {
        crate::golden::check::<super::Counts>();
    }
}
