//! Adds the owner's signature to a request that could lose versions under `COMPLIANCE` retention.

use crate::client::{Client, ClientError};
use crate::{local, recovery_key};
use anyhow::Context as _;
use hayloft_common::config::{RpcSecret, read_secret_file};
use hayloft_proto::admin::Endpoint;
use hayloft_proto::roster::consent::Owner;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// The help of `--recovery-key-file`.
pub(super) const HELP: &str = "File that holds the recovery key, or the secret of a cluster that has none. Only needed if versions under \
    COMPLIANCE retention could be lost [default: HAYLOFT_RECOVERY_KEY or a prompt; HAYLOFT_RPC_SECRET or this machine's rpc_secret]";

/// As [`Client::post_as`]. The key is read only if the gateway asks for it.
pub(super) async fn post<T: DeserializeOwned>(
    client: &Client,
    (endpoint, node): (Endpoint, Option<&str>),
    body: &(impl Serialize + Sync),
    file: Option<&Path>,
) -> anyhow::Result<(Value, T)> {
    let query = Vec::from_iter(node.map(|node| ("node", node)));
    match client.post_as(endpoint, &query, body).await {
        Err(ClientError::Refused { code, .. }) if is_required(&code) => {
            let owner = owner(client, &code, file)
                .context("nothing was changed, because versions under COMPLIANCE retention could be lost")?;
            client.post_as_owner(&owner, (endpoint, node), body).await
        }
        result => Ok(result?),
    }
}

/// Whether an error code asks for the owner's signature.
pub(super) fn is_required(code: &str) -> bool {
    matches!(code, "NeedsRecoveryKey" | "NeedsClusterSecret")
}

/// Reads the credential that such a `code` asks for.
pub(super) fn owner(client: &Client, code: &str, file: Option<&Path>) -> anyhow::Result<Owner> {
    if code == "NeedsRecoveryKey" {
        return Ok(Owner::of_key(&recovery_key::read(file)?));
    }
    let secret = secret(client, file)
        .context("this needs the cluster's secret: pass --rpc-secret-file, or set HAYLOFT_RPC_SECRET")?;
    Ok(Owner::of_secret(&secret))
}

fn secret(client: &Client, file: Option<&Path>) -> anyhow::Result<RpcSecret> {
    let text = match std::env::var("HAYLOFT_RPC_SECRET") {
        Ok(text) if file.is_none() && !text.is_empty() => text,
        _ => {
            let named = file
                .map(PathBuf::from)
                .or_else(|| std::env::var_os("HAYLOFT_RPC_SECRET_FILE").map(PathBuf::from));
            let usual = || client.instance.config_dir(&local::root(None)).join("rpc_secret");
            read_secret_file(&named.unwrap_or_else(usual), false)?
        }
    };
    Ok(text.parse()?)
}
