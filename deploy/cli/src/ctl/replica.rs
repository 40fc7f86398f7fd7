//! `hayloft bucket verify` and `bucket repair`: checks a bucket's replica, and fetches lost objects back from it.

use super::consent;
use super::find::{confirm, find_bucket, find_exact_bucket};
use super::operate::{self, Verify};
use super::origin::{differences, next_cursor, truncated_section};
use super::report::Report;
use super::table::printable;
use crate::client::{Client, ClientError};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::human_size;
use hayloft_common::id::BucketId;
use hayloft_common::{errln, terminal};
use hayloft_proto::admin::{
    Endpoint, RepairObject, RepairedObject, ReplicaComparison, VERSION_IS_READABLE, VerifyReplica,
};
use hayloft_proto::roster::consent::Owner;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

/// The maximum number of verifications after a repair. Several may be needed, because a lost block is still reported until the nodes have
/// released it in the background.
const MAX_REVERIFICATIONS: u32 = 3;
const REVERIFICATION_DELAY: Duration = Duration::from_secs(2);

/// Compare a bucket with its replica.
#[derive(Args, Debug)]
pub struct VerifyOptions {
    /// Name or id of the bucket
    bucket: String,
    /// Also download every object from both sides and compare the contents
    #[arg(long)]
    deep: bool,
}

/// Fetch lost objects back from their replicas.
#[derive(Args, Debug)]
pub struct RepairOptions {
    /// Name or id of the bucket [default: all buckets]
    bucket: Option<String>,
    /// After a restore or a purge: fetch the objects that only the replica has, or that are newer there
    #[arg(long, requires = "bucket")]
    missing: bool,
    /// Confirm --missing, which replaces objects and can bring deleted ones back, or the repair of locked versions that cannot be checked
    #[arg(long)]
    yes: bool,
    /// File that holds the recovery key, or the secret of a cluster that has none. Trusts the replica with locked versions whose ETag
    /// cannot check its content [default with --yes: HAYLOFT_RECOVERY_KEY or a prompt; HAYLOFT_RPC_SECRET or this machine's rpc_secret]
    #[arg(long, value_name = "FILE", visible_alias = "rpc-secret-file")]
    recovery_key_file: Option<PathBuf>,
}

/// An entry of `lostObjects` in the report of `hayloft verify`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LostObject {
    bucket_id: BucketId,
    bucket: Option<String>,
    key: String,
    version: Option<String>,
    upload: Option<String>,
}

/// Compares the bucket with its replica, page by page. Calls `on_restorable` with the keys that can be restored from the replica.
async fn compare(
    client: &Client,
    bucket_id: BucketId,
    deep: bool,
    mut on_restorable: impl FnMut(Vec<String>),
) -> anyhow::Result<ReplicaComparison> {
    let mut request = VerifyReplica { bucket_id, deep, after: None };
    let (client, mut comparison, mut cursors) =
        (client.without_timeout(), ReplicaComparison::default(), BTreeSet::new());
    loop {
        let mut page: ReplicaComparison = client.post_as(Endpoint::VerifyReplica, &[], &request).await?.1;
        on_restorable(std::mem::take(&mut page.restorable));
        comparison.add(page);
        request.after = next_cursor(&mut cursors, comparison.next.take())?;
        if request.after.is_none() {
            return Ok(comparison);
        }
    }
}

pub(super) async fn verify(client: &Client, options: &VerifyOptions) -> anyhow::Result<Report> {
    let ((_, info), mut restorable) = (find_bucket(client, &options.bucket).await?, 0);
    let comparison = compare(client, info.id, options.deep, |keys| restorable += keys.len()).await?;
    let (text, count) = show_replica(&comparison, restorable, &options.bucket);
    let refusal = (count > 0).then(|| format!("{count} objects are missing or differ"));
    Ok(Report { json: serde_json::to_value(&comparison)?, text, refusal })
}

/// The report of a verification, and the number of differences.
fn show_replica(comparison: &ReplicaComparison, restorable: usize, bucket: &str) -> (String, usize) {
    let (differences, count) = differences(&comparison.missing, "in the replica", &comparison.different);
    let mut text = format!(
        "{} objects are equal on both sides, {} changed during the check, {} are in the replica only.\n",
        comparison.same, comparison.changed, comparison.extra,
    );
    if restorable > 0 {
        let _ = writeln!(
            text,
            "{restorable} objects are newer in the replica, or only there with no deletion on record. If this cluster has lost \
             data, `hayloft bucket repair {bucket} --missing` fetches them. If not, `hayloft bucket export --delete` discards them, under all prefixes."
        );
    }
    text += "A restore brings back current objects under the replicated prefixes, without ACLs, locks or bucket settings.\n";
    text += &differences;
    text += &truncated_section("Warnings", comparison.warnings.iter().cloned());
    let verdict = match (count, comparison.warnings.is_empty()) {
        (0, true) => "PASSED.".to_owned(),
        (0, false) => "PASSED, except for what the warnings name.".to_owned(),
        _ => format!(
            "FAILED. Check with `hayloft bucket feed {bucket}` whether changes are waiting or were refused. If objects cannot be read here, run `hayloft bucket repair`."
        ),
    };
    (format!("{text}\nVerdict: {verdict}\n"), count)
}

pub(super) async fn repair(client: &Client, options: &RepairOptions) -> anyhow::Result<Report> {
    let Some(name) = &options.bucket else { return repair_damaged(client, None, options).await };
    let bucket_id = find_exact_bucket(client, name).await?.1.id;
    if !options.missing {
        return repair_damaged(client, Some(bucket_id), options).await;
    }
    let mut keys = Vec::new();
    compare(client, bucket_id, false, |page| keys.extend(page)).await?;
    if !options.yes && !keys.is_empty() {
        terminal::eprint(&truncated_section("Newer in the replica, or only there", keys.iter().cloned()));
        let effect =
            "replacing older objects here. Objects that were deleted here but kept there can come back too";
        confirm(false, &format!("fetch {} objects, {effect}", keys.len()))?;
    }
    let requests = keys.into_iter().map(|key| (name.clone(), RepairObject { bucket_id, key, version: None }));
    Ok(fetch(client, requests.collect(), options).await)
}

/// Repairs the versions that a verification of the cluster finds unreadable.
async fn repair_damaged(
    client: &Client,
    bucket_filter: Option<BucketId>,
    options: &RepairOptions,
) -> anyhow::Result<Report> {
    errln!("Verifying the cluster to find the lost objects.");
    let mut verified = operate::verify(client, &Verify::default()).await?;
    let mut requests = Vec::new();
    for entry in ["lostObjects", "acknowledgedLosses"]
        .iter()
        .filter_map(|list| verified.json[list].as_array())
        .flatten()
    {
        let LostObject { bucket_id, bucket, key, version, upload } = LostObject::deserialize(entry)?;
        if upload.is_none() && bucket_filter.is_none_or(|id| id == bucket_id) {
            let version = Some(version.unwrap_or_else(|| "null".into()));
            requests.push((
                bucket.unwrap_or_else(|| bucket_id.to_string()),
                RepairObject { bucket_id, key, version },
            ));
        }
    }
    let has_losses = !requests.is_empty();
    let mut report = fetch(client, requests, options).await;
    // Verify again, because the cluster is reported as unhealthy until a verification passes.
    for _ in 0..MAX_REVERIFICATIONS {
        if has_losses && report.refusal.is_none() && verified.refusal.is_some() {
            tokio::time::sleep(REVERIFICATION_DELAY).await;
            verified = operate::verify(client, &Verify::default()).await?;
        }
    }
    report.text += match (has_losses, &verified.refusal) {
        (_, Some(_)) => {
            "The cluster's verification does not pass yet. `hayloft verify` shows what is left.\n"
        }
        (true, None) => "The cluster's verification passes.\n",
        (false, None) => {
            "No object is unreadable. For objects that are gone or outdated, name the bucket and add --missing.\n"
        }
    };
    Ok(report)
}

/// Sends each repair request; the bucket name is for messages. One failure does not stop the others.
async fn fetch(client: &Client, requests: Vec<(String, RepairObject)>, options: &RepairOptions) -> Report {
    let (client, total, mut bytes, mut failures) = (client.without_timeout(), requests.len(), 0, Vec::new());
    let mut owner = None;
    for (number, (bucket, request)) in (1_usize..).zip(requests) {
        let name = format!("{bucket}/{}", request.key);
        errln!("Fetching {number} of {total}: {}", printable(&name));
        match fetch_one(&client, &request, options, &mut owner).await {
            Ok(repaired) => bytes += repaired.bytes,
            Err(error) => failures.push(format!("{name}: {error:#}")),
        }
    }
    let repaired = total - failures.len();
    let text = format!(
        "{repaired} objects fetched from the replica, {}.\n{}",
        human_size(bytes),
        truncated_section("Not repaired", failures.iter().cloned())
    );
    let refusal = (!failures.is_empty()).then(|| format!("{} objects were not repaired", failures.len()));
    Report { json: json!({ "repaired": repaired, "bytes": bytes, "failures": failures }), text, refusal }
}

/// Sends one request, with the owner's signature if the gateway asks for it. `owner` keeps the credential, so that it is read once.
async fn fetch_one(
    client: &Client,
    request: &RepairObject,
    options: &RepairOptions,
    owner: &mut Option<Owner>,
) -> anyhow::Result<RepairedObject> {
    const UNCHECKED: &str = "it is locked, and its ETag cannot check the replica's content";
    let code = match client.post_as(Endpoint::RepairObject, &[], request).await {
        // The repair of another version has brought back the blocks that both share.
        Err(ClientError::Refused { code, .. }) if code == VERSION_IS_READABLE => {
            return Ok(RepairedObject::default());
        }
        Err(ClientError::Refused { code, .. }) if consent::is_required(&code) => code,
        result => return Ok(result?.1),
    };
    let file = options.recovery_key_file.as_deref();
    // A key that happens to be on this machine must not vouch for a replica that any operator can have chosen.
    anyhow::ensure!(
        options.yes || file.is_some(),
        "{UNCHECKED}. If you trust the replica that `hayloft bucket feed` names, repeat the command with --recovery-key-file, or with --yes to be asked for the recovery key"
    );
    let owner = match owner {
        Some(owner) => owner,
        None => owner.insert(consent::owner(client, &code, file).context(UNCHECKED)?),
    };
    Ok(client.post_as_owner(owner, (Endpoint::RepairObject, None), request).await?.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::origin::MAX_LISTED;

    #[test]
    fn extra_objects_and_warnings_do_not_fail_a_replica() {
        let comparison = ReplicaComparison {
            extra: 1,
            warnings: vec!["k: SSE-C".into(); MAX_LISTED + 2],
            ..ReplicaComparison::default()
        };
        let (text, count) = show_replica(&comparison, 1, "photos");
        assert_eq!(count, 0);
        for part in ["1 are in the replica only", "export --delete", "and 2 more", "Verdict: PASSED, except"]
        {
            assert!(text.contains(part), "{text}");
        }
    }
}
