//! Human-readable output for buckets.

use super::find::bucket_label;
use super::report::{Report, UNKNOWN_ACCESS, fields, rights};
use super::table::{Table, printable};
use anyhow::Context as _;
use hayloft_common::config::size::human_size;
use hayloft_common::schema::StorageClass;
use hayloft_common::schema::setting::{Notification, Replicated, Replication, Setting};
use hayloft_proto::admin::{
    BucketInfo, BucketListItem, BucketProperties, BucketSize, ClassConversion, FeatureState,
};
use serde_json::Value;

pub(super) fn report((json, bucket): (Value, BucketInfo)) -> Report {
    Report::new(json, show(&bucket))
}

pub(super) fn show_list(buckets: &[BucketListItem]) -> String {
    if buckets.is_empty() {
        return "There are no buckets: create one with `hayloft bucket create NAME`.\n".into();
    }
    let mut table = Table::new(&[
        "Names",
        "Properties",
        ">Objects",
        ">Size",
        ">Size limit",
        "Created",
        "ID",
        "Local names",
    ]);
    for bucket in buckets {
        let local =
            bucket.local_aliases.iter().map(|local| format!("{}:{}", local.access_key_id, local.alias));
        let size = bucket.size;
        table.row([
            bucket.global_aliases.join(", "),
            bucket.access.as_ref().map_or("unknown".into(), |access| access.labels.join(", ")),
            size.map_or_default(|size| size.objects.to_string()),
            size.as_ref().map_or_default(sizes),
            size.and_then(|size| size.quotas.max_size).map_or_default(human_size),
            bucket.created.get(..10).unwrap_or(&bucket.created).to_owned(),
            bucket.id.to_string()[..16].to_owned(),
            local.collect::<Vec<_>>().join(", "),
        ]);
    }
    let is_unknown = buckets.iter().any(|bucket| bucket.access.is_none());
    table.to_string() + if is_unknown { UNKNOWN_ACCESS } else { "" }
}

fn sizes(size: &BucketSize) -> String {
    let part = |bytes: Option<u64>, before: &str, after: &str| {
        bytes.filter(|bytes| *bytes > 0).map(|bytes| [before, &human_size(bytes), after].concat())
    };
    let parts = [
        part(size.locked_bytes, " (", " locked)"),
        part(size.upload_bytes, " + ", " unfinished uploads"),
        part(size.item_bytes, " + ", " K2V"),
    ];
    [human_size(size.bytes)].into_iter().chain(parts.into_iter().flatten()).collect()
}

fn show(bucket: &BucketInfo) -> String {
    let quota = |value: Option<u64>, show: fn(u64) -> String| value.map_or("none".into(), show);
    let items = match (bucket.items, bucket.item_bytes) {
        (Some(items), Some(bytes)) => format!("{items} ({})", human_size(bytes)),
        _ => "unknown (too few nodes are reachable)".into(),
    };
    let mut pairs = vec![
        ("Bucket id", bucket.id.to_string()),
        ("Names", bucket.global_aliases.join(", ")),
        ("Created", bucket.created.clone()),
        ("Objects", bucket.objects.to_string()),
        ("Size", format!("{} ({} bytes)", human_size(bucket.bytes), bucket.bytes)),
        (
            "Unfinished uploads",
            format!(
                "{} ({} multipart, {} parts, {})",
                bucket.unfinished_uploads,
                bucket.unfinished_multipart_uploads,
                bucket.unfinished_multipart_upload_parts,
                human_size(bucket.unfinished_multipart_upload_bytes)
            ),
        ),
        ("Website", website(bucket)),
        ("K2V items", items),
        ("Size limit", quota(bucket.quotas.max_size, human_size)),
        ("Object limit", quota(bucket.quotas.max_objects, |value| value.to_string())),
        ("Monotonic reads", if bucket.monotonic_reads { "on" } else { "off" }.into()),
        ("Offline reads", bucket.offline_reads.map_or("unknown", |on| if on { "on" } else { "off" }).into()),
        ("Index shards", bucket.index_shards.map_or("unknown".into(), |shards| shards.to_string())),
        ("Versioning", versioning(bucket).into()),
    ];
    pairs.extend(storage_class(bucket));
    pairs.extend(deliveries(bucket));
    if bucket.has_origin {
        pairs.push((
            "Migration",
            "under way; the counts above cover only what has arrived. See `hayloft bucket origin status`"
                .into(),
        ));
    }
    pairs.extend(bucket.access.iter().flat_map(|access| properties(&access.properties)));
    let mut note = "";
    if bucket.access.is_none() {
        pairs.extend(["Protected", "Public"].map(|name| (name, "unknown".to_owned())));
        note = UNKNOWN_ACCESS;
    }
    format!("{}\n{}{note}{}", fields(&pairs), access(bucket), settings(bucket))
}

/// The output fields for the default storage class, and for the progress of converting existing objects to it. Empty if erasure coding is not in use.
fn storage_class(bucket: &BucketInfo) -> Vec<(&'static str, String)> {
    let class = match (bucket.storage_class, bucket.has_coding) {
        (StorageClass::Standard, false) => return Vec::new(),
        (StorageClass::Standard, true) => "standard",
        (StorageClass::Coded, true) => "coded (survives one loss, not two)",
        (StorageClass::Coded, false) => "coded, but new objects are standard because erasure coding is off",
    };
    let conversion = bucket.class_conversion.map(|ClassConversion { converted, converted_bytes, failed, done }| {
        let state = match (done, bucket.has_coding) {
            (true, _) => "done",
            (false, true) => "in progress",
            (false, false) => "paused",
        };
        let failures = match failed {
            0 => String::new(),
            _ => format!("; {failed} failed: see the gateway's log, then run `hayloft bucket set-class` with --existing again"),
        };
        ("Conversion", format!("{state}; versions converted: {converted} ({}){failures}", human_size(converted_bytes)))
    });
    [("Storage class", class.to_owned())].into_iter().chain(conversion).collect()
}

pub(super) fn versioning(bucket: &BucketInfo) -> &'static str {
    match bucket.settings.get("versioning").and_then(|setting| setting["Status"].as_str()) {
        Some("Enabled") => "enabled",
        Some(_) => "suspended (existing versions are kept, new ones are not)",
        None => "off",
    }
}

pub(super) fn bucket_setting<S: Setting>(bucket: &BucketInfo) -> anyhow::Result<Option<S>> {
    let setting = bucket.settings.get(S::NAME).cloned().map(serde_json::from_value).transpose();
    setting.with_context(|| format!("cannot parse the bucket's {} setting", S::NAME))
}

fn filter_text(prefix: &str, suffix: &str) -> String {
    if prefix.is_empty() && suffix.is_empty() { String::new() } else { format!(" for {prefix}*{suffix}") }
}

fn notifications(bucket: &BucketInfo) -> anyhow::Result<Vec<String>> {
    let rules = bucket_setting::<Notification>(bucket)?.unwrap_or_default().rules()?;
    Ok(rules
        .iter()
        .map(|rule| format!("to {}{}", rule.target, filter_text(&rule.filter.prefix, &rule.filter.suffix)))
        .collect())
}

fn replication(bucket: &BucketInfo) -> anyhow::Result<Vec<String>> {
    let Some(setting) = bucket_setting::<Replication>(bucket)? else { return Ok(Vec::new()) };
    let to = format!("to {}/{}", setting.target(), setting.destination());
    let rule = |(prefix, effect)| {
        let deletions = if effect == Replicated::WritesAndDeletions { "with" } else { "without" };
        format!("{to}{}, {deletions} deletions", filter_text(prefix, ""))
    };
    Ok(setting.effects().into_iter().map(rule).collect())
}

/// The output fields for a bucket's notifications and its replication.
pub(super) fn deliveries(bucket: &BucketInfo) -> [(&'static str, String); 2] {
    let line = |rules: anyhow::Result<Vec<String>>| match rules {
        Ok(rules) if rules.is_empty() => "off".to_owned(),
        Ok(rules) => rules.join("; "),
        Err(error) => format!("unknown ({error})"),
    };
    [("Notifications", line(notifications(bucket))), ("Replication", line(replication(bucket)))]
}

fn website(bucket: &BucketInfo) -> String {
    let Some(site) = &bucket.website_config else { return "no".into() };
    if site.index_document.is_empty() {
        return "yes (redirects all requests)".into();
    }
    let error = site.error_document.as_deref().unwrap_or("none");
    format!("yes (index document {}, error document {error})", site.index_document)
}

pub(super) fn website_report(bucket: &BucketInfo) -> String {
    let anonymous =
        bucket.access.as_ref().map_or("unknown (the gateway is too old)", |access| &access.anonymous.summary);
    fields(&[
        ("Bucket", bucket_label(bucket)),
        ("Website", website(bucket)),
        ("Anonymous access", anonymous.to_owned()),
    ])
}

fn properties(bucket: &BucketProperties) -> Vec<(&'static str, String)> {
    if let Some(error) = &bucket.error {
        return vec![("Settings", format!("unreadable, so all requests fail: {error}"))];
    }
    let public = match (bucket.public, bucket.public_object_acls) {
        (true, _) => "YES (see anonymous access below)",
        (false, true) => "no (single objects can be, by their own ACL)",
        (false, false) => "no",
    };
    let protected = match (bucket.protection, bucket.noncurrent_days) {
        (FeatureState::Off, _) => "no".into(),
        (FeatureState::Suspended, _) => "NO: versioning is suspended".into(),
        (FeatureState::Enabled, None) => "yes (keys cannot delete versions)".into(),
        (FeatureState::Enabled, Some(days)) => {
            format!("yes (keys cannot delete versions; old ones expire after {days} days)")
        }
    };
    let lock = if bucket.object_lock { "enabled" } else { "off" };
    vec![("Object lock", lock.into()), ("Protected", protected), ("Public", public.into())]
}

/// A table of each key's granted rights and each caller's effective access. A gateway of release 0.2 reports only the rights.
fn access(bucket: &BucketInfo) -> String {
    let mut table = Table::new(&["Rights", "Key", "Name", "Local name", "Effective access"]);
    let effective = bucket.access.as_ref().map_or(&[][..], |access| &access.keys);
    let without_rights =
        |id: &str, name: &str, summary: &str| ["---", id, name, "", summary].map(str::to_owned);
    if let Some(access) = &bucket.access {
        for (principal, access) in
            [("(anonymous)", &access.anonymous), ("(any other key)", &access.other_keys)]
        {
            if !access.grants.is_empty() {
                table.row(without_rights(principal, "", &access.summary));
            }
        }
    }
    for key in &bucket.keys {
        let found = effective.iter().find(|other| other.access_key_id == key.access_key_id);
        table.row([
            rights(key.permissions),
            key.access_key_id.clone(),
            key.name.clone(),
            key.bucket_local_aliases.join(", "),
            found.map_or("unknown".into(), |key| key.access.summary.clone()),
        ]);
    }
    for key in effective {
        if bucket.keys.iter().all(|other| other.access_key_id != key.access_key_id) {
            table.row(without_rights(&key.access_key_id, &key.name, &key.access.summary));
        }
    }
    let state = if bucket.access.is_some() { "Access: no keys." } else { "Key rights: none." };
    table.or_if_empty(&format!("{state} Grant access with `hayloft bucket allow`.\n"))
}

/// Each setting as indented JSON that `bucket set` accepts.
fn settings(bucket: &BucketInfo) -> String {
    let show = |(name, value): (&String, &Value)| {
        let policy = value["Policy"].as_str().map(|text| text.trim_start_matches('\u{feff}'));
        let policy: Option<Value> = policy.and_then(|text| serde_json::from_str(text).ok());
        let json = format!("{:#}", policy.as_ref().unwrap_or(value));
        let lines = json.lines().map(|line| format!("  {}\n", printable(line)));
        format!("\n{}:\n{}", printable(name), lines.collect::<Vec<_>>().concat())
    };
    bucket.settings.iter().filter(|(name, _)| *name != "versioning").map(show).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_bucket_is_shown_with_size_and_keys() {
        let bucket = json!({
            "id": "cd".repeat(16), "created": "2030-01-01T00:00:00Z", "globalAliases": ["photos"], "keys": [
                {"accessKeyId": "GK1", "name": "app", "bucketLocalAliases": ["pics"],
                 "permissions": {"read": true, "write": true, "owner": false}}],
            "websiteAccess": false, "quotas": {"maxSize": 1000, "maxObjects": null}, "objects": 2, "bytes": 1500,
            "monotonicReads": true, "offlineReads": true, "items": 7, "itemBytes": 2000,
            "unfinishedUploads": 0, "unfinishedMultipartUploads": 0, "unfinishedMultipartUploadParts": 0,
            "unfinishedMultipartUploadBytes": 0,
        });
        let text = show(&serde_json::from_value(bucket).unwrap());
        assert!(text.contains("Size:               1.5 kB (1500 bytes)\n"), "{text}");
        assert!(text.contains("K2V items:          7 (2.0 kB)\n"), "{text}");
        assert!(text.contains("Size limit:         1.0 kB\n"), "{text}");
        assert!(text.contains("Object limit:       none\n"), "{text}");
        assert!(text.contains("Monotonic reads:    on\n"), "{text}");
        assert!(text.contains("Offline reads:      on\n"), "{text}");
        assert!(text.contains("RW-     GK1  app   pics        unknown\n"), "{text}");
        assert!(text.contains("Public:             unknown\n") && text.contains("too old"), "{text}");
    }

    #[test]
    fn a_list_from_an_old_gateway_does_not_look_private() {
        let list =
            json!([{"id": "cd".repeat(16), "created": "", "globalAliases": ["photos"], "localAliases": []}]);
        let text = show_list(&serde_json::from_value::<Vec<_>>(list).unwrap());
        assert!(text.contains("photos  unknown") && text.contains("too old"), "{text}");
    }

    #[test]
    fn an_empty_list_says_what_to_do() {
        assert!(show_list(&[]).contains("hayloft bucket create"));
    }
}
