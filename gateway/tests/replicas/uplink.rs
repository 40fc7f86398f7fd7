//! A distant link between the gateway and the replicas, for the blocks that are put: one queue, and the deadline of a call.

use hayloft_common::times::CALL_DEADLINE;
use hayloft_gateway::store::StoreError;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{sleep, timeout};

#[derive(Default)]
pub(crate) struct Uplink {
    /// The round trip, and the time that one block takes to send. `None`: the replicas are near.
    pub(crate) speed: Mutex<Option<(Duration, Duration)>>,
    queue: tokio::sync::Mutex<()>,
}

impl Uplink {
    pub(super) fn round_trip(&self) -> Duration {
        self.speed.lock().unwrap_or_default().0
    }

    pub(super) async fn carry_block(&self) -> Result<(), StoreError> {
        if self.speed.lock().is_none() {
            return Ok(());
        }
        let travel = async {
            let turn = self.queue.lock().await;
            let (round_trip, per_block) = self.speed.lock().unwrap_or_default();
            sleep(per_block).await;
            drop(turn);
            sleep(round_trip).await;
        };
        timeout(CALL_DEADLINE, travel).await.map_err(|_| StoreError::Unavailable("timed out".into()))
    }
}
