//! Sends the blocks of one upload within its window (`common/docs/windows.md`).
//!
//! On a link that is slow, or has just turned slow, a window can take longer to drain than a call may last. Blocks for distant nodes that
//! time out are therefore sent again, one at a time. Nodes that are down fail a call at once, which ends the upload.

use super::Blocks;
use super::references::Referrer;
use crate::error::DomainError;
use crate::limits::MIN_PUT_WINDOW;
use crate::store::StoreError;
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_common::window::{InFlight, Transfer};
use hayloft_proto::distance::Direction;
use std::sync::Arc;
use tokio::sync::Mutex;

/// A call that has timed out leaves its bytes in the socket's buffer. These attempts outlast two copies of a full window at 3 Mbit/s.
const MAX_RESENDS: u32 = 6;

pub(super) struct PutWindow<'a> {
    blocks: &'a Blocks,
    transfer: Transfer,
    resending: Arc<Mutex<()>>,
}

/// One block's room in the window.
pub(super) struct Slot<'a> {
    blocks: &'a Blocks,
    in_flight: Option<InFlight>,
    resending: Arc<Mutex<()>>,
}

impl<'a> PutWindow<'a> {
    pub(super) fn new(blocks: &'a Blocks) -> Self {
        Self {
            blocks,
            transfer: Transfer::new(&blocks.upload_window, MIN_PUT_WINDOW),
            resending: Arc::default(),
        }
    }

    /// Whether a block of `bytes` may start beside `held` others.
    pub(super) fn admits(&self, held: usize, bytes: usize) -> bool {
        self.transfer.admits(held, bytes, self.blocks.rows.env.now())
    }

    /// Takes room for `bytes` that go to the nodes of `block`.
    pub(super) fn begin(&mut self, block: &Hash, bytes: usize) -> Slot<'a> {
        let rows = &self.blocks.rows;
        let in_flight =
            self.transfer.begin(bytes, rows.store.round_trip(block, Direction::Write), rows.env.now());
        Slot { blocks: self.blocks, in_flight, resending: self.resending.clone() }
    }
}

impl Slot<'_> {
    /// Stores a block and its reference on a write quorum.
    pub(super) async fn put(
        self,
        referrer: Referrer<'_>,
        block: Hash,
        envelope: Bytes,
    ) -> Result<(), DomainError> {
        let (blocks, env) = (self.blocks, &self.blocks.rows.env);
        let put = |envelope| blocks.rows.store.put_block(block, blocks.reference(referrer, block), envelope);
        let Some(in_flight) = self.in_flight else { return Ok(put(envelope).await?) };
        // `None` if the call has timed out.
        let attempt = || async {
            let deadline = env.now() + CALL_DEADLINE;
            let result = put(envelope.clone()).await;
            let has_timed_out = matches!(result, Err(StoreError::Unavailable(_))) && env.now() >= deadline;
            (!has_timed_out).then_some(result)
        };
        if let Some(result) = attempt().await {
            result?;
            in_flight.delivered(envelope.len(), env.now());
            return Ok(());
        }
        in_flight.timed_out();
        tracing::debug!(%block, "a block has timed out; sending it again");
        let _turn = self.resending.lock().await;
        for _ in 1..MAX_RESENDS {
            if let Some(result) = attempt().await {
                return Ok(result?);
            }
        }
        Ok(put(envelope).await?)
    }
}
