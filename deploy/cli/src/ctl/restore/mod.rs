//! `hayloft bucket restore`: asks the gateway for one batch after another, and sums them up.

pub(super) mod deleted;
mod output;

use super::find::{NotFound, find_bucket, find_exact_bucket, require_exact};
use super::report::{ProgressLine, Report, warn};
use super::signer::Signer;
use super::table::printable;
use crate::client::{Client, ClientError};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::human_size;
use hayloft_common::env::Env;
use hayloft_common::stamp::RestoreId;
use hayloft_proto::admin::{
    DeletedObjects, Endpoint, RECOVERY_KEY_REQUIRED, RestoreObjects, RestoredObjects,
};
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
    /// Return to this time: a snapshot, a date (`2030-01-31`, `2030-01-31T12:00:00+01:00`; UTC without an offset), `yesterday`, or how long ago
    /// (`2h`, `3d`). `now` restores what went missing in the last two days [default: restore all that is missing]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Restore only what was deleted since this date, or this long ago
    #[arg(long, value_name = "TIME", conflicts_with_all = ["at", "undo"])]
    since: Option<String>,
    /// Restore only objects and K2V partition keys with this prefix
    #[arg(long, default_value = "")]
    prefix: String,
    /// Restore only this object. Write --object=KEY if it begins with a dash
    #[arg(long = "object", alias = "key", value_name = "KEY", conflicts_with = "prefix")]
    key: Option<String>,
    /// Write into this bucket instead, which must exist
    #[arg(long, alias = "to", value_name = "BUCKET")]
    to_bucket: Option<String>,
    /// Also delete objects that were created later
    #[arg(long, requires = "at")]
    exact: bool,
    /// Also restore ACLs, and a deleted bucket's policy and website
    #[arg(long, conflicts_with_all = ["to_bucket", "undo"])]
    with_access: bool,
    /// Also restore what only recovery points have, although the bucket's versions cover the time
    #[arg(long, requires = "at")]
    from_points: bool,
    /// Undo the restore that has printed this ID. What has changed since stays as it is
    #[arg(long, value_name = "ID", conflicts_with = "to_bucket")]
    undo: Option<RestoreId>,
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
        bucket_id: bucket.as_ref().map_or_default(|bucket| bucket.id),
        bucket: bucket.is_none().then(|| options.bucket.clone()),
        prefix: options.prefix.clone(),
        key: options.key.clone(),
        at: options.at.clone().unwrap_or_default(),
        missing: options.at.is_none() && options.undo.is_none(),
        since: options.since.clone(),
        with_access: options.with_access,
        from_points: options.from_points,
        undo: options.undo.map(|id| id.to_string()),
        // Chosen here, so that a batch whose response is lost is part of the same restore.
        restore_id: options.yes.then(|| RestoreId::new(Env::real().random_u64()).to_string()),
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
    let client = client.without_timeout();
    let result = tokio::select! {
        result = run_batches(&client, &mut request, &mut total, &mut progress) => result,
        _ = tokio::signal::ctrl_c(), if options.yes => Err(anyhow::anyhow!("it was interrupted")),
    };
    progress.clear();
    total.warnings.iter().for_each(|warning| warn(warning));
    let Err(error) = result else { return options.report(bucket.as_ref(), &total) };
    // Only a refusal of the first batch proves that nothing was written.
    let is_refused = matches!(error.downcast_ref(), Some(refusal @ ClientError::Refused { .. }) if !refusal.is_transient());
    if !options.yes || is_refused && total.at.is_none() {
        return Err(match inexact {
            Some(inexact) => anyhow::anyhow!("{inexact:#}\n{error:#}"),
            None => error,
        });
    }
    if total.at.is_none() {
        total.restore_id = request.restore_id;
    }
    if let Some(command) = options.undo_command(&total, options.exact) {
        warn(&format!("the restore is incomplete. To undo this: {command}"));
    }
    let uncounted = if is_refused { "" } else { ". Its last batch may have changed up to a thousand more" };
    let repeat = match options.at.as_ref().filter(|_| total.at.is_some() && !total.is_of_missing) {
        Some(_) => format!("repeat it with --at {}", fixed_time(&total)),
        None => "repeat it".to_owned(),
    };
    Err(error.context(format!(
        "the restore stopped after {} objects, and has deleted {} newer ones{uncounted}; {repeat} to continue",
        total.restored, total.removed
    )))
}

async fn run_batches(
    client: &Client,
    request: &mut RestoreObjects,
    total: &mut RestoredObjects,
    progress: &mut ProgressLine,
) -> anyhow::Result<()> {
    let mut pauses = RETRY_PAUSES.iter();
    loop {
        let page = match client.post_as::<RestoredObjects>(Endpoint::RestoreObjects, &[], &*request).await {
            Ok((_, page)) => page,
            Err(ClientError::Refused { code, .. })
                if code == RECOVERY_KEY_REQUIRED && request.consent.is_none() =>
            {
                warn("the recovery points of that time use encryption keys that were retired since");
                request.consent = Some(Signer::new(client, None).await?.consent_to_retired_keys());
                continue;
            }
            // Gateways before 0.6 refuse fields that they do not know.
            Err(error @ ClientError::Refused { .. })
                if request.restore_id.is_some() && error.to_string().contains("restoreId") =>
            {
                request.restore_id = None;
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
        request.at = page.at.clone().unwrap_or_else(|| request.at.clone());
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
                    "{} objects {verb} ({}), {seen} left as they are",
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
    total.restore_id = total.restore_id.take().or(page.restore_id);
    total.readers = total.readers.take().or(page.readers);
    total.withheld.extend(page.withheld);
    total.granted.extend(page.granted);
    total.destination = total.destination.take().or(page.destination);
    total.with_acl += page.with_acl;
    total.deleted_earlier += page.deleted_earlier;
    total.only_in_points += page.only_in_points;
    total.without_acl += page.without_acl;
    for group in page.groups {
        match total.groups.binary_search_by_key(&(&group.day, &group.folder), |it| (&it.day, &it.folder)) {
            Ok(at) => {
                total.groups[at].count += group.count;
                total.groups[at].bytes += group.bytes;
            }
            Err(at) => total.groups.insert(at, group),
        }
    }
    (total.at, total.age_secs, total.is_of_missing) = (page.at, page.age_secs, page.is_of_missing);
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
