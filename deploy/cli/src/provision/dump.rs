//! Writes a cluster's keys and buckets as a provision file, without secrets.

use super::cluster::{Listing, bucket_infos, rights_of};
use super::item::{RIGHTS, UNMANAGED, VERSIONING, comparable};
use super::presets::{Anonymous, anonymous_policy, protection_settings};
use crate::client::Client;
use hayloft_common::config::size::{format_size, human_size, parse_size};
use hayloft_proto::admin::{BucketInfo, BucketKey, KeyInfo, KeyTrustInfo};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// Indentation must not take a policy over its size limit.
const MAX_INDENTED: usize = 16 << 10;

/// A string on one line, with every character escaped that a terminal would not show.
fn quoted(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".to_owned(),
        _ if c.is_control() || hayloft_common::terminal::printable(&c.to_string()) != c.to_string() => {
            format!("\\U{:08X}", u32::from(c))
        }
        _ => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

fn inline(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let set = fields.iter().filter(|(_, value)| !value.is_null());
            format!(
                "{{ {} }}",
                set.map(|(name, value)| format!("{name} = {}", inline(value))).collect::<Vec<_>>().join(", ")
            )
        }
        other => other.to_string(),
    }
}

fn exact_size(bytes: u64) -> String {
    Some(human_size(bytes))
        .filter(|text| parse_size(text).is_ok_and(|read| read == bytes))
        .unwrap_or_else(|| format_size(bytes))
}

#[derive(Default)]
struct Writer(String);

impl Writer {
    fn section(&mut self, header: &str) {
        _ = writeln!(self.0, "\n{header}");
    }

    /// Leaves out a value that is the default.
    fn field(&mut self, name: &str, value: impl serde::Serialize) {
        let value = json!(value);
        if !(value.is_null() || value == false || value == json!([])) {
            _ = writeln!(self.0, "{name} = {}", inline(&value));
        }
    }

    fn fields(&mut self, table: &Value) {
        for (name, value) in table.as_object().into_iter().flatten() {
            self.field(name, value);
        }
    }

    fn key(&mut self, key: &KeyInfo, trusts: &[KeyTrustInfo]) {
        self.section("[[key]]");
        self.field("id", &key.access_key_id);
        self.field("name", Some(&key.name).filter(|name| **name != key.access_key_id));
        self.field("generate_secret", true);
        self.field("create_buckets", key.permissions.create_bucket);
        self.field("expires", &key.expiration);
        for trust in trusts.iter().filter(|trust| trust.access_key_id == key.access_key_id) {
            self.section("[[key.trust]]");
            self.fields(&json!(trust.rule));
            self.field("allow_wide", trust.is_wide);
        }
    }

    fn policy(&mut self, bucket: &BucketInfo, stored: &Value) {
        let document = comparable("policy", stored);
        let levels =
            [("download", Anonymous::Download), ("upload", Anonymous::Upload), ("public", Anonymous::Public)];
        let is_preset = |level| {
            bucket.global_aliases.first().and_then(|name| anonymous_policy(name, level)).as_ref()
                == Some(&document)
        };
        if let Some((name, _)) = levels.into_iter().find(|(_, level)| is_preset(*level)) {
            return self.field("anonymous", name);
        }
        let mut text = format!("{document:#}");
        if text.len() > MAX_INDENTED {
            text = document.to_string();
        }
        // A policy keeps the name that its bucket had when it was set.
        if let (Some(former), Some(name)) = (stored["Bucket"].as_str(), bucket.global_aliases.first())
            && !bucket.global_aliases.iter().any(|name| name == former)
        {
            text = text.replace(&format!("\"arn:aws:s3:::{former}"), &format!("\"arn:aws:s3:::{name}"));
        }
        let is_literal = !text.contains("'''")
            && text.lines().all(|line| hayloft_common::terminal::printable(line) == line);
        if is_literal {
            _ = writeln!(self.0, "policy = '''\n{text}\n'''");
        } else {
            self.field("policy", text);
        }
    }

    fn bucket(&mut self, bucket: &BucketInfo) -> anyhow::Result<()> {
        let mut settings = bucket.settings.clone();
        self.section("[[bucket]]");
        self.field("name", bucket.global_aliases.first());
        self.field("aliases", bucket.global_aliases.get(1..));
        for name in UNMANAGED.into_iter().filter(|name| settings.remove(*name).is_some()) {
            _ = writeln!(self.0, "# Its setting `{name}` is not part of this file.");
        }
        // The number of a key's rights, if one of the three lists gives exactly those.
        let level = |key: &BucketKey| {
            let rights: Vec<_> = rights_of(key.permissions).collect();
            (RIGHTS.starts_with(&rights) && key.bucket_local_aliases.is_empty()).then_some(rights.len())
        };
        for (index, right) in RIGHTS.into_iter().enumerate() {
            let keys = bucket.keys.iter().filter(|key| level(key) == Some(index + 1));
            self.field(right, keys.map(|key| &key.access_key_id).collect::<Vec<_>>());
        }
        self.field("max_size", bucket.quotas.max_size.map(exact_size));
        self.field("max_objects", bucket.quotas.max_objects);
        let days = settings
            .get("lifecycle")
            .and_then(|rules| rules["Rule"][0]["NoncurrentVersionExpiration"]["NoncurrentDays"].as_u64());
        if let Some((name, days)) =
            bucket.global_aliases.first().zip(days.and_then(|days| u32::try_from(days).ok()))
        {
            let preset = protection_settings(name, days)?;
            if preset.iter().all(|(name, value)| {
                settings.get(*name).is_some_and(|stored| comparable(name, stored) == comparable(name, value))
            }) {
                settings.retain(|name, _| preset.iter().all(|(part, _)| part != name));
                self.field("protect", format!("{days}d"));
            }
        }
        if settings.get(VERSIONING) == Some(&json!({"Status": "Enabled"})) {
            settings.remove(VERSIONING);
            self.field(VERSIONING, true);
        }
        if let Some(stored) = settings.remove("policy") {
            self.policy(bucket, &stored);
        }
        for key in bucket.keys.iter().filter(|key| level(key).is_none()) {
            self.section("[[bucket.grant]]");
            self.field("key", &key.access_key_id);
            self.fields(&json!(key.permissions));
            self.field("local_aliases", &key.bucket_local_aliases);
        }
        for (name, field) in [("lifecycle", "Rule"), ("cors", "CORSRule")] {
            for rule in settings.remove(name).unwrap_or_default()[field].as_array().into_iter().flatten() {
                self.section(&format!("[[bucket.{name}]]"));
                self.fields(rule);
            }
        }
        if !settings.is_empty() {
            self.section("[bucket.settings]");
            self.fields(&json!(settings));
        }
        Ok(())
    }
}

pub(crate) async fn dump(client: &Client) -> anyhow::Result<String> {
    let Listing { keys, trusts, buckets } = Listing::read(client).await?;
    let mut writer = Writer(
        "# For `hayloft apply`. Existing keys keep their secrets, and missing ones get new secrets.\n"
            .to_owned(),
    );
    for key in &keys {
        writer.key(key, &trusts);
    }
    let mut buckets = bucket_infos(client, buckets.iter().map(|bucket| bucket.id).collect()).await?;
    buckets.sort_by(|a, b| a.global_aliases.cmp(&b.global_aliases));
    for bucket in &buckets {
        if bucket.global_aliases.is_empty()
            && bucket.keys.iter().all(|key| key.bucket_local_aliases.is_empty())
        {
            writer.section(&format!(
                "# The bucket {} has no name, so no client reaches it. It is not part of this file.",
                bucket.id
            ));
        } else {
            writer.bucket(bucket)?;
        }
    }
    Ok(writer.0)
}
