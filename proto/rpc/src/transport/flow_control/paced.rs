//! Wraps a connection's byte stream to enforce the WAN link's rate limits while the peer is in another zone. The connection moves data in *turns*:
//! after each read or write, the limiter says when it may continue and with how many bytes.

use super::budget::{Priority, Turn};
use super::{Direction, Flow};
use crate::message::flow::Usage;
use crate::transport::handshake::hello::{Kind, Role};
use hayloft_common::env::{BoxStream, Socket};
use hayloft_common::id::NodeId;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// TLS, TCP, IP and Ethernet add 5% to full packets, and about this many bytes to the last packet of a write.
const PACKET_OVERHEAD: u64 = 64;
/// The maximum bytes that a connection transfers before it checks for a new limit.
pub(super) const UNPACED_BYTES: usize = 256 << 10;
/// Under a download limit, the receive buffer is the limit divided by this. The kernel doubles it.
const RECEIVE_BUFFER_DIVISOR: u64 = 8;
const MIN_RECEIVE_BUFFER: u64 = 16 << 10;

/// The size of one read or write with its packet headers.
pub(super) fn wire_bytes(bytes: usize) -> u64 {
    (bytes + bytes / 20) as u64 + PACKET_OVERHEAD
}

/// Classifies a connection's traffic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    /// The member at the other end of the TCP connection.
    pub(crate) hop: NodeId,
    pub(crate) kind: Kind,
    pub(crate) caller: Role,
    /// The direction in which replies cross the link.
    pub(crate) reply_direction: Direction,
}

impl Traffic {
    /// Bulk replies to a storage node are repair traffic. Its bulk requests relay client blocks, so they have client priority.
    fn priority(self, direction: Direction) -> Priority {
        match self.kind {
            Kind::Small => Priority::Small,
            Kind::Bulk if self.caller == Role::Storage && direction == self.reply_direction => {
                Priority::Repair
            }
            Kind::Bulk => Priority::Client,
        }
    }
}

/// One direction of a connection.
struct Pacer {
    direction: Direction,
    priority: Priority,
    turn: Option<Turn>,
    sleep: Option<Pin<Box<Sleep>>>,
    blocked_since: Option<Instant>,
}

impl Pacer {
    /// Waits for the connection's turn. Returns the bytes that it may move.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        let Some(turn) = self.turn else { return Poll::Ready(UNPACED_BYTES) };
        if turn.at > Instant::now() {
            let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(turn.at)));
            if sleep.deadline() != turn.at {
                sleep.as_mut().reset(turn.at);
            }
            if sleep.as_mut().poll(cx).is_pending() {
                self.block();
                return Poll::Pending;
            }
        }
        Poll::Ready(turn.bytes)
    }

    fn block(&mut self) {
        self.blocked_since.get_or_insert_with(Instant::now);
    }

    fn transferred(&mut self, flow: &Flow, hop: NodeId, bytes: usize) {
        let blocked_since = self.blocked_since.take();
        self.turn = None;
        if bytes > 0 && flow.is_remote(hop) {
            let now = Instant::now();
            let usage = Usage {
                bytes: wire_bytes(bytes),
                blocked_micros: blocked_since.map_or(0, |since| now.duration_since(since).as_micros() as u64),
            };
            self.turn = flow.budget(self.direction).charge(usage, self.priority, now);
        }
    }
}

struct Paced {
    stream: BoxStream,
    socket: Socket,
    flow: Arc<Flow>,
    traffic: Traffic,
    reads: Pacer,
    writes: Pacer,
    /// The download limit that the receive buffer is sized for.
    buffer_limit: Option<u64>,
}

impl Flow {
    pub(crate) fn pace(self: &Arc<Self>, stream: BoxStream, socket: Socket, traffic: Traffic) -> BoxStream {
        let pacer = |direction| Pacer {
            direction,
            priority: traffic.priority(direction),
            turn: None,
            sleep: None,
            blocked_since: None,
        };
        let (reads, writes) = (pacer(Direction::Download), pacer(Direction::Upload));
        Box::new(Paced { stream, socket, flow: self.clone(), traffic, reads, writes, buffer_limit: None })
    }
}

impl Paced {
    /// Shrinks the socket's receive buffer under a download limit, because the peer fills the buffer at full speed however slowly it is read.
    fn size_receive_buffer(&mut self) {
        if self.traffic.kind == Kind::Small {
            return;
        }
        let limit =
            self.flow.budget(Direction::Download).limit().filter(|_| self.flow.is_remote(self.traffic.hop));
        if std::mem::replace(&mut self.buffer_limit, limit) != limit {
            let bytes = limit.map(|limit| (limit / RECEIVE_BUFFER_DIVISOR).max(MIN_RECEIVE_BUFFER) as usize);
            self.socket.limit_receive_buffer(bytes);
        }
    }
}

impl AsyncRead for Paced {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.size_receive_buffer();
        let (max_bytes, before) = (ready!(this.reads.poll_turn(cx)), buf.filled().len());
        let stream = Pin::new(&mut this.stream);
        let result = if this.reads.turn.is_some() && max_bytes < buf.remaining() {
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(max_bytes));
            let result = stream.poll_read(cx, &mut part);
            let read = part.filled().len();
            buf.advance(read);
            result
        } else {
            stream.poll_read(cx, buf)
        };
        if result.is_pending() {
            // Time spent waiting for the peer's data does not count as blocked by the link.
            this.reads.blocked_since = None;
            return result;
        }
        this.reads.transferred(&this.flow, this.traffic.hop, buf.filled().len() - before);
        result
    }
}

impl AsyncWrite for Paced {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let stream = Pin::new(&mut this.stream);
        let Poll::Ready(max_bytes) = this.writes.poll_turn(cx) else {
            // TLS may still buffer the last bytes of the previous turn.
            ready!(stream.poll_flush(cx))?;
            return Poll::Pending;
        };
        let mut total = 0;
        let fits = |buf: &&IoSlice<'_>| {
            total += buf.len();
            total <= max_bytes
        };
        let full_slices = bufs.iter().take_while(fits).count();
        let result = match bufs.get(full_slices) {
            None => stream.poll_write_vectored(cx, bufs),
            Some(next) => {
                let part = IoSlice::new(&next[..next.len() - (total - max_bytes)]);
                stream.poll_write_vectored(cx, &[&bufs[..full_slices], &[part]].concat())
            }
        };
        match &result {
            Poll::Ready(Ok(written)) => this.writes.transferred(&this.flow, this.traffic.hop, *written),
            Poll::Ready(Err(_)) => {}
            Poll::Pending => this.writes.block(),
        }
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::flow_control::RateLimits;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const LIMIT: u64 = 500_000;

    fn limited() -> Arc<Flow> {
        let flow = Arc::<Flow>::default();
        flow.set_limits(RateLimits { upload: Some(LIMIT), download: Some(LIMIT) });
        flow
    }

    /// The share of the limit that a connection with unlimited demand gets over 30 seconds.
    async fn share(flow: &Arc<Flow>, direction: Direction, kind: Kind, caller: Role) -> f64 {
        let traffic = Traffic { hop: NodeId([1; 32]), kind, caller, reply_direction: direction };
        let endless = tokio::io::join(tokio::io::repeat(0), tokio::io::sink());
        let mut stream = flow.pace(Box::new(endless), Socket::default(), traffic);
        let (mut buffer, mut bytes) = (vec![0; 64 << 10], 0);
        let transfer = async {
            while let Ok(transferred) = match direction {
                Direction::Upload => stream.write(&buffer).await,
                Direction::Download => stream.read(&mut buffer).await,
            } {
                bytes += transferred;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), transfer).await.unwrap_err();
        bytes as f64 / (30 * LIMIT) as f64
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_a_limit_equally_and_clients_go_before_repair() {
        for direction in [Direction::Upload, Direction::Download] {
            let flow = limited();
            let bulk = |caller| share(&flow, direction, Kind::Bulk, caller);
            let (one, other) = tokio::join!(bulk(Role::Gateway), bulk(Role::Gateway));
            assert!((0.45..0.5).contains(&one) && (0.45..0.5).contains(&other), "{one} {other}");
            let (client, repair) = tokio::join!(bulk(Role::Gateway), bulk(Role::Storage));
            assert!(client > 0.78 && repair > 0.05 && client + repair < 1.0, "{client} {repair}");
            assert!(bulk(Role::Storage).await > 0.82);
            let (small, client) =
                tokio::join!(share(&flow, direction, Kind::Small, Role::Gateway), bulk(Role::Gateway));
            assert!(small > 0.8 && client > 0.0 && small + client < 1.0, "{small} {client}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_gateway_and_its_node_share_one_limit() {
        let (gateway, node) = (limited(), limited());
        let report = async {
            for _ in 0..300 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                gateway.pause(node.add_usage(gateway.take_usage()));
            }
        };
        let upload = |flow, caller| share(flow, Direction::Upload, Kind::Bulk, caller);
        let (client, repair, ()) =
            tokio::join!(upload(&gateway, Role::Gateway), upload(&node, Role::Storage), report);
        assert!(client > 0.75 && client + repair < 1.0, "{client} {repair}");
        assert!(node.rates().upload.abs_diff(LIMIT) < LIMIT / 20, "{:?}", node.rates());
    }
}
