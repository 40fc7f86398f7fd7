//! `hayloft bucket origin` and `export`: migration from another S3 store, and export to one.

use super::find::{confirm, find_bucket, find_exact_bucket};
use super::report::{Report, fields};
use super::table::printable;
use crate::client::{Client, read};
use anyhow::Context as _;
use clap::{Args, Subcommand};
use hayloft_common::config::{read_secret_file, size::human_size};
use hayloft_common::errln;
use hayloft_proto::admin::{
    BucketOrigin, Comparison, Endpoint, ExportObjects, ExportedObjects, OtherStore, RemoveBucketOrigin,
    SetBucketOrigin, VerifyBucketOrigin,
};
use serde_json::json;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The most differences that are printed. `--json` lists all of them.
pub(super) const MAX_LISTED: usize = 50;
/// The export fails once this many consecutive rounds have sent the same object version.
const MAX_RESENDS: usize = 3;
/// The pause after a round of `export --follow` that found no changes, in a cluster that has no change feed yet.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Migrate a bucket from another S3 store while it is in use.
#[derive(Subcommand, Debug)]
pub enum OriginCommand {
    /// Start: the old store's objects are served at once, and copied in the background
    Set {
        /// Name or id of the bucket
        bucket: String,
        #[command(flatten)]
        store: Store,
        /// Only test the key's permissions and list what could not be copied
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the progress, and what could not be copied
    Status {
        /// Name or id of the bucket
        bucket: String,
    },
    /// Compare objects, versions, metadata, tags, ACLs and locks; exits with 1 if any is missing or differs
    Verify {
        /// Name or id of the bucket
        bucket: String,
        /// Also download every object from both sides and compare the contents
        #[arg(long)]
        deep: bool,
    },
    /// Finish: stop using the old store. Runs a verification first
    Remove {
        /// Name or id of the bucket
        bucket: String,
        /// Skip the verification. Objects that were not copied disappear from the bucket
        #[arg(long, alias = "incomplete")]
        force: bool,
        /// Confirm the change
        #[arg(long)]
        yes: bool,
    },
}

/// A bucket of another store, and a key for it.
#[derive(Args, Debug)]
pub struct Store {
    /// Address of the other store, such as https://minio.example.org:9000
    #[arg(long, value_name = "URL")]
    url: String,
    /// Name of the bucket in the other store, if it differs
    #[arg(long = "remote-bucket", aliases = ["from", "to"], value_name = "NAME")]
    from: Option<String>,
    /// Its region; a redirect to another is followed
    #[arg(long, default_value = "us-east-1")]
    region: String,
    /// Access key id in the other store
    #[arg(long, value_name = "ID")]
    key: String,
    /// File that holds the key's secret; must not be readable by others [env: HAYLOFT_OTHER_SECRET]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// File that holds the session token of temporary credentials [env: HAYLOFT_OTHER_SESSION_TOKEN]
    #[arg(long, value_name = "FILE")]
    session_token_file: Option<PathBuf>,
    /// Address the bucket as BUCKET.HOST instead of HOST/BUCKET
    #[arg(long)]
    virtual_host: bool,
    /// PEM file with the store's private CA or self-signed certificate
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// A secret from its file, or else from an environment variable.
fn secret(file: Option<&Path>, variable: &str) -> anyhow::Result<Option<String>> {
    let text =
        file.map(|path| read_secret_file(path, false)).transpose()?.or_else(|| std::env::var(variable).ok());
    Ok(text.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()))
}

/// Reads only the certificates from a PEM file, so that a private key in the same file is not sent to the cluster.
pub(super) fn certificates(path: &Path) -> anyhow::Result<String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bytes = hayloft_common::text::read_bytes(path, hayloft_common::text::MAX_BYTES)
        .with_context(|| format!("cannot read {}", path.display()))?;
    let (text, mut pem) = (String::from_utf8_lossy(&bytes), String::new());
    for (content, _) in text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END)) {
        let _ = writeln!(pem, "{BEGIN}{content}{END}");
    }
    anyhow::ensure!(
        !pem.is_empty(),
        "{} holds no PEM certificate in UTF-8. Convert a DER file with `openssl x509 -inform der -in FILE`",
        path.display()
    );
    Ok(pem)
}

impl Store {
    fn read(&self, bucket: &str) -> anyhow::Result<OtherStore> {
        Ok(OtherStore {
            endpoint: self.url.clone(),
            region: self.region.clone(),
            bucket: self.from.clone().unwrap_or_else(|| bucket.to_owned()),
            access_key_id: self.key.clone(),
            secret_access_key: secret(self.secret_file.as_deref(), "HAYLOFT_OTHER_SECRET")?
                .context("give the secret of the key: --secret-file, or the variable HAYLOFT_OTHER_SECRET")?,
            session_token: secret(self.session_token_file.as_deref(), "HAYLOFT_OTHER_SESSION_TOKEN")?,
            virtual_host: self.virtual_host,
            ca_certificates: self.ca_file.as_deref().map(certificates).transpose()?,
        })
    }
}

/// Options of `hayloft bucket export`.
#[derive(Args, Debug)]
pub struct ExportOptions {
    /// Name or id of the local bucket
    bucket: String,
    #[command(flatten)]
    store: Store,
    /// Also delete remote objects that do not exist locally; while the bucket has an origin, only those that were deleted locally
    #[arg(long)]
    delete: bool,
    /// Keep exporting changes until this command is stopped
    #[arg(long)]
    follow: bool,
    /// Confirm the export; without this the changes are only counted
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(client: &Client, command: &OriginCommand) -> anyhow::Result<Report> {
    match command {
        OriginCommand::Set { bucket, store, dry_run } => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let body = SetBucketOrigin { bucket_id: info.id, origin: store.read(bucket)?, dry_run: *dry_run };
            let (json, status) = client
                .without_timeout()
                .post_as::<BucketOrigin>(Endpoint::SetBucketOrigin, &[], &body)
                .await?;
            let bucket = info.global_aliases.first().unwrap_or(bucket);
            let from = format!("{} at {}", printable(&body.origin.bucket), printable(&body.origin.endpoint));
            let text = if *dry_run {
                format!("The key can list {from}. Nothing was changed.\n")
            } else {
                format!(
                    "Bucket {bucket} now serves the objects of {from}, and copies them in the background.\n\
                     Point all applications to Hayloft now: later writes to the old store may be missed.\n\
                     Follow the progress with `hayloft bucket origin status {bucket}`.\n"
                )
            };
            Ok(Report::new(json, text + &section("Warnings", &status.warnings)))
        }
        OriginCommand::Status { bucket } => {
            let (_, info) = find_bucket(client, bucket).await?;
            let id = info.id.to_string();
            let (json, origin) = client.get_as(Endpoint::GetBucketOrigin, &[("id", &id)]).await?;
            Ok(Report::new(json, show(&origin)))
        }
        OriginCommand::Verify { bucket, deep } => verify(client, bucket, *deep).await,
        OriginCommand::Remove { bucket, force, yes } => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let bucket = info.global_aliases.first().unwrap_or(bucket);
            let loss = if *force {
                " without a verification, so that objects which are not copied yet disappear from the bucket"
            } else {
                ""
            };
            confirm(*yes, &format!("stop using the store from which {bucket} is migrated{loss}"))?;
            let body = RemoveBucketOrigin { bucket_id: info.id, incomplete: *force };
            let json = client.without_timeout().post(Endpoint::RemoveBucketOrigin, &[], &body).await?;
            // A gateway of release 0.2 answers `null`.
            let status: Option<BucketOrigin> = read(Endpoint::RemoveBucketOrigin, &json)?;
            let warnings = section("Warnings", &status.map_or_default(|status| status.warnings));
            Ok(Report::new(json, format!("Bucket {bucket} no longer uses the old store.\n{warnings}")))
        }
    }
}

/// A list under a heading, or nothing if it is empty.
fn section<'a>(heading: &str, lines: impl IntoIterator<Item = &'a String>) -> String {
    let list = lines.into_iter().fold(String::new(), |list, line| list + "- " + &printable(line) + "\n");
    if list.is_empty() { list } else { format!("\n{heading}:\n{list}") }
}

fn show(origin: &BucketOrigin) -> String {
    let state = if origin.filled { "filled" } else { "being filled" };
    let verified =
        origin.verified_at.as_ref().map_or("not passed yet".into(), |at| format!("passed at {at}"));
    let text = fields(&[
        ("From", format!("{} at {}", origin.origin.bucket, origin.origin.endpoint)),
        ("State", state.to_owned()),
        ("Fetched", format!("{} objects, {}", origin.objects, human_size(origin.bytes))),
        ("Gateways", origin.gateways.to_string()),
        ("Verification", verified),
    ]);
    text + &section("Could not be fetched, will be retried", &origin.failures)
        + &section("Warnings", &origin.warnings)
}

/// Returns the next page's cursor. Fails if the cursor repeats.
pub(super) fn next_cursor(
    seen: &mut BTreeSet<String>,
    next: Option<String>,
) -> anyhow::Result<Option<String>> {
    let is_new = next.as_ref().is_none_or(|next| seen.insert(next.clone()));
    anyhow::ensure!(is_new, "the other store's listing repeats a continuation token and would never end");
    Ok(next)
}

/// Formats a list under a heading, truncated to [`MAX_LISTED`] lines.
pub(super) fn truncated_section(heading: &str, mut all: impl Iterator<Item = String>) -> String {
    let mut lines: Vec<String> = all.by_ref().take(MAX_LISTED).collect();
    let omitted = all.count();
    lines.extend((omitted > 0).then(|| format!("and {omitted} more: --json lists them all")));
    section(heading, &lines)
}

/// Formats the "Differences" section of a report. Returns the text and the number of differences.
pub(super) fn differences(missing: &[String], location: &str, different: &[String]) -> (String, usize) {
    let lines =
        missing.iter().map(|key| format!("{key}: is missing {location}")).chain(different.iter().cloned());
    (truncated_section("Differences", lines), missing.len() + different.len())
}

async fn verify(client: &Client, bucket: &str, deep: bool) -> anyhow::Result<Report> {
    let (_, info) = find_bucket(client, bucket).await?;
    let (client, mut request) =
        (client.without_timeout(), VerifyBucketOrigin { bucket_id: info.id, deep, after: None });
    let (mut comparison, mut cursors) = (Comparison::default(), BTreeSet::new());
    loop {
        comparison.add(client.post_as(Endpoint::VerifyBucketOrigin, &[], &request).await?.1);
        request.after = next_cursor(&mut cursors, comparison.next.take())?;
        if request.after.is_none() {
            break;
        }
    }
    let (differences, count) = differences(&comparison.missing, "here", &comparison.different);
    let verdict = match (count, comparison.warnings.is_empty()) {
        (0, true) => {
            format!(
                "PASSED. Nothing is missing of what the old store lists. Finish with `hayloft bucket origin remove {bucket} --yes`."
            )
        }
        (0, false) => {
            "PASSED, except for what the warnings name. Read them before you remove the origin.".into()
        }
        _ => "FAILED. Keep the old store.".to_owned(),
    };
    let text = format!(
        "{} objects are equal on both sides, {} were changed or deleted here, {} are here only.\n{}{}\nVerdict: {verdict}\n",
        comparison.same,
        comparison.newer,
        comparison.only_here,
        differences,
        section("Warnings", &comparison.warnings),
    );
    let refusal = (count > 0).then(|| format!("{count} objects or versions are missing or differ"));
    Ok(Report { json: serde_json::to_value(&comparison)?, text, refusal })
}

/// Sends the `ExportObjects` requests of `hayloft bucket export`, and collects their warnings.
struct Exporter {
    client: Client,
    /// The request for the first page of a round, which is one full comparison of both buckets.
    request: ExportObjects,
    warnings: BTreeSet<String>,
}

impl Exporter {
    async fn call(&mut self, request: &ExportObjects) -> anyhow::Result<ExportedObjects> {
        let (_, page) = self.client.post_as::<ExportedObjects>(Endpoint::ExportObjects, &[], request).await?;
        for warning in &page.warnings {
            // Print new warnings immediately with --follow, which never produces a final report.
            if self.warnings.insert(warning.clone()) && request.follow {
                errln!("Warning: {}", printable(warning));
            }
        }
        Ok(page)
    }

    /// Compares both listings once, and exports what differs.
    async fn round(&mut self) -> anyhow::Result<ExportedObjects> {
        let (mut request, mut round, mut cursors) =
            (self.request.clone(), ExportedObjects::default(), BTreeSet::new());
        loop {
            let page = self.call(&request).await?;
            round.copied += page.copied;
            round.bytes += page.bytes;
            round.deleted += page.deleted;
            round.same += page.same;
            round.first_sent = round.first_sent.or(page.first_sent);
            round.feed_position = round.feed_position.or(page.feed_position);
            request.after = next_cursor(&mut cursors, page.next)?;
            if request.after.is_none() {
                return Ok(round);
            }
        }
    }

    /// Exports changes from the change feed, until the gateway returns no position to continue from.
    async fn follow(&mut self, position: String) -> anyhow::Result<()> {
        let mut request = ExportObjects { changes_after: Some(position), ..self.request.clone() };
        let mut was_idle = false;
        while request.changes_after.is_some() {
            let exported = self.call(&request).await?;
            let is_idle = exported.copied + exported.deleted + exported.same == 0;
            if !is_idle {
                errln!("Changes: {}", export_summary(&exported, true).trim_end());
            } else if !was_idle && exported.feed_position.is_some() {
                errln!("Waiting for changes.");
            }
            (was_idle, request.changes_after) = (is_idle, exported.feed_position);
        }
        errln!("The change feed cannot be continued. Comparing both listings again.");
        Ok(())
    }
}

pub(super) async fn export(client: &Client, options: &ExportOptions) -> anyhow::Result<Report> {
    let (_, info) = find_exact_bucket(client, &options.bucket).await?;
    let request = ExportObjects {
        bucket_id: info.id,
        to: options.store.read(&options.bucket)?,
        delete: options.delete,
        dry_run: !options.yes,
        after: None,
        follow: options.follow && options.yes,
        changes_after: None,
    };
    let mut exporter = Exporter { client: client.without_timeout(), request, warnings: BTreeSet::new() };
    let (mut total, mut previous, mut repeats) = (ExportedObjects::default(), None, 0);
    loop {
        let round = exporter.round().await?;
        let is_in_sync = round.copied + round.deleted == 0;
        total.copied += round.copied;
        total.bytes += round.bytes;
        total.deleted += round.deleted;
        total.same = round.same;
        if !options.yes || is_in_sync && !options.follow {
            break;
        }
        repeats = if round.first_sent == previous { repeats + 1 } else { 1 };
        if let Some(object) = round.first_sent.as_ref().filter(|_| repeats == MAX_RESENDS) {
            anyhow::bail!(
                "{} was sent {MAX_RESENDS} times, but the other store still does not list it. Some stores hide a key like a/b \
                 while an object a exists: rename one of them",
                printable(&object.key)
            );
        }
        previous.clone_from(&round.first_sent);
        errln!("This round: {}", export_summary(&round, true).trim_end());
        if let Some(position) = round.feed_position {
            exporter.follow(position).await?;
            previous = None;
        } else if is_in_sync {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    let mut text = export_summary(&total, options.yes) + &section("Warnings", &exporter.warnings);
    total.warnings.extend(exporter.warnings);
    if !options.yes {
        text += "Nothing is done yet: repeat the command with --yes to do it.\n";
    }
    Ok(Report::new(json!(total), text))
}

fn export_summary(exported: &ExportedObjects, is_done: bool) -> String {
    let verb = if is_done { "were" } else { "would be" };
    format!(
        "{} objects ({}) {verb} sent, {} {verb} deleted there; {} are equal.\n",
        exported.copied,
        human_size(exported.bytes),
        exported.deleted,
        exported.same
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_progress_and_escapes_failures() {
        let origin = json!({
            "origin": {"endpoint": "http://old:9000", "region": "r", "bucket": "b", "accessKeyId": "k"},
            "filled": false, "objects": 12, "bytes": 3_000_000, "gateways": 2, "failures": ["a\u{1b}: no"],
        });
        let text = show(&serde_json::from_value(origin).unwrap());
        assert!(text.contains("Fetched:      12 objects, 3.0 MB\n"), "{text}");
        assert!(text.contains("- a\\u{1b}: no\n"), "{text}");
    }
}
