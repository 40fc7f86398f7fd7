//! `hayloft bucket replicate`: checks the destination, and sets a bucket's replication rule.

use super::bucket_text::{bucket_setting, deliveries};
use super::find::find_exact_bucket;
use super::report::{Report, fields, warn};
use super::setting;
use super::table::printable;
use super::target::{self, explain_refusal};
use crate::client::{Client, read};
use clap::Args;
use hayloft_common::schema::setting::{Replicated, Replication, Setting as _};
use hayloft_proto::admin::{BucketInfo, Endpoint, TargetInfo, TestTarget};
use serde_json::json;
use std::fmt::Write as _;

#[derive(Args, Debug)]
pub struct ReplicateOptions {
    /// Name or id of the bucket
    bucket: String,
    /// An S3 target, and an existing bucket in that store
    #[arg(long, value_name = "TARGET/REMOTE_BUCKET", value_parser = destination, required_unless_present = "off")]
    to: Option<(String, String)>,
    /// Only keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Also replicate deletions
    #[arg(long)]
    deletes: bool,
    /// Skip the test of the destination with a probe object, and the check that no other bucket uses it
    #[arg(long)]
    force: bool,
    /// Stop the replication. The objects in the other store are kept
    #[arg(long, conflicts_with_all = ["to", "prefix", "deletes", "force"])]
    off: bool,
}

fn destination(text: &str) -> Result<(String, String), String> {
    match text.trim_end_matches('/').split('/').collect::<Vec<_>>()[..] {
        [target, bucket] if !target.is_empty() => Ok((target.to_owned(), bucket.to_owned())),
        _ => Err("write TARGET/REMOTE_BUCKET, such as offsite/photos-copy; `hayloft target list` shows the targets".into()),
    }
}

pub(super) async fn run(client: &Client, options: &ReplicateOptions) -> anyhow::Result<Report> {
    let (_, bucket) = find_exact_bucket(client, &options.bucket).await?;
    let prefix = options.prefix.as_deref().unwrap_or_default();
    let setting =
        options.to.as_ref().map(|(target, remote)| Replication::new(target, remote, prefix, options.deletes));
    let mut test_summary = None;
    if let Some(rules) = setting.as_ref().filter(|_| !options.force) {
        check_other_buckets(client, &bucket, rules).await?;
        test_summary = Some(test_destination(client, &bucket, rules).await?);
    }
    let result = setting::put(client, &bucket, Replication::NAME, json!(setting)).await;
    if result.is_err()
        && let Some((target, _)) = &options.to
        && let Some(reason) = explain_refusal(client, target, &options.bucket, bucket.id).await
    {
        return Err(reason);
    }
    let (json, after) = result?;
    let ([_, (_, before)], [_, replication]) = (deliveries(&bucket), deliveries(&after));
    let is_replaced = bucket.settings.contains_key(Replication::NAME) && before != replication.1;
    let mut pairs = vec![replication];
    pairs.extend(is_replaced.then_some(("Replaces", before)));
    let mut text = fields(&pairs);
    if let Some(message) = test_summary {
        let _ = writeln!(text, "{}", printable(&message));
    }
    if !options.off {
        let _ = writeln!(
            text,
            "Existing objects are copied too. Follow the progress with `hayloft bucket feed {}`.",
            options.bucket
        );
    }
    Ok(Report::new(json, text))
}

/// Asks the gateway to test the destination with a probe object. Returns the gateway's summary.
async fn test_destination(
    client: &Client,
    bucket: &BucketInfo,
    rules: &Replication,
) -> anyhow::Result<String> {
    let request = TestTarget {
        remote_bucket: Some(rules.destination().to_owned()),
        source_bucket_id: Some(bucket.id),
        prefixes: rules.prefixes().into_iter().map(str::to_owned).collect(),
        deletes: rules.has_deletions(),
    };
    let (_, test) = target::test(client, rules.target(), &request).await?;
    anyhow::ensure!(
        test.success,
        "replication was not changed. {}\nCorrect the destination or the target, or add --force to set the rule anyway",
        printable(&test.message)
    );
    Ok(test.message)
}

/// Fails or warns if another bucket is replicated to the same keys of the destination. The S3 API does not perform this check, because its
/// error would reveal other owners' buckets.
async fn check_other_buckets(
    client: &Client,
    bucket: &BucketInfo,
    rules: &Replication,
) -> anyhow::Result<()> {
    let (_, targets) = client.get_as::<Vec<TargetInfo>>(Endpoint::ListTargets, &[]).await?;
    let address = targets.iter().find(|target| target.name == rules.target()).map(|target| &target.address);
    for target in targets.iter().filter(|target| Some(&target.address) == address) {
        for other_bucket in target.used_by.iter().filter(|other_bucket| other_bucket.id != bucket.id) {
            let json = client.get(Endpoint::GetBucketInfo, &[("id", &other_bucket.id.to_string())]).await?;
            let other_rules =
                bucket_setting::<Replication>(&read::<BucketInfo>(Endpoint::GetBucketInfo, &json)?)?;
            let Some(other_rules) = other_rules.filter(|other_rules| other_rules.target() == target.name)
            else {
                continue;
            };
            anyhow::ensure!(
                !conflict(rules, &other_rules),
                "replication was not changed: the bucket `{}` is replicated to the same keys, and with deletions one bucket \
                 would delete the other's copies. Choose another destination or prefix, or add --force",
                printable(&other_bucket.name)
            );
            if !overlaps(rules, &other_rules).is_empty() {
                warn(&format!(
                    "the bucket `{}` is replicated to the same destination. Objects with equal keys overwrite each other's copies, \
                     and a repair can fetch the other bucket's. Give each bucket its own destination or prefix",
                    printable(&other_bucket.name)
                ));
            }
        }
    }
    Ok(())
}

/// Whether two replication configurations for the same store overlap, and at least one of them replicates deletions in the overlap.
fn conflict(a: &Replication, b: &Replication) -> bool {
    overlaps(a, b).iter().any(|both| *both != (Replicated::Writes, Replicated::Writes))
}

/// For each prefix that two configurations for the same store both cover, the operations that each replicates.
fn overlaps(a: &Replication, b: &Replication) -> Vec<(Replicated, Replicated)> {
    let prefixes =
        a.effects().into_keys().chain(b.effects().into_keys()).filter(|_| a.destination() == b.destination());
    prefixes.filter_map(|prefix| a.for_key(prefix).zip(b.for_key(prefix))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_conflict_if_one_deletes_keys_that_the_other_writes() {
        let rules = |remote, prefix, deletes| Replication::new("offsite", remote, prefix, deletes);
        let own_rules = rules("copy", "a/", false);
        assert!(
            !overlaps(&own_rules, &own_rules).is_empty()
                && overlaps(&own_rules, &rules("copy", "b/", false)).is_empty()
        );
        for (other_rules, expected) in [
            (rules("copy", "", true), true),
            (rules("copy", "a/b/", true), true),
            (rules("copy", "a/", false), false),
            (rules("copy", "b/", true), false),
            (rules("other", "a/", true), false),
        ] {
            assert_eq!(
                (conflict(&own_rules, &other_rules), conflict(&other_rules, &own_rules)),
                (expected, expected),
                "{other_rules:?}"
            );
        }
    }

    #[test]
    fn a_destination_is_checked_before_any_request() {
        assert_eq!(destination("offsite/copy/").unwrap(), ("offsite".into(), "copy".into()));
        for invalid in ["offsite", "offsite/", "/copy", "offsite/copy/prefix", "https://a.example/copy"] {
            assert!(destination(invalid).is_err(), "{invalid}");
        }
    }
}
