//! The bytes of one direction of a simulated stream.

use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::task::Waker;
use tokio::time::Instant;

pub(super) enum Item {
    Data(Bytes),
    End,
    Reset,
}

/// One direction of a stream.
#[derive(Default)]
pub(super) struct Pipe {
    /// The items in flight. `End` and `Reset` are never removed from the front.
    pub(super) queue: VecDeque<(Instant, Item)>,
    pub(super) bytes: usize,
    /// The socket buffer: bytes that were written and are waiting for a low-bandwidth uplink.
    pub(super) unsent: BytesMut,
    /// Whether the writer has closed the stream.
    pub(super) ended: bool,
    /// When the writer learns that the reader has been dropped.
    pub(super) reader_gone: Option<Instant>,
    /// Whether the stream's NAT mapping was dropped. Nothing is delivered after that, not even a reset.
    pub(super) unmapped: bool,
    /// The last bytes written, kept so that the plaintext scanner finds patterns that span two writes.
    pub(super) tail: Vec<u8>,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

impl Pipe {
    pub(super) fn push(&mut self, at: Instant, item: Item) {
        if let Item::Data(data) = &item {
            self.bytes += data.len();
        }
        let at = self.queue.back().map_or(at, |(last, _)| at.max(*last));
        self.queue.push_back((at, item));
    }
}
