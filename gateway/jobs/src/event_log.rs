//! Stores the events that this gateway has queued for the cluster's event log.

use super::buckets::unless_unavailable;
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::{Gateway, ItemError};
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

pub struct EventLog;

impl Worker<Gateway> for EventLog {
    type Error = ItemError;

    fn name(&self) -> &'static str {
        "event log"
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, ItemError> {
        let written = match gateway.events.write(&gateway.items).await {
            Err(ItemError::Domain(error)) => Err(error),
            other => Ok(other?),
        };
        unless_unavailable(report, written)?;
        Ok(Next::After(INTERVAL))
    }
}
