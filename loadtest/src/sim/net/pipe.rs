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
    /// What is under way; `End` and `Reset` stay in front for good.
    pub(super) queue: VecDeque<(Instant, Item)>,
    pub(super) bytes: usize,
    /// The socket buffer: what was written and waits for a thin uplink.
    pub(super) unsent: BytesMut,
    /// The writer said that no more comes.
    pub(super) ended: bool,
    /// Nobody reads any more; the writer knows from then on.
    pub(super) reader_gone: Option<Instant>,
    /// Its NAT mapping is gone: nothing arrives any more, not even a reset.
    pub(super) unmapped: bool,
    /// The last bytes that were written, for the scanner.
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
