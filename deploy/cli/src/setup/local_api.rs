//! Reaches the admin ports of this machine's daemons, and waits for daemons that are starting.

use crate::client::{Client, poll};
use crate::ctl::Connection;
use crate::local::local_dial_addr;
use anyhow::Context as _;
use hayloft_common::config::GatewayConfig;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn url(bind: &str) -> String {
    format!("http://{}", local_dial_addr(bind))
}

/// Creates an admin client for the local gateway. Command-line options override its configuration. The environment is ignored,
/// because it may name another gateway.
pub(crate) fn gateway(config: &GatewayConfig, given: &Connection) -> anyhow::Result<Client> {
    if given.admin_url.is_some() || given.cluster.is_some() {
        return given.client();
    }
    let bind = config.admin.api_bind_addr.as_deref();
    let own_token = config.admin.admin_token().filter(|_| given.admin_token_file.is_none());
    let connection = Connection {
        admin_url: Some(url(bind.context("the gateway has no admin port: set admin.api_bind_addr")?)),
        admin_token: given.admin_token.clone().or(own_token.map(|token| token.expose().to_owned())),
        admin_token_file: given.admin_token_file.clone(),
        ..Connection::default()
    };
    connection.client()
}

/// Repeats `attempt` until it succeeds. After `limit` it returns the last error.
pub(super) async fn retry<T>(
    limit: Duration,
    attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let result = poll(limit, POLL_INTERVAL, attempt).await;
    result.map_err(|last| last.unwrap_or_else(|| anyhow::anyhow!("no answer within {} s", limit.as_secs())))
}
