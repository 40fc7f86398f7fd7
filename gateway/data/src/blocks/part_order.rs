//! Lets the parts of a multipart upload cross a saturated link in the order of their numbers.
//!
//! Parts that share a thin link evenly all take as long as the whole batch. If the gateway cannot keep their client waiting, they time out
//! together, and again at each retry. In order, a part that times out has used little of the link, and its retry goes before later parts.

use crate::error::{DomainError, DomainResult};
use crate::limits::{PART_ORDER_POLL_INTERVAL, PART_ORDER_TIMEOUT};
use hayloft_common::id::UploadId;
use hayloft_proto::transport::flow_control::window::Window;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The ordered parts that are being received.
#[derive(Default)]
pub(super) struct PartOrder(Mutex<Parts>);

#[derive(Default)]
struct Parts {
    attempts: u64,
    /// The latest attempt of each part.
    running: BTreeMap<(UploadId, u16), Attempt>,
}

struct Attempt {
    id: u64,
    is_waiting: bool,
}

/// A part's place in the order, until it is dropped.
pub(super) struct OrderedPart<'a> {
    order: &'a PartOrder,
    link: &'a Window,
    part: (UploadId, u16),
    attempt: u64,
}

impl<'a> OrderedPart<'a> {
    pub(super) fn new(order: &'a PartOrder, link: &'a Window, upload: UploadId, number: u16) -> Self {
        let mut parts = order.0.lock();
        parts.attempts += 1;
        let (part, attempt) = ((upload, number), parts.attempts);
        parts.running.insert(part, Attempt { id: attempt, is_waiting: false });
        Self { order, link, part, attempt }
    }

    /// Waits until a block of `bytes` takes no bandwidth from a lower-numbered part.
    pub(super) async fn wait_for_turn(&self, bytes: usize) -> DomainResult<()> {
        let (began, mut has_waited) = (Instant::now(), false);
        while !self.try_take_turn(bytes, has_waited)? && began.elapsed() < PART_ORDER_TIMEOUT {
            has_waited = true;
            tokio::time::sleep(PART_ORDER_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Keeps higher parts off a full link while this one waits for its own blocks, and so cannot see space becoming free.
    pub(super) fn keep_turn(&self, bytes: usize) {
        let is_link_free = self.is_link_free(bytes);
        let running = &mut self.order.0.lock().running;
        if let Some(attempt) = running.get_mut(&self.part).filter(|attempt| attempt.id == self.attempt) {
            attempt.is_waiting = !is_link_free;
        }
    }

    /// Whether the link has space for a block, and for the next one of a lower part.
    fn is_link_free(&self, bytes: usize) -> bool {
        self.link.has_capacity(2 * bytes)
    }

    fn try_take_turn(&self, bytes: usize, has_waited: bool) -> DomainResult<bool> {
        let is_link_free = self.is_link_free(bytes);
        let running = &mut self.order.0.lock().running;
        let mut lower = running.range((self.part.0, 0)..self.part).map(|(_, attempt)| attempt);
        let has_turn =
            if is_link_free { lower.all(|attempt| !attempt.is_waiting) } else { lower.next().is_none() };
        match running.get_mut(&self.part) {
            Some(attempt) if attempt.id == self.attempt => attempt.is_waiting = !has_turn,
            _ if is_link_free && !has_waited => return Ok(true),
            // The client has most likely given up, but the end of its connection is queued behind the unread body.
            _ => {
                return Err(DomainError::Overloaded {
                    what: "the part was sent again while it waited for the uplink",
                });
            }
        }
        Ok(has_turn)
    }
}

impl Drop for OrderedPart<'_> {
    fn drop(&mut self) {
        let running = &mut self.order.0.lock().running;
        if running.get(&self.part).is_some_and(|attempt| attempt.id == self.attempt) {
            running.remove(&self.part);
        }
    }
}
