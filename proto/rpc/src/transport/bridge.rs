//! NAT traversal. The bridge in every storage node splices two incoming TCP connections, so that a member can call a node that accepts none
//! (`common/docs/membership.md`, "Bridges").
//!
//! Each of the two connections identifies itself with a random, single-use *ticket*. Tickets are only issued over authenticated calls, so only
//! members are served. The two ends run their own TLS and handshake through the spliced connections: a bridge can delay or end them, but not read
//! or change them. Bridged traffic to and from other zones counts against this node's rate limits.

use crate::error::{RemoteCode, RpcError};
use crate::limits::Limits;
use crate::message::bridge::{Callback, OpenBridge, Ticket};
use crate::roster::trust::Trust;
use crate::transport::concurrency_limit::ConcurrencyLimit;
use crate::transport::flow_control::paced::Traffic;
use crate::transport::flow_control::{Direction, Flow};
use crate::transport::handshake::hello::{Kind, Role};
use crate::transport::secure::SocketKind;
use hayloft_common::env::{Accepted, BoxStream, Env};
use hayloft_common::id::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A node's long poll for connection requests returns empty after this time, and the node polls again.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_mins(5);
/// The maximum number of callbacks queued for a node's next poll.
const MAX_QUEUED: usize = 256;
/// Bytes in memory for each direction of a connection.
const SMALL_BUFFER: usize = 16 << 10;
const BULK_BUFFER: usize = 128 << 10;

/// Tracks the nodes that poll this bridge, and the tickets that it has issued.
pub struct Bridge {
    env: Env,
    trust: Arc<Trust>,
    limits: Arc<Limits>,
    flow: Arc<Flow>,
    connections: Arc<ConcurrencyLimit>,
    nodes: Mutex<BTreeMap<NodeId, PollState>>,
    tickets: Mutex<BTreeMap<Ticket, oneshot::Sender<(Accepted, SocketKind)>>>,
}

/// The long poll through which this bridge can ask a node to dial it.
#[derive(Default)]
struct PollState {
    /// Wakes the node's newest poll. An older poll may be on a connection whose NAT mapping has expired.
    wake: Option<oneshot::Sender<()>>,
    /// When its last poll was answered. The node counts as reachable while its next poll is in transit.
    answered: Option<Duration>,
    queue: Vec<Callback>,
}

/// A connection that is expected with a ticket. Dropping it invalidates the ticket.
pub(crate) struct ExpectedConnection {
    bridge: Arc<Bridge>,
    ticket: Ticket,
    bulk: bool,
    arrival: oneshot::Receiver<(Accepted, SocketKind)>,
}

impl ExpectedConnection {
    pub(crate) async fn wait_for_arrival(mut self) -> io::Result<(Accepted, SocketKind)> {
        let Ok(Ok((accepted, socket_kind))) =
            timeout(self.bridge.limits.connect_timeout, &mut self.arrival).await
        else {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the node did not call back"));
        };
        if self.bulk {
            accepted.socket.tune_for_bulk();
        }
        Ok((accepted, socket_kind))
    }
}

impl Drop for ExpectedConnection {
    fn drop(&mut self) {
        self.bridge.tickets.lock().remove(&self.ticket);
    }
}

impl Bridge {
    pub(crate) fn new(env: Env, trust: Arc<Trust>, limits: Arc<Limits>, flow: Arc<Flow>) -> Arc<Self> {
        let connections = ConcurrencyLimit::new(limits.max_bridged);
        Arc::new(Self {
            env,
            trust,
            limits,
            flow,
            connections,
            nodes: Mutex::default(),
            tickets: Mutex::default(),
        })
    }

    /// The node's flow control, which its server shares.
    pub(crate) fn flow(&self) -> &Arc<Flow> {
        &self.flow
    }

    /// Serves a long poll from `node`: waits for requests that it dial this bridge, and returns them.
    pub async fn await_callers(&self, node: NodeId) -> Vec<Callback> {
        let (wake, woken) = oneshot::channel();
        let is_idle = {
            let mut nodes = self.nodes.lock();
            let polling = nodes.entry(node).or_default();
            polling.wake = Some(wake);
            polling.queue.is_empty()
        };
        if is_idle && matches!(timeout(POLL_TIMEOUT, woken).await, Ok(Err(_))) {
            // A newer poll has replaced this one.
            return Vec::new();
        }
        let mut nodes = self.nodes.lock();
        let polling = nodes.entry(node).or_default();
        polling.answered = Some(self.env.now());
        std::mem::take(&mut polling.queue)
    }

    /// Asks `target` to dial this node.
    pub(crate) fn call_back(
        self: &Arc<Self>,
        target: NodeId,
        bulk: bool,
    ) -> Result<ExpectedConnection, RpcError> {
        let mut nodes = self.nodes.lock();
        let is_recent = |at: Duration| self.env.now().saturating_sub(at) < self.limits.connect_timeout;
        let polling = nodes.get_mut(&target).filter(|polling| {
            polling.wake.as_ref().is_some_and(|wake| !wake.is_closed())
                || polling.answered.is_some_and(is_recent)
        });
        let Some(polling) = polling else {
            nodes.remove(&target);
            return Err(RpcError::remote(RemoteCode::NotFound, "that node is not connected to this bridge"));
        };
        if polling.queue.len() >= MAX_QUEUED {
            return Err(RpcError::Overloaded { what: format!("{MAX_QUEUED} callers wait for that node") });
        }
        let expected = self.issue_ticket(bulk);
        polling.queue.push(Callback { ticket: expected.ticket, bulk });
        if polling.wake.take().is_some_and(|wake| wake.send(()).is_ok()) {
            polling.answered = Some(self.env.now());
        }
        Ok(expected)
    }

    fn issue_ticket(self: &Arc<Self>, bulk: bool) -> ExpectedConnection {
        let ticket = Ticket(self.env.random_bytes().into());
        let (arrived, arrival) = oneshot::channel();
        self.tickets.lock().insert(ticket, arrived);
        ExpectedConnection { bridge: self.clone(), ticket, bulk, arrival }
    }

    /// Answers `caller`'s request for a connection, and carries that connection until either end closes it or is removed from the roster.
    pub fn open(self: &Arc<Self>, caller: NodeId, request: &OpenBridge) -> Result<Ticket, RpcError> {
        let OpenBridge { target, bulk } = *request;
        let permit = self.connections.try_acquire().ok_or_else(|| match self.limits.max_bridged {
            0 => RpcError::remote(RemoteCode::NotFound, "this node is not a bridge (rpc_bridge = false)"),
            limit => RpcError::Overloaded { what: format!("{limit} connections are bridged already") },
        })?;
        let (target_side, caller_side) = (self.call_back(target, bulk)?, self.issue_ticket(bulk));
        let (ticket, this) = (caller_side.ticket, self.clone());
        self.env.spawn("bridged connection", async move {
            let _permit = permit;
            let forward = async {
                let (caller_side, target_side) = futures::future::try_join(caller_side.wait_for_arrival(), target_side.wait_for_arrival()).await?;
                let kind = if bulk { Kind::Bulk } else { Kind::Small };
                let role = if this.flow.is_storage_node(caller) { Role::Storage } else { Role::Gateway };
                let caller_side = this.pace(caller_side, Traffic { hop: caller, kind, caller: role, reply_direction: Direction::Upload });
                let target_side = this.pace(target_side, Traffic { hop: target, kind, caller: role, reply_direction: Direction::Download });
                this.splice(caller_side, target_side, if bulk { BULK_BUFFER } else { SMALL_BUFFER }).await
            };
            let result = tokio::select! { biased;
                result = forward => result,
                () = this.trust.revoked(caller) => Ok(()),
                () = this.trust.revoked(target) => Ok(()),
            };
            tracing::debug!(caller = %caller.short(), target = %target.short(), ?result, "a bridged connection ended");
        });
        Ok(ticket)
    }

    /// Accepts a connection that presented a ticket. False if the ticket is unknown, used or expired.
    pub(crate) fn accept(&self, ticket: Ticket, accepted: Accepted, socket_kind: SocketKind) -> bool {
        let expected = self.tickets.lock().remove(&ticket);
        expected.is_some_and(|expected| expected.send((accepted, socket_kind)).is_ok())
    }

    fn pace(&self, (accepted, socket_kind): (Accepted, SocketKind), traffic: Traffic) -> BoxStream {
        match socket_kind {
            SocketKind::Network => self.flow.pace(accepted.stream, accepted.socket, traffic),
            SocketKind::LocalSocket => accepted.stream,
        }
    }

    async fn splice(&self, caller_side: BoxStream, target_side: BoxStream, buffer: usize) -> io::Result<()> {
        // Both ends detect failures themselves with pings. This timeout only frees a connection whose ends have both vanished.
        let stall_timeout = self.limits.dead_after * 3;
        let ((caller_in, caller_out), (target_in, target_out)) =
            (tokio::io::split(caller_side), tokio::io::split(target_side));
        let both = futures::future::try_join(
            copy(caller_in, target_out, buffer, stall_timeout),
            copy(target_in, caller_out, buffer, stall_timeout),
        );
        both.await.map(|_| ())
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    buffer: usize,
    stall_timeout: Duration,
) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(buffer);
    while timeout(stall_timeout, from.read_buf(&mut bytes)).await?? > 0 {
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            if timeout(stall_timeout, to.write_buf(&mut rest)).await?? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        timeout(stall_timeout, to.flush()).await??;
        bytes.clear();
    }
    timeout(stall_timeout, to.shutdown()).await?
}
