//! Waiting for news of an item or a range: read a quorum; if there is nothing new, watch at the nodes that answered; when a
//! watch fires, read again, with the node at which it fired among those asked.
//!
//! Why nothing acknowledged is missed: a write is on a write quorum before it is acknowledged, so at one of the watched nodes,
//! a read quorum. That node has it before it looks (when the watch is added), or commits it afterwards (and fires). A watch
//! lives only under one layout epoch and one run of its node; when either ends, the poll begins anew.

use super::K2v;
use super::range::MergedItem;
use super::read::Reader;
use super::session::Woken;
use super::types::{Items, K2vError, RangeNews};
use crate::message::k2v::{K2vWatch, K2vWatched, Want};
use hayloft_common::codec;
use hayloft_common::env::BackOff;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::k2v::{Context, Item, KeyRange, LogId, Marker, MarkerError};
use hayloft_common::limits::MAX_MARKER_LOGS;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Bytes of items that one poll of a range answers with.
pub const MAX_POLL_BYTES: usize = 32 << 20;
/// After a wake-up without news, or a failed read.
const PAUSE: BackOff = BackOff { first: Duration::from_millis(10), longest: Duration::from_secs(1) };
/// Polls whose node was lost come back spread over this time, in milliseconds.
const SPREAD_MS: u64 = 250;
/// Reads of a whole range whose pages came from different nodes.
const MAX_RANGE_TRIES: usize = 4;

/// What a poll waits for.
enum Target {
    Item { sort_key: String, seen: Context },
    Range { range: KeyRange, marker: Marker },
}

/// What it waited for.
enum News {
    Item(Item),
    Range(RangeNews),
}

/// What a look at the nodes brought.
enum Look {
    News(News),
    /// Nothing new by the word of these nodes, a read quorum.
    Nothing(Vec<NodeId>),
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

    async fn look(&mut self, reader: &Reader) -> Result<Look, K2vError> {
        match self {
            Self::Item { sort_key, seen } => {
                let (items, nodes) = reader.items(std::slice::from_ref(sort_key)).await?;
                let item = items.into_iter().flatten().find(|item| item.is_newer_than(seen));
                Ok(item.map_or(Look::Nothing(nodes), |item| Look::News(News::Item(item))))
            }
            Self::Range { range, marker } => {
                let (next, items, nodes) = unseen(reader, range, marker).await?;
                if !items.is_empty() {
                    return Ok(Look::News(News::Range(RangeNews { marker: next, items })));
                }
                *marker = next;
                Ok(Look::Nothing(nodes))
            }
        }
    }
}

/// A poll that counts towards the limit.
struct Admitted<'a>(&'a K2v);

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.0.polls.fetch_sub(1, Ordering::Relaxed);
    }
}

impl K2v {
    fn admit(&self) -> Result<Admitted<'_>, K2vError> {
        let before = self.polls.fetch_add(1, Ordering::Relaxed);
        let admitted = Admitted(self);
        if before >= self.max_polls { Err(K2vError::TooManyPolls) } else { Ok(admitted) }
    }

    /// Polls that wait now.
    pub fn polls(&self) -> usize {
        self.polls.load(Ordering::Relaxed)
    }

    /// The item, as soon as it is newer than `seen`; `None` after `timeout` without that.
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
            Some(News::Item(item)) => Ok(Some(item)),
            Some(News::Range(_)) | None => Ok(None),
        }
    }

    /// Items of a range that `marker` has not seen, as soon as there are any, with the next marker; `None` after `timeout`
    /// without that. Without a marker: at once, with all there are, deleted ones included.
    pub async fn poll_range(
        &self,
        bucket: BucketId,
        partition_key: &str,
        range: KeyRange,
        marker: Option<Marker>,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<RangeNews>, K2vError> {
        let reader = self.reader(bucket, partition_key, monotonic);
        let Some(marker) = marker else {
            let _admitted = self.admit()?;
            return whole_range(&reader, &range).await.map(Some);
        };
        marker.check(reader.place(), &range)?;
        let target = Target::Range { marker: Marker { range: range.clone(), ..marker }, range };
        match self.wait(timeout, reader, target).await? {
            Some(News::Range(news)) => Ok(Some(news)),
            Some(News::Item(_)) | None => Ok(None),
        }
    }

    /// Looks and watches in turn until a look brings news or the time is over.
    async fn wait(
        &self,
        timeout: Duration,
        mut reader: Reader,
        mut target: Target,
    ) -> Result<Option<News>, K2vError> {
        let _admitted = self.admit()?;
        let env = self.cluster.env().clone();
        let end = env.now() + timeout;
        let mut pauses = 0;
        loop {
            // A failed look ends the poll only when its time is over: nodes may be back by then.
            let looked = target.look(&reader).await;
            let left = end.saturating_sub(env.now());
            let nodes = match looked {
                Ok(Look::News(news)) => return Ok(Some(news)),
                Ok(Look::Nothing(nodes)) => nodes,
                Err(K2vError::Unavailable(error)) if !left.is_zero() => {
                    tracing::debug!(%error, "a poll is waiting for a quorum");
                    pauses += 1;
                    tokio::time::sleep(PAUSE.wait(pauses).min(left)).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if left.is_zero() {
                return Ok(None);
            }
            let (bucket, partition_key) = (reader.bucket, reader.partition_key.clone());
            let watch = |id| K2vWatch { id, bucket, partition_key, what: target.watched() };
            let watching = self.sessions.watch(nodes, watch);
            let woken = tokio::time::timeout(left, watching.woken()).await;
            drop(watching);
            match woken {
                Err(_) => return Ok(None),
                Ok(Woken::Lost) => {
                    let spread = Duration::from_millis(env.random_u64() % SPREAD_MS);
                    pauses += 1;
                    tokio::time::sleep(spread + PAUSE.wait(pauses)).await;
                }
                Ok(Woken::Fired(node)) => {
                    // Fired again and again without news: what that node has is not to be had from it.
                    if reader.besides == Some(node) {
                        pauses += 1;
                        tokio::time::sleep(PAUSE.wait(pauses)).await;
                    }
                    reader.besides = Some(node);
                }
            }
        }
    }
}

/// What the logs of nodes have given, over the pages of one read.
#[derive(Default)]
struct Logs {
    pages: usize,
    /// The position at the first page, and the pages given.
    given: BTreeMap<LogId, (u64, usize)>,
    nodes: BTreeSet<NodeId>,
}

impl Logs {
    fn page(&mut self, replies: &[(NodeId, crate::message::k2v::ReadK2vRangeReply)]) {
        self.pages += 1;
        for (node, reply) in replies {
            let (_, pages) = self.given.entry(reply.log).or_insert((reply.position, 0));
            *pages += 1;
            self.nodes.insert(*node);
        }
    }

    /// Those that gave every page: up to these positions all of the range was given.
    fn whole(&self) -> BTreeMap<LogId, u64> {
        let whole = self.given.iter().filter(|(_, (_, pages))| *pages == self.pages);
        whole.map(|(log, (position, _))| (*log, *position)).take(MAX_MARKER_LOGS).collect()
    }
}

fn too_large() -> K2vError {
    K2vError::RangeTooLarge { max: MAX_POLL_BYTES }
}

/// All of a range, and a marker that has seen it.
async fn whole_range(reader: &Reader, range: &KeyRange) -> Result<RangeNews, K2vError> {
    for _ in 0..MAX_RANGE_TRIES {
        let (mut logs, mut items, mut bytes) = (Logs::default(), Items::new(), 0);
        let mut marker = Marker::new(reader.place(), range.clone());
        let mut rest = range.clone();
        loop {
            let page = reader.page(&rest, usize::MAX, Want::All, None).await?;
            logs.page(&page.replies);
            for MergedItem { key, item, agree, .. } in page.items {
                bytes += key.len() + item.value_bytes();
                if !agree {
                    marker.note(key.as_bytes(), item.context());
                }
                items.push((key, item));
            }
            if bytes > MAX_POLL_BYTES {
                return Err(too_large());
            }
            let Some(next) = page.next else { break };
            rest = rest.on_from(&next);
        }
        marker.logs = logs.whole();
        if !marker.logs.is_empty() {
            return Ok(RangeNews { marker, items });
        }
    }
    Err(crate::quorum::QuorumError::LayoutMoving.into())
}

/// What a marker has not seen of a range, and the next marker.
async fn unseen(
    reader: &Reader,
    range: &KeyRange,
    marker: &Marker,
) -> Result<(Marker, Items, Vec<NodeId>), K2vError> {
    let (mut want, mut tries) = (Want::Unseen, 0);
    'again: loop {
        tries += 1;
        let (mut logs, mut items, mut bytes) = (Logs::default(), Items::new(), 0);
        let mut next = marker.clone();
        let mut rest = range.clone();
        let mut caught_up: Option<BTreeSet<u32>> = None;
        loop {
            let page = reader.page(&rest, usize::MAX, want, Some(marker)).await?;
            let mut known = page.replies.iter().filter(|(_, reply)| reply.known);
            let fresh = known.clone().any(|(_, reply)| !reply.expired);
            if !fresh && known.next().is_some() {
                return Err(MarkerError::Expired.into());
            }
            let all_fresh = page.replies.iter().all(|(_, reply)| reply.known && !reply.expired);
            if want == Want::Unseen && !all_fresh && fresh {
                // A log that the marker does not speak of: compare all rows with those of one that it does.
                want = Want::All;
                continue 'again;
            }
            for (_, reply) in &page.replies {
                let theirs: BTreeSet<u32> = reply.caught_up.iter().copied().collect();
                caught_up = Some(caught_up.map_or(theirs.clone(), |all| &all & &theirs));
            }
            logs.page(&page.replies);
            for MergedItem { key, item, agree, seen } in page.items {
                if seen {
                    // Some of these logs have yet to get it.
                    next.note(key.as_bytes(), item.context());
                    continue;
                }
                // What was given already, by this marker's word, comes again only with something new.
                if marker.seen_of(key.as_bytes()).is_some_and(|seen| !item.is_newer_than(seen)) {
                    continue;
                }
                bytes += key.len() + item.value_bytes();
                if !agree {
                    next.note(key.as_bytes(), item.context());
                }
                items.push((key, item));
            }
            if bytes > MAX_POLL_BYTES {
                return Err(too_large());
            }
            let Some(end) = page.next else { break };
            rest = rest.on_from(&end);
        }
        let whole = logs.whole();
        if whole.is_empty() && tries < MAX_RANGE_TRIES {
            continue 'again;
        }
        if whole.is_empty() {
            return Err(crate::quorum::QuorumError::LayoutMoving.into());
        }
        // Items that all these logs have got need no mention any more.
        let caught_up = caught_up.unwrap_or_default();
        let done: BTreeMap<&[u8], &Context> = marker
            .seen
            .iter()
            .enumerate()
            .filter(|(index, _)| caught_up.contains(&(*index as u32)))
            .map(|(_, seen)| (&seen.sort_key[..], &seen.context))
            .collect();
        next.seen.retain(|seen| done.get(&seen.sort_key[..]) != Some(&&seen.context));
        next.logs = whole;
        return Ok((next, items, logs.nodes.into_iter().collect()));
    }
}

impl RangeNews {
    /// Bytes of the items and the marker, for budgets.
    pub fn bytes(&self) -> usize {
        let items: usize = self.items.iter().map(|(key, item)| key.len() + item.value_bytes()).sum();
        items + codec::encode(&self.marker).len()
    }
}
