//! Logs in memory what each batch has changed, for the caches of gateways (`common/docs/design.md`, "Invalidation").
//!
//! A change is logged after it can be read, and before it is acknowledged.

use crate::meta::{Batch, Space};
use crate::tables::key;
use hayloft_common::id::BucketId;
use hayloft_common::schema::TableId;
use hayloft_common::watch;
use hayloft_proto_rpc::message::invalidation::{CONTROL_TABLES, InvalidationLog, Topic};
use parking_lot::Mutex;

/// A gateway that misses more topics than this reads again what it has cached.
const CAPACITY: usize = 1 << 15;
const SHARD_KEY_LEN: usize = size_of::<BucketId>() + size_of::<u16>();

pub(crate) struct Invalidations {
    log: Mutex<InvalidationLog>,
    /// The position of the last urgent change, or `u64::MAX` once the node is stopping.
    urgent: watch::Sender<u64>,
}

impl Default for Invalidations {
    fn default() -> Self {
        Self { log: Mutex::new(InvalidationLog::new(CAPACITY)), urgent: watch::Sender::new(0) }
    }
}

/// What committing `batch` changes.
pub(super) fn topics_of(batch: &Batch) -> Vec<Topic> {
    let mut topics: Vec<Topic> = Vec::new();
    for (space, stored, value) in batch.iter() {
        // Garbage collection removes rows of shards, but changes nothing that their readers see.
        let table = match space {
            Space::Table(table) if CONTROL_TABLES.contains(&table) => table,
            Space::Table(TableId::Feed) if value.is_some() => TableId::Feed,
            Space::Table(TableId::Object | TableId::Upload) if value.is_some() => TableId::Object,
            Space::Counters => TableId::Object,
            _ => continue,
        };
        let key = match (table, key::split(stored)) {
            (TableId::Feed | TableId::Object, Some((shard, _))) if shard.len() == SHARD_KEY_LEN => shard,
            (TableId::Feed | TableId::Object, _) | (_, None) => continue,
            (_, Some((_, sort_key))) => sort_key,
        };
        if !topics.last().is_some_and(|last| last.table == table && last.key == key) {
            topics.push(Topic { table, key: key.to_vec() });
        }
    }
    topics
}

impl Invalidations {
    pub(super) fn record(&self, topics: Vec<Topic>) {
        let is_urgent = topics.iter().any(Topic::is_urgent);
        let mut log = self.log.lock();
        for topic in topics {
            log.record(topic);
        }
        if is_urgent {
            self.urgent.send_modify(|last| *last = log.position().max(*last));
        }
    }

    /// Ends all waits, now and later, because a node that stops waits for its calls.
    pub(crate) fn end_waits(&self) {
        self.urgent.set(u64::MAX);
    }

    /// Waits for an urgent change after `position`.
    pub(crate) async fn urgent_after(&self, position: u64) {
        self.urgent.wait_for(|last| *last > position).await;
    }

    /// The end of the log, and the changes after `position` if they are known.
    pub(crate) fn after(&self, position: Option<u64>) -> (u64, Option<Vec<(u64, Topic)>>) {
        let log = self.log.lock();
        let changes = position.and_then(|position| log.after(position));
        (log.position(), changes.map(|changes| changes.map(|(at, topic)| (at, topic.clone())).collect()))
    }
}
