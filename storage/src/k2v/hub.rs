//! The registry of watches on K2V items and ranges, grouped by gateway session. It does no I/O, and only wakes pollers.
//!
//! A watch fires once: when a commit brings a change that it has not seen, or immediately if one exists. The caller checks for changes after adding
//! the watch, so a concurrent commit is never missed. Polling the session returns the fired watches. Spurious firing is harmless, because the gateway
//! then reads the items. A watch is never dropped silently: when a session ends, its polls fail.
//!
//! The number of sessions and the memory of watches are bounded. Requests beyond the limits are refused.

use crate::tables::k2v::Changed;
use hayloft_common::codec;
use hayloft_common::k2v::{Context, KeyRange};
use hayloft_common::schema::K2vItemRow;
use hayloft_proto_rpc::message::k2v::{K2vWatch, K2vWatched};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum number of sessions, and the maximum total size of watches.
pub const MAX_SESSIONS: usize = 4096;
pub const MAX_BYTES: usize = 64 << 20;
/// A session expires if it is not polled for this long.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The memory used by a watch in addition to its keys, in bytes.
const OVERHEAD: usize = 256;

/// Why a session or watch request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HubError {
    #[error("the watch session does not exist or has expired: start a new one")]
    Unknown,
    #[error("too many watches on this node")]
    Full,
}

enum WatchTarget {
    Item { sort_key: Vec<u8>, seen: Context },
    Range { range: KeyRange, seen: BTreeMap<Vec<u8>, Context> },
}

struct Watch {
    key_prefix: Vec<u8>,
    target: WatchTarget,
    bytes: usize,
}

#[derive(Default)]
struct Session {
    /// The layout epoch at which the session began.
    epoch: u64,
    watches: BTreeMap<u64, Watch>,
    fired: Vec<u64>,
    wake: Arc<Notify>,
    /// The number of waiting polls, and when a poll last started or ended.
    polls: usize,
    last_poll: Duration,
}

#[derive(Default)]
struct State {
    sessions: BTreeMap<u64, Session>,
    /// The (session, watch ID) pairs of each partition key.
    by_partition_key: BTreeMap<Vec<u8>, BTreeSet<(u64, u64)>>,
    bytes: usize,
}

/// The watch sessions of this node.
#[derive(Default)]
pub struct Hub(Mutex<State>);

/// What a poll finds.
pub(crate) enum PollOutcome {
    Fired(Vec<u64>),
    /// No watch has fired. The caller waits for this notification.
    Nothing(Arc<Notify>),
}

impl State {
    fn remove(&mut self, session: u64, id: u64) {
        let Some(watch) = self.sessions.get_mut(&session).and_then(|s| s.watches.remove(&id)) else { return };
        self.bytes -= watch.bytes;
        if let Some(watches) = self.by_partition_key.get_mut(&watch.key_prefix) {
            watches.remove(&(session, id));
            if watches.is_empty() {
                self.by_partition_key.remove(&watch.key_prefix);
            }
        }
    }

    fn end(&mut self, session: u64) {
        let ids: Vec<u64> =
            self.sessions.get(&session).into_iter().flat_map(|s| s.watches.keys().copied()).collect();
        for id in ids {
            self.remove(session, id);
        }
        if let Some(ended) = self.sessions.remove(&session) {
            // Wake both the current waiters and a poll that has checked but is not waiting yet.
            ended.wake.notify_waiters();
            ended.wake.notify_one();
        }
    }

    fn end_where(&mut self, should_end: impl Fn(&Session) -> bool) {
        let ids: Vec<u64> = self.sessions.iter().filter(|(_, s)| should_end(s)).map(|(id, _)| *id).collect();
        for id in ids {
            self.end(id);
        }
    }

    fn fire(&mut self, session: u64, id: u64) {
        self.remove(session, id);
        if let Some(session) = self.sessions.get_mut(&session) {
            session.fired.push(id);
            session.wake.notify_one();
        }
    }

    /// Returns the session if it belongs to this epoch. A session of another epoch is ended.
    fn session(&mut self, session: u64, epoch: u64) -> Result<&mut Session, HubError> {
        if self.sessions.get(&session).is_some_and(|s| s.epoch != epoch) {
            self.end(session);
        }
        self.sessions.get_mut(&session).ok_or(HubError::Unknown)
    }
}

impl Hub {
    /// Starts a session at a layout epoch, and expires idle sessions.
    pub(crate) fn begin(&self, session: u64, epoch: u64, now: Duration) -> Result<(), HubError> {
        let mut state = self.0.lock();
        state.end_where(|s| s.polls == 0 && now.saturating_sub(s.last_poll) > IDLE_TIMEOUT);
        if state.sessions.len() >= MAX_SESSIONS {
            return Err(HubError::Full);
        }
        state.end(session);
        state.sessions.insert(session, Session { epoch, last_poll: now, ..Session::default() });
        Ok(())
    }

    /// Adds a watch. `base` is the row key prefix of its partition key. The caller must check for existing changes afterwards.
    pub(crate) fn add(
        &self,
        session: u64,
        epoch: u64,
        base: Vec<u8>,
        watch: K2vWatch,
    ) -> Result<(), HubError> {
        let K2vWatch { id, what, .. } = watch;
        let (target, bytes) = match what {
            K2vWatched::Item { sort_key, seen } => {
                let bytes = sort_key.len() + 16 * seen.len();
                (WatchTarget::Item { sort_key: sort_key.into_bytes(), seen }, bytes)
            }
            K2vWatched::Range { range, marker } => {
                let entry_size = |(key, seen): (&Vec<u8>, &Context)| key.len() + 64 + 16 * seen.len();
                let seen: BTreeMap<_, _> = marker.seen.into_iter().map(|s| (s.sort_key, s.context)).collect();
                let bytes = range.from.len() + seen.iter().map(entry_size).sum::<usize>();
                (WatchTarget::Range { range, seen }, bytes)
            }
        };
        let bytes = bytes + 2 * base.len() + OVERHEAD;
        let mut state = self.0.lock();
        if state.bytes + bytes > MAX_BYTES {
            return Err(HubError::Full);
        }
        state.session(session, epoch)?;
        state.remove(session, id);
        state.bytes += bytes;
        state.by_partition_key.entry(base.clone()).or_default().insert((session, id));
        state.session(session, epoch)?.watches.insert(id, Watch { key_prefix: base, target, bytes });
        Ok(())
    }

    /// Removes watches.
    pub(crate) fn remove(&self, session: u64, epoch: u64, ids: &[u64]) -> Result<(), HubError> {
        let mut state = self.0.lock();
        for id in ids {
            state.remove(session, *id);
        }
        state.session(session, epoch).map(drop)
    }

    /// Fires a watch whose items have changed.
    pub(crate) fn fire(&self, session: u64, id: u64) {
        let mut state = self.0.lock();
        if state.sessions.get(&session).is_some_and(|s| s.watches.contains_key(&id)) {
            state.fire(session, id);
        }
    }

    /// Takes the IDs of the watches that have fired since the last poll.
    pub(crate) fn take(&self, session: u64, epoch: u64) -> Result<PollOutcome, HubError> {
        let mut state = self.0.lock();
        let session = state.session(session, epoch)?;
        if session.fired.is_empty() {
            return Ok(PollOutcome::Nothing(session.wake.clone()));
        }
        Ok(PollOutcome::Fired(std::mem::take(&mut session.fired)))
    }

    /// Registers an active poll until the returned guard is dropped.
    pub(crate) fn polling(&self, session: u64, clock: Arc<dyn hayloft_common::env::Clock>) -> Polling<'_> {
        if let Some(session) = self.0.lock().sessions.get_mut(&session) {
            session.polls += 1;
        }
        Polling { hub: self, session, clock }
    }

    /// Fires the watches that match these committed changes.
    pub(crate) fn notify(&self, changed: &[Changed]) {
        let mut state = self.0.lock();
        if state.by_partition_key.is_empty() {
            return;
        }
        for change in changed {
            let Some(watches) = state.by_partition_key.get(&change.base) else { continue };
            let row = change.row().and_then(|encoded| codec::decode::<K2vItemRow>(&encoded).ok());
            let is_new = |seen: &Context| row.as_ref().is_none_or(|row| row.item.is_newer_than(seen));
            let fires = |(session, id): &&(u64, u64)| {
                let watch = state.sessions.get(session).and_then(|s| s.watches.get(id));
                watch.is_some_and(|watch| match &watch.target {
                    WatchTarget::Item { sort_key, seen } => *sort_key == change.sort_key && is_new(seen),
                    WatchTarget::Range { range, seen } => {
                        range.contains(&change.sort_key) && seen.get(&change.sort_key).is_none_or(is_new)
                    }
                })
            };
            let fired: Vec<(u64, u64)> = watches.iter().filter(fires).copied().collect();
            for (session, id) in fired {
                state.fire(session, id);
            }
        }
    }

    /// Ends all sessions of epochs before this one.
    pub(crate) fn end_before(&self, epoch: u64) {
        self.0.lock().end_where(|session| session.epoch < epoch);
    }

    /// Ends all sessions, because the state that they watched is no longer valid.
    pub(crate) fn clear(&self) {
        self.0.lock().end_where(|_| true);
    }

    /// The number of sessions, the number of watches, and the watches' size in bytes.
    pub fn size(&self) -> (usize, usize, usize) {
        let state = self.0.lock();
        (state.sessions.len(), state.sessions.values().map(|s| s.watches.len()).sum(), state.bytes)
    }
}

/// A guard for an active poll.
pub(crate) struct Polling<'a> {
    hub: &'a Hub,
    session: u64,
    clock: Arc<dyn hayloft_common::env::Clock>,
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.hub.0.lock().sessions.get_mut(&self.session) {
            session.polls = session.polls.saturating_sub(1);
            session.last_poll = self.clock.monotonic();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use hayloft_common::id::BucketId;
    use hayloft_common::k2v::{Item, Marker, WriterId};

    const BUCKET: BucketId = BucketId([1; 16]);
    const NOW: Duration = Duration::ZERO;

    fn watch(id: u64, what: K2vWatched) -> K2vWatch {
        K2vWatch { id, bucket: BUCKET, partition_key: "p".into(), what }
    }

    fn item(id: u64, sort_key: &str, seen: u64) -> K2vWatch {
        let seen = [(WriterId(1), seen)].into_iter().collect();
        watch(id, K2vWatched::Item { sort_key: sort_key.into(), seen })
    }

    fn change(base: &[u8], sort_key: &str, time: u64) -> Changed {
        let mut item = Item::new();
        assert!(item.insert(WriterId(1), time, &Context::new(), None));
        let row = K2vItemRow { bucket: BUCKET, partition_key: "p".into(), sort_key: sort_key.into(), item };
        let stored = [vec![0; 17], codec::encode(&row)].concat();
        Changed { base: base.to_vec(), sort_key: sort_key.into(), stored: Bytes::from(stored) }
    }

    fn fired(hub: &Hub, session: u64) -> Vec<u64> {
        match hub.take(session, 5).unwrap() {
            PollOutcome::Fired(fired) => fired,
            PollOutcome::Nothing(_) => Vec::new(),
        }
    }

    #[test]
    fn watch_fires_once_on_an_unseen_change() {
        let hub = Hub::default();
        hub.begin(7, 5, NOW).unwrap();
        hub.add(7, 5, b"p".to_vec(), item(1, "a", 3)).unwrap();
        hub.add(7, 5, b"p".to_vec(), item(2, "b", 3)).unwrap();
        let range = KeyRange::new(Some("a"), None, None, false).unwrap();
        let mut marker = Marker::new(hayloft_common::hash::Hash::of(b"p"), range.clone());
        marker.mark_seen(b"a", [(WriterId(1), 4)].into_iter().collect());
        hub.add(7, 5, b"p".to_vec(), watch(3, K2vWatched::Range { range, marker })).unwrap();
        hub.notify(&[change(b"p", "a", 3), change(b"q", "a", 9), change(b"p", "c", 9)]);
        assert!(fired(&hub, 7).is_empty());
        hub.notify(&[change(b"p", "a", 4)]);
        assert_eq!(fired(&hub, 7), [1]);
        hub.notify(&[change(b"p", "a", 5)]);
        assert_eq!(fired(&hub, 7), [3]);
        hub.notify(&[change(b"p", "a", 6)]);
        assert!(fired(&hub, 7).is_empty());
        hub.remove(7, 5, &[2]).unwrap();
        assert_eq!((hub.size().1, hub.size().2), (0, 0));
    }

    #[test]
    fn a_session_ends_on_epoch_change_or_idle_timeout() {
        let hub = Hub::default();
        assert_eq!(hub.add(7, 5, b"p".to_vec(), item(1, "a", 3)), Err(HubError::Unknown));
        hub.begin(7, 5, NOW).unwrap();
        hub.add(7, 5, b"p".to_vec(), item(1, "a", 3)).unwrap();
        assert!(matches!(hub.take(7, 6), Err(HubError::Unknown)));
        assert!(matches!(hub.take(7, 5), Err(HubError::Unknown)));
        hub.begin(8, 5, NOW).unwrap();
        hub.begin(9, 5, IDLE_TIMEOUT * 2).unwrap();
        assert!(matches!(hub.take(8, 5), Err(HubError::Unknown)));
        assert_eq!(hub.size(), (1, 0, 0));
        hub.end_before(5);
        assert_eq!(hub.size(), (1, 0, 0));
        hub.end_before(6);
        assert_eq!(hub.size(), (0, 0, 0));
    }

    #[test]
    fn watch_memory_and_session_count_are_bounded() {
        let hub = Hub::default();
        hub.begin(7, 5, NOW).unwrap();
        let long = "x".repeat(MAX_BYTES / 2);
        hub.add(7, 5, b"p".to_vec(), item(1, &long, 3)).unwrap();
        assert_eq!(hub.add(7, 5, b"p".to_vec(), item(2, &long, 3)), Err(HubError::Full));
        hub.add(7, 5, b"p".to_vec(), item(1, &long, 4)).unwrap_err();
        hub.fire(7, 1);
        hub.add(7, 5, b"p".to_vec(), item(2, &long, 3)).unwrap();
        for session in 8..7 + MAX_SESSIONS as u64 {
            hub.begin(session, 5, NOW).unwrap();
        }
        assert_eq!(hub.begin(1, 5, NOW), Err(HubError::Full));
    }
}
