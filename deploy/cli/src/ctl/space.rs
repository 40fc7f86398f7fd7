//! The account of disk space in `hayloft status` and `hayloft capacity`, and `hayloft bucket abort-uploads`.

use super::find::{bucket_label, find_exact_bucket};
use super::recovery_points::has_recovery_points;
use super::report::Report;
use super::table::{Table, printable};
use crate::client::Client;
use anyhow::Context as _;
use hayloft_common::config::size::{TimeUnit, human_duration, human_size, parse_duration_in};
use hayloft_proto::admin::{
    BucketInfo, BucketListItem, CleanedUploads, CleanupIncompleteUploads, ClusterHealth, Endpoint,
    SpaceAccount,
};
use serde_json::json;
use std::fmt::Write as _;
use std::time::Duration;

/// A table of named accounts, after an empty line. Empty if there are none.
pub(crate) fn accounts(accounts: impl IntoIterator<Item = (String, SpaceAccount)>) -> String {
    let mut table = Table::new(&[
        "Space on",
        ">Live",
        ">Retained",
        ">Metadata",
        ">Reclaimable",
        ">Free",
        ">Reserved",
        ">Other",
    ]);
    for (name, account) in accounts {
        table.row([name].into_iter().chain(account.parts().map(|(_, bytes)| human_size(bytes))));
    }
    if table.is_empty() { String::new() } else { format!("\n{table}") }
}

/// What converting a bucket's objects to the coded class needs while recovery points retain their whole copies.
pub(super) fn conversion_needs(bucket: &BucketInfo, health: &ClusterHealth) -> Option<String> {
    let (needed, free) = (bucket.bytes / 2, health.capacity.as_ref()?.free_bytes);
    let consequence = if needed > free {
        " If the nodes fill up, uploads fail until the points expire: `hayloft recovery-points release --all` avoids that."
    } else {
        ""
    };
    (has_recovery_points(health) && bucket.has_coding && needed > 0).then(|| {
        format!(
            "recovery points retain the whole copies, so converting the existing objects (--existing) first needs up to {} of the {} that \
             is free.{consequence}",
            human_size(needed),
            human_size(free)
        )
    })
}

/// Options of `hayloft bucket abort-uploads`.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("buckets").required(true))]
pub struct AbortUploads {
    /// Name or id of the bucket
    #[arg(group = "buckets")]
    bucket: Option<String>,
    /// In all buckets
    #[arg(long, group = "buckets")]
    all: bool,
    /// Only uploads that began at least this long ago, such as 12h or 7d; 0s also aborts those in progress
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = |text: &str| parse_duration_in(text, TimeUnit::Days))]
    older_than: Duration,
}

pub(super) async fn abort_uploads(client: &Client, options: &AbortUploads) -> anyhow::Result<Report> {
    let names = if let Some(name) = &options.bucket {
        vec![name.clone()]
    } else {
        let (_, buckets) = client.get_as::<Vec<BucketListItem>>(Endpoint::ListBuckets, &[]).await?;
        buckets.iter().map(|bucket| bucket.id.to_string()).collect()
    };
    let (mut aborted, mut left) = (0, 0);
    for name in names {
        let (_, bucket) = find_exact_bucket(client, &name).await?;
        if bucket.unfinished_uploads == 0 {
            continue;
        }
        let request =
            CleanupIncompleteUploads { bucket_id: bucket.id, older_than_secs: options.older_than.as_secs() };
        let (_, CleanedUploads { uploads_deleted }) =
            client.post_as(Endpoint::CleanupIncompleteUploads, &[], &request).await.with_context(|| {
                format!("cannot abort the uploads of bucket {}", printable(&bucket_label(&bucket)))
            })?;
        aborted += uploads_deleted;
        left += bucket.unfinished_uploads.saturating_sub(uploads_deleted as u64);
    }
    let delay = if aborted > 0 {
        " Their space is freed in the background, by default after 10 minutes."
    } else {
        ""
    };
    let mut text = format!("Uploads aborted: {aborted}.{delay}\n");
    if left > 0 {
        let age = human_duration(options.older_than);
        let _ = writeln!(
            text,
            "Uploads left, because they began less than {age} ago: {left}. `--older-than 0s` aborts them too."
        );
    }
    Ok(Report::new(json!({"uploadsDeleted": aborted, "uploadsLeft": left}), text))
}
