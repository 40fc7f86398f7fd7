//! `hayloft bucket snapshot`: manages named points in time of a versioned bucket.

use super::bucket_text::bucket_setting;
use super::find::{bucket_label, confirm, find_bucket, find_exact_bucket};
use super::report::Report;
use super::table::Table;
use crate::client::Client;
use clap::{Args, Subcommand};
use hayloft_common::config::size::{TimeUnit, parse_whole};
use hayloft_common::schema::setting::{Schedule, Snapshots};
use hayloft_proto::admin::{
    BucketSnapshot, CreateBucketSnapshot, DeleteBucketSnapshot, Endpoint, ScheduleBucketSnapshots,
};
use serde_json::Value;

/// A bucket's snapshots.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct SnapshotOptions {
    /// Name or id of the bucket
    #[arg(required = true)]
    bucket: Option<String>,
    /// Name of the snapshot [default: derived from its time]
    name: Option<String>,
    /// Snapshot an earlier point in time: a date in UTC, or how long ago, such as 2h
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    #[command(subcommand)]
    command: Option<SnapshotCommand>,
}

#[derive(Subcommand, Debug)]
enum SnapshotCommand {
    /// List a bucket's snapshots
    List {
        /// Name or id of the bucket
        bucket: String,
    },
    /// Delete a snapshot; versions that only it retained can then expire
    Drop {
        /// Name or id of the bucket
        bucket: String,
        /// Name of the snapshot
        name: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Take snapshots on a schedule, and keep the newest
    Schedule {
        /// Name or id of the bucket
        bucket: String,
        /// Interval in whole hours, such as 6h or 1d; a bare number is hours, and 0 stops the schedule
        #[arg(long, value_name = "TIME", value_parser = parse_hours)]
        every: u32,
        /// Number of scheduled snapshots to keep
        #[arg(long, default_value_t = 30)]
        keep: u32,
    },
}

fn parse_hours(text: &str) -> Result<u32, String> {
    let hours = parse_whole(text, TimeUnit::Hours).map_err(|error| error.to_string())?;
    u32::try_from(hours).map_err(|_| "the interval is too long".to_owned())
}

pub(super) async fn run(client: &Client, options: &SnapshotOptions) -> anyhow::Result<Report> {
    match (&options.command, &options.bucket) {
        (None, Some(bucket)) => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let bucket = info.global_aliases.first().unwrap_or(bucket);
            let (name, at) = (options.name.clone(), options.at.clone());
            let body = CreateBucketSnapshot { bucket_id: info.id, name, at };
            let (json, BucketSnapshot { name, at }) =
                client.post_as(Endpoint::CreateBucketSnapshot, &[], &body).await?;
            let text = format!(
                "Snapshot {name} of bucket {bucket} created, as of {at}.\n\
                 S3 clients can read it as the bucket `{bucket}_{name}`; `hayloft bucket restore {bucket} --at {name}` restores it.\n"
            );
            Ok(Report::new(json, text))
        }
        (None, None) => anyhow::bail!("no bucket was given"),
        (Some(SnapshotCommand::List { bucket }), _) => {
            let (_, info) = find_bucket(client, bucket).await?;
            let json = info.settings.get("snapshots").cloned().unwrap_or(Value::Null);
            Ok(Report::new(json, show(&bucket_setting(&info)?.unwrap_or_default())))
        }
        (Some(SnapshotCommand::Drop { bucket, name, yes }), _) => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let bucket = bucket_label(&info);
            let setting: Snapshots = bucket_setting(&info)?.unwrap_or_default();
            // With `--yes`, skip this check, because scripts rely on the gateway's own response to a missing snapshot.
            if !yes && setting.named(name).is_none() {
                anyhow::bail!("bucket {bucket} has no snapshot {name:?}: see `hayloft bucket snapshot list`");
            }
            let loss = "after which lifecycle rules and clients can permanently delete the versions that only it retains";
            confirm(*yes, &format!("drop the snapshot {name} of {bucket}, {loss}"))?;
            let body = DeleteBucketSnapshot { bucket_id: info.id, name: name.clone() };
            let json = client.post(Endpoint::DeleteBucketSnapshot, &[], &body).await?;
            Ok(Report::new(json, format!("Snapshot {name} of bucket {bucket} deleted.\n")))
        }
        (Some(SnapshotCommand::Schedule { bucket, every, keep }), _) => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let bucket = bucket_label(&info);
            let body = ScheduleBucketSnapshots { bucket_id: info.id, every_hours: *every, keep: *keep };
            let json = client.post(Endpoint::ScheduleBucketSnapshots, &[], &body).await?;
            let text = match every {
                0 => format!("Scheduled snapshots of {bucket} are stopped. Existing snapshots are kept.\n"),
                _ => format!(
                    "A snapshot of {bucket} is taken every {every} hours; the newest {keep} are kept.\n"
                ),
            };
            Ok(Report::new(json, text))
        }
    }
}

fn show(setting: &Snapshots) -> String {
    let text = match setting.schedule {
        Some(Schedule { every_hours, keep }) => {
            format!("Schedule: a snapshot every {every_hours} hours; the newest {keep} are kept.\n")
        }
        None => String::new(),
    };
    let mut table = Table::new(&["Name", "Time"]);
    for snapshot in &setting.snapshots {
        table.row([snapshot.name.clone(), snapshot.at.clone()]);
    }
    text + &table.or_if_empty("There are no snapshots.\n")
}
