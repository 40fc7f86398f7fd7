//! The connection pool's state for one peer: its addresses, its route and its two connections.

use crate::error::RpcError;
use crate::message::bridge::PunchObstacle;
use crate::transport::client::ConnectionHandle;
use crate::transport::handshake::hello::Kind;
use crate::transport::peer_stats::PeerMeter;
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How a connection reaches its peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Direct(Endpoint),
    /// Through the bridge on the given node. If that is the local node, the peer has dialled it and no third node is involved.
    Via(NodeId),
    /// Straight through both ends' routers. The given bridge carries nothing, but is needed to open such a connection again.
    Punched(NodeId),
}

/// Where a node accepts this member's connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    LocalSocket(NodeId),
    Address(String),
}

impl Route {
    pub(super) fn bridge(&self) -> Option<NodeId> {
        match self {
            Self::Direct(_) => None,
            Self::Via(bridge) | Self::Punched(bridge) => Some(*bridge),
        }
    }
}

#[derive(Clone)]
pub(super) enum State {
    /// Never used, or closed because it was idle. No keeper (the task that maintains the connection) is running.
    Unused,
    /// A connection attempt is in progress, and calls wait for it.
    Connecting,
    Up(ConnectionHandle),
    /// Calls fail at once, while reconnection continues in the background.
    Down(RpcError),
    Removed,
}

/// One of a peer's two connections: one carries small calls, and the other bulk data.
pub(super) struct Slot {
    pub(super) state: watch::Sender<State>,
    /// Whether the connection was used since the last idle check.
    pub(super) used: AtomicBool,
    /// Whether the connection is open, and passes through a third node.
    pub(super) is_carried: AtomicBool,
}

pub(super) struct Peer {
    pub(super) id: NodeId,
    pub(super) addresses: Mutex<Vec<String>>,
    /// The route of the current small connection, or else of the previous one.
    pub(super) route: Mutex<Option<Route>>,
    /// Indexed by [`Kind`].
    pub(super) slots: [Slot; 2],
    pub(super) meter: Arc<PeerMeter>,
    /// Interrupts the reconnect back-off, after an address change or on request.
    pub(super) retry: Notify,
    /// True if no attempt to open the small connection has completed since it was last `Unused`.
    pub(super) untried: AtomicBool,
    /// When the small connection was last dialled on demand.
    pub(super) dialled_at: Mutex<Option<Duration>>,
    /// When the bulk connection was lost. Cleared when a reconnect fails for a reason other than a network outage, such as a refusal.
    pub(super) lost_at: Mutex<Option<Instant>>,
    /// What the last attempt at hole punching observed, if it failed.
    pub(super) punch_obstacle: Mutex<Option<PunchObstacle>>,
}

impl Peer {
    pub(super) fn new(id: NodeId) -> Arc<Self> {
        let slot = || Slot {
            state: watch::Sender::new(State::Unused),
            used: AtomicBool::new(false),
            is_carried: AtomicBool::new(false),
        };
        Arc::new(Self {
            id,
            addresses: Mutex::new(Vec::new()),
            route: Mutex::new(None),
            slots: [slot(), slot()],
            meter: Arc::new(PeerMeter::default()),
            retry: Notify::new(),
            untried: AtomicBool::new(true),
            dialled_at: Mutex::new(None),
            lost_at: Mutex::new(None),
            punch_obstacle: Mutex::new(None),
        })
    }

    pub(super) fn slot(&self, kind: Kind) -> &Slot {
        &self.slots[kind as usize]
    }

    pub(super) fn bridge(&self) -> Option<NodeId> {
        self.route.lock().as_ref().and_then(Route::bridge)
    }

    pub(super) fn is_punched(&self) -> bool {
        matches!(*self.route.lock(), Some(Route::Punched(_)))
    }

    /// Whether the peer is connected, and neither connection passes through a third node.
    pub(super) fn is_direct(&self) -> bool {
        matches!(self.slot(Kind::Small).state.get(), State::Up(_))
            && !self.slots.iter().any(|slot| slot.is_carried.load(Ordering::Relaxed))
    }

    pub(super) fn retire(&self) {
        for slot in &self.slots {
            slot.state.set(State::Removed);
        }
        self.retry.notify_waiters();
    }
}
