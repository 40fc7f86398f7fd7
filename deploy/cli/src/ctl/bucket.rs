//! `hayloft bucket`: manages buckets, their aliases and access to them.

use super::bucket_key;
use super::bucket_text::{report, show_list};
use super::encryption::explain_empty_list;
use super::feed::{self, FeedOptions, NotifyOptions};
use super::find::{bucket_label, confirm, find_bucket_access, find_exact_bucket, find_exact_key, key_label};
use super::origin::{self, ExportOptions, OriginCommand};
use super::protect;
use super::replica;
use super::replicate::{self, ReplicateOptions};
use super::report::{Report, warn};
use super::restore::{self, RestoreOptions};
use super::setting::{self, Switch, VersioningOptions, WebsiteOptions};
use super::snapshot::{self, SnapshotOptions};
use super::space::{self, AbortUploads};
use crate::client::Client;
use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand, ValueEnum};
use hayloft_common::config::size::parse_size;
use hayloft_common::limits::MAX_INDEX_SHARDS;
use hayloft_common::policy;
use hayloft_common::schema::StorageClass;
use hayloft_common::schema::setting::SETTINGS;
use hayloft_proto::admin::{
    Alias, BucketAlias, BucketInfo, BucketKeyPermissions, BucketPermissions, CreateBucket, DeletedBucket,
    Endpoint, Quotas, SetStorageClass, UpdateBucket,
};
use serde_json::{Value, json};

/// BUCKET is a name, an id, or at least 8 digits of an id. Read-only commands take any unique id prefix.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// List all buckets
    List,
    /// Show a bucket: size, settings, and who can access it
    Info {
        /// Name or id of the bucket
        bucket: String,
    },
    /// Create a bucket
    Create(CreateOptions),
    /// Bring back deleted or overwritten objects, or a deleted bucket
    #[command(long_about = "Bring back deleted or overwritten objects, or a deleted bucket.\n\n\
        Without --at, it brings back the last state of everything that is missing, and changes nothing that exists. With --at, it also reverts \
        what was overwritten since. Objects created later are kept, unless --exact is given. A restore grants no access, can be undone, and \
        continues when it is repeated.")]
    Restore(RestoreOptions),
    /// List the deleted buckets that can still be restored
    Deleted,
    /// Create and manage named snapshots of a versioned bucket; no data is copied
    Snapshot(SnapshotOptions),
    /// Migrate a bucket from another S3 store while it is in use
    #[command(subcommand)]
    Origin(OriginCommand),
    /// Export a bucket to another S3 store, for example to roll back a migration
    Export(ExportOptions),
    /// Send a bucket's events to a webhook target
    #[command(
        after_help = "Examples:\n  hayloft bucket notify photos --to thumbs --event put --suffix .jpg\n  \
        hayloft bucket notify photos --off"
    )]
    Notify(NotifyOptions),
    /// Copy a bucket to an S3 target continuously
    #[command(after_help = "Examples:\n  hayloft bucket replicate photos --to offsite/photos-copy\n  \
        hayloft bucket replicate photos --off")]
    Replicate(ReplicateOptions),
    /// Show the backlog and errors of notifications and replication, or set how long their events are kept
    Feed(FeedOptions),
    /// Compare a bucket with its replica; exits with 1 if any object is missing or differs
    Verify(replica::VerifyOptions),
    /// Fetch unreadable objects back from their replicas; exits with 1 if any cannot be fetched
    Repair(replica::RepairOptions),
    /// Abort old unfinished multipart uploads, which frees their parts
    AbortUploads(AbortUploads),
    /// Delete an empty bucket. Recovery points keep its former contents until they expire
    Delete {
        /// Name or id of the bucket
        bucket: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Add an alias to a bucket
    Alias {
        /// Name or id of the bucket
        bucket: String,
        /// The alias
        name: String,
        /// Create a local alias, visible only to this key
        #[arg(long, value_name = "KEY")]
        local: Option<String>,
    },
    /// Remove an alias from a bucket
    Unalias {
        /// The alias
        name: String,
        /// Remove a local alias of this key
        #[arg(long, value_name = "KEY")]
        local: Option<String>,
    },
    /// Enable monotonic reads: a read never returns older data than an earlier one
    #[command(
        long_about = "Enable monotonic reads: a read never returns older data than an earlier one.\n\n\
        When off (the default), a read sees every write acknowledged before it began, but an unconditional write that failed \
        or is still in progress may be seen by one read and missed by the next. When on, a read that cannot prove that a write \
        has taken effect first asks a write quorum. This costs a round trip or more, and the read fails if there is no quorum. \
        With an even number of copies, or while the layout changes, the first read after each unconditional write pays this \
        cost. All gateways apply the change within 30 seconds."
    )]
    SetMonotonicReads {
        /// Name or id of the bucket
        bucket: String,
        /// Enable or disable monotonic reads
        switch: Switch,
    },
    /// Enable offline reads: without a quorum, answer reads from the reachable copy
    #[command(
        long_about = "Enable offline reads: without a quorum, answer reads from the reachable copy.\n\n\
        When off (the default), a site that is cut off from the others answers 503. When on, it serves downloads, listings and \
        the website from its own storage node, with the header `x-hayloft-stale: true`. Writes still fail. The site does not \
        learn of changes made elsewhere until it is reconnected: deleted objects stay readable there, and revoked keys keep \
        reading. The command needs a quorum, so run it before an outage."
    )]
    SetOfflineReads {
        /// Name or id of the bucket
        bucket: String,
        /// Enable or disable offline reads
        switch: Switch,
    },
    /// Set a bucket's size and object quotas
    #[command(long_about = "Set a bucket's size and object quotas.\n\n\
        Both S3 objects and K2V items count. Parts of unfinished uploads have a separate allowance of the same \
        size. Writes that would exceed a quota fail with 403 QuotaExceeded. Deletions, and writes that replace something \
        at least as large, are always allowed. Lowering a quota deletes nothing. Gateways that write \
        at the same time may exceed a quota slightly. All gateways apply the change within a minute.")]
    SetQuotas {
        /// Name or id of the bucket
        bucket: String,
        /// Maximum size, such as 10GiB, or `none` [default: unchanged]
        #[arg(long, value_name = "SIZE", value_parser = max_size, required_unless_present = "max_objects")]
        max_size: Option<Limit>,
        /// Maximum number of objects and K2V items, or `none` [default: unchanged]
        #[arg(long, value_name = "NUMBER", value_parser = max_objects)]
        max_objects: Option<Limit>,
    },
    /// Set a bucket's default storage class; coded takes half the space, and survives one loss, not two
    #[command(long_about = "Set a bucket's default storage class.\n\n\
        The default applies to new objects whose request has no x-amz-storage-class. The coded class (STANDARD_IA in S3) \
        needs `hayloft layout config --coding on`. It takes half the space of three copies, and survives one loss, not two. \
        To make a coded object standard again, copy it onto itself with the storage class STANDARD.")]
    SetClass {
        /// Name or id of the bucket
        bucket: String,
        /// The storage class
        class: Class,
        /// Also convert all existing objects and versions to coded, in the background; `bucket info` shows the progress
        #[arg(long)]
        existing: bool,
    },
    /// Show, enable or suspend versioning
    Versioning(VersioningOptions),
    /// Show, enable or disable serving a bucket as a public website
    Website(WebsiteOptions),
    /// Set a bucket's policy, CORS rules, lifecycle or another S3 setting
    #[command(after_help = "Examples:\n  hayloft bucket set photos policy @policy.json\n  \
        aws s3api get-bucket-cors --bucket old | hayloft bucket set photos cors -\n  \
        hayloft bucket set photos acl public-read")]
    Set {
        /// Name or id of the bucket
        bucket: String,
        /// The setting, by its query parameter in S3
        #[arg(value_parser = setting_names())]
        setting: String,
        /// JSON as the AWS CLI takes it, or S3's XML; `@FILE` or `file://FILE` reads a file, `-` standard input
        value: String,
        /// Confirm a change that weakens a protected bucket: suspended versioning, or a shorter retention
        #[arg(long)]
        yes: bool,
    },
    /// Remove a setting
    Unset {
        /// Name or id of the bucket
        bucket: String,
        /// The setting, by its query parameter in S3
        #[arg(value_parser = setting_names())]
        setting: String,
        /// Remove versioning even if the bucket is protected
        #[arg(long)]
        yes: bool,
    },
    /// Make a bucket public: allow anonymous reads of its objects
    #[command(long_about = "Make a bucket public: allow anonymous reads of its objects.\n\n\
        This adds a statement to the bucket policy, replacing the one from an earlier `publish`. Other statements are kept. \
        Objects are then available at http://GATEWAY/BUCKET/OBJECT.")]
    Publish {
        /// Name or id of the bucket
        bucket: String,
        /// Publish only objects with this key prefix
        #[arg(long, default_value = "")]
        prefix: String,
        /// Also allow anonymous listing
        #[arg(long)]
        list: bool,
    },
    /// Remove the anonymous access that `publish` granted
    Unpublish {
        /// Name or id of the bucket
        bucket: String,
    },
    /// Grant a key access to a bucket
    Allow(Rights),
    /// Revoke a key's access to a bucket
    Deny(Rights),
}

/// Options of `hayloft bucket create`.
#[derive(Args, Debug)]
pub struct CreateOptions {
    /// Global name of the bucket
    name: String,
    /// Also create a key that can read and write it, and print the settings for a client
    #[arg(long)]
    with_key: bool,
    /// For backups: keep deleted and overwritten data restorable for this time, such as 30d or 4w; also creates a key
    #[arg(long, value_name = "TIME", value_parser = protect::parse_days)]
    protect: Option<u32>,
    /// Spread the bucket's index over this many shards, a power of two up to 256; cannot be changed later [default: 1, 4 or 16, by cluster size]
    #[arg(long, value_name = "N", value_parser = shard_count)]
    index_shards: Option<u16>,
}

fn setting_names() -> PossibleValuesParser {
    SETTINGS.iter().map(|kind| kind.name).into()
}

/// A storage class on the command line.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Whole copies
    #[value(alias = "STANDARD")]
    Standard,
    /// Erasure coded 2+1; survives one loss, not two
    #[value(alias = "STANDARD_IA")]
    Coded,
}

/// A quota on the command line. `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit(Option<u64>);

fn parse_limit(text: &str, read: impl FnOnce(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { read(text).map(|max| Limit(Some(max))) }
}

fn max_size(text: &str) -> Result<Limit, String> {
    parse_limit(text, |text| parse_size(text).map_err(|e| e.to_string()))
}

fn max_objects(text: &str) -> Result<Limit, String> {
    parse_limit(text, |text| text.parse().map_err(|_| "expected a number or `none`".to_owned()))
}

fn shard_count(text: &str) -> Result<u16, String> {
    let count =
        text.parse::<u16>().ok().filter(|count| count.is_power_of_two() && *count <= MAX_INDEX_SHARDS);
    count.ok_or_else(|| format!("expected a power of two from 1 to {MAX_INDEX_SHARDS}"))
}

/// Rights of a key on a bucket.
#[derive(Args, Debug)]
pub struct Rights {
    /// Name or id of the bucket
    bucket: String,
    /// Id or name of the key
    #[arg(long)]
    key: String,
    /// List and read objects
    #[arg(long, required_unless_present_any = ["write", "create", "owner"])]
    read: bool,
    /// Write and delete objects
    #[arg(long)]
    write: bool,
    /// Write new objects, but never overwrite one
    #[arg(long)]
    create: bool,
    /// Change the bucket's settings and delete it
    #[arg(long)]
    owner: bool,
}

pub(super) async fn run(client: &Client, command: &BucketCommand) -> anyhow::Result<Report> {
    match command {
        BucketCommand::List => {
            let query = [("sizes", "true"), ("access", "true")];
            let (json, buckets) = client.get_as::<Vec<_>>(Endpoint::ListBuckets, &query).await?;
            Ok(explain_empty_list(client, Report::new(json, show_list(&buckets))).await)
        }
        BucketCommand::Info { bucket } => {
            let found = find_bucket_access(client, bucket).await?;
            let id = found.1.id.to_string();
            Ok(super::activity::append(client, report(found), ("bucketId", &id)).await)
        }
        BucketCommand::Snapshot(options) => snapshot::run(client, options).await,
        BucketCommand::Deleted => restore::deleted::run(client).await,
        BucketCommand::Restore(options) => restore::run(client, options).await,
        BucketCommand::Origin(command) => origin::run(client, command).await,
        BucketCommand::Export(options) => origin::export(client, options).await,
        BucketCommand::Notify(options) => feed::notify(client, options).await,
        BucketCommand::Replicate(options) => replicate::run(client, options).await,
        BucketCommand::Feed(options) => feed::feed(client, options).await,
        BucketCommand::Verify(options) => replica::verify(client, options).await,
        BucketCommand::Repair(options) => replica::repair(client, options).await,
        BucketCommand::AbortUploads(options) => space::abort_uploads(client, options).await,
        BucketCommand::Create(options) => create(client, options).await,
        BucketCommand::Delete { bucket, yes } => delete(client, bucket, *yes).await,
        BucketCommand::Alias { bucket, name, local } => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            alias(client, Endpoint::AddBucketAlias, &info, name, local.as_deref()).await
        }
        BucketCommand::Unalias { name, local } => {
            let info = match local {
                None => find_exact_bucket(client, name).await?.1,
                Some(key) => local_bucket(client, key, name).await?,
            };
            alias(client, Endpoint::RemoveBucketAlias, &info, name, local.as_deref()).await
        }
        BucketCommand::SetMonotonicReads { bucket, switch } => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let body =
                UpdateBucket { monotonic_reads: Some(*switch == Switch::On), ..UpdateBucket::default() };
            setting::update(client, &info, &body).await.map(report)
        }
        BucketCommand::SetOfflineReads { bucket, switch } => set_offline_reads(client, bucket, *switch).await,
        BucketCommand::SetQuotas { bucket, max_size, max_objects } => {
            let (_, info) = find_exact_bucket(client, bucket).await?;
            let quotas = Quotas {
                max_size: max_size.map_or(info.quotas.max_size, |limit| limit.0),
                max_objects: max_objects.map_or(info.quotas.max_objects, |limit| limit.0),
            };
            let body = UpdateBucket { quotas: Some(quotas), ..UpdateBucket::default() };
            setting::update(client, &info, &body).await.map(report)
        }
        BucketCommand::SetClass { bucket, class, existing } => {
            set_class(client, bucket, *class, *existing).await
        }
        BucketCommand::Versioning(options) => setting::versioning(client, options).await,
        BucketCommand::Website(options) => setting::website(client, options).await,
        BucketCommand::Set { bucket, setting: name, value, yes } => {
            let value = setting::parse_value(name, value).unwrap_or_else(|error| usage_error(&error));
            setting::set(client, bucket, name, value, *yes).await
        }
        BucketCommand::Unset { bucket, setting: name, yes } => {
            setting::set(client, bucket, name, Value::Null, *yes).await
        }
        BucketCommand::Publish { bucket, prefix, list } => {
            publish(client, bucket, Some((prefix, *list))).await
        }
        BucketCommand::Unpublish { bucket } => publish(client, bucket, None).await,
        BucketCommand::Allow(rights) => change_access(client, Endpoint::AllowBucketKey, rights).await,
        BucketCommand::Deny(rights) => change_access(client, Endpoint::DenyBucketKey, rights).await,
    }
}

async fn create(client: &Client, options: &CreateOptions) -> anyhow::Result<Report> {
    let (name, protect, index_shards) = (options.name.as_str(), options.protect, options.index_shards);
    let body = CreateBucket { global_alias: Some(name.to_owned()), local_alias: None, index_shards };
    let (json, bucket) = client.post_as::<BucketInfo>(Endpoint::CreateBucket, &[], &body).await?;
    // An older gateway ignores the field, and gives every bucket one shard.
    if index_shards.is_some_and(|shards| shards != bucket.index_shards.unwrap_or(1)) {
        anyhow::bail!(
            "bucket {name} was created with one index shard, because the gateway is too old for --index-shards: \
             delete the bucket with `hayloft bucket delete {name} --yes`, upgrade the gateway, and create it again"
        );
    }
    if let Some(days) = protect {
        return protect::protect(client, name, &bucket, days, options.with_key).await;
    }
    if options.with_key {
        let (key_json, key) = client.create_bucket_key(name, bucket.id).await?;
        let text =
            format!("# Bucket {name} is created, with a key.\n{}", bucket_key::settings(client, name, &key));
        return Ok(Report::new(json!({"bucket": json, "key": key_json}), text));
    }
    let text = format!(
        "Bucket {name} created (id {}).\nGrant access with `hayloft bucket allow {name} --read --write --key KEY`.\n",
        bucket.id
    );
    Ok(Report::new(json, text))
}

async fn delete(client: &Client, name: &str, yes: bool) -> anyhow::Result<Report> {
    let (_, info) = find_exact_bucket(client, name).await?;
    let (bucket, id) = (bucket_label(&info), info.id.to_string());
    confirm(yes, &format!("delete bucket {bucket}"))?;
    let (_, deleted) =
        client.post_as(Endpoint::DeleteBucket, &[("id", &id), ("extended", "true")], &json!({})).await?;
    let undo = match deleted {
        Some(DeletedBucket { recovery_point: Some(at), .. }) => {
            format!(
                "To undo this: hayloft bucket restore {} --at {at} --yes\nFor its former objects, restore a time before they were deleted.\n",
                info.global_aliases.first().unwrap_or(&id)
            )
        }
        Some(DeletedBucket { warning: Some(warning), .. }) => {
            format!("This may be permanent: {}.\n", super::table::printable(&warning))
        }
        _ => String::new(),
    };
    Ok(Report::new(json!(null), format!("Bucket {bucket} deleted.\n{undo}")))
}

async fn set_offline_reads(client: &Client, bucket: &str, switch: Switch) -> anyhow::Result<Report> {
    let (_, info) = find_exact_bucket(client, bucket).await?;
    anyhow::ensure!(
        info.offline_reads.is_some(),
        "cannot change offline reads, because the gateway is too old for them: upgrade it first"
    );
    let change = UpdateBucket { offline_reads: Some(switch == Switch::On), ..UpdateBucket::default() };
    setting::update(client, &info, &change).await.map(report)
}

async fn set_class(
    client: &Client,
    bucket: &str,
    class: Class,
    convert_existing: bool,
) -> anyhow::Result<Report> {
    let (_, info) = find_exact_bucket(client, bucket).await?;
    // A token may be allowed to change buckets, but not to read the health.
    if class == Class::Coded
        && let Ok(health) = client.cluster_health().await
        && let Some(needs) = space::conversion_needs(&info, &health)
    {
        warn(&needs);
    }
    let default = match class {
        Class::Standard => StorageClass::Standard,
        Class::Coded => StorageClass::Coded,
    };
    let storage_class = Some(SetStorageClass { default, convert_existing });
    setting::update(client, &info, &UpdateBucket { storage_class, ..UpdateBucket::default() })
        .await
        .map(report)
}

/// Exits with code 2, as for any other invalid argument.
fn usage_error(error: &anyhow::Error) -> ! {
    clap::Error::raw(clap::error::ErrorKind::ValueValidation, format!("{error:#}\n")).exit()
}

/// Grants anonymous reads under a prefix, optionally with listing. `None` revokes them.
async fn publish(client: &Client, bucket: &str, grant: Option<(&str, bool)>) -> anyhow::Result<Report> {
    let (_, info) = find_exact_bucket(client, bucket).await?;
    let after =
        change_policy(client, &info, |old, name| policy::publish(policy::PUBLISHED, old, name, grant))
            .await?;
    if grant.is_some() {
        setting::warn_unless_public(&after.1);
    } else {
        warn_if_still_public(&after.1, bucket);
    }
    Ok(report(after))
}

/// Warns if the bucket is still public after `unpublish`, which removes only the policy statement that `publish` added.
fn warn_if_still_public(bucket: &BucketInfo, name: &str) {
    if !bucket.access.as_ref().map_or(bucket.website_access, |access| access.properties.public) {
        return;
    }
    let advice = if bucket.website_access {
        format!("it is served as a website. To end that, run `hayloft bucket website {name} off`")
    } else {
        format!(
            "its policy or ACL allows anonymous access. Change that with `hayloft bucket set {name}` or `unset`"
        )
    };
    warn(&format!("the bucket is still public: {advice}"));
}

/// Replaces the bucket policy with the result of `change`, which receives the current policy and the bucket's name.
async fn change_policy(
    client: &Client,
    bucket: &BucketInfo,
    change: impl FnOnce(Option<&Value>, &str) -> Result<Option<Value>, serde_json::Error>,
) -> anyhow::Result<(Value, BucketInfo)> {
    let Some(name) = bucket.global_aliases.first() else {
        anyhow::bail!(
            "the bucket has no global name, which a policy needs: add one with `hayloft bucket alias`"
        );
    };
    let policy = change(bucket.settings.get("policy"), name);
    let policy = policy.context("cannot parse the bucket's policy")?.unwrap_or_default();
    setting::put(client, bucket, "policy", policy).await
}

/// Resolves `name`, a local alias of `key`, to its bucket.
async fn local_bucket(client: &Client, key: &str, name: &str) -> anyhow::Result<BucketInfo> {
    let key = find_exact_key(client, key).await?;
    let Some(bucket) =
        key.buckets.iter().find(|bucket| bucket.local_aliases.iter().any(|alias| alias == name))
    else {
        anyhow::bail!("key {} has no local alias `{name}`: see `hayloft key info`", key.access_key_id);
    };
    let id = bucket.id.to_string();
    Ok(client.get_as(Endpoint::GetBucketInfo, &[("id", &id)]).await?.1)
}

async fn alias(
    client: &Client,
    endpoint: Endpoint,
    bucket: &BucketInfo,
    name: &str,
    local: Option<&str>,
) -> anyhow::Result<Report> {
    let alias = match local {
        None => Alias::Global { global_alias: name.to_owned() },
        Some(key) => {
            let key = find_exact_key(client, key).await?;
            Alias::Local { access_key_id: key.access_key_id, local_alias: name.to_owned() }
        }
    };
    client.post(endpoint, &[], &BucketAlias { bucket_id: bucket.id, alias }).await?;
    find_bucket_access(client, &bucket.id.to_string()).await.map(report)
}

async fn change_access(client: &Client, endpoint: Endpoint, rights: &Rights) -> anyhow::Result<Report> {
    let (_, bucket) = find_exact_bucket(client, &rights.bucket).await?;
    let key = find_exact_key(client, &rights.key).await?;
    let permissions = BucketPermissions { read: rights.read, write: rights.write, owner: rights.owner };
    let is_grant = matches!(endpoint, Endpoint::AllowBucketKey);
    let heading = format!(
        "Access {} key {}.\n\n",
        if is_grant { "granted to" } else { "revoked from" },
        key_label(&key)
    );
    let report = |bucket| {
        let report = report(bucket);
        Report { text: format!("{heading}{}", report.text), ..report }
    };
    if rights.create {
        let id = &key.access_key_id;
        let change = |old: Option<&Value>, name: &str| policy::set_create_only(id, old, name, is_grant);
        let updated = change_policy(client, &bucket, change).await?;
        if !(rights.read || rights.write || rights.owner) {
            return Ok(report(updated));
        }
    }
    let body = BucketKeyPermissions { bucket_id: bucket.id, access_key_id: key.access_key_id, permissions };
    client.post(endpoint, &[], &body).await?;
    find_bucket_access(client, &bucket.id.to_string()).await.map(report)
}
