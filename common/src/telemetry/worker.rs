//! The metrics of background workers.

use super::metric::{MetricError, Metrics};
use crate::worker::Workers;
use prometheus::IntGaugeVec;

/// Gauges for the workers of a node or gateway, labelled by worker name.
#[derive(Clone, Debug)]
pub struct WorkerMetrics {
    items: IntGaugeVec,
    bytes: IntGaugeVec,
    errors: IntGaugeVec,
    queue: IntGaugeVec,
}

impl WorkerMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let gauges = |name: &str, help: &str| m.int_gauges(name, help, &["worker"]);
        Ok(Self {
            items: gauges("hayloft_worker_items", "Items processed since the daemon started")?,
            bytes: gauges("hayloft_worker_bytes", "Bytes processed since the daemon started")?,
            errors: gauges("hayloft_worker_errors", "Errors since the daemon started")?,
            queue: gauges("hayloft_worker_queue_length", "Items queued, for workers that count them")?,
        })
    }

    pub fn update(&self, workers: &Workers) {
        for slot in workers.list() {
            let status = slot.report.status();
            let counts =
                [(&self.items, status.items), (&self.bytes, status.bytes), (&self.errors, status.errors)];
            for (gauges, count) in counts.into_iter().chain(status.queue.map(|queue| (&self.queue, queue))) {
                gauges.with_label_values(&[slot.name]).set(i64::try_from(count).unwrap_or(i64::MAX));
            }
        }
    }
}
