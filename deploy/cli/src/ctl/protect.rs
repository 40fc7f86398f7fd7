//! Protected buckets for backups: `hayloft bucket create --protect`.

use super::key::parse_lifetime;
use super::report::Report;
use crate::client::Client;
use crate::provision::presets::protection_settings;
use anyhow::Context as _;
use hayloft_common::config::size::{TimeUnit, format_duration, parse_whole};
use hayloft_common::id::BucketId;
use hayloft_proto::admin::{BucketInfo, Endpoint};
use serde_json::json;

/// Parses `--protect`. The value must be a whole number of days, because lifecycle rules have no smaller unit.
pub(super) fn parse_days(text: &str) -> Result<u32, String> {
    let days = parse_whole(&format_duration(parse_lifetime(text)?), TimeUnit::Days);
    days.ok()
        .and_then(|days| u32::try_from(days).ok())
        .ok_or_else(|| "it must be whole days, such as 30d or 4w".to_owned())
}

/// Applies the protection settings to a new bucket and creates an access key for it. `shows_settings` prints the key as client configuration.
pub(super) async fn protect(
    client: &Client,
    name: &str,
    bucket: &BucketInfo,
    days: u32,
    shows_settings: bool,
) -> anyhow::Result<Report> {
    let id = bucket.id.to_string();
    if let Err(error) = apply_protection(client, name, bucket.id, days).await {
        // Delete the bucket, so that it is not mistaken for a protected one.
        client.post(Endpoint::DeleteBucket, &[("id", &id)], &json!({})).await.with_context(|| {
            format!("bucket {name} is not protected ({error:#}) and could not be deleted again")
        })?;
        return Err(error.context("the bucket could not be protected, and was deleted again"));
    }
    let (json, key) = client.create_bucket_key(name, bucket.id).await?;
    let text = if shows_settings {
        format!(
            "# Bucket {name} is created, with a key. Deleted and overwritten objects can be restored for {days} days.\n{}",
            super::bucket_key::settings(client, name, &key)
        )
    } else {
        format!(
            "Bucket {name} created (id {id}). Deleted and overwritten objects can be restored for {days} days:\n\
         `hayloft bucket restore {name} --at TIME`.\n\n\
         Key for the backup program:\n  Access key id:     {}\n  Secret access key: {}\n\n\
         Only a key that owns the bucket can remove this protection: do not give such a key to a machine that is backed up.\n",
            key.access_key_id,
            key.secret_access_key.as_deref().unwrap_or("(not shown)"),
        )
    };
    Ok(Report::new(json!({"bucket": bucket, "key": json}), text))
}

async fn apply_protection(client: &Client, name: &str, id: BucketId, days: u32) -> anyhow::Result<()> {
    for (setting, value) in protection_settings(name, days)? {
        client.put_setting(id, setting, value).await?;
    }
    Ok(())
}
