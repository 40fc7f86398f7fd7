//! Applies K2V inserts. Only this module assigns write identifiers (*dots*) on a node, and it does so in commit queue order.

use super::super::{Overlay, Tables, TablesError, apply, stored};
use hayloft_common::codec;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Item, WriterId};
use hayloft_common::schema::{K2vItemRow, Row};
use hayloft_proto_rpc::message::k2v::{K2vInsert, K2vRefusal};

/// Issues a dot: a writer ID and a timestamp that identify a write. The timestamp exceeds the writer's earlier dots and the lower bound that the
/// callback returns for the writer. Returns `None` if no such timestamp is available.
pub(crate) type NextDot<'a> = dyn FnMut(&dyn Fn(WriterId) -> u64) -> Option<(WriterId, u64)> + 'a;

/// The result of one write: the encoded merged row, or a refusal.
pub type Inserted = Result<Vec<u8>, K2vRefusal>;

impl Tables {
    /// Applies writes in order, each with a dot of its own. A refused write changes nothing. After an error, the overlay is unchanged.
    pub(crate) fn insert_k2v(
        self,
        overlay: &mut Overlay<'_>,
        bucket: BucketId,
        writes: Vec<K2vInsert>,
        next_dot: &mut NextDot<'_>,
        now_ms: u64,
    ) -> Result<Vec<Inserted>, TablesError> {
        let mut results = Vec::with_capacity(writes.len());
        for write in writes {
            let inserted = self.insert_one(overlay, bucket, write, next_dot, now_ms);
            results.push(inserted.inspect_err(|_| overlay.discard())?);
        }
        Ok(results)
    }

    fn insert_one(
        self,
        overlay: &mut Overlay<'_>,
        bucket: BucketId,
        write: K2vInsert,
        next_dot: &mut NextDot<'_>,
        now_ms: u64,
    ) -> Result<Inserted, TablesError> {
        let K2vInsert { partition_key, sort_key, seen, value } = write;
        if !seen.is_valid() {
            return Ok(Err(K2vRefusal::Token));
        }
        let mut row = K2vItemRow { bucket, partition_key, sort_key, item: Item::new() };
        let key = self.key(&row.partition_key(), &row.sort_key());
        let old = stored::load::<K2vItemRow>(overlay, key.as_bytes())?;
        if let Some((old, _)) = &old {
            row.item = old.item.clone();
        }
        let lower_bound = |writer| row.item.latest(writer).max(seen.get(writer));
        let Some((writer, time)) = next_dot(&lower_bound) else { return Ok(Err(K2vRefusal::Token)) };
        if !row.item.insert(writer, time, &seen, value) {
            return Ok(Err(K2vRefusal::Token));
        }
        if row.is_full() {
            return Ok(Err(K2vRefusal::TooLarge));
        }
        row.validate()?;
        let bytes = codec::encode(&row);
        apply::store(overlay, self.leaf_index(), &key, old, row, true, now_ms)?;
        Ok(Ok(bytes))
    }
}
