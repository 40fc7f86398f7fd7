//! Checks in every run the time bounds on which garbage collection relies (`common/docs/garbage-collection.md`).
//!
//! - T1: a node has finished with a call that writes rows within `MESSAGE_LIFETIME` of when the caller issued it.
//! - T2: a block and its reference are stored within `TRANSFER_LIFETIME`. A relayed copy counts from the gateway's call.
//! - T3: rows that come with a block are neither staged nor written if the body arrived more than `CALL_DEADLINE` after the head, or
//!   too late for T1. Plain writes may miss T1, because nodes reject those below the timestamp floor left by collected tombstones.
//!
//! A call's age counts from before it waits in any queue of the caller, until its handler returns or is dropped. A job that the handler has
//! submitted may commit later. That is safe because the commit queue is FIFO, so no later job can overtake it. For the same reason, time in which
//! the receiver is paused does not count. Identical calls cannot be told apart and have the same effect, so age is measured from the latest.

use super::log::{FAULT, Log};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::TableId;
use hayloft_common::times::{CALL_DEADLINE, MESSAGE_LIFETIME, TRANSFER_LIFETIME};
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::RpcError;
use hayloft_proto::message::block::{PassBlock, PutBlock, PutWhole, ReferBlocks, WriteAfterBlock};
use hayloft_proto::message::cas::AcceptRow;
use hayloft_proto::message::sync::{CollectTombstones, HoldTombstones};
use hayloft_proto::message::table::{WriteMode, WriteRows};
use hayloft_proto::message::{Message, decode_request};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::bridge::Bridge;
use hayloft_proto::transport::join::Registrar;
use hayloft_proto::transport::server::{Connection, Handler, Incoming};
use hayloft_storage::disk::{Access, Disk as _, MemoryDisk};
use hayloft_storage::recovery;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

const fn method_entry<M: Message>() -> (u16, &'static str) {
    (M::METHOD, M::NAME)
}

const ROW_WRITES: [(u16, &str); 6] = [
    method_entry::<WriteRows>(),
    method_entry::<WriteAfterBlock>(),
    method_entry::<AcceptRow>(),
    method_entry::<ReferBlocks>(),
    method_entry::<HoldTombstones>(),
    method_entry::<CollectTombstones>(),
];
const BLOCK_PUTS: [(u16, &str); 3] =
    [method_entry::<PutBlock>(), method_entry::<PassBlock>(), method_entry::<PutWhole>()];

/// `None` for a method that has no time bound.
fn bounded_method_name(method: u16) -> Option<&'static str> {
    ROW_WRITES.iter().chain(&BLOCK_PUTS).find(|(number, _)| *number == method).map(|(_, name)| *name)
}

#[derive(Default)]
struct State {
    /// When each call was last issued, by caller, receiver, method and the hash of the head.
    issued: BTreeMap<(NodeId, NodeId, u16, Hash), Duration>,
    /// When the gateway issued each put that a node was asked to relay, by that node and the hash of the reference.
    relayed: BTreeMap<(NodeId, Hash), Duration>,
    /// The start and end of each pause of a node. The last may not have ended.
    pauses: BTreeMap<NodeId, Vec<(Duration, Option<Duration>)>>,
    violations: Vec<String>,
}

/// The checker of one run; cheap to clone.
#[derive(Clone)]
pub(super) struct TimeBounds {
    log: Log,
    state: Arc<Mutex<State>>,
}

impl TimeBounds {
    pub(super) fn new(log: Log) -> Self {
        Self { log, state: Arc::default() }
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.state.lock().violations.clone()
    }

    pub(super) fn record_pause(&self, node: NodeId, is_paused: bool) {
        let (now, mut state) = (self.log.now(), self.state.lock());
        let pauses = state.pauses.entry(node).or_default();
        match pauses.last_mut() {
            Some((_, end @ None)) => *end = (!is_paused).then_some(now),
            _ if is_paused => pauses.push((now, None)),
            _ => {}
        }
    }

    /// Records the calls of a daemon that has just started.
    pub(super) fn watch_caller(&self, caller: NodeId, cluster: &Cluster) {
        // Forget the puts that this node was relaying before it restarted. Its crash recovery may resend the same references as new calls.
        self.state.lock().relayed.retain(|(node, _), _| *node != caller);
        let this = self.clone();
        cluster.on_call(Box::new(move |node, method, head| this.record_call(caller, node, method, head)));
    }

    fn record_call(&self, caller: NodeId, node: NodeId, method: u16, head: &[u8]) {
        if bounded_method_name(method).is_some() {
            self.state.lock().issued.insert((caller, node, method, Hash::of(head)), self.log.now());
        }
    }

    /// Wraps the handler of a storage node.
    pub(super) fn watch_node(
        &self,
        id: NodeId,
        name: String,
        disks: Vec<MemoryDisk>,
        inner: Arc<dyn Handler>,
    ) -> Arc<dyn Handler> {
        Arc::new(CheckedHandler { node: Arc::new(Receiver { bounds: self.clone(), id, name, disks }), inner })
    }
}

struct Receiver {
    bounds: TimeBounds,
    id: NodeId,
    name: String,
    disks: Vec<MemoryDisk>,
}

impl Receiver {
    fn report(&self, rule: &str, what: &str) {
        let text = format!("{rule}: {} {what}", self.name);
        self.bounds.log.event(FAULT, &text);
        self.bounds.state.lock().violations.push(text);
    }

    /// The time since `start` in which this node was not paused.
    fn age(&self, start: Duration) -> Duration {
        let (now, state) = (self.bounds.log.now(), self.bounds.state.lock());
        let pauses = state.pauses.get(&self.id).into_iter().flatten();
        let paused = pauses.map(|(from, to)| to.unwrap_or(now).saturating_sub(start.max(*from))).sum();
        now.saturating_sub(start).saturating_sub(paused)
    }
}

/// Whether a redo record on these disks contains `row`.
///
/// A byte search is enough, because rows occur nowhere else outside the metadata mirror. Unreadable files are skipped, since the node cannot replay
/// them either.
pub(super) fn is_staged(disks: &[MemoryDisk], row: &[u8]) -> bool {
    disks.iter().any(|disk| {
        disk.files().iter().filter(|path| !path.starts_with(recovery::DIRECTORY)).any(|path| {
            let bytes =
                disk.open(path, Access::Read).and_then(|file| file.read_range(0, file.len()? as usize));
            bytes.is_ok_and(|bytes| memchr::memmem::find(&bytes, row).is_some())
        })
    })
}

/// Checks T1 when it is dropped, so that cancelled handlers are checked too.
struct RowWriteGuard<'a> {
    node: &'a Receiver,
    name: &'static str,
    issued: Duration,
}

impl Drop for RowWriteGuard<'_> {
    fn drop(&mut self) {
        let age = self.node.age(self.issued);
        if age > MESSAGE_LIFETIME {
            self.node.report("T1", &format!("handled {} {age:.1?} after it was issued", self.name));
        }
    }
}

/// Decodes the [`PutBlock`] of a call to one of [`BLOCK_PUTS`]. The rows of a [`PutWhole`] are returned in `write`.
fn decode_put(call: &Incoming) -> Option<PutBlock> {
    Some(match call.method {
        PutBlock::METHOD => decode_request::<PutBlock>(&call.head).ok()?.message,
        PassBlock::METHOD => decode_request::<PassBlock>(&call.head).ok()?.message.put,
        PutWhole::METHOD => {
            let PutWhole { put, write } = decode_request(&call.head).ok()?.message;
            PutBlock { write: Some(write), ..put }
        }
        _ => return None,
    })
}

fn is_checked_against_floor(write: &WriteRows) -> bool {
    write.mode == WriteMode::Put && matches!(&write.rows[..], [row] if row.table == TableId::Object)
}

struct CheckedHandler {
    node: Arc<Receiver>,
    inner: Arc<dyn Handler>,
}

impl CheckedHandler {
    /// Checks T2 and T3.
    async fn put(
        &self,
        mut call: Incoming,
        put: PutBlock,
        issued: Duration,
    ) -> Result<(Bytes, Body), RpcError> {
        let (method, reference) = (call.method, Hash::of(&put.reference.bytes));
        let first_issued = {
            let relayed = &mut self.node.bounds.state.lock().relayed;
            if method == PassBlock::METHOD {
                relayed.insert((self.node.id, reference), issued);
            }
            relayed.get(&(call.peer, reference)).copied().unwrap_or(issued)
        };
        let has_floor = put.write.as_ref().is_some_and(is_checked_against_floor);
        let row = put.write.and_then(|write| write.rows.into_iter().next()).map(|row| row.bytes);
        // The row, if its body came too late and no earlier attempt has staged it.
        let late_row = Arc::new(Mutex::new(None));
        if let Some(row) = row {
            let (node, late_row, mut body) = (self.node.clone(), late_row.clone(), call.body);
            let (length, head_arrived) = (body.len(), node.bounds.log.now());
            let timed = futures::stream::poll_fn(move |cx| {
                let chunk = body.poll_next_unpin(cx);
                if matches!(chunk, Poll::Ready(None))
                    && (node.age(head_arrived) > CALL_DEADLINE
                        || !has_floor && node.age(issued) > MESSAGE_LIFETIME)
                    && (method == PutWhole::METHOD || !is_staged(&node.disks, &row))
                {
                    *late_row.lock() = Some(row.clone());
                }
                chunk
            });
            call.body = Body::from_stream(length, timed);
        }
        let response = self.inner.handle(call).await;
        let (age, block) = (self.node.age(first_issued), put.block);
        if response.is_ok() && age > TRANSFER_LIFETIME {
            self.node.report("T2", &format!("stored block {block} {age:.1?} after its put was issued"));
        }
        let late_row = late_row.lock().take();
        let is_kept = |row: Vec<u8>| {
            if method == PutWhole::METHOD { response.is_ok() } else { is_staged(&self.node.disks, &row) }
        };
        if late_row.is_some_and(is_kept) {
            self.node.report(
                "T3",
                &format!("kept the rows that came with block {block}, {age:.1?} after they were issued"),
            );
        }
        response
    }
}

#[async_trait]
impl Handler for CheckedHandler {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        let Some(name) = bounded_method_name(call.method) else { return self.inner.handle(call).await };
        let key = (call.peer, self.node.id, call.method, Hash::of(&call.head));
        let issued = self.node.bounds.state.lock().issued.get(&key).copied();
        let Some(issued) = issued else {
            self.node
                .report("T1", &format!("got a {name} of unknown age: it did not pass `Cluster::on_call`"));
            return self.inner.handle(call).await;
        };
        if let Some(put) = decode_put(&call) {
            return self.put(call, put, issued).await;
        }
        let _check = RowWriteGuard { node: &self.node, name, issued };
        self.inner.handle(call).await
    }

    fn connected(&self, connection: &Connection<'_>) {
        self.inner.connected(connection);
    }

    fn disconnected(&self, number: u64) {
        self.inner.disconnected(number);
    }

    fn bridge(&self) -> Option<&Bridge> {
        self.inner.bridge()
    }

    fn registrar(&self) -> Option<&dyn Registrar> {
        self.inner.registrar()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_proto::message::encode_request;
    use hayloft_proto::message::table::RowBytes;
    use hayloft_proto::transport::handshake::hello::Role;
    use tokio::time::{Instant, sleep};

    const GATEWAY: NodeId = NodeId([1; 32]);
    const NODE: NodeId = NodeId([2; 32]);
    const SECOND: Duration = Duration::from_secs(1);

    /// A node without any deadline.
    struct AcceptingNode;

    #[async_trait]
    impl Handler for AcceptingNode {
        async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
            call.body.collect(100).await?;
            Ok((Bytes::new(), Body::empty()))
        }
    }

    /// Returns the rules violated by a call whose head arrives after `head_delay`, and whose body arrives `body_delay` after that.
    async fn violated_rules<M: Message>(
        message: &M,
        head_delay: Duration,
        body_delay: Duration,
        is_paused: bool,
    ) -> Vec<String> {
        let bounds = TimeBounds::new(Log::new(Instant::now(), false));
        let handler = bounds.watch_node(NODE, "s0".into(), Vec::new(), Arc::new(AcceptingNode));
        let head = encode_request(1, message);
        bounds.record_call(GATEWAY, NODE, M::METHOD, &head);
        bounds.record_pause(NODE, is_paused);
        sleep(head_delay).await;
        bounds.record_pause(NODE, false);
        let chunk = async move {
            sleep(body_delay).await;
            Ok(Bytes::from_static(b"block"))
        };
        let call = Incoming {
            peer: GATEWAY,
            peer_role: Role::Gateway,
            protocol: hayloft_proto::PROTOCOL_MAX,
            method: M::METHOD,
            head,
            body: Body::from_stream(None, futures::stream::once(chunk)),
            deadline: CALL_DEADLINE,
            trace: None,
        };
        handler.handle(call).await.unwrap();
        bounds.violations().iter().map(|text| text[..2].to_owned()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_bound_is_reported_only_when_it_is_exceeded() {
        let row = |table| RowBytes { table, bytes: vec![1, 2, 3] };
        let write = WriteRows::new(WriteMode::Put, vec![row(TableId::Object)]);
        let put = PutBlock::new(Hash::of(b"block"), row(TableId::BlockRef));
        let single_block = PutWhole { put: put.clone(), write: write.clone() };
        assert_eq!(violated_rules(&write, 50 * SECOND, 9 * SECOND, false).await, [""; 0]);
        assert_eq!(violated_rules(&write, 50 * SECOND, 11 * SECOND, false).await, ["T1"]);
        assert_eq!(violated_rules(&write, 50 * SECOND, 11 * SECOND, true).await, [""; 0]);
        assert_eq!(violated_rules(&put, 300 * SECOND, 299 * SECOND, false).await, [""; 0]);
        assert_eq!(violated_rules(&put, 300 * SECOND, 301 * SECOND, false).await, ["T2"]);
        assert_eq!(violated_rules(&single_block, 30 * SECOND, 19 * SECOND, false).await, [""; 0]);
        assert_eq!(violated_rules(&single_block, SECOND, 21 * SECOND, false).await, ["T3"]);
        assert_eq!(violated_rules(&single_block, 60 * SECOND, SECOND, false).await, [""; 0]);
        let merged = PutWhole { put, write: WriteRows::new(WriteMode::Merge, write.rows) };
        assert_eq!(violated_rules(&merged, 60 * SECOND, SECOND, false).await, ["T3"]);
    }
}
