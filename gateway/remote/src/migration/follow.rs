//! Reads a bucket's change feed for `export --follow`. The caller keeps the position: a cursor for each shard, as text.

use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hayloft_common::schema::feed::Cursor;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, Shard};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long one call waits for a change. An event whose write has an unknown outcome blocks a reader for 20 s, and each call creates new
/// readers, so a shorter wait would never get past that event. The value is below the idle timeout of common proxies.
const WAIT: Duration = Duration::from_secs(30);
/// Once a shard has returned changes, how much longer to wait for shards without a backlog.
const WAIT_FOR_OTHERS: Duration = Duration::from_millis(250);

/// The keys that have changed, and the position after those changes.
pub(super) struct Changes {
    pub(super) keys: BTreeSet<String>,
    pub(super) position: String,
}

fn position_of(cursors: &[Cursor]) -> String {
    cursors.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Enables the feed, and returns its current position. `None` while members run a release without feeds.
pub(super) async fn open(gateway: &Gateway, bucket: &Bucket) -> Result<Option<String>, DomainError> {
    match gateway.control.open_feed(bucket.id()).await {
        Ok(cursors) => Ok(Some(position_of(&cursors))),
        Err(DomainError::UpgradeRequired(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Waits briefly for changes after `position`. `None` if the feed has lost events since then.
pub(super) async fn changes(
    gateway: &Gateway,
    bucket: &Bucket,
    position: &str,
) -> Result<Option<Changes>, DomainError> {
    let cursors: Option<Vec<Cursor>> = position.split(',').map(|text| text.parse().ok()).collect();
    let mut cursors =
        cursors.filter(|cursors| cursors.len() == Shard::all(&bucket.row).count()).ok_or_else(|| {
            let reason =
                "changesAfter is not a position in this bucket's feed: use the feedPosition of a response";
            DomainError::InvalidArgument { reason: reason.into() }
        })?;
    let (mut batches, mut behind) = (FuturesUnordered::new(), BTreeSet::new());
    // Find the shards with a backlog and wait for them all, so that a busy shard cannot starve a blocked one.
    if cursors.len() > 1 {
        let mut backlogs = Vec::with_capacity(cursors.len());
        for (shard, cursor) in Shard::all(&bucket.row).zip(&cursors) {
            backlogs.push(gateway.feed.backlog(shard, *cursor, 1));
        }
        let backlogs = try_join_all(backlogs).await?;
        behind.extend((0..backlogs.len()).filter(|index| backlogs[*index].events > 0));
    }
    for (index, (shard, cursor)) in Shard::all(&bucket.row).zip(&cursors).enumerate() {
        let mut reader = gateway.feed.reader(shard, *cursor);
        batches.push(async move { (index, reader.next().await) });
    }
    let (mut keys, mut deadline) = (BTreeSet::new(), Instant::now() + WAIT);
    while let Ok(Some((index, batch))) = timeout_at(deadline, batches.next()).await {
        let batch = batch?;
        if batch.gap.is_some() {
            return Ok(None);
        }
        cursors[index] = batch.cursor;
        keys.extend(batch.events.into_iter().map(|event| event.change.key));
        behind.remove(&index);
        if behind.is_empty() {
            deadline = deadline.min(Instant::now() + WAIT_FOR_OTHERS);
        }
    }
    Ok(Some(Changes { keys, position: position_of(&cursors) }))
}
