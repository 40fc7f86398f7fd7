//! Keeps an HTTP/1 client from timing out while the gateway holds back its upload.
//!
//! A client starts its timer for the response when its last byte has entered a socket buffer. With ten uploads on a thin link, the
//! buffers of both ends hold more than a minute of data. Two measures prevent that timeout:
//!
//! - The receive buffer of an upload that is held back is made small, so that less is accepted than can be sent soon.
//! - A client that sent `Expect: 100-continue`, as the AWS CLI and boto3 do, gets a second interim response, one byte at a time. Each byte
//!   restarts its timer. It is a single response because some clients accept only a few.

use super::body::ReadToEnd;
use super::io::Activity;
use hayloft_common::env::Socket;
use std::convert::Infallible;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel doubles this.
const RECEIVE_BUFFER: usize = 128 << 10;
/// Checks before the first interim byte, and between the others. Clients wait at least 30 seconds.
const CHECKS_PER_BYTE: u32 = 15;
const INTERIM_START: &[u8] = b"HTTP/1.1 100 Continue\r\nx-hayloft-wait: ";
const INTERIM_END: &[u8] = b"\r\n\r\n";

/// Watches one request until its response is ready. Dropping it ends the interim response.
pub(super) struct Backpressure<'a> {
    activity: &'a Activity,
    accepts_interim: bool,
    is_interim_open: bool,
}

impl<'a> Backpressure<'a> {
    pub(super) fn new(activity: &'a Activity, accepts_interim: bool) -> Self {
        Self { activity, accepts_interim, is_interim_open: false }
    }

    pub(super) async fn watch(mut self, body: &ReadToEnd, socket: &Socket) -> Infallible {
        let (mut read, mut checks) = (0, 0);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            checks += 1;
            let has_moved = std::mem::replace(&mut read, body.bytes()) != read;
            if body.is_awaited() {
                self.activity.limit_receive_buffer(socket, None);
                continue;
            }
            if !has_moved && !body.get() {
                self.activity.limit_receive_buffer(socket, Some(RECEIVE_BUFFER));
            }
            // Once bytes have been read, hyper has sent its own `100 Continue`, and sends nothing more before the response.
            if self.accepts_interim && read > 0 && checks >= CHECKS_PER_BYTE {
                checks = 0;
                let was_open = std::mem::replace(&mut self.is_interim_open, true);
                self.activity.send_interim(if was_open { b"." } else { INTERIM_START });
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
