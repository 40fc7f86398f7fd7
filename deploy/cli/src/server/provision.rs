//! Applies the declared keys and buckets at every start. It deletes and revokes nothing, and replaces only secrets.

use super::applied::Applied;
use super::declared::Declared;
use crate::client::{Client, ClientError, none_if_not_found};
use crate::provision::presets::{anonymous_actions, anonymous_policy};
use crate::provision::{Bucket, Key};
use anyhow::Context as _;
use hayloft_common::errln;
use hayloft_common::text::shell_word;
use hayloft_proto::admin::{
    BucketInfo, BucketPermissions, Endpoint, ImportKey, KeyInfo, KeyPermissions, KeySettings, UpdateBucket,
};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Provisioner<'a> {
    pub(super) client: &'a Client,
    pub(super) earlier: &'a Applied,
    /// Whether a secret that this server has no record of can be taken as new. On a further machine, it may come from an old file.
    pub(super) trusts_unrecorded: bool,
    /// Kept across attempts, because a repeated one no longer sees what the first has changed.
    pub(super) warnings: RefCell<BTreeSet<String>>,
}

impl Provisioner<'_> {
    /// Returns the new record.
    pub(super) async fn apply(&self, declared: &Declared) -> anyhow::Result<Applied> {
        let mut applied = Applied { keys: self.earlier.keys.clone(), ..Applied::default() };
        for key in &declared.keys {
            self.apply_key(key, &mut applied).await?;
        }
        for bucket in &declared.buckets {
            let result = self.apply_bucket(bucket, &mut applied).await;
            result.with_context(|| format!("cannot set up the declared bucket {:?}", bucket.name()))?;
        }
        applied.former_rights = &(&self.earlier.rights | &self.earlier.former_rights) - &applied.rights;
        Ok(applied)
    }

    fn warn(&self, text: String) {
        self.warnings.borrow_mut().insert(text);
    }

    async fn apply_key(&self, key: &Key, applied: &mut Applied) -> anyhow::Result<()> {
        let (client, id) = (self.client, &key.id);
        let import = ImportKey {
            access_key_id: id.clone(),
            secret_access_key: key.secret().to_owned(),
            name: Some(id.clone()),
        };
        let mut found = find_key(client, id).await?;
        if found.is_none() && key.secret.is_some() {
            match client.post(Endpoint::ImportKey, &[], &import).await {
                Ok(_) => errln!("Created the key {id}."),
                // Another gateway imported the key first, or the ID belongs to a deleted key.
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.into()),
            }
            found = find_key(client, id).await?;
        }
        let Some(info) = found else {
            self.warn(format!("The declared key {id} was deleted, and its ID cannot be used again. Declare another, or none."));
            return Ok(());
        };
        let digest = Applied::digest(id, key.secret_as_typed());
        let is_new = self.earlier.keys.get(id).map_or(self.trusts_unrecorded, |earlier| *earlier != digest);
        match info.secret_access_key.unwrap_or_default() {
            _ if key.secret.is_none() => {}
            // Writing a new secret again completes an interrupted replacement, which only a minority of the nodes may have.
            stored if stored == key.secret() && !(is_new && self.earlier.keys.contains_key(id)) => {}
            stored if stored != key.secret() && stored == key.secret_as_typed() => {
                self.warn(format!("The secret of the key {id} begins or ends with a space. If its clients do not send that, remove it."));
            }
            _ if is_new => {
                client.post(Endpoint::ImportKey, &[("replaceSecret", "true")], &import).await?;
                errln!("Replaced the secret of the key {id}. The former one no longer works.");
            }
            _ => self.warn(format!(
                "The declared secret of the key {id} has no effect, because another was set elsewhere. Declare the current one, or a new \
                 one to replace it."
            )),
        }
        applied.keys.insert(id.clone(), digest);
        if key.creates_buckets() {
            let right = [id, "create", ""].map(str::to_owned);
            if !info.permissions.create_bucket {
                let settings = KeySettings {
                    allow: Some(KeyPermissions { create_bucket: true }),
                    ..KeySettings::default()
                };
                client.post(Endpoint::UpdateKey, &[("id", id)], &settings).await?;
                self.report_grant(&right, "the right to create buckets");
            }
            applied.rights.insert(right);
        }
        Ok(())
    }

    fn report_grant(&self, right @ [id, ..]: &[String; 3], what: &str) {
        if self.earlier.rights.contains(right) {
            self.warn(format!("The key {id} was granted {what} again, because it is still declared. To revoke it, change the declaration first."));
        } else {
            errln!("Granted the key {id} {what}.");
        }
    }

    async fn apply_bucket(&self, bucket: &Bucket, applied: &mut Applied) -> anyhow::Result<()> {
        let client = self.client;
        let info = find_or_create(client, bucket.name()).await?;
        for (ids, level, write, owner) in [
            (&bucket.read, "read", false, false),
            (&bucket.write, "write", true, false),
            (&bucket.owner, "owner", true, true),
        ] {
            for id in ids.iter().map(toml::Spanned::get_ref) {
                let Some(key) = find_key(client, id).await? else {
                    self.warn(format!("The key {id:?} gets no access to {}, because it does not exist. Correct the declaration.", bucket.name()));
                    continue;
                };
                let grant = key.buckets.iter().find(|known| known.id == info.id);
                let granted = grant.map_or_default(|known| known.permissions);
                let right = [id.clone(), level.to_owned(), info.id.to_string()];
                if !granted.read || write && !granted.write || owner && !granted.owner {
                    client.allow(info.id, id, BucketPermissions { read: true, write, owner }).await?;
                    self.report_grant(&right, &format!("{level} access to {}", bucket.name()));
                }
                for (level, _) in [("read", true), ("write", write), ("owner", owner)]
                    .into_iter()
                    .filter(|(_, is_included)| *is_included)
                {
                    applied.rights.insert([id.clone(), level.to_owned(), info.id.to_string()]);
                }
            }
        }
        let name = bucket.name();
        let declared_policy = anonymous_policy(name, bucket.anonymous());
        let stored = info.settings.get("policy").and_then(|setting| setting["Policy"].as_str());
        let stored =
            stored.and_then(|text| serde_json::from_str::<Value>(text.trim_start_matches('\u{feff}')).ok());
        if let Some(actions) = stored.as_ref().map(anonymous_actions)
            && !bucket.has_own_policy()
            && actions != declared_policy.as_ref().map_or_default(anonymous_actions)
        {
            let allowed =
                if actions.is_empty() { "nothing".to_owned() } else { Vec::from_iter(actions).join(", ") };
            self.warn(format!(
            "The bucket {name} keeps its policy, which differs from its declaration. Without a key, it allows {allowed}. \
             To apply the declaration, delete the policy (`hayloft bucket unset {name} policy`) and restart."
        ));
        }
        if bucket.has_versioning()
            && info.settings.get("versioning").is_some_and(|setting| setting["Status"] != "Enabled")
        {
            self.warn(format!("The bucket {name} keeps its suspended versioning, although it is declared with versioning. Enable it, or change the declaration."));
        }
        let declared_settings = [
            ("versioning", bucket.has_versioning().then(|| json!({"Status": "Enabled"}))),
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
            errln!("The bucket {name} is now open to requests without a key, as declared.");
        }
        Ok(())
    }
}

/// Warns of each key and right that an earlier start declared, that this one does not, and that still works.
pub(super) async fn leftovers(
    client: &Client,
    declared: &Declared,
    applied: &Applied,
) -> anyhow::Result<Vec<String>> {
    let undeclared: BTreeSet<_> =
        applied.keys.keys().filter(|id| declared.keys.iter().all(|key| key.id != **id)).collect();
    let (narrowed, mut warnings) = (applied.former_rights.iter().map(|[id, ..]| id).collect(), Vec::new());
    for id in &undeclared | &narrowed {
        let Some(key) = find_key(client, id).await?.filter(|key| !key.expired) else { continue };
        let word = shell_word(id);
        if undeclared.contains(id) {
            warnings.push(format!(
                "The key {id} is no longer declared, but still works. Give another key its buckets, and revoke it with `hayloft key delete {word} --yes`."
            ));
            continue;
        }
        let is_former = |right: &str, bucket: &str| {
            applied.former_rights.contains(&[id, right, bucket].map(str::to_owned))
        };
        let mut commands = Vec::from_iter(
            (key.permissions.create_bucket && is_former("create", ""))
                .then(|| format!("key deny {word} --create-bucket")),
        );
        for bucket in &key.buckets {
            let (BucketPermissions { read, write, owner }, bucket_id) =
                (bucket.permissions, bucket.id.to_string());
            let held = [("read", read), ("write", write), ("owner", owner)]
                .into_iter()
                .filter(|(right, is_held)| *is_held && is_former(right, &bucket_id));
            let flags: String = held.flat_map(|(right, _)| [" --", right]).collect();
            let name = shell_word(bucket.global_aliases.first().unwrap_or(&bucket_id));
            commands.extend((!flags.is_empty()).then(|| format!("bucket deny {name}{flags} --key {word}")));
        }
        warnings.extend(commands.iter().map(|command| {
            format!(
                "The key {id} keeps a right that is no longer declared. Revoke it with `hayloft {command}`."
            )
        }));
    }
    Ok(warnings)
}

async fn find_key(client: &Client, id: &str) -> Result<Option<KeyInfo>, ClientError> {
    let key = client.get_as(Endpoint::GetKeyInfo, &[("id", id), ("showSecretKey", "true")]).await;
    none_if_not_found(key.map(|(_, key)| key))
}

async fn find_or_create(client: &Client, name: &str) -> Result<BucketInfo, ClientError> {
    if let Some(bucket) = none_if_not_found(client.bucket_named(name).await)? {
        return Ok(bucket);
    }
    match client.create_bucket(name).await {
        Err(error) if error.is_conflict() => client.bucket_named(name).await,
        created => created.inspect(|_| errln!("Created the bucket {name}.")),
    }
}
