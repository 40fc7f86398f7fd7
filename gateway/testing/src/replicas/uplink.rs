//! A distant link between the gateway and the replicas, for the blocks that are put: a window, one queue, and a timeout without progress.

use hayloft_common::times::CALL_DEADLINE;
use hayloft_gateway_data::store::StoreError;
use hayloft_proto::transport::flow_control::{Direction, Flow};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

#[derive(Default)]
pub struct Uplink {
    /// The round trip, and the time that one block takes to send. `None`: the replicas are near.
    pub speed: Mutex<Option<(Duration, Duration)>>,
    pub(super) flow: Arc<Flow>,
    queue: tokio::sync::Mutex<()>,
}

impl Uplink {
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.speed.lock().map(|speed| speed.0)
    }

    pub(super) async fn carry_block(&self, bytes: usize) -> Result<(), StoreError> {
        let Some(round_trip) = self.round_trip() else { return Ok(()) };
        let in_flight = self.flow.window(Direction::Upload).admit(bytes, round_trip).await;
        let turn = self.queue.lock().await;
        let (_, per_block) = self.speed.lock().unwrap_or_default();
        timeout(CALL_DEADLINE, sleep(per_block))
            .await
            .map_err(|_| StoreError::Unavailable("timed out".into()))?;
        drop(turn);
        sleep(round_trip).await;
        in_flight.delivered(bytes);
        Ok(())
    }
}
