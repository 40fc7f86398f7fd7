//! `hayloft target`: the webhooks and S3 stores to which gateways send notifications, alerts and replicas.

use super::find::{confirm, find_exact_bucket};
use super::origin::certificates;
use super::report::{Report, fields, warn};
use super::table::{Table, printable};
use crate::client::{Client, Parsed};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{ArgGroup, Args, Subcommand};
use hayloft_common::config::read_secret_file;
use hayloft_common::id::BucketId;
use hayloft_proto::admin::{
    BucketFeed, Endpoint, FeedEvent, SkipFeedEvents, SkippedEvents, TargetBucket, TargetInfo, TargetKind,
    TargetSettings, TargetTest, TestTarget, WebhookFormat,
};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The environment variable with the S3 store's secret key. `hayloft bucket export` reads it too.
const SECRET_VARIABLE: &str = "HAYLOFT_OTHER_SECRET";

#[derive(Subcommand, Debug)]
pub enum TargetCommand {
    /// List the targets
    List,
    /// Show a target, without its secrets
    #[command(alias = "info")]
    Show {
        /// Name of the target
        name: String,
    },
    /// Add a webhook or an S3 store
    #[command(group = ArgGroup::new("address").args(["webhook", "webhook_file", "url"]).required(true))]
    Add {
        /// A name of letters, digits, dots, hyphens and underscores
        name: String,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Change a target; omitted options stay unchanged, but a new host needs the token or secret again
    Update {
        /// Name of the target
        name: String,
        #[command(flatten)]
        options: Box<Options>,
        #[command(flatten)]
        removals: Removals,
        /// Change it even if that stops deliveries from a bucket that uses it
        #[arg(long)]
        force: bool,
    },
    /// Remove a target that no bucket uses
    #[command(alias = "delete")]
    Remove {
        /// Name of the target
        name: String,
        /// Remove it even if buckets use it. Their events then wait until the limits of their feeds are reached
        #[arg(long)]
        force: bool,
        /// Confirm the removal
        #[arg(long)]
        yes: bool,
    },
    /// Send a test message to a webhook, or write, read and delete a probe object in an S3 store; exits with 1 if that fails
    Test {
        /// Name of the target
        name: String,
        /// The bucket in the S3 store; by default, those that are replicated to
        #[arg(long, value_name = "NAME")]
        remote_bucket: Option<String>,
        /// Write the probe under this prefix
        #[arg(long, requires = "remote_bucket")]
        prefix: Option<String>,
    },
    /// Drop the oldest notification that a webhook does not accept
    Skip {
        /// Name of the target
        name: String,
        /// Name or id of the bucket
        #[arg(long)]
        bucket: String,
        /// Drop all notifications of the bucket that wait for this target
        #[arg(long)]
        all: bool,
        /// Confirm that they will never be delivered
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct Options {
    /// URL of a webhook
    #[arg(long, value_name = "URL", conflicts_with_all = ["webhook_file", "url"])]
    webhook: Option<String>,
    /// File that holds the URL of a webhook, if the URL is a secret; must not be readable by others
    #[arg(long, value_name = "FILE", conflicts_with = "url")]
    webhook_file: Option<PathBuf>,
    /// File that holds the webhook's bearer token; must not be readable by others
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// What the webhook receives: S3's JSON (the default), plain text as for ntfy, or a chat message. Mattermost takes slack
    #[arg(long, value_parser = PossibleValuesParser::new(["s3", "text", "slack", "discord", "gotify"])
        .try_map(|name| serde_json::from_value::<WebhookFormat>(Value::String(name))))]
    format: Option<WebhookFormat>,
    /// Send health alerts to the webhook
    #[arg(long)]
    alerts: bool,
    /// Address of an S3 store, such as https://minio.example.org:9000
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Region of the S3 store; us-east-1 for a new target
    #[arg(long)]
    region: Option<String>,
    /// Access key id in the S3 store
    #[arg(long, value_name = "ID")]
    key: Option<String>,
    /// File that holds the key's secret; must not be readable by others. Without it, HAYLOFT_OTHER_SECRET is read
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Address buckets of the S3 store as BUCKET.HOST instead of HOST/BUCKET
    #[arg(long)]
    virtual_host: bool,
    /// Server-side encryption that uploads to the S3 store ask for: AES256, aws:kms or aws:kms:dsse
    #[arg(long, alias = "sse", value_name = "ALGORITHM")]
    encryption: Option<String>,
    /// Id, alias or ARN of the key for aws:kms; by default, the store chooses
    #[arg(long, value_name = "KEY")]
    kms_key_id: Option<String>,
    /// Storage class of uploads to the S3 store, such as STANDARD_IA
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<String>,
    /// PEM file with the target's private CA or self-signed certificate
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Allow this bucket to use the target; can be repeated
    #[arg(long = "bucket", value_name = "BUCKET")]
    buckets: Vec<String>,
    /// Allow every bucket to use the target
    #[arg(long)]
    all_buckets: bool,
}

#[derive(Args, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "flags of the command line")]
pub struct Removals {
    /// No longer allow this bucket to use the target; can be repeated
    #[arg(long = "remove-bucket", value_name = "BUCKET")]
    removed_buckets: Vec<String>,
    /// Allow only the listed buckets
    #[arg(long, conflicts_with = "all_buckets")]
    no_all_buckets: bool,
    /// Stop sending health alerts
    #[arg(long, conflicts_with = "alerts")]
    no_alerts: bool,
    /// Call the webhook without a token
    #[arg(long, conflicts_with = "token_file")]
    no_token: bool,
    /// Trust the system's CAs again
    #[arg(long, conflicts_with = "ca_file")]
    no_ca_file: bool,
    /// Address buckets as HOST/BUCKET
    #[arg(long, conflicts_with = "virtual_host")]
    no_virtual_host: bool,
    /// Leave server-side encryption to the remote bucket's default
    #[arg(long, conflicts_with_all = ["encryption", "kms_key_id"])]
    no_encryption: bool,
    /// Leave the storage class to the remote bucket's default
    #[arg(long, conflicts_with = "storage_class")]
    no_storage_class: bool,
}

fn read_secret(path: &Path) -> anyhow::Result<String> {
    // The message already includes its cause, which would otherwise be printed twice.
    let text = read_secret_file(path, false).map_err(|error| anyhow::anyhow!("{error}"))?;
    anyhow::ensure!(
        !text.contains(char::is_control),
        "{} must hold the secret alone, on one line",
        path.display()
    );
    Ok(text)
}

impl Options {
    /// Converts the options into target settings. The caller fills in the list of buckets.
    fn settings(&self) -> anyhow::Result<TargetSettings> {
        let secret = |file: &Option<PathBuf>| file.as_deref().map(read_secret).transpose();
        anyhow::ensure!(
            (self.webhook.is_none() && self.webhook_file.is_none())
                || (self.key.is_none() && self.secret_file.is_none()),
            "--key and --secret-file are for S3 stores. Give a webhook's token with --token-file"
        );
        let needs_secret = self.url.is_some() || self.key.is_some();
        let variable = std::env::var(SECRET_VARIABLE).ok().map(|text| text.trim().to_owned());
        let secret_access_key =
            secret(&self.secret_file)?.or(variable.filter(|text| needs_secret && !text.is_empty()));
        anyhow::ensure!(
            !needs_secret || secret_access_key.is_some(),
            "give the secret of the key: --secret-file, or the variable {SECRET_VARIABLE}"
        );
        Ok(TargetSettings {
            webhook: secret(&self.webhook_file)?.or_else(|| self.webhook.clone()),
            token: secret(&self.token_file)?,
            format: self.format,
            alerts: self.alerts.then_some(true),
            endpoint: self.url.clone(),
            region: self.region.clone(),
            access_key_id: self.key.clone(),
            secret_access_key,
            virtual_host: self.virtual_host.then_some(true),
            ca_certificates: self.ca_file.as_deref().map(certificates).transpose()?,
            encryption: self.encryption.clone(),
            kms_key_id: self.kms_key_id.clone(),
            storage_class: self.storage_class.clone(),
            buckets: None,
            all_buckets: self.all_buckets.then_some(true),
        })
    }
}

impl Removals {
    fn apply(&self, settings: TargetSettings) -> TargetSettings {
        TargetSettings {
            all_buckets: settings.all_buckets.or(self.no_all_buckets.then_some(false)),
            alerts: settings.alerts.or(self.no_alerts.then_some(false)),
            virtual_host: settings.virtual_host.or(self.no_virtual_host.then_some(false)),
            token: settings.token.or(self.no_token.then(String::new)),
            ca_certificates: settings.ca_certificates.or(self.no_ca_file.then(String::new)),
            encryption: settings.encryption.or(self.no_encryption.then(String::new)),
            storage_class: settings.storage_class.or(self.no_storage_class.then(String::new)),
            ..settings
        }
    }
}

pub(super) async fn run(client: &Client, command: &TargetCommand) -> anyhow::Result<Report> {
    match command {
        TargetCommand::List => {
            let (json, targets) = client.get_as::<Vec<TargetInfo>>(Endpoint::ListTargets, &[]).await?;
            Ok(Report::new(json, show_list(&targets)))
        }
        TargetCommand::Show { name } => {
            let (json, target) = get(client, name).await?;
            Ok(Report::new(json, show(&target)))
        }
        TargetCommand::Add { name, options } => {
            anyhow::ensure!(options.url.is_none() || options.key.is_some(), "an S3 store needs --key");
            let settings = options.settings()?;
            let settings =
                TargetSettings { buckets: Some(bucket_ids(client, &options.buckets).await?), ..settings };
            let (json, target) = client.post_as(Endpoint::CreateTarget, &[("name", name)], &settings).await?;
            Ok(Report::new(
                json,
                format!("Target {name} added.\n\n{}\n{}\n", show(&target), next_step(&target)),
            ))
        }
        TargetCommand::Update { name, options, removals, force } => {
            update(client, name, options, removals, *force).await
        }
        TargetCommand::Remove { name, force, yes } => {
            confirm(*yes, &format!("remove the target {}", printable(name)))?;
            let query = [("name", name.as_str()), ("force", if *force { "true" } else { "false" })];
            let json = client.post(Endpoint::DeleteTarget, &query, &json!({})).await?;
            Ok(Report::new(json, format!("Target {name} removed.\n")))
        }
        TargetCommand::Test { name, remote_bucket, prefix } => {
            let prefixes = prefix.iter().cloned().collect();
            let body = TestTarget { remote_bucket: remote_bucket.clone(), prefixes, ..TestTarget::default() };
            let (json, TargetTest { success, message, .. }) = test(client, name, &body).await?;
            let message = printable(&message).into_owned();
            Ok(if success {
                Report::new(json, message + "\n")
            } else {
                Report { json, text: String::new(), refusal: Some(message) }
            })
        }
        TargetCommand::Skip { name, bucket, all, yes } => {
            let bucket_id = find_exact_bucket(client, bucket).await?.1.id;
            let request = SkipFeedEvents { bucket_id, target: name.clone(), all: *all };
            if !yes {
                confirm(false, &describe_skip(client, bucket, &request).await?)?;
            }
            let (json, skipped) =
                client.without_timeout().post_as(Endpoint::SkipFeedEvents, &[], &request).await?;
            Ok(Report::new(json, show_skipped(&skipped)))
        }
    }
}

/// Tests a target, and prints the warnings.
pub(super) async fn test(client: &Client, name: &str, request: &TestTarget) -> Parsed<TargetTest> {
    let (client, query) = (client.without_timeout(), [("name", name)]);
    let mut result = client.post_as::<TargetTest>(Endpoint::TestTarget, &query, request).await;
    if result.as_ref().is_err_and(|error| error.to_string().starts_with("unknown fields")) {
        warn("the gateway is older than release 0.4, so it tests only that the destination can be listed");
        let request = TestTarget { prefixes: Vec::new(), deletes: false, ..request.clone() };
        result = client.post_as(Endpoint::TestTarget, &query, &request).await;
    }
    let (json, test) = result?;
    client.warnings.print_unshown();
    Ok((json, test))
}

/// Describes an event. The caller must escape the result before printing it.
pub(super) fn event_text(event: &FeedEvent) -> String {
    format!("{} \"{}\" at {}", event.name.trim_start_matches("s3:"), event.key, event.time)
}

/// Describes the notifications that `request` would drop, for the confirmation message.
async fn describe_skip(client: &Client, bucket: &str, request: &SkipFeedEvents) -> anyhow::Result<String> {
    let (_, feed) = client
        .get_as::<BucketFeed>(Endpoint::GetBucketFeed, &[("id", &request.bucket_id.to_string())])
        .await?;
    let subscriber = feed.subscribers.into_iter().find(|entry| entry.target == request.target);
    let selection = match (request.all, subscriber.and_then(|entry| entry.failing_event)) {
        (true, Some(event)) => format!("all waiting notifications (the oldest is {})", event_text(&event)),
        (true, None) => "all waiting notifications".into(),
        (false, Some(event)) => format!("the notification {}", event_text(&event)),
        (false, None) => "the oldest failing notification".into(),
    };
    Ok(printable(&format!("drop {selection} of bucket {bucket} for the target {}", request.target))
        .into_owned())
}

fn show_skipped(skipped: &SkippedEvents) -> String {
    let text = match (skipped.skipped, skipped.event.as_ref().map(event_text)) {
        (0, _) => "There was nothing to skip.".into(),
        (1, Some(event)) => format!("Skipped {event}."),
        (count, Some(event)) => format!("Events skipped: {count}. The oldest was {event}."),
        (count, None) => format!("Events skipped: {count}."),
    };
    format!("{}\n", printable(&text))
}

/// Explains why a bucket cannot use a target. The gateway's error omits the reason, so that bucket owners cannot discover target names.
pub(super) async fn explain_refusal(
    client: &Client,
    name: &str,
    bucket: &str,
    id: BucketId,
) -> Option<anyhow::Error> {
    match get(client, name).await {
        Ok((_, target)) => {
            let is_allowed = target.all_buckets || target.buckets.iter().any(|allowed| allowed.id == id);
            (!is_allowed).then(|| {
                anyhow::anyhow!(
                    "bucket {bucket} may not use the target {name}: allow it with `hayloft target update {name} --bucket {bucket}`"
                )
            })
        }
        Err(error) => error.is_not_found().then(|| error.into()),
    }
}

async fn get(client: &Client, name: &str) -> Parsed<TargetInfo> {
    client.get_as(Endpoint::GetTargetInfo, &[("name", name)]).await
}

async fn bucket_ids(client: &Client, names: &[String]) -> anyhow::Result<Vec<BucketId>> {
    let mut ids = Vec::new();
    for name in names {
        ids.push(find_exact_bucket(client, name).await?.1.id);
    }
    Ok(ids)
}

async fn update(
    client: &Client,
    name: &str,
    options: &Options,
    removals: &Removals,
    force: bool,
) -> anyhow::Result<Report> {
    let mut settings = removals.apply(options.settings()?);
    if !options.buckets.is_empty() || !removals.removed_buckets.is_empty() {
        let (_, old) = get(client, name).await?;
        let removed = bucket_ids(client, &removals.removed_buckets).await?;
        anyhow::ensure!(
            removed.is_empty() || !settings.all_buckets.unwrap_or(old.all_buckets),
            "every bucket may use this target, so removing one has no effect: add --no-all-buckets, and list the others with --bucket"
        );
        let kept = old.buckets.iter().map(|bucket| bucket.id).filter(|id| !removed.contains(id));
        settings.buckets = Some(kept.chain(bucket_ids(client, &options.buckets).await?).collect());
    }
    anyhow::ensure!(
        settings != TargetSettings::default(),
        "nothing to change: see `hayloft target update --help`"
    );
    let query = [("name", name), ("force", if force { "true" } else { "false" })];
    let (json, target) = client.post_as(Endpoint::UpdateTarget, &query, &settings).await?;
    Ok(Report::new(json, show(&target)))
}

fn next_step(target: &TargetInfo) -> String {
    let name = &target.name;
    let bucket = printable(target.buckets.first().map_or("BUCKET", |bucket| &bucket.name));
    let has_buckets = target.all_buckets || !target.buckets.is_empty();
    match target.kind {
        _ if !has_buckets && target.alerts => {
            format!("Send a test message with `hayloft target test {name}`.")
        }
        _ if !has_buckets => format!(
            "No bucket may use it yet: allow one with `hayloft target update {name} --bucket BUCKET`."
        ),
        TargetKind::Webhook => {
            format!("Start notifications with `hayloft bucket notify {bucket} --to {name}`.")
        }
        TargetKind::S3 => {
            format!("Start replication with `hayloft bucket replicate {bucket} --to {name}/REMOTE_BUCKET`.")
        }
    }
}

fn names(buckets: &[TargetBucket]) -> String {
    let names: Vec<&str> = buckets.iter().map(|bucket| bucket.name.as_str()).collect();
    if names.is_empty() { "none".into() } else { names.join(", ") }
}

fn allowed(target: &TargetInfo) -> String {
    if target.all_buckets { "all".into() } else { names(&target.buckets) }
}

fn kind(target: &TargetInfo) -> String {
    match target.kind {
        TargetKind::Webhook => {
            format!("webhook ({})", json!(target.format).as_str().unwrap_or("unknown format"))
        }
        TargetKind::S3 => "S3 store".into(),
    }
}

fn yes_or_no(flag: bool) -> String {
    if flag { "yes" } else { "no" }.into()
}

fn show_list(targets: &[TargetInfo]) -> String {
    let mut table = Table::new(&["Name", "Kind", "Address", "Alerts", "Allowed buckets", "Used by"]);
    for target in targets {
        table.row([
            format!("{}{}", target.name, if target.paused { " (paused)" } else { "" }),
            kind(target),
            target.address.clone(),
            yes_or_no(target.alerts),
            allowed(target),
            names(&target.used_by),
        ]);
    }
    table.or_if_empty("There are no targets: add one with `hayloft target add`.\n")
}

fn show(target: &TargetInfo) -> String {
    let mut pairs = vec![
        ("Name", target.name.clone()),
        ("Kind", kind(target)),
        ("Address", target.address.clone()),
        ("ARN", target.arn.clone()),
    ];
    pairs.extend(target.paused.then(|| ("State", "paused: see `hayloft review`".to_owned())));
    match target.kind {
        TargetKind::Webhook => pairs
            .extend([("Token", yes_or_no(target.has_token)), ("Health alerts", yes_or_no(target.alerts))]),
        TargetKind::S3 => pairs.extend([
            ("Region", target.region.clone().unwrap_or_default()),
            ("Access key", target.access_key_id.clone().unwrap_or_default()),
            ("Virtual host", yes_or_no(target.virtual_host)),
        ]),
    }
    let options = [
        ("Encryption", &target.encryption),
        ("KMS key", &target.kms_key_id),
        ("Storage class", &target.storage_class),
    ];
    pairs.extend(options.into_iter().filter_map(|(label, value)| Some((label, value.clone()?))));
    pairs.extend([
        ("Private CA", yes_or_no(target.has_ca_certificates)),
        ("Allowed buckets", allowed(target)),
        ("Used by", names(&target.used_by)),
    ]);
    fields(&pairs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn secret_files_may_have_a_bom_crlf_or_utf16_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let read = |bytes: &[u8], mode| {
            let path = dir.path().join("token");
            std::fs::write(&path, bytes).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            read_secret(&path)
        };
        for bytes in [&b"ab"[..], b"ab\n", b"\xef\xbb\xbfab\r\n", b"\xff\xfea\0b\0\r\0\n\0"] {
            assert_eq!(read(bytes, 0o600).unwrap(), "ab");
            assert!(read(bytes, 0o644).is_err());
        }
        for bytes in [&b"\n"[..], b"id\nsecret\n", b"\xe9\xe9\xe9"] {
            assert!(read(bytes, 0o600).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn a_skipped_event_is_named_and_its_key_escaped() {
        let event = json!({"name": "s3:ObjectCreated:Put", "key": "a b\n", "time": "T"});
        let text = |json| show_skipped(&serde_json::from_value(json).unwrap());
        assert_eq!(
            text(json!({"skipped": 1, "event": event})),
            "Skipped ObjectCreated:Put \"a b\\n\" at T.\n"
        );
        assert!(
            text(json!({"skipped": 3, "event": event})).starts_with("Events skipped: 3. The oldest was Obj")
        );
        assert_eq!(text(json!({"skipped": 3})), "Events skipped: 3.\n");
    }

    #[test]
    fn a_target_is_shown_with_its_next_step() {
        let target: TargetInfo = serde_json::from_value(json!({
            "name": "thumbs", "kind": "webhook", "address": "https://a.example/...", "arn": "arn:minio:sqs::thumbs:webhook",
            "format": "s3", "hasToken": true, "alerts": false, "virtualHost": false, "hasCaCertificates": false,
            "allBuckets": false, "buckets": [{"id": "cd".repeat(16), "name": "photos"}], "usedBy": [],
        }))
        .unwrap();
        assert!(show(&target).contains("Kind:            webhook (s3)\n"), "{}", show(&target));
        assert!(next_step(&target).contains("`hayloft bucket notify photos --to thumbs`"));
        assert!(show_list(&[target]).ends_with("no      photos           none\n"));
    }
}
