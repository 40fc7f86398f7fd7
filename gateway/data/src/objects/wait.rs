//! Waiting for an object to change. It needs no change feed: the object's replicas watch its row.

use super::Objects;
use super::row::shard_of;
use crate::control::types::Bucket;
use crate::store::feed::Watch;
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::feed::Watched;

pub struct ObjectWatch(Box<dyn Watch>);

impl ObjectWatch {
    /// Returns when the object may have changed since the caller last read it, or after half a minute. Cancel-safe.
    ///
    /// An acknowledged write is on a write quorum, and a read quorum is watched, so one of its nodes reports the write. The first calls
    /// return at once, because each node first reports its current state.
    pub async fn changed(&mut self) {
        self.0.wait(Stamp::ZERO).await;
    }
}

impl Objects {
    pub fn watch(&self, bucket: &Bucket, key: &str) -> ObjectWatch {
        ObjectWatch(
            self.rows.store.feeds().watch(shard_of(bucket, key), Watched::Object { key: key.to_owned() }),
        )
    }
}
