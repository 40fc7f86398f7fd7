//! A storage node's state, in three layers: cluster state, rows and blocks. Each depends only on the earlier ones.
//!
//! Background work is in `workers`, and request handlers are in `serve`.

mod admission;
mod blocks;
mod control;
mod errors;
mod inline_reads;
mod rows;
mod shares;
mod staged;

pub use blocks::{Blocks, index_entry};
pub(crate) use blocks::{copy_at, indexed_location, retained_at};
pub use control::Control;
pub use rows::{DataPlane, Rows};
pub use shares::Holding;
pub(crate) use shares::SPOOL_OF_WITNESS;
pub(crate) use staged::StagedRow;
pub use staged::StagedRows;

use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_proto_rpc::error::RpcError;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A storage node.
pub struct Node {
    pub env: Env,
    pub id: NodeId,
    /// When the node started, on its monotonic clock.
    pub started: Duration,
    /// The time of the last data request from any source, and from a client.
    pub last_data_request: LastUse,
    pub last_client_use: LastUse,
    /// Requests that were refused because their sender's role does not allow them. Honest members never cause one.
    pub forbidden: AtomicU64,
    pub control: Arc<Control>,
    pub rows: Arc<Rows>,
    pub blocks: Arc<Blocks>,
}

/// How long the node counts as in use after a request. Background work is throttled meanwhile.
const IN_USE_WINDOW: Duration = Duration::from_secs(2);

/// How long after startup background work waits for crash recovery to apply or discard the rows of interrupted uploads ([`StagedRows`]).
const RECOVERY_GRACE: Duration = Duration::from_secs(10);

/// The time of the last use, in milliseconds on the node's monotonic clock.
#[derive(Default)]
pub struct LastUse(AtomicU64);

impl LastUse {
    pub(crate) fn record(&self, now: Duration) {
        self.0.store(now.as_millis() as u64, Ordering::Relaxed);
    }

    pub(crate) fn is_recent(&self, now: Duration) -> bool {
        let last_use = Duration::from_millis(self.0.load(Ordering::Relaxed));
        !last_use.is_zero() && now.saturating_sub(last_use) < IN_USE_WINDOW
    }
}

impl Node {
    /// Whether a client, or a node that lacks blocks, has recently requested data.
    pub fn is_in_use(&self) -> bool {
        self.last_data_request.is_recent(self.env.now())
    }

    /// Whether background work should still wait for the recovery of staged rows, which usually takes seconds. An anti-entropy round that started
    /// earlier would skip their partitions until the next round. Safety does not depend on this wait.
    pub(crate) fn is_in_recovery_grace(&self) -> bool {
        !self.control.staged.is_empty() && self.env.now().saturating_sub(self.started) < RECOVERY_GRACE
    }

    /// Runs `work` on a blocking thread. Use [`Rows::blocking`] if it needs only rows.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, RpcError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let this = self.clone();
        self.rows.blocking(move |_| work(&this)).await
    }
}
