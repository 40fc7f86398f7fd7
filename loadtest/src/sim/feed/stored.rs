//! Inspects the events that the storage nodes hold, whether or not any reader gets them.

use super::shared::Shared;
use crate::sim::inspect::rows_of;
use crate::sim::net::HostId;
use crate::sim::world::World;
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

/// Much shorter than the time from an event's arrival to its deletion, which takes several round trips and a worker.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The feed rows of a bucket on a node, as they are stored. None if it is down.
pub(super) fn rows(world: &World, bucket: BucketId, host: HostId) -> anyhow::Result<Vec<FeedRow>> {
    let Some(node) = world.node(host) else { return Ok(Vec::new()) };
    let mut rows = Vec::new();
    for (key, value) in rows_of(&*node.rows.engine.snapshot(), TableId::Feed)? {
        let row: FeedRow = codec::decode(&Stored::parse(TableId::Feed, &key, &value)?.short)?;
        rows.extend((row.bucket == bucket).then_some(row));
    }
    Ok(rows)
}

/// Records the dates of events before trimming deletes them, so that a gap accounts for only the writes that really lie in it.
pub(super) async fn sample(shared: Arc<Shared>) {
    let (world, bucket) = (&shared.site.world, shared.bucket.id());
    let (mut known, mut sampled_at) = (BTreeSet::new(), Duration::ZERO);
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if shared.site.journal.last_activity() < sampled_at {
            continue;
        }
        sampled_at = shared.now();
        // A node whose metadata has failed cannot be read, and the others have the event too.
        let all = world.storage_hosts().flat_map(|host| rows(world, bucket, host).unwrap_or_default());
        for row in all {
            let FeedEntry::Event { date, stamp, .. } = row.entry else { continue };
            if !known.contains(&(date, stamp))
                && let Some(event) = open(&shared, row)
            {
                known.insert((date, stamp));
                shared.record_date(&event);
            }
        }
    }
}

/// `None` for a withdrawn event, or one under a key that the members do not have yet.
fn open(shared: &Shared, mut row: FeedRow) -> Option<Event> {
    if row.generation()? != PLAINTEXT {
        row.open(&shared.site.world.cluster_keys()?).ok()?;
    }
    let FeedEntry::Event { date, stamp, state } = row.entry else { return None };
    let EventBody::Plain { time_ms, change, cause } = state.body()?.clone() else { return None };
    Some(Event { date, stamp, time_ms, change, cause })
}
