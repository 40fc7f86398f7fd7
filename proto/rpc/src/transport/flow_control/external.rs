//! Charges transfers with other S3 stores to the link's rate limits.
//!
//! Bodies are paced, not sockets: under a low limit, draining the HTTP client's write buffer would take long enough to look like a stall.

use super::budget::{Priority, turn_bytes};
use super::paced::{UNPACED_BYTES, wire_bytes};
use super::{Direction, Flow, Usage};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use std::io;
use std::sync::Arc;
use tokio::time::{Instant, sleep_until};

type Chunks = BoxStream<'static, io::Result<Bytes>>;

impl Flow {
    /// Waits until the limit allows these bytes. Uploads have repair priority. Downloads have client priority, as a client may be waiting.
    pub async fn admit(&self, direction: Direction, bytes: usize) {
        let priority = match direction {
            Direction::Upload => Priority::Repair,
            Direction::Download => Priority::Client,
        };
        let (usage, now) = (Usage { bytes: wire_bytes(bytes), blocked_micros: 0 }, Instant::now());
        if let Some(turn) = self.budget(direction).charge(usage, priority, now).filter(|turn| turn.at > now) {
            sleep_until(turn.at).await;
        }
    }

    /// Passes a body on no faster than the limit allows.
    pub fn pace_body(self: &Arc<Self>, direction: Direction, body: Chunks) -> Chunks {
        let next = move |(flow, mut body, mut rest): (Arc<Self>, Chunks, Bytes)| async move {
            if rest.is_empty() {
                let Some(chunk) = body.next().await else { return Ok(None) };
                rest = chunk?;
            }
            let max_bytes = flow.budget(direction).limit().map_or(UNPACED_BYTES, turn_bytes);
            let chunk = rest.split_to(max_bytes.min(rest.len()));
            flow.admit(direction, chunk.len()).await;
            Ok(Some((chunk, (flow, body, rest))))
        };
        stream::try_unfold((self.clone(), body, Bytes::new()), next).boxed()
    }
}
