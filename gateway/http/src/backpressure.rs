//! Keeps an HTTP/1 client from timing out while the gateway applies backpressure to its upload.
//!
//! A client starts its timer for the response when its last byte has entered a socket buffer. With ten uploads on a slow link, the buffers of
//! both ends hold more than a minute of data. Three measures prevent timeouts:
//!
//! - The receive buffer of a throttled upload is reduced, so that the gateway buffers only what it can forward promptly.
//! - A client that sent `Expect: 100-continue`, as the AWS CLI and boto3 do, gets further interim responses, a few bytes at a time. Each byte
//!   restarts its timer. A proxy forwards only complete responses, so the first ones end after 45 seconds each. The last one stays open,
//!   because some clients and proxies accept only five.
//! - Such a client also has a send timeout, and its kernel wakes it only when a third of the send buffer has drained. If the link is too
//!   slow to drain that much in time, the gateway enlarges its receive buffer to hold the rest of the uploaded part. The client can then
//!   finish sending, and wait for the response.

use super::body::ReadProgress;
use super::io::Activity;
use hayloft_common::env::Socket;
use std::convert::Infallible;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The receive buffer size of a throttled upload. The kernel doubles this value.
const RECEIVE_BUFFER: usize = 128 << 10;
/// The number of check intervals before each byte of the interim response. Client timeouts are at least 30 seconds.
const CHECKS_PER_BYTE: u32 = 15;
/// The number of writes that complete an interim response. Together they must take less than the 60 seconds that AWS clients wait.
const WRITES_PER_RESPONSE: u32 = 3;
/// How many interim responses are completed while the request runs. hyper's own and the open one make five.
const COMPLETE_RESPONSES: u32 = 3;
/// After this many check intervals without a read, the receive buffer grows to `LARGE_RECEIVE_BUFFER`, the usual size of a part.
const CHECKS_UNTIL_STARVED: u32 = 20;
const LARGE_RECEIVE_BUFFER: i32 = 8 << 20;
const INTERIM_START: &[u8] = b"HTTP/1.1 100 Continue\r\nx-hayloft-wait: ";
const INTERIM_END: &[u8] = b"\r\n\r\n";

/// Watches one request until its response is ready. Dropping it ends the interim response.
pub(super) struct Backpressure<'a> {
    activity: &'a Activity,
    accepts_interim: bool,
    is_interim_open: bool,
    interim_writes: u32,
}

impl<'a> Backpressure<'a> {
    pub(super) fn new(activity: &'a Activity, accepts_interim: bool) -> Self {
        Self { activity, accepts_interim, is_interim_open: false, interim_writes: 0 }
    }

    fn write_interim(&mut self) {
        self.interim_writes += 1;
        let is_end = self.interim_writes.is_multiple_of(WRITES_PER_RESPONSE)
            && self.interim_writes <= WRITES_PER_RESPONSE * COMPLETE_RESPONSES;
        let was_open = std::mem::replace(&mut self.is_interim_open, !is_end);
        self.activity.send_interim(match (was_open, is_end) {
            (false, _) => INTERIM_START,
            (true, false) => b".",
            (true, true) => INTERIM_END,
        });
    }

    pub(super) async fn watch(mut self, body: &ReadProgress, socket: &Socket) -> Infallible {
        let (mut bytes_read, mut checks_since_interim, mut checks_without_read, mut is_enlarged) =
            (0, 0, 0, false);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            checks_since_interim += 1;
            let has_progressed = std::mem::replace(&mut bytes_read, body.bytes()) != bytes_read;
            checks_without_read = if has_progressed || body.has_ended() || body.is_waiting_for_client() {
                0
            } else {
                checks_without_read + 1
            };
            if body.is_waiting_for_client() {
                self.activity.limit_receive_buffer(socket, None);
                continue;
            }
            if checks_without_read == CHECKS_UNTIL_STARVED && self.accepts_interim && bytes_read > 0 {
                is_enlarged = true;
                self.activity.limit_receive_buffer(socket, None);
                socket.enlarge_receive_buffer(LARGE_RECEIVE_BUFFER);
            } else if checks_without_read > 0 && !is_enlarged {
                self.activity.limit_receive_buffer(socket, Some(RECEIVE_BUFFER));
            }
            // Require `bytes_read > 0`: by then hyper has sent its own `100 Continue`, so these bytes cannot interleave with hyper's output.
            if self.accepts_interim && bytes_read > 0 && checks_since_interim >= CHECKS_PER_BYTE {
                checks_since_interim = 0;
                self.write_interim();
            }
        }
    }
}

impl Drop for Backpressure<'_> {
    fn drop(&mut self) {
        if self.is_interim_open {
            self.activity.send_interim(INTERIM_END);
        }
    }
}
