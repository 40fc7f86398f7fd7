//! Protected buckets for backups, and point-in-time restore: `hayloft bucket create --protect`, `hayloft bucket restore`.

use super::find::{bucket_label, find_exact_bucket};
use super::key::parse_lifetime;
use super::report::Report;
use crate::client::Client;
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::{TimeUnit, format_duration, parse_whole};
use hayloft_common::date::{read_iso, write_iso};
use hayloft_common::id::BucketId;
use hayloft_proto::admin::{BucketInfo, DeletedObjects, Endpoint, RestoreObjects, RestoredObjects};
use serde_json::{Value, json};

/// Options of `hayloft bucket restore`.
#[derive(Args, Debug)]
pub struct RestoreOptions {
    /// Name or id of the bucket
    bucket: String,
    /// The point in time: a snapshot, a date in UTC (`2030-01-31`, `2030-01-31T12:00:00Z`), or how long ago (`2h`, `3d`)
    #[arg(long, value_name = "TIME")]
    at: String,
    /// Restore only objects with this key prefix
    #[arg(long, default_value = "")]
    prefix: String,
    /// Also delete objects that were created later
    #[arg(long)]
    exact: bool,
    /// Perform the restore; without this, only count what would change
    #[arg(long)]
    yes: bool,
}

/// Parses `--protect`. The value must be a whole number of days, because lifecycle rules have no smaller unit.
pub(super) fn parse_days(text: &str) -> Result<u32, String> {
    let days = parse_whole(&format_duration(parse_lifetime(text)?), TimeUnit::Days);
    days.ok()
        .and_then(|days| u32::try_from(days).ok())
        .ok_or_else(|| "it must be whole days, such as 30d or 4w".to_owned())
}

/// The settings under which any change by the bucket's keys can be undone for `days` days.
fn protection_settings(name: &str, days: u32) -> Result<[(&'static str, Value); 4], serde_json::Error> {
    let policy = json!({"Version": "2012-10-17", "Statement": [{
        "Sid": "HayloftProtect",
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:DeleteObjectVersion",
        "Resource": format!("arn:aws:s3:::{name}/*"),
    }, {
        // Deny tag and ACL changes: they modify a version in place and cannot be undone. An upload may still set tags and an ACL, because
        // only uploads have `s3:ObjectCreationOperation`.
        "Sid": "HayloftProtectMetadata",
        "Effect": "Deny",
        "Principal": "*",
        "Action": [
            "s3:PutObjectAcl",
            "s3:PutObjectVersionAcl",
            "s3:PutObjectTagging",
            "s3:PutObjectVersionTagging",
            "s3:DeleteObjectTagging",
            "s3:DeleteObjectVersionTagging",
        ],
        "Resource": format!("arn:aws:s3:::{name}/*"),
        "Condition": {"Null": {"s3:ObjectCreationOperation": "true"}},
    }]});
    let public_access_block = json!({
        "BlockPublicAcls": true,
        "IgnorePublicAcls": true,
        "BlockPublicPolicy": true,
        "RestrictPublicBuckets": true,
    });
    let rule = json!({
        "ID": "protect",
        "Status": "Enabled",
        "Filter": {"Prefix": ""},
        "Expiration": {"ExpiredObjectDeleteMarker": true},
        "NoncurrentVersionExpiration": {"NoncurrentDays": days},
        "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": days},
    });
    Ok([
        ("versioning", json!({"Status": "Enabled"})),
        ("policy", json!({"Bucket": name, "Policy": serde_json::to_string_pretty(&policy)?})),
        ("publicAccessBlock", public_access_block),
        ("lifecycle", json!({"Rule": [rule]})),
    ])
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

pub(super) async fn restore(client: &Client, options: &RestoreOptions) -> anyhow::Result<Report> {
    let (_, bucket) = find_exact_bucket(client, &options.bucket).await?;
    let mut request = RestoreObjects {
        bucket_id: bucket.id,
        prefix: options.prefix.clone(),
        at: options.at.clone(),
        exact: options.exact,
        dry_run: !options.yes,
        after: None,
    };
    let mut total = RestoredObjects::default();
    loop {
        let (_, page) = client.post_as::<RestoredObjects>(Endpoint::RestoreObjects, &[], &request).await?;
        total.restored += page.restored;
        total.removed += page.removed;
        total.still_deleted = total.still_deleted.into_iter().chain(page.still_deleted).reduce(|a, b| {
            DeletedObjects { count: a.count + b.count, first: a.first.min(b.first), last: a.last.max(b.last) }
        });
        // Reuse the absolute time that the gateway resolved, because a relative time would drift between pages.
        request.at = page.at.clone().unwrap_or(request.at);
        total.at = page.at;
        request.after = page.next;
        if request.after.is_none() {
            break;
        }
    }
    let (restored, removed) = (total.restored, total.removed);
    let outcome = match (options.yes, restored + removed) {
        (_, 0) => "Nothing to restore: 0 objects would change.\n".to_owned(),
        (true, _) => format!("Restored {restored} objects and deleted {removed} newer ones.\n"),
        (false, _) => format!(
            "Would restore {restored} objects and delete {removed} newer ones.\n\
             Nothing was changed: repeat the command with --yes to do it.\n"
        ),
    };
    let text = format!("Bucket {}\n{outcome}{}", bucket_label(&bucket), restore_hints(&bucket, &total));
    Ok(Report::new(serde_json::to_value(total)?, text))
}

/// Explains why objects were not restored: the requested time is before the bucket's creation, or they did not exist at that time.
fn restore_hints(bucket: &BucketInfo, total: &RestoredObjects) -> String {
    let Some(at) = &total.at else { return String::new() };
    let mut text = String::new();
    if read_iso(at) < read_iso(&bucket.created) {
        text = format!("The bucket was created at {}, after the requested time {at}.\n", bucket.created);
    }
    let Some(DeletedObjects { count, first, last }) = &total.still_deleted else { return text };
    if total.restored > 0 && last <= at {
        return text;
    }
    let before = write_iso(read_iso(first).unwrap_or_default().saturating_sub(1));
    format!(
        "{text}{count} deleted objects did not exist at {at}. They were deleted between {first} and {last}.\n\
         To restore them, choose a time before their deletion, such as --at {before}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::setting::Kind;

    #[test]
    fn protection_settings_pass_validation() {
        for (name, value) in protection_settings("backups", 30).unwrap() {
            let kind = Kind::named(name).expect(name);
            assert!(kind.encode_json(value.to_string().as_bytes()).is_ok(), "{name}");
        }
    }
}
