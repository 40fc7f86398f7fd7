//! `hayloft bucket set`, `unset`, `versioning` and `website`.

use super::bucket_text;
use super::document;
use super::find::{confirm, find_bucket_access};
use super::report::{Report, warn};
use crate::client::Client;
use anyhow::Context as _;
use clap::{Args, ValueEnum};
use hayloft_proto::admin::{BucketInfo, Endpoint, FeatureState, UpdateBucket, WebsiteAccess};
use serde_json::{Map, Value, json};

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    #[value(aliases = ["enable", "enabled"])]
    On,
    #[value(aliases = ["disable", "disabled", "suspend", "suspended"])]
    Off,
}

#[derive(Args, Debug)]
pub struct VersioningOptions {
    /// Name or id of the bucket
    bucket: String,
    /// `off` suspends versioning: existing versions stay [default: show the state]
    #[arg(ignore_case = true)]
    switch: Option<Switch>,
    /// Suspend it even if the bucket is protected
    #[arg(long)]
    yes: bool,
}

#[derive(Args, Debug)]
pub struct WebsiteOptions {
    /// Name or id of the bucket
    bucket: String,
    /// `on` lets everyone read all objects of the bucket [default: show the state]
    #[arg(ignore_case = true, group = "state")]
    switch: Option<Switch>,
    /// The same as `on`
    #[arg(long, group = "state")]
    allow: bool,
    /// The same as `off`
    #[arg(long, group = "state")]
    deny: bool,
    /// Object served for a folder [default: unchanged, or index.html]
    #[arg(short, long, value_name = "NAME", requires = "state")]
    index_document: Option<String>,
    /// Object served for a missing page; empty for none [default: unchanged]
    #[arg(short, long, value_name = "KEY", requires = "state")]
    error_document: Option<String>,
}

/// The value to send for a setting. The gateway converts the AWS CLI's JSON and checks the content.
pub(super) fn parse_value(setting: &str, argument: &str) -> anyhow::Result<Value> {
    let text = document::read(argument)?;
    let trimmed = text.trim();
    if trimmed.starts_with('<') {
        return Ok(Value::String(text));
    }
    match serde_json::from_str::<Value>(trimmed) {
        // As text, so that the gateway stores it unchanged and sees repeated fields.
        Ok(value) if setting == "policy" && value.get("Statement").is_some() => Ok(json!({ "Policy": text })),
        Ok(value) => Ok(value),
        Err(error) if trimmed.starts_with(['{', '[']) => Err(error).context("the value is not valid JSON"),
        Err(_) if document::is_file_name(trimmed) => {
            anyhow::bail!("the value is not JSON or XML: to read it from that file, write @{trimmed}")
        }
        Err(_) => shorthand(setting, trimmed)
            .context("the value is not JSON or XML: give a document, @FILE, or - for standard input"),
    }
}

/// `Enabled` for a setting with one field, or the AWS CLI's flat shorthand `Name=value,Name=value`.
fn shorthand(setting: &str, text: &str) -> Option<Value> {
    if !text.chars().all(|c| c.is_ascii_alphanumeric() || "-=, ".contains(c)) {
        return None;
    }
    if !text.contains('=') {
        return match setting {
            "versioning" | "accelerate" => Some(json!({ "Status": text })),
            "requestPayment" => Some(json!({ "Payer": text })),
            "acl" => Some(json!({ "Canned": text })),
            "ownershipControls" => Some(json!({ "Rule": [{ "ObjectOwnership": text }] })),
            _ => None,
        };
    }
    let field = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value = value.trim();
        Some((
            name.trim().to_owned(),
            value.to_lowercase().parse().map_or_else(|_| json!(value), Value::Bool),
        ))
    };
    text.split(',').map(field).collect::<Option<Map<_, _>>>().map(Value::Object)
}

fn is_protected(bucket: &BucketInfo) -> bool {
    bucket.access.as_ref().is_some_and(|access| access.properties.protection == FeatureState::Enabled)
}

/// Applies a change, and returns the bucket as it is afterwards.
pub(super) async fn update(
    client: &Client,
    bucket: &BucketInfo,
    change: &UpdateBucket,
) -> anyhow::Result<(Value, BucketInfo)> {
    let id = bucket.id.to_string();
    client.post(Endpoint::UpdateBucket, &[("id", &id)], change).await?;
    let (json, after) =
        find_bucket_access(client, &id).await.context("the bucket was changed, but cannot be shown")?;
    if is_protected(bucket) && !is_protected(&after) {
        warn("the bucket is no longer protected: its keys can now destroy data permanently");
    }
    Ok((json, after))
}

/// Sets a setting; `null` deletes it.
pub(super) async fn put(
    client: &Client,
    bucket: &BucketInfo,
    setting: &str,
    value: Value,
) -> anyhow::Result<(Value, BucketInfo)> {
    let settings = [(setting.to_owned(), value)].into();
    update(client, bucket, &UpdateBucket { settings, ..UpdateBucket::default() }).await
}

fn confirm_suspension(bucket: &BucketInfo, name: &str, yes: bool) -> anyhow::Result<()> {
    let what = format!(
        "suspend versioning of the protected bucket {name}, so that new data can be overwritten or deleted permanently"
    );
    confirm(yes || !is_protected(bucket), &what)
}

pub(super) async fn set(
    client: &Client,
    name: &str,
    setting: &str,
    value: Value,
    yes: bool,
) -> anyhow::Result<Report> {
    let (_, bucket) = find_bucket_access(client, name).await?;
    // The word is the same in every form of the document.
    if setting == "versioning" && (value.is_null() || value.to_string().contains("Suspended")) {
        confirm_suspension(&bucket, name, yes)?;
    }
    Ok(bucket_text::report(put(client, &bucket, setting, value).await?))
}

pub(super) async fn versioning(client: &Client, options: &VersioningOptions) -> anyhow::Result<Report> {
    let found = find_bucket_access(client, &options.bucket).await?;
    let (json, bucket) = match options.switch {
        Some(Switch::On) => put(client, &found.1, "versioning", json!({"Status": "Enabled"})).await?,
        Some(Switch::Off) if found.1.settings.contains_key("versioning") => {
            confirm_suspension(&found.1, &options.bucket, options.yes)?;
            put(client, &found.1, "versioning", json!({"Status": "Suspended"})).await?
        }
        _ => found,
    };
    Ok(Report::new(json, format!("Versioning: {}\n", bucket_text::versioning(&bucket))))
}

pub(super) async fn website(client: &Client, options: &WebsiteOptions) -> anyhow::Result<Report> {
    let WebsiteOptions { bucket, switch, allow, deny, index_document, error_document } = options;
    let found = find_bucket_access(client, bucket).await?;
    let enabled = *allow || *switch == Some(Switch::On);
    if !enabled && !deny && switch.is_none() {
        return Ok(Report::new(found.0, bucket_text::website_report(&found.1)));
    }
    anyhow::ensure!(
        enabled || index_document.is_none() && error_document.is_none(),
        "documents cannot be set while turning the website off: leave them out, or write `on`"
    );
    let old = found.1.website_config.clone();
    let access = WebsiteAccess {
        enabled,
        index_document: index_document
            .clone()
            .or_else(|| Some(old.clone()?.index_document))
            .filter(|name| !name.is_empty()),
        error_document: error_document
            .clone()
            .or_else(|| old.clone()?.error_document)
            .filter(|key| !key.is_empty()),
        routing_rules: old.and_then(|old| old.routing_rules),
    };
    let (json, after) =
        update(client, &found.1, &UpdateBucket { website_access: Some(access), ..UpdateBucket::default() })
            .await?;
    if enabled {
        warn_unless_public(&after);
    }
    Ok(Report::new(json, bucket_text::website_report(&after)))
}

/// For commands that were meant to open a bucket.
pub(super) fn warn_unless_public(bucket: &BucketInfo) {
    if bucket.access.as_ref().is_some_and(|access| !access.properties.public) {
        warn("the bucket is still private: its public access block or a Deny in its policy overrides this");
    }
}
