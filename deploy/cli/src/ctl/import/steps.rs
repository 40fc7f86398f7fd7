//! Prints and executes the plan of `hayloft import`. An import removes no key, right or bucket, so it is safe to repeat.

use super::plan::{ANY_PRINCIPAL, Bucket, Key, Plan};
use super::preflight::{self, BucketState, NO_READER};
use crate::client::{Client, ClientError};
use crate::ctl::report::{Report, rights};
use crate::ctl::table::printable;
use clap::Args;
use hayloft_common::id::BucketId;
use hayloft_proto::admin::{
    Alias, BucketAlias, BucketInfo, Endpoint, ImportKey, KeyPermissions, KeySettings, OtherStore, Quotas,
    SetBucketOrigin, UpdateBucket,
};
use serde_json::json;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Options that all import sources share.
#[derive(Args, Debug, Clone)]
pub struct ImportOptions {
    /// Also copy the objects from the old store at this S3 endpoint
    #[arg(long, value_name = "URL")]
    pub(super) fill_from: Option<String>,
    /// Region of the old store
    #[arg(long, default_value = "us-east-1")]
    pub(super) region: String,
    /// Also import into buckets that already have other objects or keys here. Both sides' keys then share them
    #[arg(long)]
    pub(super) into_existing: bool,
    /// Perform the import; without this it is a dry run
    #[arg(long)]
    pub(super) yes: bool,
}

/// The buckets whose objects will be migrated, by name. In a dry run, the value is the id of a key that listed the source bucket.
type Migrations = BTreeMap<String, Option<String>>;

fn describe(plan: &Plan, migrations: &Migrations) -> String {
    let mut text = String::new();
    for Key { id, name, create_bucket, expiration, .. } in &plan.keys {
        let can_create = if *create_bucket { ", may make buckets" } else { "" };
        let expires = expiration.as_ref().map_or_default(|at| format!(", expires {}", printable(at)));
        let _ = writeln!(text, "key     {} ({}){can_create}{expires}", printable(id), printable(name));
    }
    for bucket in &plan.buckets {
        let names: Vec<&str> =
            std::iter::once(&bucket.name).chain(&bucket.aliases).map(String::as_str).collect();
        let mut parts = vec![names.join(", ")];
        parts.extend(bucket.rights.iter().map(|(key, granted)| format!("{key} {}", rights(*granted))));
        parts.extend(bucket.statements.keys().map(|key| match key.as_str() {
            ANY_PRINCIPAL => "anonymous access by policy".to_owned(),
            key => format!("{key} by policy"),
        }));
        parts.extend(bucket.local_aliases.iter().map(|(key, name)| format!("{key} calls it {name}")));
        parts.extend(bucket.website.as_ref().filter(|site| site.enabled).map(|_| "website".to_owned()));
        parts.extend((bucket.quotas != Quotas::default()).then(|| "quota".to_owned()));
        parts.extend(migrations.get(&bucket.name).map(|key| match key {
            Some(key) => format!("filled from the old store with the key {key}"),
            None => "filled from the old store".to_owned(),
        }));
        parts.extend(bucket.settings.keys().cloned());
        let _ = writeln!(text, "bucket  {}", printable(&parts.join("; ")));
    }
    if !plan.skipped.is_empty() {
        text += "\nCan't be taken over:\n";
        for reason in &plan.skipped {
            let _ = writeln!(text, "- {}", printable(reason));
        }
    }
    text
}

/// Whether a request created its resource. A conflict means that the resource already existed.
fn was_created<T>(result: Result<T, ClientError>) -> Result<bool, ClientError> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error.is_conflict() => Ok(false),
        Err(error) => Err(error),
    }
}

fn not_migrated(bucket: &str, reason: &str) -> String {
    format!("bucket {bucket} is not filled: {reason}; see `hayloft bucket origin set`")
}

/// Leaves out the buckets whose names are taken, and decides which of the others have their objects migrated.
async fn check_buckets(
    client: &Client,
    plan: &mut Plan,
    options: &ImportOptions,
    problems: &mut Vec<String>,
) -> anyhow::Result<Migrations> {
    let mut migrations = Migrations::new();
    for mut bucket in std::mem::take(&mut plan.buckets) {
        let (name, state) =
            (bucket.name.clone(), preflight::bucket_state(client, &bucket, &plan.keys).await?);
        if state == BucketState::Unrelated && !options.into_existing {
            let reason = format!(
                "bucket {name}: a bucket with this name has other objects or keys here; rename it, or pass --into-existing"
            );
            problems.push(reason.clone());
            plan.skipped.push(reason);
            continue;
        }
        // Prefer keys without an expiry, because a migration stops when its key expires.
        bucket.readers.sort_by_key(|reader| (reader.key.expiration.is_some(), Reverse(reader.rank)));
        match &options.fill_from {
            None => {}
            Some(_) if state == BucketState::Migrating => {}
            Some(_) if state == BucketState::InUse && !options.into_existing => {
                plan.skipped
                    .push(not_migrated(&name, "it is in use here, and a fill could restore deleted objects"));
            }
            Some(_) if options.yes => drop(migrations.insert(name, None)),
            Some(endpoint) => match preflight::probe(&bucket, endpoint, &options.region).await {
                Ok(reader) => drop(migrations.insert(name, Some(reader.key.id.clone()))),
                Err(reason) => plan.skipped.push(not_migrated(&name, &reason)),
            },
        }
        plan.buckets.push(bucket);
    }
    Ok(migrations)
}

pub(super) async fn execute_plan(
    client: &Client,
    mut plan: Plan,
    options: &ImportOptions,
) -> anyhow::Result<Report> {
    let mut problems = Vec::new();
    preflight::check_keys(client, &mut plan).await?;
    let mut migrations = check_buckets(client, &mut plan, options, &mut problems).await?;
    let mut json = json!({"keys": plan.keys.len(), "buckets": plan.buckets.len(), "left": plan.skipped});
    if !options.yes {
        let text =
            describe(&plan, &migrations) + "\nNothing is done yet: repeat the command with --yes to do it.\n";
        return Ok(Report::new(json, text));
    }
    let (mut keys, mut buckets) = (0, 0);
    for key in &plan.keys {
        keys += usize::from(import_key(client, key).await?);
    }
    for bucket in &plan.buckets {
        buckets += usize::from(was_created(client.create_bucket(&bucket.name).await)?);
        let id = configure(client, bucket, &mut problems).await?;
        if let Some(endpoint) = options.fill_from.as_ref().filter(|_| migrations.contains_key(&bucket.name))
            && let Err(reason) = start_migration(client, id, bucket, endpoint, &options.region).await
        {
            migrations.remove(&bucket.name);
            problems.push(not_migrated(&bucket.name, &reason));
        }
    }
    let mut text = describe(&plan, &migrations);
    let _ = writeln!(text, "\nTaken over: {keys} keys and {buckets} buckets that were not here yet.");
    let refusal = (!problems.is_empty()).then(|| {
        let problems: Vec<String> = problems.iter().map(|problem| printable(problem).to_string()).collect();
        format!("not everything could be imported:\n- {}", problems.join("\n- "))
    });
    json["problems"] = problems.into();
    Ok(Report { refusal, ..Report::new(json, text) })
}

/// Imports a key, and returns whether it is new. The key's expiry is set here, before it is granted access to any bucket.
async fn import_key(client: &Client, key: &Key) -> Result<bool, ClientError> {
    let body = ImportKey {
        access_key_id: key.id.clone(),
        secret_access_key: key.secret.clone(),
        name: Some(key.name.clone()),
    };
    let is_new = was_created(client.post(Endpoint::ImportKey, &[], &body).await)?;
    if key.create_bucket || key.expiration.is_some() {
        let allow = key.create_bucket.then_some(KeyPermissions { create_bucket: true });
        let body = KeySettings { allow, expiration: key.expiration.clone(), ..KeySettings::default() };
        client.post(Endpoint::UpdateKey, &[("id", &key.id)], &body).await?;
    }
    Ok(is_new)
}

async fn configure(client: &Client, bucket: &Bucket, problems: &mut Vec<String>) -> anyhow::Result<BucketId> {
    let name = &bucket.name;
    let info = client.bucket_named(name).await?;
    add_aliases(client, bucket, &info, problems).await?;
    let update = UpdateBucket {
        quotas: (bucket.quotas != Quotas::default()).then_some(bucket.quotas),
        website_access: bucket.website.clone(),
        ..UpdateBucket::default()
    };
    if update != UpdateBucket::default() {
        client.update_bucket(info.id, &update).await?;
    }
    // Apply versioning first, because object lock requires it.
    let (first, others): (Vec<_>, Vec<_>) =
        bucket.settings.iter().partition(|(name, _)| *name == "versioning");
    for (setting, value) in first.into_iter().chain(others) {
        if let Err(error) = client.put_setting(info.id, setting, value.clone()).await {
            problems.push(format!("bucket {name}: {setting}: {error}"));
        }
    }
    // Set the policy before granting rights, because the policy may restrict them.
    if !bucket.statements.is_empty() {
        let policy = bucket.policy(preflight::policy_statements(&client.bucket_named(name).await?)?);
        if let Err(error) =
            client.put_setting(info.id, "policy", json!({"Bucket": name, "Policy": policy})).await
        {
            problems
                .push(format!("bucket {name}: no access was granted, because its policy failed: {error}"));
            return Ok(info.id);
        }
    }
    for (key, permissions) in &bucket.rights {
        client.allow(info.id, key, *permissions).await?;
    }
    Ok(info.id)
}

async fn add_aliases(
    client: &Client,
    bucket: &Bucket,
    info: &BucketInfo,
    problems: &mut Vec<String>,
) -> Result<(), ClientError> {
    let mut missing = Vec::new();
    for name in bucket.aliases.iter().filter(|name| !info.global_aliases.contains(name)) {
        missing.push((name, Alias::Global { global_alias: name.clone() }));
    }
    for (id, name) in &bucket.local_aliases {
        if !info.keys.iter().any(|key| key.access_key_id == *id && key.bucket_local_aliases.contains(name)) {
            missing.push((name, Alias::Local { access_key_id: id.clone(), local_alias: name.clone() }));
        }
    }
    for (name, alias) in missing {
        if !was_created(
            client.post(Endpoint::AddBucketAlias, &[], &BucketAlias { bucket_id: info.id, alias }).await,
        )? {
            problems.push(format!("bucket {}: its alias {name} names another bucket here", bucket.name));
        }
    }
    Ok(())
}

/// Starts migrating a bucket's objects by setting the source store as its origin. Uses the first key in `bucket.readers` that the store accepts.
async fn start_migration(
    client: &Client,
    id: BucketId,
    bucket: &Bucket,
    endpoint: &str,
    region: &str,
) -> Result<(), String> {
    let mut reason = NO_READER.to_owned();
    for reader in &bucket.readers {
        let store = OtherStore {
            endpoint: endpoint.to_owned(),
            region: region.to_owned(),
            bucket: reader.bucket.clone(),
            access_key_id: reader.key.id.clone(),
            secret_access_key: reader.key.secret.clone(),
            ..OtherStore::default()
        };
        let body = SetBucketOrigin { bucket_id: id, origin: store, dry_run: false };
        match client.post(Endpoint::SetBucketOrigin, &[], &body).await {
            Ok(_) => return Ok(()),
            Err(error) => reason = format!("{error:#}"),
        }
    }
    Err(reason)
}
