//! Size limits, counts and timeouts of the transport. Their relations are checked at compile time.
//!
//! The constants are caps that hold for every release; [`Limits`] is the configuration of one process. The simulator and the tests choose very
//! small values for some of its fields.

use hayloft_common::env::BackOff;
use std::time::Duration;

/// The largest head (the encoded message that precedes a streamed body) of a request or reply, in bytes. A frame is larger by at most
/// [`FRAME_OVERHEAD`].
pub const MAX_HEAD: u32 = 16 << 20;
/// Largest data frame that is accepted, in bytes.
pub const MAX_DATA_FRAME: u32 = 256 << 10;
/// The size of data frames on a local socket, sent and accepted. A block fits in one frame: head-of-line blocking is brief on such a socket.
pub const LOCAL_DATA_FRAME: u32 = 2 << 20;
/// The maximum bytes that a frame adds to its head or data: header, method, deadline, trace context and length.
pub const FRAME_OVERHEAD: u32 = 64;
/// Largest hello message of the handshake, in bytes, including a member's credential.
pub const MAX_HELLO: usize = 4096;
/// Longest error text on the wire, in bytes.
pub const MAX_ERROR_TEXT: usize = 1024;
/// Frames up to this many bytes are copied out of the read buffer, so that holding one does not keep the whole buffer alive. When written, they
/// are copied after their header, which reduces the number of segments.
pub const SMALL_FRAME: usize = 4 << 10;
/// The maximum number of pongs that may be queued. More are a protocol violation (ping flood).
pub const MAX_WAITING_PONGS: usize = 32;

const _: () = assert!(hayloft_common::limits::MAX_K2V_ROW + (1 << 20) < MAX_HEAD as usize);
const _: () = assert!(SMALL_FRAME < MAX_DATA_FRAME as usize && MAX_DATA_FRAME < MAX_HEAD);
const _: () = assert!(LOCAL_DATA_FRAME < MAX_HEAD);
const _: () = assert!(MAX_ERROR_TEXT < SMALL_FRAME);

/// The limits of one process, per connection unless stated otherwise.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Largest head accepted, at most [`MAX_HEAD`] bytes.
    pub max_head: u32,
    /// Bodies are split into data frames of this many bytes: 1..=[`MAX_DATA_FRAME`].
    pub data_frame: u32,
    /// The initial flow control window of a body, in bytes. A block fits, so that it costs no extra round trip.
    pub stream_window: u32,
    /// The flow control window that all incoming bodies share, though each gets at least `stream_window`. The default covers 1 Gbit/s at 200 ms.
    pub body_budget: u32,
    /// The total bytes of padding that a gateway process may send to warm up bulk connections to distant nodes. With 0 there is no warm-up, and
    /// bulk connections are opened on first use.
    pub padding: usize,
    /// The maximum number of concurrent calls from the peer.
    pub max_streams: u32,
    /// The limits on bytes of unwritten small frames, and on calls waiting for a stream. Beyond either, new calls fail with
    /// [`crate::error::RpcError::Overloaded`].
    pub max_queued_bytes: usize,
    pub max_queued_calls: usize,
    /// The limits on concurrent calls on a server: per peer, and in total.
    pub max_calls_per_peer: usize,
    pub max_calls: usize,
    /// Connections a server keeps open.
    pub max_connections: usize,
    /// The maximum number of connections that a node bridges for others; 0 turns its bridge off. Each buffers up to 256 KiB.
    pub max_bridged: usize,
    /// For the failure detector: the base interval of pings, and the shortest silence after which a connection is dead.
    pub ping_interval: Duration,
    pub dead_after: Duration,
    /// A call on a connection that was quiet for this long is sent with a ping, so that an unresponsive peer is detected within a round trip.
    pub probe_after: Duration,
    /// The timeouts for the TCP connect, and for TLS plus the handshake.
    pub connect_timeout: Duration,
    pub hello_timeout: Duration,
    /// The delay between attempts on a peer's successive addresses.
    pub address_stagger: Duration,
    /// The backoff between attempts to reconnect.
    pub back_off: BackOff,
    pub sparse: Sparse,
}

/// When and how a cluster gossips with neighbours and connects on demand (`common/docs/gossip.md`).
#[derive(Debug, Clone, Copy)]
pub struct Sparse {
    /// Up to this many storage nodes, every member gossips with all of them and stays connected.
    pub above: usize,
    /// The maximum number of neighbours on each side in the ring of nodes, at distances 1, 2, 4 and so on. 1 makes a plain ring.
    pub strides: u32,
    /// A connection between storage nodes is closed after one to two such periods without a call.
    pub idle: Duration,
}

impl Default for Sparse {
    fn default() -> Self {
        Self { above: 32, strides: 16, idle: Duration::from_mins(1) }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_head: MAX_HEAD,
            data_frame: 128 << 10,
            stream_window: 2 << 20,
            body_budget: 32 << 20,
            padding: 64 << 20,
            max_streams: 1024,
            max_queued_bytes: 64 << 20,
            max_queued_calls: 4096,
            max_calls_per_peer: 2048,
            max_calls: 8192,
            max_connections: 4096,
            max_bridged: 1024,
            ping_interval: Duration::from_secs(3),
            dead_after: Duration::from_secs(10),
            probe_after: Duration::from_millis(250),
            connect_timeout: Duration::from_secs(5),
            hello_timeout: Duration::from_secs(5),
            address_stagger: Duration::from_millis(300),
            back_off: BackOff { first: Duration::from_millis(100), longest: Duration::from_secs(10) },
            sparse: Sparse::default(),
        }
    }
}
