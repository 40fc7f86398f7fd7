//! Reads the items that a cluster has, and changes single ones.

use super::declarations::Declarations;
use super::item::{Item, Items, RIGHTS, UNMANAGED, VERSIONING, comparable, secret_digest};
use crate::client::{Client, ClientError};
use anyhow::{Context as _, bail};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::date::{read_iso, write_iso};
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_proto::admin::{
    AddKeyTrust, BucketInfo, BucketListItem, BucketPermissions, Endpoint, ImportKey, KeyInfo, KeyTrustInfo,
    Quotas, UpdateBucket,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const CONCURRENT_READS: usize = 16;

pub(super) fn rights_of(permissions: BucketPermissions) -> impl Iterator<Item = &'static str> {
    RIGHTS
        .into_iter()
        .zip([permissions.read, permissions.write, permissions.owner])
        .filter_map(|(right, is_held)| is_held.then_some(right))
}

pub(super) struct Listing {
    pub(super) keys: Vec<KeyInfo>,
    pub(super) trusts: Vec<KeyTrustInfo>,
    pub(super) buckets: Vec<BucketListItem>,
}

impl Listing {
    pub(super) async fn read(client: &Client) -> Result<Self, ClientError> {
        let ((_, keys), (_, trusts), (_, buckets)) = tokio::try_join!(
            client.get_as(Endpoint::ListKeysInfo, &[]),
            client.get_as(Endpoint::ListKeyTrusts, &[]),
            client.get_as(Endpoint::ListBuckets, &[]),
        )?;
        Ok(Self { keys, trusts, buckets })
    }
}

async fn bucket_info(client: &Client, id: BucketId) -> Result<BucketInfo, ClientError> {
    Ok(client.get_as(Endpoint::GetBucketInfo, &[("id", &id.to_string())]).await?.1)
}

pub(super) async fn bucket_infos(
    client: &Client,
    ids: Vec<BucketId>,
) -> Result<Vec<BucketInfo>, ClientError> {
    stream::iter(ids).map(|id| bucket_info(client, id)).buffered(CONCURRENT_READS).try_collect().await
}

fn bucket_items(label: &str, info: &BucketInfo) -> Items {
    let mut items = Items::from([(Item::Bucket(label.to_owned()), Value::Null)]);
    items.extend(
        info.global_aliases.iter().map(|name| (Item::Alias(label.to_owned(), name.clone()), Value::Null)),
    );
    for key in &info.keys {
        let (label, id) = (|| label.to_owned(), || key.access_key_id.clone());
        items
            .extend(rights_of(key.permissions).map(|right| (Item::Right(label(), id(), right), Value::Null)));
        items.extend(
            key.bucket_local_aliases
                .iter()
                .map(|name| (Item::LocalAlias(label(), id(), name.clone()), Value::Null)),
        );
    }
    let managed = info.settings.iter().filter(|(name, _)| !UNMANAGED.contains(&name.as_str()));
    items.extend(managed.map(|(name, stored)| (Item::setting(label, name), comparable(name, stored))));
    items.extend(info.quotas.max_size.map(|bytes| (Item::MaxSize(label.to_owned()), bytes.into())));
    items.extend(info.quotas.max_objects.map(|count| (Item::MaxObjects(label.to_owned()), count.into())));
    items
}

/// The part of a cluster that a file is about.
pub(super) struct Cluster {
    pub(super) items: Items,
    /// By label.
    buckets: BTreeMap<String, BucketId>,
    /// The keys and buckets that the file does not declare.
    pub(super) others: Vec<Item>,
}

/// Finds each declared bucket by any of its names. Fails if the file contradicts the cluster's names, or names a key that nobody has.
fn resolve(listing: &Listing, declared: &Declarations) -> anyhow::Result<BTreeMap<String, BucketId>> {
    let mut by_name = BTreeMap::new();
    for bucket in &listing.buckets {
        by_name.extend(bucket.global_aliases.iter().map(|name| ((None, name), bucket.id)));
        by_name.extend(
            bucket.local_aliases.iter().map(|local| ((Some(&local.access_key_id), &local.alias), bucket.id)),
        );
    }
    let keys: BTreeSet<_> = listing.keys.iter().map(|key| &key.access_key_id).collect();
    let is_declared = |key: &KeyInfo| declared.items.contains_key(&Item::Key(key.access_key_id.clone()));
    let undeclared: BTreeMap<_, _> = listing
        .keys
        .iter()
        .filter(|key| !is_declared(key))
        .map(|key| (&key.name, &key.access_key_id))
        .collect();
    let named = |name: &String| undeclared.get(name).copied();
    let (mut ids, mut labels) = (BTreeMap::new(), BTreeMap::new());
    for (item, declaration) in &declared.items {
        let line = declaration.line;
        if let Item::Right(_, key, _) | Item::LocalAlias(_, key, _) = item
            && !keys.contains(key)
            && !declared.items.contains_key(&Item::Key(key.clone()))
        {
            let advice = named(key)
                .map_or("Declare it".to_owned(), |id| format!("The key of that name has the ID {id}"));
            bail!("line {line}: there is no key with the ID {key:?}. {advice}");
        }
        if let Item::Key(id) = item
            && let Some(other) = named(id)
                .filter(|_| !keys.contains(id) && !declared.items.contains_key(&Item::Name(id.clone())))
        {
            bail!(
                "line {line}: the key named {id} has the ID {other}. Use that as `id`, or give this new key another `name`"
            );
        }
        let (label, name) = match item {
            Item::Alias(label, name) => (label, (None, name)),
            Item::LocalAlias(label, key, name) => (label, (Some(key), name)),
            _ => continue,
        };
        if let Some(id) = by_name.get(&name)
            && (ids.entry(label.clone()).or_insert(*id) != id || *labels.entry(id).or_insert(label) != label)
        {
            bail!(
                "line {line}: in the cluster, the name {} belongs to another bucket than in this file",
                name.1
            );
        }
    }
    Ok(ids)
}

impl Cluster {
    pub(super) async fn read(client: &Client, declared: &Declarations) -> anyhow::Result<Self> {
        let listing = Listing::read(client).await?;
        let buckets = resolve(&listing, declared)?;
        let (mut items, mut others) = (Items::new(), Vec::new());
        for key in &listing.keys {
            let id = || key.access_key_id.clone();
            if !declared.items.contains_key(&Item::Key(id())) {
                others.push(Item::Key(id()));
                continue;
            }
            let expiry = key.expiration.as_deref().and_then(read_iso).map_or("never".to_owned(), write_iso);
            items.extend([
                (Item::Key(id()), Value::Null),
                (Item::Name(id()), json!(key.name)),
                (Item::Expiry(id()), expiry.into()),
            ]);
            items.extend(key.permissions.create_bucket.then(|| (Item::CreateBuckets(id()), Value::Null)));
            if declared.secrets.contains_key(&key.access_key_id) {
                let query = [("id", &*key.access_key_id), ("showSecretKey", "true")];
                let (_, KeyInfo { secret_access_key, .. }) =
                    client.get_as(Endpoint::GetKeyInfo, &query).await?;
                items.insert(Item::Secret(id()), secret_digest(secret_access_key.unwrap_or_default().trim()));
            }
        }
        let trusts = listing
            .trusts
            .iter()
            .map(|trust| (Item::Trust(trust.access_key_id.clone(), trust.id), json!(trust.rule)));
        items.extend(trusts.filter(|(item, _)| declared.items.contains_key(&item.owner())));
        for (label, info) in
            buckets.keys().zip(bucket_infos(client, buckets.values().copied().collect()).await?)
        {
            items.extend(bucket_items(label, &info));
        }
        let ids: BTreeSet<_> = buckets.values().collect();
        let undeclared = listing.buckets.iter().filter(|bucket| !ids.contains(&bucket.id));
        others.extend(undeclared.map(|bucket| {
            Item::Bucket(bucket.global_aliases.first().cloned().unwrap_or_else(|| bucket.id.to_string()))
        }));
        Ok(Self { items, buckets, others })
    }

    /// Gives an item its declared value, or removes it if that is `None`.
    pub(super) async fn set(
        &mut self,
        client: &Client,
        declared: &Declarations,
        item: &Item,
        value: Option<&Value>,
    ) -> anyhow::Result<()> {
        match item.owner() {
            Item::Key(id) => set_of_key(client, declared, &id, item, value).await,
            Item::Bucket(label) if *item == item.owner() => {
                let request = match label.split_once(':') {
                    Some((key, alias)) => json!({"localAlias": {"accessKeyId": key, "alias": alias}}),
                    None => json!({ "globalAlias": label }),
                };
                let (_, BucketInfo { id, .. }) =
                    client.post_as(Endpoint::CreateBucket, &[], &request).await?;
                self.buckets.insert(label, id);
                Ok(())
            }
            Item::Bucket(label) => {
                set_of_bucket(
                    client,
                    *self.buckets.get(&label).context("its bucket is missing")?,
                    item,
                    value,
                )
                .await
            }
            other => bail!("{other} is neither a key nor a bucket"),
        }
    }
}

async fn set_of_key(
    client: &Client,
    declared: &Declarations,
    id: &str,
    item: &Item,
    value: Option<&Value>,
) -> anyhow::Result<()> {
    let import = || ImportKey {
        access_key_id: id.to_owned(),
        secret_access_key: declared.secrets.get(id).map_or_else(
            || hex::encode(Env::real().random_bytes::<32>()),
            |secret| secret.expose().to_owned(),
        ),
        name: Some(id.to_owned()),
    };
    let update = async |settings: Value| client.post(Endpoint::UpdateKey, &[("id", id)], &settings).await;
    match (item, value) {
        (Item::Key(_), _) => match client.post(Endpoint::ImportKey, &[], &import()).await {
            Err(error) if error.is_conflict() => {
                return Err(anyhow::Error::new(error).context("a deleted key had this ID, so choose another"));
            }
            imported => imported,
        },
        (Item::Secret(_), _) => {
            client.post(Endpoint::ImportKey, &[("replaceSecret", "true")], &import()).await
        }
        (Item::Name(_), name) => update(json!({ "name": name })).await,
        (Item::Expiry(_), Some(at)) if at != "never" => update(json!({ "expiration": at })).await,
        (Item::Expiry(_), _) => update(json!({"neverExpires": true})).await,
        (Item::CreateBuckets(_), Some(_)) => update(json!({"allow": {"createBucket": true}})).await,
        (Item::CreateBuckets(_), None) => update(json!({"deny": {"createBucket": true}})).await,
        (Item::Trust(..), Some(rule)) => {
            // Reading the file has already refused a wide rule that it does not confirm.
            let request = AddKeyTrust {
                access_key_id: id.to_owned(),
                rule: serde_json::from_value(rule.clone())?,
                allow_wide: true,
            };
            client.post(Endpoint::AddKeyTrust, &[], &request).await
        }
        (Item::Trust(_, trust), None) => {
            client.post(Endpoint::RemoveKeyTrust, &[("id", &trust.to_string())], &json!({})).await
        }
        _ => bail!("{item} is not part of a key"),
    }?;
    Ok(())
}

async fn set_of_bucket(
    client: &Client,
    id: BucketId,
    item: &Item,
    value: Option<&Value>,
) -> anyhow::Result<()> {
    let post = async |endpoint, request: Value| client.post(endpoint, &[], &request).await.map(drop);
    let document = value.cloned().unwrap_or_default();
    match item {
        Item::Alias(_, name) => {
            post(Endpoint::AddBucketAlias, json!({"bucketId": id, "globalAlias": name})).await
        }
        Item::LocalAlias(_, key, name) => {
            post(Endpoint::AddBucketAlias, json!({"bucketId": id, "accessKeyId": key, "localAlias": name}))
                .await
        }
        Item::Right(_, key, right) => {
            let endpoint = if value.is_some() { Endpoint::AllowBucketKey } else { Endpoint::DenyBucketKey };
            post(endpoint, json!({"bucketId": id, "accessKeyId": key, "permissions": { *right: true }})).await
        }
        Item::Versioning(_) => client.put_setting(id, VERSIONING, document).await,
        Item::Setting(_, name) => client.put_setting(id, name, document).await,
        Item::MaxSize(_) | Item::MaxObjects(_) => {
            let (now, limit) = (bucket_info(client, id).await?.quotas, document.as_u64());
            let quotas = if matches!(item, Item::MaxSize(_)) {
                Quotas { max_size: limit, ..now }
            } else {
                Quotas { max_objects: limit, ..now }
            };
            client.update_bucket(id, &UpdateBucket { quotas: Some(quotas), ..UpdateBucket::default() }).await
        }
        _ => bail!("{item} is not part of a bucket"),
    }?;
    Ok(())
}
