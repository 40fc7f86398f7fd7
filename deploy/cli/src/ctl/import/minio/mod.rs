//! Import from MinIO and its forks, using their exported settings.
//!
//! MinIO attaches policies to users and groups; Hayloft attaches rights and policies to buckets. So each key's policies
//! are translated once for each exported bucket.

mod access;
mod actions;
mod glob;
mod policy;
mod settings;

use super::plan::{ANY_PRINCIPAL, Bucket, Key, Plan, Reader};
use access::Layers;
use anyhow::Context as _;
use hayloft_common::text;
use hayloft_proto::admin::Quotas;
use policy::{ParseError, Rule, Subject};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// MinIO's built-in policies, with the actions that each allows.
const CANNED_POLICIES: [(&str, &[&str]); 4] = [
    ("readonly", &["s3:GetBucketLocation", "s3:GetObject"]),
    ("readwrite", &["s3:*"]),
    ("writeonly", &["s3:PutObject"]),
    ("consoleAdmin", &["s3:*"]),
];

/// Exported files that hold standard S3 settings, each with the setting's name.
const SETTINGS: [(&str, &str); 4] = [
    ("versioning.xml", "versioning"),
    ("object-lock.xml", "object-lock"),
    ("lifecycle.xml", "lifecycle"),
    ("tagging.xml", "tagging"),
];
/// Settings that are not imported: the file, text that shows the setting is in use, and a description.
const UNSUPPORTED: [(&str, &str, &str); 3] = [
    ("notification.xml", "Configuration><", "notifications"),
    ("replication.xml", "<Rule>", "replication to other stores"),
    ("bucket-encryption.xml", "aws:kms", "encryption with keys"),
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct User {
    secret_key: String,
    status: String,
}

/// An access key that derives its permissions from a parent user.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServiceAccount {
    parent: String,
    secret_key: String,
    #[serde(default)]
    session_policy: Option<Value>,
    #[serde(default)]
    name: String,
    #[serde(default)]
    status: String,
    #[serde(default)]
    expiration: Option<String>,
}

#[derive(Deserialize)]
struct PolicyMapping {
    policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    members: Option<Vec<String>>,
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Quota {
    quota: u64,
    size: u64,
}

/// The size limit of an exported file. One file lists all users.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Reads an exported file. Returns `None` if it does not exist.
fn read_text(path: &Path) -> anyhow::Result<Option<String>> {
    match text::read_bytes(path, MAX_FILE_BYTES).and_then(text::to_text) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Parses a JSON file of the export. Returns the default value if the file is missing.
fn read<T: DeserializeOwned + Default>(path: &Path) -> anyhow::Result<T> {
    let Some(text) = read_text(path)? else { return Ok(T::default()) };
    let value: Option<T> = serde_json::from_str(&text)
        .with_context(|| format!("{} is not what MinIO exports", path.display()))?;
    Ok(value.unwrap_or_default())
}

/// Why a key is not imported.
#[derive(Debug, thiserror::Error)]
enum Skipped {
    #[error("its status is `{0}`, not enabled")]
    Disabled(String),
    #[error("it expired at {0}")]
    Expired(String),
    #[error("its expiration `{0}` is not a date")]
    Expiration(String),
    #[error("its parent {0} is not enabled")]
    ParentDisabled(String),
    #[error(
        "its parent {0} is not an exported user: it signs in by LDAP or OpenID, or it is the root user (then pass --root-user)"
    )]
    ParentUnknown(String),
    #[error("its policy {0} cannot be read and might deny access: {1}")]
    Policy(String, ParseError),
}

/// Whether a user, group or service account is active. An unknown status counts as disabled.
fn is_enabled(status: &str) -> bool {
    ["enabled", "on"].iter().any(|active| status.trim().eq_ignore_ascii_case(active))
}

/// The users' policies, from `iam-assets`.
struct Iam {
    users: BTreeMap<String, User>,
    groups: BTreeMap<String, Group>,
    user_mappings: BTreeMap<String, PolicyMapping>,
    group_mappings: BTreeMap<String, PolicyMapping>,
    policies: BTreeMap<String, Value>,
}

impl Iam {
    /// The rules of a user and of the user's enabled groups.
    fn rules(&self, user: &str, warnings: &mut BTreeSet<String>) -> Result<Vec<Rule>, Skipped> {
        let mut mapped: Vec<&PolicyMapping> = self.user_mappings.get(user).into_iter().collect();
        for (name, group) in &self.groups {
            if !group.members.iter().flatten().any(|member| member == user) {
                continue;
            }
            if is_enabled(&group.status) {
                mapped.extend(self.group_mappings.get(name));
            } else {
                warnings.insert(format!("the policies of group {name} are left out: it is not enabled"));
            }
        }
        let names = mapped.iter().flat_map(|mapped| mapped.policy.split(',')).map(str::trim);
        let mut rules = Vec::new();
        for name in names.filter(|name| !name.is_empty()) {
            let canned = CANNED_POLICIES.iter().find(|(canned, _)| *canned == name).map(|(_, actions)| {
                json!({"Statement": [{"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]}]})
            });
            let Some(document) = self.policies.get(name).or(canned.as_ref()) else {
                // MinIO, too, ignores a mapping to a deleted policy.
                warnings.insert(format!("policy {name} is not in the export"));
                continue;
            };
            let parsed = policy::rules(document, Subject::User(user), warnings);
            rules.extend(parsed.map_err(|error| Skipped::Policy(name.to_owned(), error))?);
        }
        Ok(rules)
    }

    /// A service account's rules: its parent user's policies, restricted by the account's inline policy.
    fn service_layers(
        &self,
        service: &ServiceAccount,
        root_user: Option<&str>,
        warnings: &mut BTreeSet<String>,
    ) -> Result<Layers, Skipped> {
        if !is_enabled(&service.status) {
            return Err(Skipped::Disabled(service.status.clone()));
        }
        let parent = service.parent.as_str();
        let mut layers = vec![match self.users.get(parent) {
            Some(user) if is_enabled(&user.status) => self.rules(parent, warnings)?,
            Some(_) => return Err(Skipped::ParentDisabled(parent.to_owned())),
            None if root_user == Some(parent) => vec![Rule::allow_all()],
            None => return Err(Skipped::ParentUnknown(parent.to_owned())),
        }];
        // MinIO writes a policy with only empty fields for an account that inherits its parent's permissions.
        let is_blank = |policy: &Value| {
            policy
                .as_object()
                .is_some_and(|fields| fields.values().all(|value| value.is_null() || value == ""))
        };
        if let Some(inline_policy) = service.session_policy.as_ref().filter(|policy| !is_blank(policy)) {
            let parsed = policy::rules(inline_policy, Subject::User(parent), warnings);
            layers.push(parsed.map_err(|error| Skipped::Policy("(inline)".to_owned(), error))?);
        }
        Ok(Layers(layers))
    }
}

/// A service account's expiry, if it has one.
fn expiration(service: &ServiceAccount, now_ms: u64) -> Result<Option<String>, Skipped> {
    let Some(text) = &service.expiration else { return Ok(None) };
    let at: jiff::Timestamp = text.parse().map_err(|_| Skipped::Expiration(text.clone()))?;
    match u64::try_from(at.as_millisecond()) {
        // MinIO writes the year 1 or the Unix epoch for "never".
        Ok(0) | Err(_) => Ok(None),
        Ok(at_ms) if at_ms <= now_ms => Err(Skipped::Expired(text.clone())),
        Ok(_) => Ok(Some(at.to_string())),
    }
}

pub(super) fn plan(dir: &Path, root_user: Option<&str>, now_ms: u64) -> anyhow::Result<Plan> {
    let assets = dir.join("iam-assets");
    anyhow::ensure!(
        assets.is_dir(),
        "{} has no folder `iam-assets`: unpack what `mc admin cluster iam export` gave there",
        dir.display()
    );
    let iam = Iam {
        users: read(&assets.join("users.json"))?,
        groups: read(&assets.join("groups.json"))?,
        user_mappings: read(&assets.join("user_mappings.json"))?,
        group_mappings: read(&assets.join("group_mappings.json"))?,
        policies: read(&assets.join("policies.json"))?,
    };
    let services: BTreeMap<String, ServiceAccount> = read(&assets.join("svcaccts.json"))?;
    let mut plan = Plan::default();
    plan.buckets = buckets(dir, &mut plan.skipped)?;
    for (id, user) in &iam.users {
        let mut warnings = BTreeSet::new();
        let rules = if is_enabled(&user.status) {
            iam.rules(id, &mut warnings)
        } else {
            Err(Skipped::Disabled(user.status.clone()))
        };
        let key = Key { id: id.clone(), secret: user.secret_key.clone(), name: id.clone(), ..Key::default() };
        match rules {
            Ok(rules) => add_key(&mut plan, key, &Layers(vec![rules]), warnings),
            Err(reason) => plan.skipped.push(format!("user {id}: {reason}")),
        }
    }
    for (id, service) in &services {
        let mut warnings = BTreeSet::new();
        let layers = iam.service_layers(service, root_user, &mut warnings);
        match (layers, expiration(service, now_ms)) {
            (Ok(layers), Ok(expiration)) => {
                let name = if service.name.is_empty() { &service.parent } else { &service.name }.clone();
                let secret = service.secret_key.clone();
                let key = Key { id: id.clone(), secret, name, expiration, create_bucket: false };
                add_key(&mut plan, key, &layers, warnings);
            }
            (Err(reason), _) | (_, Err(reason)) => plan.skipped.push(format!("key {id}: {reason}")),
        }
    }
    Ok(plan)
}

fn add_key(plan: &mut Plan, mut key: Key, layers: &Layers, mut warnings: BTreeSet<String>) {
    key.create_bucket = layers.has_full_access();
    if !key.create_bucket
        && layers.could_create_bucket(|name| plan.buckets.iter().any(|bucket| bucket.name == name))
    {
        warnings
            .insert("creating buckets is left out: here it would allow any name, and full access".to_owned());
    }
    for bucket in &mut plan.buckets {
        let mut bucket_warnings = BTreeSet::new();
        let access = layers.access(&bucket.name, &mut bucket_warnings);
        if access.rights.read {
            bucket.rights.insert(key.id.clone(), access.rights);
        }
        if let Err(error) = bucket.add_statements(&key.id, access.statements) {
            bucket_warnings.insert(format!("its statements are left out of the bucket policy: {error}"));
        }
        if ["s3:GetObject", "s3:ListBucket"].iter().all(|action| access.unrestricted.contains(action)) {
            let rank = access.unrestricted.len();
            bucket.readers.push(Reader { key: key.clone(), bucket: bucket.name.clone(), rank });
        }
        warnings.extend(bucket_warnings.iter().map(|warning| format!("bucket {}: {warning}", bucket.name)));
    }
    plan.skipped.extend(warnings.iter().map(|warning| format!("key {}: {warning}", key.id)));
    plan.keys.push(key);
}

/// Translates a bucket's own policy, which MinIO applies to anonymous requests.
fn add_public_access(bucket: &mut Bucket, document: &Value, skipped: &mut Vec<String>) {
    let mut warnings = BTreeSet::new();
    let added = match policy::rules(document, Subject::Anonymous, &mut warnings) {
        Ok(rules) => {
            let statements = Layers(vec![rules]).public_statements(&bucket.name, &mut warnings);
            bucket.add_statements(ANY_PRINCIPAL, statements).map_err(|error| error.to_string())
        }
        Err(error) => Err(error.to_string()),
    };
    warnings.extend(added.err().map(|error| format!("it is left out: {error}")));
    skipped.extend(warnings.iter().map(|warning| format!("bucket {}: policy: {warning}", bucket.name)));
}

/// Reads the bucket directories next to `iam-assets`, or under `buckets`.
fn buckets(dir: &Path, skipped: &mut Vec<String>) -> anyhow::Result<Vec<Bucket>> {
    let nested = dir.join("buckets");
    let dir = if nested.is_dir() { &nested } else { dir };
    let mut out = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.path().is_dir() || name == "iam-assets" {
            continue;
        }
        let (path, mut bucket) = (entry.path(), Bucket { name: name.clone(), ..Bucket::default() });
        let quota: Option<Quota> = read(&path.join("quota.json"))?;
        let size = quota.map_or(0, |quota| quota.quota.max(quota.size));
        bucket.quotas = Quotas { max_size: (size > 0).then_some(size), max_objects: None };
        if let Some(document) = read::<Option<Value>>(&path.join("policy.json"))? {
            add_public_access(&mut bucket, &document, skipped);
        }
        for (file, setting) in SETTINGS {
            if let Some(text) = read_text(&path.join(file))? {
                let mut notes = Vec::new();
                match settings::translate(setting, &text, &mut notes) {
                    Ok(value) => bucket.settings.extend(value.map(|value| (setting.into(), value))),
                    Err(error) => notes.push(format!("it is left out: {error}")),
                }
                skipped.extend(notes.iter().map(|note| format!("bucket {name}: {setting}: {note}")));
            }
        }
        for (file, element, what) in UNSUPPORTED {
            if read_text(&path.join(file))?.is_some_and(|text| text.contains(element)) {
                skipped.push(format!("bucket {name}: {what} ({file})"));
            }
        }
        out.push(bucket);
    }
    out.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(out)
}
