//! `hayloft key`: creates, imports, shows, changes and deletes access keys.

use super::encryption::explain_empty_list;
use super::find::{confirm, find_exact_key, find_key, key_label};
use super::report::{Report, UNKNOWN_ACCESS, fields, rights, warn};
use super::table::Table;
use super::{activity, trust};
use crate::client::Client;
use anyhow::Context as _;
use clap::Subcommand;
use hayloft_common::config::size::{TimeUnit, parse_duration_in};
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_proto::admin::{
    ActivityReport, Endpoint, ImportKey, KeyInfo, KeyListItem, KeyPermissions, KeySettings,
};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

/// Commands about keys. KEY is a name, an id, or at least 8 digits of an id; `info` takes any unique part.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// List all keys
    List,
    /// Show a key, its effective access to buckets, its trusts, its use and its recent refusals
    Info {
        /// Id or name of the key
        key: String,
        /// Show the secret too
        #[arg(long)]
        show_secret: bool,
    },
    /// Create a key and print its secret
    Create {
        /// Display name of the key
        name: String,
        /// Allow the key to create buckets
        #[arg(long)]
        allow_create_bucket: bool,
        /// Expire after this time, such as 12h or 30d; a bare number is days [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        /// Do not print the secret, for a key that is used only through trusts
        #[arg(long)]
        hide_secret: bool,
    },
    /// Let pods, CI jobs or users of single sign-on act as a key, without its secret
    #[command(subcommand)]
    Trust(trust::TrustCommand),
    /// Set or remove a key's expiry
    Expire {
        /// Id or name of the key
        key: String,
        /// Time from now, such as 12h or 30d; a bare number is days [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        r#in: Option<Duration>,
    },
    /// Change a key's name
    Rename {
        /// Id or name of the key
        key: String,
        /// Its new name
        name: String,
    },
    /// Delete a key: clients that use it are refused from then on
    Delete {
        /// Id or name of the key
        key: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Import an existing access key, such as one from another S3 store
    Import {
        /// The access key id
        id: String,
        /// The secret key. Other users can see it in the process list; omit it to read it from standard input
        secret: Option<String>,
        /// Display name of the key
        #[arg(short, long)]
        name: Option<String>,
        /// Accepted for scripts; changes nothing
        #[arg(long, hide = true)]
        yes: bool,
    },
    /// Grant a key a cluster-wide permission
    Allow {
        /// Id or name of the key
        key: String,
        /// Create buckets
        #[arg(long, required = true)]
        create_bucket: bool,
    },
    /// Revoke a cluster-wide permission from a key
    Deny {
        /// Id or name of the key
        key: String,
        /// Create buckets
        #[arg(long, required = true)]
        create_bucket: bool,
    },
}

pub(super) async fn run(client: &Client, command: &KeyCommand) -> anyhow::Result<Report> {
    match command {
        KeyCommand::List => {
            let (json, keys) = client.get_as::<Vec<KeyListItem>>(Endpoint::ListKeys, &[]).await?;
            let used = activity::read(client, &[]).await.ok().map(|(_, used)| used);
            Ok(explain_empty_list(client, Report::new(json, show_list(&keys, used.as_ref()))).await)
        }
        KeyCommand::Info { key, show_secret } => {
            let extra_query =
                [("showSecretKey", if *show_secret { "true" } else { "false" }), ("access", "true")];
            let (json, key) = find_key(client, key, &extra_query).await?;
            let id = &key.access_key_id;
            let report =
                Report::new(json, show_with_access(&key) + &super::review::key_notice(client, id).await);
            Ok(activity::append(client, trust::append(client, report, id).await, ("accessKeyId", id)).await)
        }
        KeyCommand::Trust(command) => trust::run(client, command).await,
        KeyCommand::Create { name, allow_create_bucket, expires_in, hide_secret } => {
            let allow = allow_create_bucket.then_some(KeyPermissions { create_bucket: true });
            let expiration = expires_in.map(expiry_after);
            let body = KeySettings { name: Some(name.clone()), allow, expiration, ..KeySettings::default() };
            let (mut json, mut key): (_, KeyInfo) = client.post_as(Endpoint::CreateKey, &[], &body).await?;
            if *hide_secret {
                key.secret_access_key = None;
                json = serde_json::to_value(&key)?;
            }
            warn_duplicate_name(client, &key).await;
            Ok(Report::new(json, show(&key)))
        }
        KeyCommand::Expire { key, r#in } => {
            let (expiration, never_expires) = (r#in.map(expiry_after), r#in.is_none());
            update(client, key, KeySettings { expiration, never_expires, ..KeySettings::default() }).await
        }
        KeyCommand::Rename { key, name } => {
            update(client, key, KeySettings { name: Some(name.clone()), ..KeySettings::default() }).await
        }
        KeyCommand::Delete { key, yes } => {
            let info = find_exact_key(client, key).await?;
            confirm(*yes, &format!("delete key {}", key_label(&info)))?;
            let query = [("id", info.access_key_id.as_str())];
            let json = client.post(Endpoint::DeleteKey, &query, &json!({})).await?;
            Ok(Report::new(json, format!("Key {} deleted.\n", key_label(&info))))
        }
        KeyCommand::Import { id, secret, name, yes: _ } => {
            let secret_access_key = secret.clone().map_or_else(read_secret, Ok)?;
            let body = ImportKey { access_key_id: id.clone(), secret_access_key, name: name.clone() };
            let (json, key) = client.post_as(Endpoint::ImportKey, &[], &body).await?;
            warn_duplicate_name(client, &key).await;
            Ok(Report::new(json, show(&key)))
        }
        KeyCommand::Allow { key, create_bucket } => {
            let allow = Some(KeyPermissions { create_bucket: *create_bucket });
            update(client, key, KeySettings { allow, ..KeySettings::default() }).await
        }
        KeyCommand::Deny { key, create_bucket } => {
            let deny = Some(KeyPermissions { create_bucket: *create_bucket });
            update(client, key, KeySettings { deny, ..KeySettings::default() }).await
        }
    }
}

/// Parses how long a key, token or bucket protection lasts. A bare number is days.
pub(super) fn parse_lifetime(text: &str) -> Result<Duration, String> {
    // Release 0.2 accepted any number of trailing `d` characters.
    let digits = text.trim_end_matches('d');
    let text = if digits.parse::<u32>().is_ok() { digits } else { text };
    let time = parse_duration_in(text, TimeUnit::Days).map_err(|error| error.to_string())?;
    let range = Duration::from_secs(1)..=Duration::from_hours(36_500 * 24);
    range.contains(&time).then_some(time).ok_or_else(|| "it must be between 1s and 36500d".to_owned())
}

pub(super) fn expiry_after(lifetime: Duration) -> String {
    write_iso(Env::real().wall_millis() + lifetime.as_millis() as u64)
}

pub(super) fn expiry(date: Option<&str>, is_expired: bool) -> String {
    format!("{}{}", date.unwrap_or("never"), if is_expired { " (EXPIRED)" } else { "" })
}

/// Warns if another key has the same name. Duplicates are allowed, but commands can then select these keys only by id.
async fn warn_duplicate_name(client: &Client, key: &KeyInfo) {
    // Ignore errors: the token may lack ListKeys, and the command must still show the new secret.
    let (_, keys) = client.get_as::<Vec<KeyListItem>>(Endpoint::ListKeys, &[]).await.unwrap_or_default();
    let others = keys.iter().filter(|other| other.name == key.name && other.id != key.access_key_id);
    let ids: Vec<&str> = others.map(|other| other.id.as_str()).collect();
    if !ids.is_empty() && !key.name.is_empty() {
        warn(&format!(
            "the name `{}` is also used by {}: refer to these keys by id, or rename one",
            key.name,
            ids.join(", ")
        ));
    }
}

/// The first line of standard input.
fn read_secret() -> anyhow::Result<String> {
    use std::io::{BufRead as _, Read as _};
    let (mut input, mut line) = (std::io::stdin().lock(), Vec::new());
    if input.is_terminal() {
        errln!("Secret of the key:");
    }
    input.by_ref().take(hayloft_common::text::MAX_BYTES + 1).read_until(b'\n', &mut line)?;
    // In little-endian UTF-16, the line feed has a second byte.
    line.extend((line.contains(&0) && line.len() % 2 == 1).then_some(0));
    let line = hayloft_common::text::read(&line[..]).context("cannot read the secret from standard input")?;
    let secret = line.trim();
    anyhow::ensure!(!secret.is_empty(), "no secret was given: pass it on standard input");
    Ok(secret.to_owned())
}

async fn update(client: &Client, key: &str, settings: KeySettings) -> anyhow::Result<Report> {
    let info = find_exact_key(client, key).await?;
    let query = [("id", info.access_key_id.as_str())];
    client.post(Endpoint::UpdateKey, &query, &settings).await?;
    let (json, key) = find_key(client, &info.access_key_id, &[("access", "true")]).await?;
    if settings.name.is_some() {
        warn_duplicate_name(client, &key).await;
    }
    Ok(Report::new(json, show_with_access(&key)))
}

fn show_list(keys: &[KeyListItem], used: Option<&ActivityReport>) -> String {
    let entries: BTreeMap<_, _> =
        used.iter().flat_map(|used| &used.entries).map(|entry| (&entry.id, entry)).collect();
    let mut table = Table::new(&["ID", "Name", "Created", "Expires", "Last used"]);
    for key in keys {
        let expires = expiry(key.expiration.as_deref(), key.expired);
        let last = used
            .map_or("unknown".to_owned(), |used| activity::last_used(used, entries.get(&key.id).copied()));
        table.row([key.id.clone(), key.name.clone(), key.created.clone().unwrap_or_default(), expires, last]);
    }
    table.or_if_empty("There are no keys: create one with `hayloft key create NAME`.\n")
}

fn show(key: &KeyInfo) -> String {
    let secret = key.secret_access_key.clone().unwrap_or_else(|| "(shown with --show-secret)".into());
    let mut pairs =
        vec![("Key id", key.access_key_id.clone()), ("Name", key.name.clone()), ("Secret", secret)];
    pairs.extend(key.created.clone().map(|created| ("Created", created)));
    pairs.push(("Expires", expiry(key.expiration.as_deref(), key.expired)));
    pairs.push(("May create buckets", if key.permissions.create_bucket { "yes" } else { "no" }.into()));
    format!("{}\n{}", fields(&pairs), bucket_table(key))
}

/// Formats a key that was requested with its effective access. Adds a note if the gateway is too old to report that access.
fn show_with_access(key: &KeyInfo) -> String {
    show(key) + if key.access.is_none() { UNKNOWN_ACCESS } else { "" }
}

fn bucket_table(key: &KeyInfo) -> String {
    let mut table =
        Table::new(&["Rights", "Bucket", "Names", "Local names", "Properties", "Effective access"]);
    let effective = key.access.as_deref().unwrap_or_default();
    let granted = key.buckets.iter().map(|bucket| (bucket.id, &bucket.global_aliases));
    let all: BTreeMap<_, _> =
        granted.chain(effective.iter().map(|bucket| (bucket.id, &bucket.global_aliases))).collect();
    let missing = || if key.access.is_none() { "unknown" } else { "" }.to_owned();
    for (id, names) in all {
        let granted = key.buckets.iter().find(|bucket| bucket.id == id);
        let effective = effective.iter().find(|bucket| bucket.id == id);
        table.row([
            rights(granted.map_or_default(|bucket| bucket.permissions)),
            id.to_string()[..16].to_owned(),
            names.join(", "),
            granted.map_or_default(|bucket| bucket.local_aliases.join(", ")),
            effective.map_or_else(missing, |bucket| bucket.properties.labels.join(", ")),
            effective.map_or_else(missing, |bucket| bucket.access.summary.clone()),
        ]);
    }
    let state = if key.access.is_some() { "Access: no buckets." } else { "Rights: none." };
    table.or_if_empty(&format!("{state} Grant access with `hayloft bucket allow`.\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_shown_with_its_buckets_and_without_its_secret() {
        let mut key = json!({"accessKeyId": "GK1", "name": "app", "permissions": {"createBucket": true}, "buckets": [
            {"id": "cd".repeat(16), "globalAliases": ["photos", "pics"], "localAliases": [],
             "permissions": {"read": true, "write": false, "owner": true}}]});
        let text = show(&serde_json::from_value(key.clone()).unwrap());
        assert!(text.contains("Secret:             (shown with --show-secret)\n"), "{text}");
        assert!(text.contains("May create buckets: yes\n"), "{text}");
        assert!(text.contains("R-O     cdcdcdcdcdcdcdcd  photos, pics"), "{text}");
        let old = show_with_access(&serde_json::from_value(key.clone()).unwrap());
        assert!(old.contains("unknown     unknown\n") && old.contains("too old"), "{old}");
        key["secretAccessKey"] = json!("s3cr3t");
        assert!(show(&serde_json::from_value(key).unwrap()).contains("s3cr3t"));
    }

    #[test]
    fn an_empty_list_says_what_to_do() {
        assert!(show_list(&[], None).contains("hayloft key create"));
    }
}
