//! Commands that change a bucket's settings: `hayloft bucket set`, `unset`, `versioning` and `website`.

use super::bucket_text;
use super::document;
use super::find::{bucket_label, confirm, find_bucket_access, find_exact_bucket};
use super::report::{Report, fields, warn};
use crate::client::Client;
use anyhow::Context as _;
use clap::{Args, ValueEnum};
use hayloft_proto::admin::{BucketInfo, FeatureState, UpdateBucket, WebsiteAccess};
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
        // Send a policy as text, so that the gateway stores it unchanged and can detect duplicate fields.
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

/// Parses a shorthand value: a bare word such as `Enabled` for a setting with one field, or the AWS CLI's `Name=value,Name=value`.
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
        let value = value.to_lowercase().parse().map_or_else(|_| json!(value), Value::Bool);
        Some((name.trim().to_owned(), value))
    };
    text.split(',').map(field).collect::<Option<Map<_, _>>>().map(Value::Object)
}

fn is_protected(bucket: &BucketInfo) -> bool {
    if let Some(access) = &bucket.access {
        return access.properties.protection == FeatureState::Enabled;
    }
    // A gateway of release 0.2 reports no properties: look for what `--protect` sets.
    let contains =
        |setting, word| bucket.settings.get(setting).is_some_and(|value| value.to_string().contains(word));
    contains("versioning", "Enabled") && contains("policy", "HayloftProtect")
}

/// Returns the fewest days for which a lifecycle document keeps noncurrent versions, or `None` if they never expire.
///
/// XML is scanned instead of parsed, so its result may be too low: disabled rules are included, and an unreadable number counts as 0.
fn retention_days(document: &Value) -> Option<u64> {
    let days = |text: &str| text.trim().parse().unwrap_or(0);
    match document {
        Value::String(xml) => {
            let elements = xml.split('<').filter_map(|element| element.split_once('>'));
            let mut is_transition = false;
            let found = elements.filter(|(tag, _)| {
                if tag.contains("NoncurrentVersion") && !tag.contains("NewerNoncurrentVersions") {
                    is_transition = tag.contains("Transition") && !tag.starts_with('/');
                }
                !is_transition && !tag.starts_with('/') && tag.contains("NoncurrentDays")
            });
            found.map(|(_, text)| days(text)).min()
        }
        Value::Array(items) => items.iter().filter_map(retention_days).min(),
        Value::Object(_) if document["Status"] == "Disabled" => None,
        // Ignore storage class transitions, because they delete no versions.
        Value::Object(fields) if fields.contains_key("StorageClass") => None,
        Value::Object(fields) => match fields.get("NoncurrentDays") {
            Some(number) => Some(days(number.to_string().trim_matches('"'))),
            None => fields.values().filter(|value| !value.is_string()).filter_map(retention_days).min(),
        },
        _ => None,
    }
}

fn confirm_retention(bucket: &BucketInfo, lifecycle: &Value, yes: bool) -> anyhow::Result<()> {
    let old = bucket.settings.get("lifecycle").and_then(retention_days);
    let shorter = retention_days(lifecycle).filter(|new| old.is_none_or(|old| *new < old));
    let Some(new) = shorter.filter(|_| is_protected(bucket)) else { return Ok(()) };
    let old = old.map_or("unlimited".to_owned(), |days| format!("{days}d"));
    let what = format!(
        "shorten the retention of the protected bucket {} from {old} to {new}d, and permanently delete older versions",
        bucket_label(bucket)
    );
    confirm(yes, &what)
}

/// Finds the bucket for a settings command. Rejects partial matches if the command changes the setting.
async fn find(client: &Client, name: &str, is_change: bool) -> anyhow::Result<(Value, BucketInfo)> {
    if is_change { find_exact_bucket(client, name).await } else { find_bucket_access(client, name).await }
}

/// Applies a change, and returns the bucket as it is afterwards.
pub(super) async fn update(
    client: &Client,
    bucket: &BucketInfo,
    change: &UpdateBucket,
) -> anyhow::Result<(Value, BucketInfo)> {
    let id = bucket.id.to_string();
    client.update_bucket(bucket.id, change).await?;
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
    let (_, bucket) = find_exact_bucket(client, name).await?;
    if setting == "lifecycle" {
        confirm_retention(&bucket, &value, yes)?;
    }
    // `Suspended` appears verbatim in every accepted format of the document.
    if setting == "versioning" && (value.is_null() || value.to_string().contains("Suspended")) {
        confirm_suspension(&bucket, name, yes)?;
    }
    Ok(bucket_text::report(put(client, &bucket, setting, value).await?))
}

pub(super) async fn versioning(client: &Client, options: &VersioningOptions) -> anyhow::Result<Report> {
    let found = find(client, &options.bucket, options.switch.is_some()).await?;
    let (json, bucket) = match options.switch {
        Some(Switch::On) => put(client, &found.1, "versioning", json!({"Status": "Enabled"})).await?,
        Some(Switch::Off) if found.1.settings.contains_key("versioning") => {
            confirm_suspension(&found.1, &options.bucket, options.yes)?;
            put(client, &found.1, "versioning", json!({"Status": "Suspended"})).await?
        }
        _ => found,
    };
    let state = bucket_text::versioning(&bucket).to_owned();
    Ok(Report::new(json, fields(&[("Bucket", bucket_label(&bucket)), ("Versioning", state)])))
}

pub(super) async fn website(client: &Client, options: &WebsiteOptions) -> anyhow::Result<Report> {
    let WebsiteOptions { bucket, switch, allow, deny, index_document, error_document } = options;
    let found = find(client, bucket, *allow || *deny || switch.is_some()).await?;
    let enabled = *allow || *switch == Some(Switch::On);
    if !enabled && !deny && switch.is_none() {
        return Ok(Report::new(found.0, bucket_text::website_report(&found.1)));
    }
    anyhow::ensure!(
        enabled || index_document.is_none() && error_document.is_none(),
        "documents cannot be set while turning the website off: leave them out, or write `on`"
    );
    let old = found.1.website_config.clone();
    let index_document = index_document.clone().or_else(|| Some(old.clone()?.index_document));
    let error_document = error_document.clone().or_else(|| old.clone()?.error_document);
    let access = WebsiteAccess {
        enabled,
        index_document: index_document.filter(|name| !name.is_empty()),
        error_document: error_document.filter(|key| !key.is_empty()),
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

/// Warns if the bucket is still private after a command that was meant to make it public.
pub(super) fn warn_unless_public(bucket: &BucketInfo) {
    if bucket.access.as_ref().is_some_and(|access| !access.properties.public) {
        warn("the bucket is still private: its public access block or a Deny in its policy overrides this");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transition_does_not_shorten_the_retention() {
        let rule = json!({"Rule": [{
            "NoncurrentVersionTransition": [{"NoncurrentDays": 0, "StorageClass": "STANDARD_IA"}],
            "NoncurrentVersionExpiration": {"NoncurrentDays": 30},
        }]});
        let xml = "<Rule><NoncurrentVersionTransition><NewerNoncurrentVersions>1</NewerNoncurrentVersions>\
            <NoncurrentDays>0</NoncurrentDays></NoncurrentVersionTransition>\
            <NoncurrentVersionExpiration><NoncurrentDays>30</NoncurrentDays></NoncurrentVersionExpiration></Rule>";
        assert_eq!([retention_days(&rule), retention_days(&json!(xml))], [Some(30); 2]);
    }
}
