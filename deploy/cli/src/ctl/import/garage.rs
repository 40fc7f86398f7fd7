//! Import from Garage, through version 2 of its admin API. Hayloft's admin API is compatible, so the same client is used.

use super::plan::{Bucket, Key, Plan, Reader};
use super::steps::ImportOptions;
use crate::client::{Client, read};
use clap::Args;
use hayloft_common::config::{Secret, read_secret_file};
use hayloft_proto::admin::{BucketKey, Endpoint, KeyInfo, KeyListItem, Quotas, WebsiteAccess};
use serde::Deserialize;
use serde_json::json;
use std::path::PathBuf;

/// The longest bucket name that S3 allows.
const MAX_NAME_LEN: usize = 63;
/// The number of bucket id characters appended to a name to make it unique.
const ID_SUFFIX_LEN: usize = 12;

/// Options of `hayloft import garage`.
#[derive(Args, Debug)]
pub struct Options {
    /// Garage's admin API, as http[s]://HOST:PORT
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:3903")]
    url: String,
    /// File that holds its admin token
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    #[command(flatten)]
    pub(super) import_options: ImportOptions,
}

/// An entry of Garage's bucket list. It needs its own type because Garage's bucket ids differ in length from ours.
#[derive(Deserialize)]
struct GarageListItem {
    id: String,
}

/// Garage's GetBucketInfo response.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GarageBucket {
    id: String,
    global_aliases: Vec<String>,
    keys: Vec<BucketKey>,
    #[serde(default)]
    website_config: Option<hayloft_proto::admin::WebsiteConfig>,
    #[serde(default)]
    quotas: Quotas,
}

pub(super) async fn plan(client: &Client, options: &Options) -> anyhow::Result<Plan> {
    let token = Secret::new(read_secret_file(&options.token_file, false)?);
    let garage = client.for_other(&options.url, &token)?;
    let mut plan = Plan::default();
    let (_, keys) = garage.get_as::<Vec<KeyListItem>>(Endpoint::ListKeys, &[]).await?;
    for key in keys {
        if key.expired {
            plan.skipped.push(format!("key {} ({}): it has expired", key.id, key.name));
            continue;
        }
        let query = [("id", key.id.as_str()), ("showSecretKey", "true")];
        let mut json = garage.get(Endpoint::GetKeyInfo, &query).await?;
        // The key's bucket list is not needed, and Garage's bucket ids would fail to parse.
        json["buckets"] = json!([]);
        let info: KeyInfo = read(Endpoint::GetKeyInfo, &json)?;
        match info.secret_access_key {
            Some(secret) => plan.keys.push(Key {
                id: info.access_key_id,
                secret,
                name: info.name,
                create_bucket: info.permissions.create_bucket,
                expiration: info.expiration.or(key.expiration),
            }),
            None => plan.skipped.push(format!("key {}: its secret is not shown", key.id)),
        }
    }
    let (_, buckets) = garage.get_as::<Vec<GarageListItem>>(Endpoint::ListBuckets, &[]).await?;
    let mut all_buckets: Vec<GarageBucket> = Vec::new();
    for GarageListItem { id } in buckets {
        let mut json = garage.get(Endpoint::GetBucketInfo, &[("id", &id)]).await?;
        json["id"] = id.into();
        all_buckets.push(read(Endpoint::GetBucketInfo, &json)?);
    }
    for source in &all_buckets {
        add_bucket(&mut plan, source, &all_buckets);
    }
    Ok(plan)
}

impl GarageBucket {
    /// Key ids with the local names that they have for this bucket.
    fn local_names(&self) -> impl Iterator<Item = (&String, &String)> {
        self.keys
            .iter()
            .flat_map(|key| key.bucket_local_aliases.iter().map(|name| (&key.access_key_id, name)))
    }

    /// Chooses the bucket's global name in Hayloft: its first global alias, or else its first local alias. Local aliases are unique only
    /// per key, so part of the bucket id is appended if another bucket has the same name.
    fn global_name(&self, all_buckets: &[Self]) -> Option<String> {
        if let Some(name) = self.global_aliases.first() {
            return Some(name.clone());
        }
        let (_, name) = self.local_names().next()?;
        let has_collision = all_buckets.iter().filter(|other| other.id != self.id).any(|other| {
            other.global_aliases.contains(name) || other.local_names().any(|(_, local)| local == name)
        });
        if !has_collision {
            return Some(name.clone());
        }
        let stem: String = name.chars().take(MAX_NAME_LEN - ID_SUFFIX_LEN - 1).collect();
        let suffix: String = self.id.chars().take(ID_SUFFIX_LEN).collect();
        Some(format!("{}-{suffix}", stem.trim_end_matches('.')))
    }

    /// The name by which a key addresses this bucket in Garage. The key's local aliases for other buckets shadow global aliases.
    fn name_for<'a>(&'a self, key: &'a BucketKey, all_buckets: &[Self]) -> Option<&'a String> {
        let is_visible = |name: &&String| {
            !all_buckets
                .iter()
                .flat_map(Self::local_names)
                .any(|(id, local)| *id == key.access_key_id && local == *name)
        };
        key.bucket_local_aliases.first().or_else(|| self.global_aliases.iter().find(is_visible))
    }
}

fn add_bucket(plan: &mut Plan, source: &GarageBucket, all_buckets: &[GarageBucket]) {
    let Some(name) = source.global_name(all_buckets) else {
        plan.skipped.push(format!("bucket {}: it has no name", source.id));
        return;
    };
    let mut bucket = Bucket {
        name: name.clone(),
        aliases: source.global_aliases.iter().skip(1).cloned().collect(),
        quotas: source.quotas,
        website: source.website_config.clone().map(|site| WebsiteAccess {
            enabled: true,
            index_document: Some(site.index_document),
            error_document: site.error_document,
            routing_rules: site.routing_rules,
        }),
        local_aliases: source.local_names().map(|(id, name)| (id.clone(), name.clone())).collect(),
        ..Bucket::default()
    };
    for entry in &source.keys {
        let Some(key) = plan.keys.iter().find(|key| key.id == entry.access_key_id) else { continue };
        let mut granted = entry.permissions;
        if let Some(source_name) = source.name_for(entry, all_buckets).filter(|_| granted.read) {
            let rank = usize::from(granted.write) + usize::from(granted.owner);
            bucket.readers.push(Reader { key: key.clone(), bucket: source_name.clone(), rank });
        }
        let mut report_skipped =
            |why: String| plan.skipped.push(format!("key {}: bucket {name}: {why}", key.id));
        if granted.owner && !(granted.read && granted.write) {
            granted.owner = false;
            report_skipped(
                "the owner right is left out: here it could grant itself read and write".to_owned(),
            );
        }
        // Deny ACL changes, which Garage does not have. Otherwise a write-only key could grant itself read access to any object.
        if granted.write && !granted.read {
            let actions = ["s3:PutObjectAcl", "s3:PutObjectVersionAcl"];
            let denial =
                json!({"Effect": "Deny", "Action": actions, "Resource": format!("arn:aws:s3:::{name}/*")});
            if let Err(error) = bucket.add_statements(&key.id, vec![denial]) {
                granted.write = false;
                report_skipped(format!(
                    "the write right is left out, because ACLs cannot be denied: {error}"
                ));
            }
        }
        if granted.read || granted.write {
            bucket.rights.insert(key.id.clone(), granted);
        }
    }
    plan.buckets.push(bucket);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_keeps_its_names_rights_and_website() {
        let all_buckets = json!([{
            "id": "ab", "globalAliases": [], "websiteAccess": true, "websiteConfig": {"indexDocument": "i.html"},
            "keys": [{"accessKeyId": "GK1", "name": "a", "permissions": {"read": true, "write": false, "owner": false},
                      "bucketLocalAliases": ["mine"]}],
            "quotas": {"maxSize": 5, "maxObjects": null}, "objects": 1,
        }, {"id": "cd", "globalAliases": [], "keys": []}]);
        let all_buckets: Vec<GarageBucket> = serde_json::from_value(all_buckets).unwrap();
        let mut plan = Plan { keys: vec![Key { id: "GK1".into(), ..Key::default() }], ..Plan::default() };
        add_bucket(&mut plan, &all_buckets[0], &all_buckets);
        let bucket = &plan.buckets[0];
        assert_eq!(bucket.name, "mine");
        assert!(bucket.rights["GK1"].read && bucket.website.as_ref().unwrap().enabled);
        assert_eq!(bucket.quotas.max_size, Some(5));
        add_bucket(&mut plan, &all_buckets[1], &all_buckets);
        assert_eq!(plan.skipped, ["bucket cd: it has no name"]);
    }
}
