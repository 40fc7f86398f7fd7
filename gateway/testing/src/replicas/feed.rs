//! The change feeds of the in-memory replicas. Watches poll, and leases have no other holder.

use super::{Replicas, State};
use async_trait::async_trait;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Tracker;
use hayloft_common::schema::feed::{FeedEntry, FeedRow};
use hayloft_common::stamp::Stamp;
use hayloft_gateway_data::store::feed::{FeedStore, Pages, Receipt, Wake, Watch};
use hayloft_gateway_data::store::{StoreError, row_bytes};
use hayloft_proto::message::feed::{
    CountEvents, EventCount, LeaseState, ReadEvents, Shard, UseLease, Watched,
};
use hayloft_proto::message::table::{ReadRow, RowBytes, WriteMode};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

struct Polling {
    state: Arc<Mutex<State>>,
    shard: Shard,
    watched: Watched,
    seen: Vec<Stamp>,
}

impl Polling {
    fn check_once(&mut self, floor: Stamp) -> Option<Stamp> {
        let state = self.state.lock();
        let mut alive = state.replicas.iter().zip(&mut self.seen).filter(|(replica, _)| !replica.dead);
        alive.find_map(|(replica, seen)| {
            let now = replica.watched_value(self.shard, &self.watched);
            (now > floor.max(std::mem::replace(seen, now))).then_some(now)
        })
    }
}

#[async_trait]
impl Watch for Polling {
    async fn wait(&mut self, floor: Stamp) -> Wake {
        for _ in 0..3000 {
            if let Some(now) = self.check_once(floor) {
                return Wake::Changed(now);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Wake::Quiet
    }
}

#[async_trait]
impl FeedStore for Replicas {
    async fn write_events(&self, shard: Shard, events: Vec<RowBytes>) -> Result<Receipt, StoreError> {
        let answers = self.state.lock().send("write_events", move |replica| {
            replica.store_events(&events);
            replica.marks(&shard.partition_key())
        })?;
        Ok(answers.into_iter().map(|(_, marks)| marks).collect())
    }

    async fn read_events(&self, read: ReadEvents) -> Result<Pages, StoreError> {
        let mut state = self.state.lock();
        let read = ReadEvents { limit: read.limit.min(state.page as u32), ..read };
        let answers = state.send("read_events", move |replica| {
            let entry = FeedEntry::Marks(read.raise);
            let marks = FeedRow { bucket: read.shard.bucket, shard: read.shard.index, entry };
            replica.write(WriteMode::Merge, &[row_bytes(&marks)]).unwrap();
            replica.read_events(&read)
        })?;
        let pages = answers.into_iter().map(|(i, page)| (State::id(i), page)).collect();
        Ok(Pages { pages, quorums: Tracker::new(&[state.nodes()], |_| state.write_quorum()) })
    }

    async fn count_events(&self, count: CountEvents) -> Result<Vec<EventCount>, StoreError> {
        let page = |replica: &super::Replica, page: usize| {
            replica.count_events(&CountEvents { limit: count.limit.min(page as u64), ..count.clone() })
        };
        Ok(self.state.lock().read("count_events", page)?.all)
    }

    async fn read_row_at(&self, node: NodeId, read: &ReadRow) -> Option<Vec<u8>> {
        self.state.lock().replicas[usize::from(node.0[0])].read_row(read).row.map(|row| row.to_vec())
    }

    async fn use_lease(&self, _: UseLease) -> Result<LeaseState, StoreError> {
        Ok(LeaseState { is_acquired: true, status: None })
    }

    fn watch(&self, shard: Shard, watched: Watched) -> Box<dyn Watch> {
        let seen = vec![Stamp::ZERO; self.state.lock().replicas.len()];
        Box::new(Polling { state: self.state.clone(), shard, watched, seen })
    }
}
