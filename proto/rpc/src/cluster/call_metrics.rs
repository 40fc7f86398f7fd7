//! Counts calls to other nodes, for metrics.

use crate::error::RpcError;
use hayloft_common::id::NodeId;
use hayloft_common::map::HashMap;
use hayloft_common::telemetry::metric::{CallMetrics, RpcMetrics};
use parking_lot::RwLock;
use std::time::Duration;

/// Caches the series of each peer and message, so that a call does not have to build their labels.
pub(crate) struct CallRecorder {
    metrics: RpcMetrics,
    from: String,
    series: RwLock<HashMap<(NodeId, &'static str), CallMetrics>>,
}

impl CallRecorder {
    pub(crate) fn new(metrics: RpcMetrics, from: NodeId) -> Self {
        Self { metrics, from: from.to_string(), series: RwLock::default() }
    }

    /// Records a finished call. `label` names the peer at its first call; peers with the same label use the same series.
    pub(crate) fn record(
        &self,
        peer: NodeId,
        label: impl FnOnce() -> String,
        message: &'static str,
        elapsed: Duration,
        error: Option<&RpcError>,
    ) {
        if let Some(metrics) = self.series.read().get(&(peer, message)) {
            return count(metrics, elapsed, error);
        }
        let metrics = self.metrics.of(&self.from, &label(), message);
        count(&metrics, elapsed, error);
        self.series.write().insert((peer, message), metrics);
    }
}

fn count(metrics: &CallMetrics, elapsed: Duration, error: Option<&RpcError>) {
    metrics.requests.inc();
    match error {
        Some(RpcError::Timeout) => metrics.timeouts.inc(),
        Some(RpcError::Unreachable { .. } | RpcError::Refused(_)) => metrics.errors.inc(),
        // Any other error counts as a reply, so the call's duration is recorded.
        None | Some(_) => metrics.duration.observe(elapsed.as_secs_f64()),
    }
}
