//! `hayloft bucket replicate`: checks the destination, and sets a bucket's replication rule.

use super::bucket_text::deliveries;
use super::find::find_exact_bucket;
use super::report::{Report, fields};
use super::setting;
use crate::client::Client;
use clap::Args;
use hayloft_common::schema::setting::{Replication, Setting as _};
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
    /// Also delete there what is deleted here
    #[arg(long)]
    deletes: bool,
    /// Stop the replication. The objects in the other store are kept
    #[arg(long, conflicts_with_all = ["to", "prefix", "deletes"])]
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
    let (json, after) = setting::put(client, &bucket, Replication::NAME, json!(setting)).await?;
    let [_, replication] = deliveries(&after);
    let mut text = fields(&[replication]);
    if !options.off {
        let _ = writeln!(
            text,
            "Existing objects are copied too. Follow the progress with `hayloft bucket feed {}`.",
            options.bucket
        );
    }
    Ok(Report::new(json, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_checked_before_any_request() {
        assert_eq!(destination("offsite/copy/").unwrap(), ("offsite".into(), "copy".into()));
        for wrong in ["offsite", "offsite/", "/copy", "offsite/copy/prefix", "https://a.example/copy"] {
            assert!(destination(wrong).is_err(), "{wrong}");
        }
    }
}
