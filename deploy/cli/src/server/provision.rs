//! Creates missing declared keys and buckets. It deletes nothing, revokes nothing and replaces no setting, so it can run at every start.

use super::declared::{Anonymous, Bucket, Declared, Key};
use crate::client::{Client, ClientError, none_if_not_found};
use anyhow::{Context as _, ensure};
use hayloft_common::config::Secret;
use hayloft_proto::admin::{
    BucketInfo, BucketPermissions, Endpoint, ImportKey, KeyInfo, KeyPermissions, KeySettings, UpdateBucket,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A declared key already exists with a different secret. Retrying cannot fix this.
#[derive(Debug, thiserror::Error)]
#[error(
    "the key {0:?} exists with another secret, and a secret cannot be changed. Declare the new secret with a new ID, and grant that key \
     any undeclared buckets with `hayloft bucket allow`. Then delete the old key with `hayloft key delete`"
)]
pub(super) struct SecretMismatch(String);

pub(super) async fn apply(client: &Client, declared: &Declared) -> anyhow::Result<()> {
    for key in &declared.keys {
        apply_key(client, key).await?;
    }
    for bucket in &declared.buckets {
        apply_bucket(client, bucket)
            .await
            .with_context(|| format!("cannot set up the declared bucket {:?}", bucket.name))?;
    }
    Ok(())
}

async fn find_key(client: &Client, id: &str) -> Result<Option<KeyInfo>, ClientError> {
    let key = client.get_as(Endpoint::GetKeyInfo, &[("id", id), ("showSecretKey", "true")]).await;
    none_if_not_found(key.map(|(_, key)| key))
}

async fn apply_key(client: &Client, key: &Key) -> anyhow::Result<()> {
    let (id, secret) = (&key.id, key.secret.as_ref().map(Secret::expose).unwrap_or_default());
    let mut found = find_key(client, id).await?;
    if found.is_none() {
        let import = ImportKey {
            access_key_id: id.clone(),
            secret_access_key: secret.to_owned(),
            name: Some(id.clone()),
        };
        match client.post(Endpoint::ImportKey, &[], &import).await {
            Ok(_) => eprintln!("Created the key {id}."),
            // Another gateway imported the key first, or the ID belongs to a deleted key.
            Err(error) if error.is_conflict() => {}
            Err(error) => return Err(error.into()),
        }
        found = find_key(client, id).await?;
    }
    let Some(info) = found else {
        eprintln!(
            "Warning: the declared key {id} was deleted, and its ID cannot be used again. Declare another, or none."
        );
        return Ok(());
    };
    ensure!(info.secret_access_key.as_deref() == Some(secret), SecretMismatch(id.clone()));
    if key.create_buckets && !info.permissions.create_bucket {
        let settings =
            KeySettings { allow: Some(KeyPermissions { create_bucket: true }), ..KeySettings::default() };
        client.post(Endpoint::UpdateKey, &[("id", id)], &settings).await?;
    }
    Ok(())
}

async fn find_or_create(client: &Client, name: &str) -> Result<BucketInfo, ClientError> {
    if let Some(bucket) = none_if_not_found(client.bucket_named(name).await)? {
        return Ok(bucket);
    }
    match client.create_bucket(name).await {
        Err(error) if error.is_conflict() => client.bucket_named(name).await,
        created => created.inspect(|_| eprintln!("Created the bucket {name}.")),
    }
}

async fn apply_bucket(client: &Client, bucket: &Bucket) -> anyhow::Result<()> {
    let info = find_or_create(client, &bucket.name).await?;
    for (ids, write, owner) in
        [(&bucket.read, false, false), (&bucket.write, true, false), (&bucket.owner, true, true)]
    {
        for id in ids {
            let Some(key) = find_key(client, id).await? else {
                eprintln!(
                    "Warning: the key {id:?} gets no access to {}, because it does not exist.",
                    bucket.name
                );
                continue;
            };
            let grant = key.buckets.iter().find(|known| known.id == info.id);
            let granted = grant.map(|known| known.permissions).unwrap_or_default();
            if !granted.read || write && !granted.write || owner && !granted.owner {
                client.allow(info.id, id, BucketPermissions { read: true, write, owner }).await?;
            }
        }
    }
    let name = &bucket.name;
    let declared_policy = policy(name, bucket.anonymous);
    let stored = info.settings.get("policy").and_then(|setting| setting["Policy"].as_str());
    let stored =
        stored.and_then(|text| serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}')).ok());
    if let Some(actions) = stored.as_ref().map(anonymous_actions)
        && actions != declared_policy.as_ref().map(anonymous_actions).unwrap_or_default()
    {
        let allowed =
            if actions.is_empty() { "nothing".to_owned() } else { Vec::from_iter(actions).join(", ") };
        eprintln!(
            "Warning: the bucket {name} keeps its policy, which differs from its declaration. Without a key, it allows {allowed}. \
             To apply the declaration, delete the policy (`hayloft bucket unset {name} policy`) and restart."
        );
    }
    let declared_settings = [
        ("versioning", bucket.versioning.then(|| json!({"Status": "Enabled"}))),
        ("policy", declared_policy),
    ];
    let missing = declared_settings.into_iter().filter(|(name, _)| !info.settings.contains_key(*name));
    let settings: BTreeMap<String, Value> =
        missing.filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    let becomes_public = settings.contains_key("policy");
    if !settings.is_empty() {
        client.update_bucket(info.id, &UpdateBucket { settings, ..UpdateBucket::default() }).await?;
    }
    if becomes_public {
        eprintln!("The bucket {name} is now open to requests without a key, as declared.");
    }
    Ok(())
}

/// The actions that a policy's statements allow to everyone, whatever their conditions.
fn anonymous_actions(policy: &Value) -> BTreeSet<&str> {
    fn as_list(value: &Value) -> &[Value] {
        value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
    }
    let is_everyone =
        |principal: &Value| principal == "*" || as_list(&principal["AWS"]).iter().any(|entry| entry == "*");
    let statements = as_list(&policy["Statement"]).iter();
    statements
        .filter(|statement| statement["Effect"] == "Allow" && is_everyone(&statement["Principal"]))
        .flat_map(|statement| as_list(&statement["Action"]))
        .filter_map(Value::as_str)
        .collect()
}

fn policy(bucket: &str, anonymous: Anonymous) -> Option<Value> {
    const DOWNLOAD: &[&str] = &["s3:GetObject", "s3:ListBucket"];
    const UPLOAD: &[&str] = &[
        "s3:PutObject",
        "s3:DeleteObject",
        "s3:AbortMultipartUpload",
        "s3:ListMultipartUploadParts",
        "s3:ListBucketMultipartUploads",
    ];
    let actions = match anonymous {
        Anonymous::None => return None,
        Anonymous::Download => [DOWNLOAD, &["s3:GetBucketLocation"]].concat(),
        Anonymous::Upload => [UPLOAD, &["s3:GetBucketLocation"]].concat(),
        Anonymous::Public => [DOWNLOAD, UPLOAD, &["s3:GetBucketLocation"]].concat(),
    };
    let resources = [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")];
    Some(
        json!({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resources}]}),
    )
}
