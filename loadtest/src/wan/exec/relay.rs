//! Passes a program's connections on to its gateway, and records their requests. It changes no byte, so signatures and `100-continue` work.

use super::conversation::{Conversation, Exchange};
use super::framing::NotHttp;
use anyhow::{Context as _, Result};
use futures::stream::{FuturesUnordered, StreamExt as _};
use hayloft_common::env::{BoxStream, Env, Listener};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const BUFFER_SIZE: usize = 128 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The record of one connection. Dropping it records the requests that are unanswered.
struct Tap<'a> {
    env: &'a Env,
    log: &'a Mutex<Vec<Exchange>>,
    /// `None` once the bytes have made no sense. They are still passed on.
    conversation: Option<Conversation>,
    /// The end that has closed the connection first.
    closed_by: Option<&'static str>,
}

impl Tap<'_> {
    fn observe(&mut self, read: impl FnOnce(&mut Conversation) -> Result<(), NotHttp>) {
        if let Some(Err(error)) = self.conversation.as_mut().map(read) {
            self.conversation = None;
            self.log.lock().push(failed_connection(self.env, error.to_string()));
        }
    }
}

impl Drop for Tap<'_> {
    fn drop(&mut self) {
        if let Some(conversation) = &mut self.conversation {
            let closed_by = self.closed_by.unwrap_or("program");
            for mut exchange in
                conversation.abandon(self.env.now(), &format!("closed early by the {closed_by}"))
            {
                // A program may read only the start of a download on purpose.
                if closed_by == "program" && exchange.received > 0 {
                    (exchange.failed, exchange.error) = (false, None);
                }
                self.log.lock().push(exchange);
            }
        }
    }
}

fn failed_connection(env: &Env, error: String) -> Exchange {
    let now = env.now();
    Exchange {
        operation: "connection",
        began: now,
        ended: now,
        error: Some(error),
        failed: true,
        ..Exchange::default()
    }
}

/// Copies until `from` ends. Returns false if `to` has ended first.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    observe: impl Fn(&[u8]),
) -> bool {
    let mut buffer = vec![0; BUFFER_SIZE];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        observe(&buffer[..length]);
        if to.write_all(&buffer[..length]).await.is_err() {
            return false;
        }
    }
    // It fails only if that end has closed too.
    let _ = to.shutdown().await;
    true
}

async fn pass_on(env: &Env, program: BoxStream, gateway: &str, log: &Mutex<Vec<Exchange>>) {
    // Without a limit, a gateway that is cut off would leave no trace in the report.
    let dialled = tokio::time::timeout(CONNECT_TIMEOUT, env.net.dial(gateway)).await;
    let gateway = match dialled.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())) {
        Ok(gateway) => gateway,
        Err(error) => {
            return log.lock().push(failed_connection(env, format!("cannot reach the gateway: {error}")));
        }
    };
    let ((from_program, to_program), (from_gateway, to_gateway)) =
        (tokio::io::split(program), tokio::io::split(gateway));
    let tap = Mutex::new(Tap { env, log, conversation: Some(Conversation::default()), closed_by: None });
    let requests = async {
        let observe = |bytes: &[u8]| tap.lock().observe(|talk| talk.request_bytes(bytes, env.now()));
        let by_program = copy(from_program, to_gateway, observe).await;
        tap.lock().closed_by.get_or_insert(if by_program { "program" } else { "gateway" });
        // A response may still come.
        std::future::pending::<()>().await;
    };
    let responses = async {
        let observe =
            |bytes: &[u8]| tap.lock().observe(|talk| talk.response_bytes(bytes, env.now(), &mut log.lock()));
        let by_gateway = copy(from_gateway, to_program, observe).await;
        tap.lock().closed_by.get_or_insert(if by_gateway { "gateway" } else { "program" });
    };
    tokio::select! {
        () = requests => {}
        () = responses => {}
    }
}

/// Serves until it is dropped, which closes all connections.
pub(super) async fn serve(
    env: &Env,
    listener: &dyn Listener,
    gateway: &str,
    log: &Mutex<Vec<Exchange>>,
) -> Result<Infallible> {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let accepted = accepted.context("cannot accept the program's connection")?;
                connections.push(pass_on(env, accepted.stream, gateway, log));
            }
            Some(()) = connections.next() => {}
        }
    }
}
