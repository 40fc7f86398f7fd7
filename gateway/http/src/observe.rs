//! The server's per-request hook, which the daemon's telemetry implements.

use super::attribution::Attribution;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A finished request: its last byte was sent, or the client disconnected.
#[derive(Debug, Clone)]
pub struct Finished {
    /// The port's interface: `s3`, `k2v`, `web`, `admin`.
    pub api: &'static str,
    /// The operation, such as `GetObject`; `Unknown` if the request was refused before it was known.
    pub endpoint: &'static str,
    pub status: u16,
    /// From the request headers to the response headers.
    pub latency: Duration,
    /// From the request headers to the last byte of the response.
    pub duration: Duration,
    /// Bytes of the response body that were handed to the connection.
    pub bytes_sent: u64,
    /// Bytes of the request's body that were read.
    pub bytes_received: u64,
}

/// Receives a server's request events. It must not block.
pub trait Observer: Send + Sync + 'static {
    /// Called once for each request, when it is over.
    fn finished(&self, request: &Finished);

    /// Called after [`Observer::finished`].
    fn attribute(&self, _request: &Finished, _attribution: Attribution) {}
}

/// Totals over all ports since the gateway started.
#[derive(Debug, Default)]
pub struct Traffic {
    pub requests: AtomicU64,
    /// Responses with status 500 or above.
    pub failures: AtomicU64,
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

impl Traffic {
    pub fn add(&self, request: &Finished) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.failures.fetch_add(u64::from(request.status >= 500), Ordering::Relaxed);
        self.received.fetch_add(request.bytes_received, Ordering::Relaxed);
        self.sent.fetch_add(request.bytes_sent, Ordering::Relaxed);
    }
}

/// Ignores all events.
pub struct NoObserver;

impl Observer for NoObserver {
    fn finished(&self, _request: &Finished) {}
}

/// The name of the operation. A handler puts it in the response's extensions, for [`Finished::endpoint`].
#[derive(Debug, Clone, Copy)]
pub struct Endpoint(pub &'static str);
