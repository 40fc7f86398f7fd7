//! Long polls for changes of an item or a range. A poll reads a quorum and, if nothing is new, watches the nodes that replied. When a watch
//! fires, it reads again, and includes the node at which it fired.
//!
//! No acknowledged write is missed: it is on a write quorum, which intersects the read quorum of watched nodes. A node in both has the write
//! when the watch is added, or commits it afterwards and fires. A watch lasts for one layout epoch and one run of its node; when either ends,
//! the poll starts over.
//!
//! A *marker* is the cursor of a range poll. It holds a position in each node's change log, and lists the delivered items that some of those logs
//! still lacked.

use super::K2v;
use super::range::MergedItem;
use super::read::{Reader, Writers};
use super::session::WakeReason;
use super::types::{Items, K2vError, RangeChanges};
use crate::message::k2v::{K2vWatch, K2vWatched, Want};
use hayloft_common::env::BackOff;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::k2v::{Context, Item, KeyRange, LogId, Marker, MarkerError};
use hayloft_common::limits::MAX_MARKER_LOGS;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The limit on bytes of items in the result of one range poll.
pub const MAX_POLL_BYTES: usize = 32 << 20;
/// Backoff after a spurious wake-up or a failed read.
const BACKOFF: BackOff = BackOff { first: Duration::from_millis(10), longest: Duration::from_secs(1) };
/// The jitter, in milliseconds, with which polls retry after their watch was lost.
const JITTER_MS: u64 = 250;
/// The limit on attempts to read a range when no single node has served all its pages.
const MAX_RANGE_ATTEMPTS: usize = 4;

/// What a poll waits for.
enum Target {
    Item { sort_key: String, seen: Context },
    Range { range: KeyRange, marker: Marker },
}

/// The change that ends a poll.
enum Change {
    Item(Item),
    Range(RangeChanges),
}

/// The result of one quorum read.
enum ReadOutcome {
    Change(Change),
    /// These nodes, a read quorum, have nothing new.
    Unchanged(Vec<NodeId>),
}

impl Target {
    fn watched(&self) -> K2vWatched {
        match self {
            Self::Item { sort_key, seen } => {
                K2vWatched::Item { sort_key: sort_key.clone(), seen: seen.clone() }
            }
            Self::Range { range, marker } => {
                K2vWatched::Range { range: range.clone(), marker: marker.clone() }
            }
        }
    }

    async fn read(&mut self, reader: &Reader) -> Result<ReadOutcome, K2vError> {
        match self {
            Self::Item { sort_key, seen } => {
                let (items, nodes) = reader.items(std::slice::from_ref(sort_key), Writers::Needed).await?;
                let item = items.into_iter().flatten().find(|item| item.is_newer_than(seen));
                Ok(item.map_or(ReadOutcome::Unchanged(nodes), |item| ReadOutcome::Change(Change::Item(item))))
            }
            Self::Range { range, marker } => {
                let (next, items, nodes) = read_unseen(reader, range, marker).await?;
                if !items.is_empty() {
                    return Ok(ReadOutcome::Change(Change::Range(RangeChanges { marker: next, items })));
                }
                *marker = next;
                Ok(ReadOutcome::Unchanged(nodes))
            }
        }
    }
}

/// A poll that counts towards the limit.
struct PollPermit<'a>(&'a K2v);

impl Drop for PollPermit<'_> {
    fn drop(&mut self) {
        self.0.polls.fetch_sub(1, Ordering::Relaxed);
    }
}

impl K2v {
    fn admit(&self) -> Result<PollPermit<'_>, K2vError> {
        let before = self.polls.fetch_add(1, Ordering::Relaxed);
        let admitted = PollPermit(self);
        if before >= self.max_polls { Err(K2vError::TooManyPolls) } else { Ok(admitted) }
    }

    /// The number of waiting polls.
    pub fn polls(&self) -> usize {
        self.polls.load(Ordering::Relaxed)
    }

    /// Returns the item as soon as it is newer than `seen`, or `None` after `timeout`.
    pub async fn poll_item(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_key: &str,
        seen: Context,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<Item>, K2vError> {
        let target = Target::Item { sort_key: sort_key.to_owned(), seen };
        match self.wait(timeout, self.reader(bucket, partition_key, monotonic), target).await? {
            Some(Change::Item(item)) => Ok(Some(item)),
            Some(Change::Range(_)) | None => Ok(None),
        }
    }

    /// Returns the items of a range that `marker` has not seen, and the next marker, as soon as there are any, or `None` after `timeout`.
    /// Without a marker, it immediately returns all items, including deleted ones.
    pub async fn poll_range(
        &self,
        bucket: BucketId,
        partition_key: &str,
        range: KeyRange,
        marker: Option<Marker>,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<RangeChanges>, K2vError> {
        let reader = self.reader(bucket, partition_key, monotonic);
        let Some(marker) = marker else {
            let _admitted = self.admit()?;
            return read_full_range(&reader, &range).await.map(Some);
        };
        marker.check(reader.place(), &range)?;
        let target = Target::Range { marker: Marker { range: range.clone(), ..marker }, range };
        match self.wait(timeout, reader, target).await? {
            Some(Change::Range(change)) => Ok(Some(change)),
            Some(Change::Item(_)) | None => Ok(None),
        }
    }

    /// Alternates between reading and watching, until a read finds a change or the timeout expires.
    async fn wait(
        &self,
        timeout: Duration,
        mut reader: Reader,
        mut target: Target,
    ) -> Result<Option<Change>, K2vError> {
        let _admitted = self.admit()?;
        let env = self.cluster.env().clone();
        let end = env.now() + timeout;
        let mut backoffs = 0;
        loop {
            // A read without a quorum is retried until the timeout, because nodes may recover by then.
            let outcome = target.read(&reader).await;
            let left = end.saturating_sub(env.now());
            let nodes = match outcome {
                Ok(ReadOutcome::Change(change)) => return Ok(Some(change)),
                Ok(ReadOutcome::Unchanged(nodes)) => nodes,
                Err(K2vError::Unavailable(error)) if !left.is_zero() => {
                    tracing::debug!(%error, "a poll is waiting for a quorum");
                    backoffs += 1;
                    tokio::time::sleep(BACKOFF.wait(backoffs).min(left)).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if left.is_zero() {
                return Ok(None);
            }
            let (bucket, partition_key) = (reader.bucket, reader.partition_key.clone());
            let watch = |id| K2vWatch { id, bucket, partition_key, what: target.watched() };
            let guard = self.sessions.watch(nodes, watch);
            let woken = tokio::time::timeout(left, guard.woken()).await;
            drop(guard);
            match woken {
                Err(_) => return Ok(None),
                Ok(WakeReason::Lost) => {
                    let jitter = Duration::from_millis(env.random_u64() % JITTER_MS);
                    backoffs += 1;
                    tokio::time::sleep(jitter + BACKOFF.wait(backoffs)).await;
                }
                Ok(WakeReason::Fired(node)) => {
                    // Back off if one node fires repeatedly, but reads do not return its change.
                    if reader.extra_node == Some(node) {
                        backoffs += 1;
                        tokio::time::sleep(BACKOFF.wait(backoffs)).await;
                    }
                    reader.extra_node = Some(node);
                }
            }
        }
    }
}

/// The node logs that served the pages of one read.
#[derive(Default)]
struct Logs {
    pages: usize,
    /// For each log, its position at its first page, and the number of pages that it served.
    served: BTreeMap<LogId, (u64, usize)>,
    nodes: BTreeSet<NodeId>,
}

impl Logs {
    fn record_page(&mut self, replies: &[(NodeId, crate::message::k2v::ReadK2vRangeReply)]) {
        self.pages += 1;
        for (node, reply) in replies {
            let (_, pages) = self.served.entry(reply.log).or_insert((reply.position, 0));
            *pages += 1;
            self.nodes.insert(*node);
        }
    }

    /// The logs that served every page. The whole range was delivered up to these positions.
    fn complete_logs(&self) -> BTreeMap<LogId, u64> {
        let complete_logs = self.served.iter().filter(|(_, (_, pages))| *pages == self.pages);
        complete_logs.map(|(log, (position, _))| (*log, *position)).take(MAX_MARKER_LOGS).collect()
    }
}

fn too_large() -> K2vError {
    K2vError::RangeTooLarge { max: MAX_POLL_BYTES }
}

/// Reads a whole range, and returns it with a marker that covers it.
async fn read_full_range(reader: &Reader, range: &KeyRange) -> Result<RangeChanges, K2vError> {
    for _ in 0..MAX_RANGE_ATTEMPTS {
        let (mut logs, mut items, mut bytes) = (Logs::default(), Items::new(), 0);
        let mut marker = Marker::new(reader.place(), range.clone());
        let mut remaining = range.clone();
        loop {
            let page = reader.page(&remaining, usize::MAX, Want::All, None).await?;
            logs.record_page(&page.replies);
            for MergedItem { key, item, replicas_agree, .. } in page.items {
                bytes += key.len() + item.value_bytes();
                if !replicas_agree {
                    marker.mark_seen(key.as_bytes(), item.context());
                }
                items.push((key, item));
            }
            if bytes > MAX_POLL_BYTES {
                return Err(too_large());
            }
            let Some(next) = page.next else { break };
            remaining = remaining.resume_from(&next);
        }
        marker.logs = logs.complete_logs();
        if !marker.logs.is_empty() {
            return Ok(RangeChanges { marker, items });
        }
    }
    Err(crate::quorum::QuorumError::LayoutChanging.into())
}

/// Reads the items of a range that a marker has not seen, and computes the next marker.
async fn read_unseen(
    reader: &Reader,
    range: &KeyRange,
    marker: &Marker,
) -> Result<(Marker, Items, Vec<NodeId>), K2vError> {
    let (mut want, mut attempts) = (Want::Unseen, 0);
    'again: loop {
        attempts += 1;
        let (mut logs, mut items, mut bytes) = (Logs::default(), Items::new(), 0);
        let mut next = marker.clone();
        let mut remaining = range.clone();
        let mut caught_up: Option<BTreeSet<u32>> = None;
        loop {
            let page = reader.page(&remaining, usize::MAX, want, Some(marker)).await?;
            let mut known = page.replies.iter().filter(|(_, reply)| reply.known);
            let has_valid_position = known.clone().any(|(_, reply)| !reply.expired);
            if !has_valid_position && known.next().is_some() {
                return Err(MarkerError::Expired.into());
            }
            let all_positions_valid = page.replies.iter().all(|(_, reply)| reply.known && !reply.expired);
            if want == Want::Unseen && !all_positions_valid && has_valid_position {
                // Some replica's log has no valid marker position. Read all rows, to compare them with a replica whose position is valid.
                want = Want::All;
                continue 'again;
            }
            for (_, reply) in &page.replies {
                let theirs: BTreeSet<u32> = reply.caught_up.iter().copied().collect();
                caught_up = Some(caught_up.map_or(theirs.clone(), |all| &all & &theirs));
            }
            logs.record_page(&page.replies);
            for MergedItem { key, item, replicas_agree, seen } in page.items {
                if seen {
                    // Some of these logs do not have the item yet.
                    next.mark_seen(key.as_bytes(), item.context());
                    continue;
                }
                // An item that the marker lists as delivered is returned again only if it has changed.
                if marker.seen_of(key.as_bytes()).is_some_and(|seen| !item.is_newer_than(seen)) {
                    continue;
                }
                bytes += key.len() + item.value_bytes();
                if !replicas_agree {
                    next.mark_seen(key.as_bytes(), item.context());
                }
                items.push((key, item));
            }
            if bytes > MAX_POLL_BYTES {
                return Err(too_large());
            }
            let Some(end) = page.next else { break };
            remaining = remaining.resume_from(&end);
        }
        let complete_logs = logs.complete_logs();
        if complete_logs.is_empty() && attempts < MAX_RANGE_ATTEMPTS {
            continue 'again;
        }
        if complete_logs.is_empty() {
            return Err(crate::quorum::QuorumError::LayoutChanging.into());
        }
        // The marker no longer needs to list the items that all these logs have.
        let caught_up = caught_up.unwrap_or_default();
        let replicated: BTreeMap<&[u8], &Context> = marker
            .seen
            .iter()
            .enumerate()
            .filter(|(index, _)| caught_up.contains(&(*index as u32)))
            .map(|(_, seen)| (&seen.sort_key[..], &seen.context))
            .collect();
        next.seen.retain(|seen| replicated.get(&seen.sort_key[..]) != Some(&&seen.context));
        next.logs = complete_logs;
        return Ok((next, items, logs.nodes.into_iter().collect()));
    }
}
