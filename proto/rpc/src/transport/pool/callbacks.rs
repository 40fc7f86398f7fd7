//! NAT traversal for a node that accepts no inbound connections. The node long-polls every peer that it reaches directly. When such a peer (a
//! *bridge*) reports a waiting caller, the node opens a new connection to the bridge, which relays it to the caller.
//!
//! Every node does this, because it cannot know which peers can reach it, and an idle poll costs nothing.

use super::dial::call;
use super::peer::Endpoint;
use super::shared::Inner;
use crate::message::bridge::{AwaitCallers, Callback};
use crate::transport::bridge::POLL_TIMEOUT;
use crate::transport::client::ConnectionHandle;
use crate::transport::handshake::hello::Kind;
use async_trait::async_trait;
use hayloft_common::env::{Accepted, Listener};
use hayloft_common::id::NodeId;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, mpsc};

/// Hands the connections that this node has opened to bridges to its RPC server, as if they were inbound.
pub(super) struct CallbackListener(pub(super) Mutex<mpsc::UnboundedReceiver<Accepted>>);

#[async_trait]
impl Listener for CallbackListener {
    async fn accept(&self) -> io::Result<Accepted> {
        match self.0.lock().await.recv().await {
            Some(accepted) => Ok(accepted),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> String {
        "bridges".to_owned()
    }
}

const DISPLACED_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

/// Polls `bridge` for as long as `connection` is in use.
pub(super) async fn await_callers(
    pool: &Weak<Inner>,
    bridge: NodeId,
    connection: &ConnectionHandle,
    endpoint: &Endpoint,
) -> Infallible {
    let mut failures = 0;
    loop {
        let began = tokio::time::Instant::now();
        let polled = call(connection, &AwaitCallers {}, POLL_TIMEOUT * 2).await;
        let Some(pool) = pool.upgrade() else { std::future::pending().await };
        match polled {
            // Another poll with this node's key has displaced this one. Pause, or a node and its clone would displace each other in a busy loop.
            Ok(callbacks) if callbacks.is_empty() && began.elapsed() < DISPLACED_PAUSE => {
                drop(pool);
                tokio::time::sleep(DISPLACED_PAUSE).await;
            }
            Ok(callbacks) => {
                failures = 0;
                for callback in callbacks {
                    pool.env.spawn("call back", call_back(pool.clone(), bridge, endpoint.clone(), callback));
                }
            }
            Err(error) => {
                tracing::debug!(bridge = %bridge.short(), %error, "cannot poll a bridge");
                failures += 1;
                let wait = pool.limits.back_off.wait(failures);
                drop(pool);
                tokio::time::sleep(wait).await;
            }
        }
    }
}

async fn call_back(
    pool: Arc<Inner>,
    bridge: NodeId,
    endpoint: Endpoint,
    Callback { ticket, bulk }: Callback,
) {
    let kind = if bulk { Kind::Bulk } else { Kind::Small };
    match pool.dial_with_ticket(&endpoint, ticket, kind).await {
        Ok((stream, socket)) => {
            let accepted = Accepted { stream, from: format!("bridge {}", bridge.short()), socket };
            // A server that has stopped takes no more connections.
            let _ = pool.callbacks.get().map(|server| server.send(accepted));
        }
        Err(error) => {
            tracing::debug!(bridge = %bridge.short(), %error, "cannot dial a bridge for a caller");
        }
    }
}
