//! The durable count of the events that were dropped because a webhook kept rejecting them.
//!
//! The count is stored in each feed shard as a pseudo-cursor: `generation` holds the count, and `date` the time of the last drop. Both
//! values only increase, as a cursor must. Reusing the cursor format works with every release that has change feeds.

use hayloft_gateway_data::feed::{Cursor, Shard};
use hayloft_gateway_data::{DomainError, Gateway};

pub(super) struct Dropped {
    pub(super) count: u64,
    pub(super) last_ms: u64,
}

fn cursor_name(target: &str) -> String {
    format!("rejected/{target}")
}

pub(super) async fn read(
    gateway: &Gateway,
    shard: Shard,
    target: &str,
) -> Result<Option<Dropped>, DomainError> {
    let stored = gateway.feed.cursor(shard, &cursor_name(target)).await?;
    Ok(stored.map(|cursor| Dropped { count: cursor.generation, last_ms: cursor.date / 1000 }))
}

/// Increments the count of dropped events. The caller must hold the shard's lease.
pub(super) async fn increment(
    gateway: &Gateway,
    shard: Shard,
    target: &str,
    now_ms: u64,
) -> Result<(), DomainError> {
    let before = read(gateway, shard, target).await?.map_or(0, |dropped| dropped.count);
    gateway
        .feed
        .advance(shard, &cursor_name(target), Cursor { generation: before + 1, date: now_ms * 1000 })
        .await
}
