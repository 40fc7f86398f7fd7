//! Reads change feed events directly from the storage nodes' tables, including events that are never delivered to a reader.

use super::shared::Shared;
use crate::inspect::rows_of;
use crate::net::HostId;
use crate::world::World;
use hayloft_common::codec;
use hayloft_common::crypt::PLAINTEXT;
use hayloft_common::id::BucketId;
use hayloft_common::schema::TableId;
use hayloft_common::schema::feed::{Event, EventBody, FeedEntry, FeedRow};
use hayloft_common::sealing::Sealable as _;
use hayloft_storage::tables::stored::Stored;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Short enough to see every event before it is trimmed, which takes several round trips and a background worker.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a bucket's feed rows as a node stores them, or no rows if the node is down.
pub(super) fn rows(world: &World, bucket: BucketId, host: HostId) -> anyhow::Result<Vec<FeedRow>> {
    let Some(node) = world.node(host) else { return Ok(Vec::new()) };
    let mut rows = Vec::new();
    for (key, value) in rows_of(&*node.rows.engine.snapshot(), TableId::Feed)? {
        let row: FeedRow = codec::decode(&Stored::parse(TableId::Feed, &key, &value)?.short)?;
        rows.extend((row.bucket == bucket).then_some(row));
    }
    Ok(rows)
}

/// Records each event's date (position in the feed) before it is trimmed. The checks need the dates to tell which missing writes a gap covers.
pub(super) async fn sample(shared: Arc<Shared>) {
    let (world, bucket) = (&shared.ctx.world, shared.bucket.id());
    let (mut known, mut sampled_at) = (BTreeSet::new(), Duration::ZERO);
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if shared.ctx.journal.last_activity() < sampled_at {
            continue;
        }
        sampled_at = shared.now();
        // Skip a node whose metadata engine has failed. The other replicas hold the same events.
        let all = world.storage_hosts().flat_map(|host| rows(world, bucket, host).unwrap_or_default());
        for row in all {
            let FeedEntry::Event { date, stamp, .. } = row.entry else { continue };
            if !known.contains(&(date, stamp))
                && let Some(event) = decode_event(&shared, row)
            {
                known.insert((date, stamp));
                shared.record_date(&event);
            }
        }
    }
}

/// Decrypts and decodes an event. Returns `None` if it was withdrawn, or is encrypted with a key that the members do not have yet.
fn decode_event(shared: &Shared, mut row: FeedRow) -> Option<Event> {
    if row.generation()? != PLAINTEXT {
        row.open(&shared.ctx.world.cluster_keys()?).ok()?;
    }
    let FeedEntry::Event { date, stamp, state } = row.entry else { return None };
    let EventBody::Plain { time_ms, change, cause } = state.body()?.clone() else { return None };
    Some(Event { date, stamp, time_ms, change, cause })
}
