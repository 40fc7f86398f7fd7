//! What people mean by the start of an id, or by a name; and whether they mean it.

use crate::client::{Client, ClientError, read};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{BucketInfo, ClusterLayout, ClusterStatus, Endpoint, KeyInfo, RoleChange};
use serde_json::Value;

/// Refuses to go on without `--yes`.
pub(super) fn confirm(yes: bool, what: &str) -> anyhow::Result<()> {
    anyhow::ensure!(yes, "this would {what}: repeat the command with --yes to do it");
    Ok(())
}

/// The only node among `known` whose id starts with `prefix`; a full id need not be known.
fn resolve_node(prefix: &str, known: &[NodeId]) -> anyhow::Result<NodeId> {
    if let Ok(id) = prefix.parse() {
        return Ok(id);
    }
    let prefix = prefix.to_ascii_lowercase();
    let mut found: Vec<NodeId> =
        known.iter().copied().filter(|id| id.to_string().starts_with(&prefix)).collect();
    found.sort_unstable();
    found.dedup();
    match found.as_slice() {
        [] => anyhow::bail!("no node's id starts with `{prefix}`: see `hayloft status`, or give the full id"),
        [id] => Ok(*id),
        several => {
            let ids: Vec<_> = several.iter().map(|id| id.to_string()[..16].to_owned()).collect();
            anyhow::bail!("`{prefix}` could be any of {}: give more digits", ids.join(", "))
        }
    }
}

/// The node of that hostname, id or beginning of an id.
pub(super) fn find_node(
    text: &str,
    layout: &ClusterLayout,
    status: &ClusterStatus,
) -> anyhow::Result<NodeId> {
    let named: Vec<NodeId> = status
        .nodes
        .iter()
        .filter(|node| node.hostname.as_deref().is_some_and(|name| name.eq_ignore_ascii_case(text)))
        .map(|node| node.id)
        .collect();
    match named.as_slice() {
        [id] => return Ok(*id),
        [] => {}
        several => {
            let ids: Vec<String> = several.iter().map(|id| id.to_string()[..16].to_owned()).collect();
            anyhow::bail!("{} nodes run on `{text}`: name one by its id: {}", several.len(), ids.join(", "));
        }
    }
    let mut known: Vec<NodeId> = status.nodes.iter().map(|node| node.id).collect();
    known.extend(layout.roles.iter().map(|node| node.id));
    known.extend(layout.staged_role_changes.iter().map(RoleChange::id));
    resolve_node(text, &known)
}

/// Adds where to look, if nothing was found.
fn with_advice(error: ClientError, kind: &str, text: &str) -> anyhow::Error {
    if error.is_not_found() {
        anyhow::Error::from(error).context(format!("cannot find {kind} `{text}`: see `hayloft {kind} list`"))
    } else {
        error.into()
    }
}

/// The key that `pattern` (an id, a name, or a part of one) means. `more`: further query parameters.
pub(super) async fn find_key(
    client: &Client,
    pattern: &str,
    more: &[(&str, &str)],
) -> anyhow::Result<(Value, KeyInfo)> {
    let endpoint = Endpoint::GetKeyInfo;
    let found = client.get(endpoint, &[&[("search", pattern)], more].concat()).await;
    let value = found.map_err(|error| with_advice(error, "key", pattern))?;
    let key = read(endpoint, &value)?;
    Ok((value, key))
}

/// The bucket that `name` (a global name, an id, or the start of an id) means.
pub(super) async fn find_bucket(client: &Client, name: &str) -> anyhow::Result<(Value, BucketInfo)> {
    search_bucket(client, name, "false").await
}

/// The same, with its effective access.
pub(super) async fn find_bucket_access(client: &Client, name: &str) -> anyhow::Result<(Value, BucketInfo)> {
    search_bucket(client, name, "true").await
}

async fn search_bucket(client: &Client, name: &str, access: &str) -> anyhow::Result<(Value, BucketInfo)> {
    let endpoint = Endpoint::GetBucketInfo;
    // A full name wins over the start of another bucket's id.
    let exact = client.get(endpoint, &[("globalAlias", name), ("access", access)]).await;
    let value = match exact {
        Err(ClientError::Refused { status, .. }) if status.is_client_error() => {
            client.get(endpoint, &[("search", name), ("access", access)]).await
        }
        other => other,
    }
    .map_err(|error| with_advice(error, "bucket", name))?;
    let bucket = read(endpoint, &value)?;
    Ok((value, bucket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_by_a_unique_prefix() {
        let ids = [NodeId([0x11; 32]), NodeId([0x12; 32]), NodeId([0x12; 32])];
        assert_eq!(resolve_node("12", &ids).unwrap(), ids[1]);
        assert!(
            resolve_node("1", &ids).unwrap_err().to_string().contains("1111111111111111, 1212121212121212")
        );
        assert!(resolve_node("zz", &ids).unwrap_err().to_string().contains("hayloft status"));
        let unknown = "ab".repeat(32);
        assert_eq!(resolve_node(&unknown, &ids).unwrap().to_string(), unknown);
    }

    #[test]
    fn without_yes_nothing_is_destroyed() {
        assert!(confirm(true, "delete").is_ok());
        assert!(confirm(false, "delete key a").unwrap_err().to_string().contains("--yes"));
    }
}
