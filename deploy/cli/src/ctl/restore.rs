//! `hayloft bucket restore`: asks the gateway for one batch after another, and sums them up.

use super::find::{NotFound, bucket_label, find_bucket, find_exact_bucket, require_exact};
use super::report::{ProgressLine, Report, warn};
use super::signer::Signer;
use super::table::printable;
use crate::client::{Client, ClientError};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::human_size;
use hayloft_common::date::{read_iso, write_iso};
use hayloft_common::text::shell_word;
use hayloft_proto::admin::{
    BucketInfo, DeletedObjects, Endpoint, RECOVERY_KEY_REQUIRED, RestoreAction, RestoreObjects,
    RestoredObjects,
};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

const MAX_EXAMPLES: usize = 10;
/// The pauses between the attempts of one batch, in seconds. Together they outlast a gateway's restart.
const RETRY_PAUSES: [u64; 5] = [1, 2, 4, 8, 16];

/// Options of `hayloft bucket restore`.
#[derive(Args, Debug)]
pub struct RestoreOptions {
    /// Name or id of the bucket, which may have been deleted
    bucket: String,
    /// The point in time: a snapshot, a date in UTC (`2030-01-31`, `2030-01-31T12:00:00Z`), `now`, `yesterday`, or how long ago (`2h`, `3d`)
    #[arg(long, value_name = "TIME")]
    at: String,
    /// Restore only objects and K2V partition keys with this prefix
    #[arg(long, default_value = "")]
    prefix: String,
    /// Restore only this object
    #[arg(long = "object", alias = "key", value_name = "KEY", conflicts_with = "prefix")]
    key: Option<String>,
    /// Write into this bucket instead, which must exist
    #[arg(long, alias = "to", value_name = "BUCKET")]
    to_bucket: Option<String>,
    /// Also delete objects that were created later
    #[arg(long)]
    exact: bool,
    /// The recovery key, which only points from before a key rotation need
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Perform the restore; without this, only show what would change
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(client: &Client, options: &RestoreOptions) -> anyhow::Result<Report> {
    // A name that only resembles a bucket's may be that of a deleted one.
    let (bucket, inexact) = match find_bucket(client, &options.bucket).await {
        Ok((_, found)) => {
            match require_exact("bucket", &options.bucket, &found.id.to_string(), &found.global_aliases) {
                Ok(()) => (Some(found), None),
                Err(error) => (None, Some(error)),
            }
        }
        Err(error) if error.is::<NotFound>() => (None, None),
        Err(error) if matches!(error.downcast_ref(), Some(ClientError::Refused { .. })) => {
            (None, Some(error))
        }
        Err(error) => return Err(error),
    };
    let mut request = RestoreObjects {
        bucket_id: bucket.as_ref().map(|bucket| bucket.id).unwrap_or_default(),
        bucket: bucket.is_none().then(|| options.bucket.clone()),
        prefix: options.prefix.clone(),
        key: options.key.clone(),
        at: options.at.clone(),
        exact: options.exact,
        dry_run: !options.yes,
        ..RestoreObjects::default()
    };
    if let Some(name) = &options.to_bucket {
        request.to_bucket_id =
            Some(find_exact_bucket(client, name).await.context("cannot use --to-bucket")?.1.id);
    }
    if let Some(file) = &options.recovery_key_file {
        request.consent = Some(Signer::new(client, Some(file)).await?.consent_to_retired_keys());
    }
    let (mut total, mut progress) = (RestoredObjects::default(), ProgressLine::new());
    // A batch has at least one object, which the nodes read in full.
    let result = run_batches(&client.without_timeout(), request, &mut total, &mut progress).await;
    progress.clear();
    total.warnings.iter().for_each(|warning| warn(warning));
    match (result, &total.at) {
        (Ok(()), _) => options.report(bucket.as_ref(), &total),
        (Err(error), Some(_)) if options.yes => {
            if let Some(at) = &total.undo_at {
                warn(&format!("the restore is incomplete. To undo this: {}", options.undo_command(at)));
            }
            Err(error.context(format!(
                "the restore stopped after {} objects, and has deleted {} newer ones; repeat it with --at {} to continue",
                total.restored,
                total.removed,
                fixed_time(&total)
            )))
        }
        (Err(error), _) => Err(match inexact {
            Some(inexact) => anyhow::anyhow!("{inexact:#}\n{error:#}"),
            None => error,
        }),
    }
}

async fn run_batches(
    client: &Client,
    mut request: RestoreObjects,
    total: &mut RestoredObjects,
    progress: &mut ProgressLine,
) -> anyhow::Result<()> {
    let mut pauses = RETRY_PAUSES.iter();
    loop {
        let page = match client.post_as::<RestoredObjects>(Endpoint::RestoreObjects, &[], &request).await {
            Ok((_, page)) => page,
            Err(ClientError::Refused { code, .. })
                if code == RECOVERY_KEY_REQUIRED && request.consent.is_none() =>
            {
                warn("the recovery points of that time use encryption keys that were retired since");
                request.consent = Some(Signer::new(client, None).await?.consent_to_retired_keys());
                continue;
            }
            Err(error) => {
                let Some(pause) = pauses.next().filter(|_| error.is_transient()) else {
                    return Err(error.into());
                };
                progress.show(&format!("Retrying: {}", printable(&error.to_string())), true);
                tokio::time::sleep(Duration::from_secs(*pause)).await;
                continue;
            }
        };
        pauses = RETRY_PAUSES.iter();
        // A gateway of release 0.4 would resolve a relative time again for each batch.
        request.at = page.at.clone().unwrap_or(request.at);
        request.after.clone_from(&page.next);
        add(total, page);
        if request.after.is_none() {
            return Ok(());
        }
        let (verb, seen) = (
            if request.dry_run { "to restore" } else { "restored" },
            total.unchanged.unwrap_or(0) + total.kept,
        );
        if total.restored + seen > 0 {
            progress.show(
                &format!(
                    "As of {}: {} objects {verb} ({}), {seen} left as they are",
                    fixed_time(total),
                    total.restored,
                    human_size(total.bytes)
                ),
                false,
            );
        }
    }
}

fn add(total: &mut RestoredObjects, page: RestoredObjects) {
    let union = |all: &mut Vec<String>, more: Vec<String>| {
        all.extend(more);
        all.sort();
        all.dedup();
    };
    total.restored += page.restored;
    total.removed += page.removed;
    total.replaced += page.replaced;
    total.bytes += page.bytes;
    total.kept += page.kept;
    total.unchanged = page.unchanged.map(|count| count + total.unchanged.unwrap_or(0));
    total.has_versions |= page.has_versions && total.at.is_none();
    total.is_recreated |= page.is_recreated;
    total.examples.extend(page.examples);
    total.examples.truncate(MAX_EXAMPLES);
    total.failed.extend(page.failed);
    union(&mut total.warnings, page.warnings);
    match (&mut total.points, page.points) {
        (Some(all), Some(points)) => union(&mut all.used, points.used),
        (all, points) => *all = all.take().or(points),
    }
    total.still_deleted = total.still_deleted.take().into_iter().chain(page.still_deleted).reduce(|a, b| {
        DeletedObjects { count: a.count + b.count, first: a.first.min(b.first), last: a.last.max(b.last) }
    });
    total.undo_at = total.undo_at.take().or(page.undo_at);
    total.at = page.at;
}

/// A value for `--at` that selects the same points later.
fn fixed_time(total: &RestoredObjects) -> String {
    total
        .at
        .iter()
        .chain(total.points.iter().flat_map(|points| &points.used))
        .max()
        .cloned()
        .unwrap_or_default()
}

impl RestoreOptions {
    fn report(&self, bucket: Option<&BucketInfo>, total: &RestoredObjects) -> anyhow::Result<Report> {
        let RestoredObjects { restored, removed, replaced, kept, .. } = *total;
        let mut text = format!(
            "Bucket {}\n{}",
            bucket.map_or_else(|| printable(&self.bucket).into_owned(), bucket_label),
            sources(total)
        );
        for example in &total.examples {
            let action = match example.action {
                RestoreAction::Create => "restore",
                RestoreAction::Replace => "replace",
                RestoreAction::Delete => "delete ",
            };
            writeln!(text, "  {action}  {}", printable(&example.key))?;
        }
        if total.examples.len() == MAX_EXAMPLES && restored + removed > MAX_EXAMPLES as u64 {
            writeln!(text, "  and {} more", restored + removed - MAX_EXAMPLES as u64)?;
        }
        for failure in &total.failed {
            writeln!(text, "  NOT RESTORED  {}: {}", printable(&failure.key), printable(&failure.reason))?;
        }
        match (self.yes, restored + removed) {
            (_, 0) if total.is_recreated => {
                text += "It had no such objects at that time: restore an earlier one to get them.\n";
            }
            (false, 0) => text += "Nothing to restore: 0 objects would change.\n",
            (true, 0) if total.failed.is_empty() => text += "Nothing to restore: 0 objects would change.\n",
            (true, _) => writeln!(text, "Restored {restored} objects and deleted {removed} newer ones.")?,
            (false, _) => {
                writeln!(text, "Would restore {restored} objects and delete {removed} newer ones.")?;
            }
        }
        if let Some(unchanged) = total.unchanged.filter(|unchanged| restored + kept + unchanged > 0) {
            let size = human_size(total.bytes);
            writeln!(
                text,
                "Size: {size}. Replacing newer content: {replaced}. Newer and kept: {kept}. Unchanged: {unchanged}."
            )?;
        }
        if !self.yes && (restored + removed > 0 || total.is_recreated) {
            text += "Nothing was changed: repeat the command with --yes to do it.\n";
        }
        if let Some(at) = total.undo_at.as_ref().filter(|_| restored + removed > 0) {
            writeln!(text, "To undo this: {}", printable(&self.undo_command(at)))?;
        }
        text += &hints(bucket, total);
        let is_empty_bucket = total.is_recreated && self.prefix.is_empty() && self.key.is_none();
        // The preview of a wrong time has found the objects, and names a better one.
        let has_advice = !self.yes && total.still_deleted.is_some();
        let refusal = if !total.failed.is_empty() {
            Some(format!(
                "{} objects were not restored. Try another time, or repeat this when all nodes are up",
                total.failed.len()
            ))
        } else if restored + removed == 0 && total.unchanged == Some(0) && !is_empty_bucket && !has_advice {
            let cause = if kept > 0 {
                "the matching objects were last written before the requested time: give --at a time before they were overwritten"
            } else {
                "no earlier object matches: check the time, and the spelling of the prefix or key"
            };
            Some(format!("nothing was restored, because {cause}"))
        } else {
            None
        };
        let mut json = serde_json::to_value(total)?;
        // Scripts for release 0.4 get the object that they know.
        if let Some(fields) =
            json.as_object_mut().filter(|_| total.points.is_none() && total.failed.is_empty())
        {
            fields.retain(|name, _| ["restored", "removed", "at", "stillDeleted"].contains(&name.as_str()));
        }
        Ok(Report { json, text, refusal })
    }

    fn undo_command(&self, at: &str) -> String {
        let selection = match &self.key {
            Some(key) => format!(" --object={}", shell_word(key)),
            None if self.prefix.is_empty() => String::new(),
            None => format!(" --prefix={}", shell_word(&self.prefix)),
        };
        format!(
            "hayloft bucket restore {} --at {at}{selection} --exact --yes",
            shell_word(self.to_bucket.as_ref().unwrap_or(&self.bucket))
        )
    }
}

/// Says from which time the objects are.
fn sources(total: &RestoredObjects) -> String {
    let points = total.points.clone().unwrap_or_default();
    let versions =
        total.at.as_ref().filter(|_| total.has_versions).map(|at| format!("its versions as of {at}"));
    let used = match &points.used[..] {
        [] => None,
        [only] => Some(format!("the recovery point of {only}")),
        [first, .., last] => Some(format!("the recovery points of {first} to {last}")),
    };
    let note = match (total.is_recreated, points.is_deleted_bucket) {
        (true, _) => {
            "The bucket was deleted. A restore creates it again, with its settings and its keys' rights.\n"
        }
        (false, true) => {
            "At that time, this name belonged to a bucket that was deleted since. Its objects are used, but not its settings.\n"
        }
        (false, false) => "",
    };
    versions
        .into_iter()
        .chain(used)
        .reduce(|a, b| format!("{a}, and {b}"))
        .map(|all| format!("From {all}.\n{note}"))
        .unwrap_or_default()
}

/// Explains why objects were not restored, and names other times.
fn hints(bucket: Option<&BucketInfo>, total: &RestoredObjects) -> String {
    let Some(at) = &total.at else { return String::new() };
    let (points, mut text) = (total.points.clone().unwrap_or_default(), String::new());
    if let Some(bucket) =
        bucket.filter(|bucket| points.used.is_empty() && read_iso(at) < read_iso(&bucket.created))
    {
        text = format!("The bucket was created at {}, after the requested time {at}.\n", bucket.created);
    }
    if total.restored + total.removed == 0 && !points.available.is_empty() {
        text = format!("{text}Recovery points, as values for --at:\n  {}\n", points.available.join("\n  "));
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
