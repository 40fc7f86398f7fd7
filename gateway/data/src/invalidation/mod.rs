//! Tracks what has changed on the storage nodes, so that a gateway reads nothing twice (`common/docs/design.md`, "Invalidation").
//!
//! The gateway follows each node's log of changes (`follower`), and copies them into a log of its own. A position in that log then dates a
//! read: a `Proof` shows that a read of control rows would still give the same result, and a [`Mark`] that an index shard is as it was.

mod follower;
mod mark;
mod proof;

pub use mark::Mark;
pub(crate) use proof::{Proof, Validity};

use hayloft_common::capability::Capability;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::schema::TableId;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::message::invalidation::{InvalidationLog, LogPosition, Topic};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// After this many other topics have changed, a proof or a mark no longer holds.
const CAPACITY: usize = 1 << 16;

/// A gateway has one instance.
pub struct Tracker {
    env: Env,
    /// `None` for a store that reports no changes. Nothing is then known to be unchanged.
    cluster: Option<Arc<Cluster>>,
    state: Mutex<State>,
    control_changed: Notify,
    /// Signals that `State::follows_all` was set.
    widened: Notify,
}

struct State {
    log: InvalidationLog,
    nodes: BTreeMap<NodeId, FollowedNode>,
    /// Dropping a sender wakes its task.
    waiters: BTreeMap<Topic, Vec<oneshot::Sender<()>>>,
    /// Until the first mark is taken, only the replicas of the control tables are followed.
    follows_all: bool,
}

struct FollowedNode {
    /// How far the node's log has been copied.
    end: LogPosition,
    /// The position in the gateway's log from which no change of this node is missing.
    since: u64,
    /// All changes that the node acknowledged before this time have been copied.
    confirmed_at: Duration,
    /// The last call has succeeded.
    is_live: bool,
}

impl Tracker {
    pub(crate) fn new(env: Env, cluster: Option<Arc<Cluster>>) -> Arc<Self> {
        let (log, nodes, waiters) = (InvalidationLog::new(CAPACITY), BTreeMap::new(), BTreeMap::new());
        let state = Mutex::new(State { log, nodes, waiters, follows_all: false });
        Arc::new(Self { env, cluster, state, control_changed: Notify::new(), widened: Notify::new() })
    }

    /// Whether the nodes report changes. While one of them is too old, callers have to poll.
    pub fn is_available(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.require(Capability::Invalidations).is_ok())
    }

    /// Records this gateway's own write, which the nodes report only a little later.
    pub(crate) fn record(&self, table: TableId, key: &[u8]) {
        self.state.lock().log.record(Topic { table, key: key.to_vec() });
    }

    /// Waits until a node reports a change of a control row. Supports one waiter, and never loses a wakeup.
    pub(crate) async fn control_changed(&self) {
        self.control_changed.notified().await;
    }
}
