//! `hayloft bucket origin` and `hayloft bucket export`: moving in from another S3 store while the bucket is in use, and the way back.

use super::find::{confirm, find_bucket};
use super::report::{Report, fields};
use super::table::shown;
use crate::client::{Client, read};
use anyhow::Context as _;
use clap::{Args, Subcommand};
use hayloft_common::config::{read_secret_file, size::human_size};
use hayloft_proto::admin::{
    BucketOrigin, Comparison, Endpoint, ExportObjects, ExportedObjects, OtherStore, RemoveBucketOrigin,
    SetBucketOrigin, VerifyBucketOrigin,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

/// Differences that are named.
const NAMED: usize = 50;
/// Between two rounds of an export that goes on.
const PAUSE: Duration = Duration::from_secs(10);

/// Fill a bucket from another S3 store while it is in use.
#[derive(Subcommand, Debug)]
pub enum OriginCommand {
    /// Begin: what is there is shown here at once, and fetched in the background. Point applications here, and only here
    Set {
        /// Name or id of the bucket
        bucket: String,
        #[command(flatten)]
        store: Store,
    },
    /// Show how far it is
    Status {
        /// Name or id of the bucket
        bucket: String,
    },
    /// Compare both sides, object by object; fails if anything lacks here
    Verify {
        /// Name or id of the bucket
        bucket: String,
    },
    /// Let go of the other store, when everything is here
    Remove {
        /// Name or id of the bucket
        bucket: String,
        /// Also if not everything was fetched: the rest is gone for those who read here
        #[arg(long)]
        incomplete: bool,
        /// Do it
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
    /// Name of the bucket there; left out: the same
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    /// Its region
    #[arg(long, default_value = "us-east-1")]
    region: String,
    /// Access key id there
    #[arg(long, value_name = "ID")]
    key: String,
    /// File that holds the key's secret; must not be readable by others [env: HAYLOFT_OTHER_SECRET]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

impl Store {
    fn read(&self, bucket: &str) -> anyhow::Result<OtherStore> {
        let secret = match &self.secret_file {
            Some(path) => read_secret_file(path, false)?,
            None => std::env::var("HAYLOFT_OTHER_SECRET")
                .context("give the secret of the key: --secret-file, or the variable HAYLOFT_OTHER_SECRET")?,
        };
        Ok(OtherStore {
            endpoint: self.url.clone(),
            region: self.region.clone(),
            bucket: self.from.clone().unwrap_or_else(|| bucket.to_owned()),
            access_key_id: self.key.clone(),
            secret_access_key: secret.trim().to_owned(),
        })
    }
}

/// Make a bucket of another store equal to one here.
#[derive(Args, Debug)]
pub struct ExportOptions {
    /// Name or id of the bucket here
    bucket: String,
    #[command(flatten)]
    store: Store,
    /// Also delete there what is not here; while the bucket has an origin, only what was deleted here
    #[arg(long)]
    delete: bool,
    /// Go on with what changes, until this command is ended
    #[arg(long)]
    follow: bool,
    /// Do it; else it is only counted
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(client: &Client, command: &OriginCommand) -> anyhow::Result<Report> {
    match command {
        OriginCommand::Set { bucket, store } => {
            let (_, info) = find_bucket(client, bucket).await?;
            let body = SetBucketOrigin { bucket_id: info.id, origin: store.read(bucket)? };
            let json = client.post(Endpoint::SetBucketOrigin, &[], &body).await?;
            let text = format!(
                "Bucket {bucket} now shows what is in {} at {}, and fetches it.\n\
                 Let all applications use {bucket} here, and none the old one any more: what is written there may be missed.\n\
                 How far it is: `hayloft bucket origin status {bucket}`.\n",
                shown(&body.origin.bucket),
                shown(&body.origin.endpoint),
            );
            Ok(Report::new(json, text))
        }
        OriginCommand::Status { bucket } => {
            let (_, info) = find_bucket(client, bucket).await?;
            let id = info.id.to_string();
            let json = client.get(Endpoint::GetBucketOrigin, &[("id", &id)]).await?;
            let origin = read(Endpoint::GetBucketOrigin, &json)?;
            Ok(Report::new(json, show(&origin)))
        }
        OriginCommand::Verify { bucket } => verify(client, bucket).await,
        OriginCommand::Remove { bucket, incomplete, yes } => {
            let (_, info) = find_bucket(client, bucket).await?;
            confirm(*yes, &format!("let go of the store from which {bucket} is filled"))?;
            let body = RemoveBucketOrigin { bucket_id: info.id, incomplete: *incomplete };
            let json = client.post(Endpoint::RemoveBucketOrigin, &[], &body).await?;
            Ok(Report::new(json, format!("Bucket {bucket} stands on its own now.\n")))
        }
    }
}

fn show(origin: &BucketOrigin) -> String {
    let state = if origin.filled { "filled: everything is here" } else { "being filled" };
    let mut text = fields(&[
        ("From", format!("{} at {}", origin.origin.bucket, origin.origin.endpoint)),
        ("State", state.to_owned()),
        ("Fetched", format!("{} objects, {}", origin.objects, human_size(origin.bytes))),
        ("Gateways at it", origin.gateways.to_string()),
    ]);
    if !origin.failures.is_empty() {
        text += "\nCould not be fetched (it is tried again):\n";
        for failure in &origin.failures {
            let _ = writeln!(text, "- {}", shown(failure));
        }
    }
    text
}

/// Passes on the cursor of the next page, unless it was seen before.
fn advance(seen: &mut BTreeSet<String>, next: Option<String>) -> anyhow::Result<Option<String>> {
    let is_new = next.as_ref().is_none_or(|next| seen.insert(next.clone()));
    anyhow::ensure!(is_new, "the other store's listing repeats a continuation token and would never end");
    Ok(next)
}

async fn verify(client: &Client, bucket: &str) -> anyhow::Result<Report> {
    let (_, info) = find_bucket(client, bucket).await?;
    let mut request = VerifyBucketOrigin { bucket_id: info.id, after: None };
    let (mut all, mut cursors) = (Comparison::default(), BTreeSet::new());
    loop {
        let json = client.post(Endpoint::VerifyBucketOrigin, &[], &request).await?;
        let page: Comparison = read(Endpoint::VerifyBucketOrigin, &json)?;
        all.same += page.same;
        all.newer += page.newer;
        all.only_here += page.only_here;
        all.missing.extend(page.missing);
        all.different.extend(page.different);
        request.after = advance(&mut cursors, page.next)?;
        if request.after.is_none() {
            break;
        }
    }
    let mut text = format!(
        "{} objects are equal on both sides, {} were changed here since, {} are here only.\n",
        all.same, all.newer, all.only_here
    );
    let lacks = all.missing.iter().map(|key| format!("{key}: is missing here"));
    for difference in lacks.chain(all.different.iter().cloned()).take(NAMED) {
        let _ = writeln!(text, "- {}", shown(&difference));
    }
    let wrong = all.missing.len() + all.different.len();
    let refusal = (wrong > 0).then(|| format!("{wrong} objects lack or differ"));
    if wrong == 0 {
        let _ = writeln!(
            text,
            "Nothing is missing: `hayloft bucket origin remove {bucket} --yes` lets go of the old store."
        );
    }
    Ok(Report { json: serde_json::to_value(&all)?, text, refusal })
}

pub(super) async fn export(client: &Client, options: &ExportOptions) -> anyhow::Result<Report> {
    let (_, info) = find_bucket(client, &options.bucket).await?;
    let to = options.store.read(&options.bucket)?;
    let mut sum = ExportedObjects::default();
    loop {
        let mut request = ExportObjects {
            bucket_id: info.id,
            to: to.clone(),
            delete: options.delete,
            dry_run: !options.yes,
            after: None,
        };
        let (mut round, mut cursors) = (ExportedObjects::default(), BTreeSet::new());
        loop {
            let json = client.post(Endpoint::ExportObjects, &[], &request).await?;
            let page: ExportedObjects = read(Endpoint::ExportObjects, &json)?;
            round.copied += page.copied;
            round.bytes += page.bytes;
            round.deleted += page.deleted;
            round.same += page.same;
            request.after = advance(&mut cursors, page.next)?;
            if request.after.is_none() {
                break;
            }
        }
        let is_equal = round.copied + round.deleted == 0;
        sum.copied += round.copied;
        sum.bytes += round.bytes;
        sum.deleted += round.deleted;
        sum.same = round.same;
        if !options.yes || is_equal && !options.follow {
            break;
        }
        eprintln!("{}", line(&round, true).trim_end());
        if is_equal {
            tokio::time::sleep(PAUSE).await;
        }
    }
    let mut text = line(&sum, options.yes);
    if !options.yes {
        text += "Nothing is done yet: repeat the command with --yes to do it.\n";
    }
    Ok(Report::new(json!(sum), text))
}

fn line(done: &ExportedObjects, is_done: bool) -> String {
    let verb = if is_done { "were" } else { "would be" };
    format!(
        "{} objects ({}) {verb} sent, {} {verb} deleted there; {} are equal.\n",
        done.copied,
        human_size(done.bytes),
        done.deleted,
        done.same
    )
}

/// What a bucket would be filled from, for who takes over a whole store.
pub(super) async fn fill(
    client: &Client,
    bucket_id: hayloft_common::id::BucketId,
    origin: OtherStore,
) -> anyhow::Result<Value> {
    let body = SetBucketOrigin { bucket_id, origin };
    Ok(client.post(Endpoint::SetBucketOrigin, &[], &body).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_shown_how_far_it_is() {
        let origin = json!({
            "origin": {"endpoint": "http://old:9000", "region": "r", "bucket": "b", "accessKeyId": "k"},
            "filled": false, "objects": 12, "bytes": 3_000_000, "gateways": 2, "failures": ["a\u{1b}: no"],
        });
        let text = show(&serde_json::from_value(origin).unwrap());
        assert!(text.contains("Fetched:        12 objects, 3.0 MB\n"), "{text}");
        assert!(text.contains("- a\\u{1b}: no\n"), "{text}");
    }
}
