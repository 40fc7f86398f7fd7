//! Admin API endpoints for buckets, their aliases, their settings and the permissions of keys on them.

use super::keys::{paged, permissions};
use super::search::ambiguous;
use super::{Admin, AdminError, AdminResult, Call, access};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::id::BucketId;
use hayloft_common::policy;
use hayloft_common::schema::setting::number::LIFECYCLE_LEASE;
use hayloft_common::schema::setting::{
    BucketPolicy, Kind, Refusal, SETTINGS, Setting as _, Versioning, aws_json,
};
use hayloft_common::schema::{self, BucketRow, KeyId, KeyRow, Permissions};
use hayloft_gateway_api::s3::xml::encode_setting;
use hayloft_gateway_data::limits::CONTROL_PROPAGATION;
use hayloft_gateway_data::store::undo::ensure_point;
use hayloft_gateway_data::{self as data, Bucket, BucketCounters, DomainError, NewBucket};
use hayloft_gateway_data::{ControlRows, Freshness};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    Alias, BucketAlias, BucketInfo, BucketKey, BucketKeyPermissions, BucketListItem, BucketPermissions,
    BucketSize, ClassConversion, CreateBucket, DeletedBucket, LocalAlias, Quotas, SetStorageClass,
    UpdateBucket, WebsiteAccess, WebsiteConfig,
};
use hayloft_proto::message::point::EnsurePoint;
use serde::Deserialize as _;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// How many buckets are counted at once. Each count is a small call to every node.
const CONCURRENT_SIZES: usize = 128;

fn permissions_from_api(permissions: BucketPermissions) -> Permissions {
    Permissions { read: permissions.read, write: permissions.write, owner: permissions.owner }
}

fn quotas_to_api(row: &BucketRow) -> Quotas {
    Quotas { max_size: row.quotas.value.max_bytes, max_objects: row.quotas.value.max_objects }
}

fn conversion_to_api(record: &data::ClassConversion) -> ClassConversion {
    let data::ClassConversion { converted, converted_bytes, failed, is_done, .. } = *record;
    ClassConversion { converted, converted_bytes, failed, done: is_done }
}

fn local_aliases(keys: &ControlRows<KeyRow>) -> BTreeMap<BucketId, Vec<LocalAlias>> {
    let mut by_bucket: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for key in keys.values() {
        for (alias, bucket) in
            key.local_aliases.iter().filter_map(|(alias, target)| Some((alias, target.value?)))
        {
            by_bucket
                .entry(bucket)
                .or_default()
                .push(LocalAlias { access_key_id: key.id.to_string(), alias: alias.clone() });
        }
    }
    by_bucket
}

pub(super) fn no_such_bucket(text: &str) -> AdminError {
    AdminError::not_found("NoSuchBucket", format!("there is no bucket `{text}`"))
}

impl Admin {
    pub(super) async fn list_buckets(&self, call: &Call) -> AdminResult<Vec<BucketListItem>> {
        let (buckets, keys) = tokio::try_join!(
            self.gateway.control.list_buckets(),
            self.gateway.control.key_listing(Freshness::Latest)
        )?;
        let (mut buckets, mut local_aliases) = (paged(call, buckets)?, local_aliases(&keys));
        if let Some(ids) = call.query.get("ids") {
            let requested: BTreeSet<&str> = ids.split(',').collect();
            buckets.retain(|row| requested.contains(&*row.id.to_string()));
        }
        let mut sizes = Vec::new();
        if call.flag("sizes") {
            let reads: Vec<_> = buckets.iter().map(|row| Box::pin(self.bucket_size(row))).collect();
            sizes = stream::iter(reads).buffered(CONCURRENT_SIZES).try_collect().await?;
        }
        let settings = if call.flag("access") { Some(self.all_settings().await?) } else { None };
        let items = buckets.iter().enumerate().map(|(i, row)| BucketListItem {
            id: row.id,
            created: date::iso(row.created_ms),
            global_aliases: row.names(),
            local_aliases: local_aliases.remove(&row.id).unwrap_or_default(),
            size: sizes.get(i).copied(),
            access: settings.as_ref().map(|all| access::properties(row, &all.of(row.id))),
        });
        Ok(items.collect())
    }

    async fn bucket_size(&self, row: &BucketRow) -> AdminResult<BucketSize> {
        let (usage, items) =
            futures::join!(self.monitor.bucket_usage(row), self.gateway.control.item_totals(row.id));
        let (BucketCounters { objects, bytes, part_bytes, .. }, locked_bytes) = usage?;
        let (upload_bytes, item_bytes) = (Some(part_bytes), items.map(|items| items.bytes));
        Ok(BucketSize { objects, bytes, quotas: quotas_to_api(row), locked_bytes, upload_bytes, item_bytes })
    }

    pub(super) async fn list_buckets_info(&self, call: &Call) -> AdminResult<Vec<BucketInfo>> {
        let mut out = Vec::new();
        for row in paged(call, self.gateway.control.list_buckets().await?)? {
            out.push(self.bucket_to_api(row.id).await?);
        }
        Ok(out)
    }

    pub(super) async fn bucket_info(&self, call: &Call) -> AdminResult<BucketInfo> {
        let query = &call.query;
        let id = match (query.get("id"), query.get("globalAlias"), query.get("search")) {
            (Some(id), None, None) => bucket_id(id)?,
            (None, Some(name), None) => self.bucket_named(name).await?,
            (None, None, Some(text)) => self.find_bucket(text).await?,
            _ => return Err(AdminError::bad_request("give one of `id`, `globalAlias` and `search`")),
        };
        let mut info = self.bucket_to_api(id).await?;
        call.record_bucket_named(id, info.global_aliases.first());
        if call.flag("access") {
            info.access = Some(self.bucket_access(id).await?);
        }
        Ok(info)
    }

    async fn bucket_named(&self, name: &str) -> AdminResult<BucketId> {
        let buckets = self.gateway.control.list_buckets().await?;
        let found = buckets.iter().find(|row| row.names().iter().any(|n| n == name));
        found.map(|row| row.id).ok_or_else(|| no_such_bucket(name))
    }

    /// The bucket of that name, or the one whose id begins with `text`.
    async fn find_bucket(&self, text: &str) -> AdminResult<BucketId> {
        let buckets = self.gateway.control.list_buckets().await?;
        if let Some(row) = buckets.iter().find(|row| row.names().iter().any(|n| n == text)) {
            return Ok(row.id);
        }
        let found: Vec<&BucketRow> =
            buckets.iter().filter(|row| !text.is_empty() && row.id.to_string().starts_with(text)).collect();
        match found[..] {
            [bucket] => Ok(bucket.id),
            [] => Err(no_such_bucket(text)),
            _ => {
                let found = found.iter().map(|row| (row.id.to_string(), row.names().join(", ")));
                Err(ambiguous("buckets", text, found.collect()))
            }
        }
    }

    async fn bucket_to_api(&self, id: BucketId) -> AdminResult<BucketInfo> {
        let data::BucketInfo { row, keys, counters, items } = self.gateway.control.bucket_info(id).await?;
        let settings = self.gateway.control.read_settings(id).await?;
        let has_origin = matches!(settings.active_origin(), Ok(Some(_)));
        let (storage_class, conversion) = (settings.default_class()?, settings.class_conversion()?);
        let offline_reads = Some(settings.has_offline_reads());
        let parse_setting = |kind: &Kind| {
            let json = settings.row.document(kind.number)?;
            let damaged = |e| DomainError::Damaged { detail: format!("the setting `{}`: {e}", kind.name) };
            Some(serde_json::from_slice(json).map_err(damaged).map(|json| (kind.name.to_owned(), json)))
        };
        let settings =
            SETTINGS.iter().filter_map(parse_setting).collect::<Result<BTreeMap<String, Value>, _>>()?;
        let list = |setting: &str, field: &str| settings.get(setting)?.get(field)?.as_array().cloned();
        let website = settings.get("website").map(|website| WebsiteConfig {
            index_document: text(&website["IndexDocument"]["Suffix"]).unwrap_or_default(),
            error_document: text(&website["ErrorDocument"]["Key"]),
            routing_rules: website["RoutingRules"]["RoutingRule"].as_array().cloned(),
        });
        let keys = keys.into_iter().map(|key| BucketKey {
            access_key_id: key.id.to_string(),
            name: key.name,
            permissions: permissions(key.permissions),
            bucket_local_aliases: key.local_aliases,
        });
        Ok(BucketInfo {
            id: row.id,
            created: date::iso(row.created_ms),
            global_aliases: row.names(),
            keys: keys.collect(),
            website_access: website.is_some(),
            website_config: website,
            cors_rules: list("cors", "CORSRule"),
            lifecycle_rules: list("lifecycle", "Rule"),
            quotas: quotas_to_api(&row),
            monotonic_reads: row.monotonic_reads.value,
            offline_reads,
            index_shards: Some(row.index_shards),
            storage_class,
            class_conversion: conversion.as_ref().map(conversion_to_api),
            has_coding: self.gateway.control.has_coding(),
            settings,
            access: None,
            has_origin,
            items: items.map(|items| items.entries),
            item_bytes: items.map(|items| items.bytes),
            objects: counters.objects,
            bytes: counters.bytes,
            unfinished_uploads: counters.uploads,
            unfinished_multipart_uploads: counters.uploads,
            unfinished_multipart_upload_parts: counters.parts,
            unfinished_multipart_upload_bytes: counters.part_bytes,
        })
    }

    pub(super) async fn create_bucket(&self, call: &Call) -> AdminResult<BucketInfo> {
        let request: CreateBucket = call.json()?;
        let local = request
            .local_alias
            .map(|local| (KeyId(local.access_key_id), local.alias, permissions_from_api(local.allow)));
        let new = NewBucket {
            global_alias: request.global_alias,
            allow: local
                .as_ref()
                .filter(|(_, _, grant)| grant.any())
                .map(|(key, _, grant)| (key.clone(), *grant)),
            local_alias: local.map(|(key, alias, _)| (key, alias)),
            index_shards: request.index_shards,
        };
        let row = self.gateway.control.create_bucket(new).await?;
        call.record_bucket(&row);
        call.record_begun();
        self.bucket_to_api(row.id).await
    }

    pub(super) async fn update_bucket(&self, call: &Call) -> AdminResult<BucketInfo> {
        let (id, request): (_, UpdateBucket) = (call.required_param("id")?, call.json()?);
        let id = self.resolve_bucket(call, bucket_id(id)?).await?.id();
        let UpdateBucket { website_access, cors_rules, lifecycle_rules, .. } = &request;
        if let Some(access) = website_access {
            self.set_website(call, id, access).await?;
        }
        for (setting, field, rules) in
            [("cors", "CORSRule", cors_rules), ("lifecycle", "Rule", lifecycle_rules)]
        {
            match rules.as_deref() {
                None => {}
                Some([]) => self.set_setting(call, id, setting, &Value::Null).await?,
                Some(rules) => self.set_setting(call, id, setting, &json!({ field: rules })).await?,
            }
        }
        if let Some(Quotas { max_size, max_objects }) = request.quotas {
            let quotas = schema::Quotas { max_bytes: max_size, max_objects };
            self.gateway.control.set_quotas(id, quotas).await?;
            call.record_begun();
        }
        if let Some(on) = request.monotonic_reads {
            self.gateway.control.set_monotonic_reads(id, on).await?;
            call.record_begun();
        }
        if let Some(on) = request.offline_reads {
            self.gateway.control.set_offline_reads(id, on).await?;
            call.record_begun();
        }
        if let Some(SetStorageClass { default, convert_existing }) = request.storage_class {
            self.gateway.control.set_default_class(id, default, convert_existing).await?;
            call.record_begun();
            // Waits for all gateways to see the setting, so that every upload after the response has the new class.
            tokio::time::sleep(CONTROL_PROPAGATION).await;
        }
        for (name, value) in &request.settings {
            self.set_setting(call, id, name, value).await?;
        }
        self.bucket_to_api(id).await
    }

    /// Sets a setting, given as JSON (stored format or the AWS CLI's) or as a text with S3's XML; `null` deletes it.
    async fn set_setting(&self, call: &Call, id: BucketId, name: &str, value: &Value) -> AdminResult<()> {
        let kind = match Kind::named(name) {
            Some(kind) => kind,
            // An unknown setting is never set, so there is nothing to delete.
            None if value.is_null() => return Ok(()),
            None => return Err(AdminError::bad_request(format!("there is no bucket setting `{name}`"))),
        };
        let invalid = |e: Refusal| AdminError::bad_request(format!("`{name}`: {e}"));
        let document = match value {
            Value::Null => None,
            Value::String(xml) if xml.trim_start_matches('\u{feff}').trim_start().starts_with('<') => {
                let document = encode_setting(xml.as_bytes(), kind);
                Some(document.map_err(|e| AdminError::bad_request(format!("`{name}`: {}", e.message)))?)
            }
            value => {
                let names = self.gateway.control.bucket_row(id).await?.names();
                let value = aws_json::to_stored_format(kind, value.clone(), &names)
                    .map_err(|reason| invalid(Refusal::Malformed(reason)))?;
                let with_location = |e| AdminError { location: policy_error_location(&value), ..invalid(e) };
                Some(kind.encode_json(value.to_string().as_bytes()).map_err(with_location)?)
            }
        };
        self.gateway.control.set_setting(id, kind.number, document).await?;
        call.record_begun();
        if kind.number == Versioning::NUMBER {
            // Waits for all gateways to see the setting, so that every write after the response is versioned.
            tokio::time::sleep(CONTROL_PROPAGATION).await;
            let bucket = self.stored_bucket(id).await?;
            self.gateway.objects.on_versioning_enabled(&bucket).await?;
        }
        Ok(())
    }

    /// Enables or disables website hosting, together with public read access.
    async fn set_website(&self, call: &Call, id: BucketId, access: &WebsiteAccess) -> AdminResult<()> {
        let row = self.gateway.control.bucket_row(id).await?;
        let current = self.bucket_to_api(id).await?;
        let name = row.names().into_iter().next();
        let WebsiteAccess { enabled, index_document, error_document, routing_rules } = access;
        let website = enabled.then(|| {
            let index = index_document.as_deref().unwrap_or("index.html");
            let mut website = json!({"IndexDocument": {"Suffix": index}});
            if let Some(key) = error_document {
                website["ErrorDocument"] = json!({ "Key": key });
            }
            if let Some(rules) = routing_rules.as_ref().filter(|rules| !rules.is_empty()) {
                website["RoutingRules"] = json!({ "RoutingRule": rules });
            }
            website
        });
        let Some(name) = name else {
            return match website {
                None => Ok(()),
                Some(_) => Err(AdminError::bad_request(
                    "a website needs a global alias: add one to the bucket first",
                )),
            };
        };
        let old = current.settings.get("policy");
        let public_grant = website.is_some().then_some(("", false));
        let policy = policy::publish(policy::WEBSITE, old, &name, public_grant)
            .map_err(|e| AdminError::bad_request(format!("the bucket's policy cannot be read: {e}")))?;
        if website.as_ref() != current.settings.get("website") {
            self.set_setting(call, id, "website", &website.unwrap_or_default()).await?;
        }
        if policy.as_ref() != old {
            self.set_setting(call, id, "policy", &policy.unwrap_or_default()).await?;
        }
        Ok(())
    }

    /// First makes sure that a recovery point has the bucket's names and settings. The deletion does not depend on that.
    pub(super) async fn delete_bucket(&self, call: &Call) -> AdminResult<Option<DeletedBucket>> {
        let row = self.gateway.control.bucket_row(bucket_id(call.required_param("id")?)?).await?;
        call.record_bucket(&row);
        let bucket = Bucket { name: data::bucket_name(&row), row };
        // A point would retain the objects that the operator deletes next.
        self.gateway.objects.check_empty(&bucket).await?;
        let (row, settings) = (&bucket.row, self.gateway.control.settings(bucket.id()).await?);
        let stamps = settings.row.documents.range(..LIFECYCLE_LEASE).map(|(_, document)| document.stamp);
        let stamps = stamps
            .chain(row.aliases.values().map(|alias| alias.stamp))
            .chain([row.quotas.stamp, row.monotonic_reads.stamp]);
        let changed_ms = stamps.map(|stamp| stamp.micros / 1000).fold(row.created_ms, u64::max);
        let unchanged_ms = self.monitor.now_ms().saturating_sub(changed_ms);
        let point =
            ensure_point(self.membership.cluster(), EnsurePoint::BeforeBucketDeletion { unchanged_ms }).await;
        call.record_details(self.undelivered_events(bucket.id()).await);
        self.gateway.overlay.delete_bucket(&bucket).await?;
        Ok(call.flag("extended").then(|| DeletedBucket {
            warning: point.as_ref().err().map(ToString::to_string),
            recovery_point: point.ok().map(date::iso),
        }))
    }

    /// Describes the events that deleting the bucket may drop. Empty if there are none, or if the feed cannot be read.
    async fn undelivered_events(&self, id: BucketId) -> Vec<String> {
        let subscribers = self.feed_of(id).await.map_or_default(|feed| feed.subscribers);
        let waiting = subscribers.iter().filter(|subscriber| subscriber.backlog > 0).map(|subscriber| {
            let qualifier = if subscriber.backlog_capped { "more than " } else { "" };
            format!(
                "{qualifier}{} events were still waiting for the target \"{}\"",
                subscriber.backlog, subscriber.target
            )
        });
        waiting.collect()
    }

    pub(super) async fn add_alias(&self, call: &Call) -> AdminResult<BucketInfo> {
        let request: BucketAlias = call.json()?;
        let id = self.resolve_bucket(call, request.bucket_id).await?.id();
        match request.alias {
            Alias::Global { global_alias } => {
                self.gateway.control.add_global_alias(id, &global_alias).await?;
            }
            Alias::Local { access_key_id, local_alias } => {
                let key = self.resolve_key(call, &access_key_id).await?;
                self.gateway.control.add_local_alias(id, &key.id, &local_alias).await?;
            }
        }
        call.record_begun();
        self.bucket_to_api(id).await
    }

    pub(super) async fn remove_alias(&self, call: &Call) -> AdminResult<BucketInfo> {
        let request: BucketAlias = call.json()?;
        let id = self.resolve_bucket(call, request.bucket_id).await?.id();
        match request.alias {
            Alias::Global { global_alias } => {
                self.gateway.control.remove_global_alias(id, &global_alias).await?;
            }
            Alias::Local { access_key_id, local_alias } => {
                let key = self.resolve_key(call, &access_key_id).await?;
                self.gateway.control.remove_local_alias(id, &key.id, &local_alias).await?;
            }
        }
        call.record_begun();
        self.bucket_to_api(id).await
    }

    pub(super) async fn change_permissions(&self, call: &Call, grant: bool) -> AdminResult<BucketInfo> {
        let request: BucketKeyPermissions = call.json()?;
        let key = self.resolve_key(call, &request.access_key_id).await?.id;
        let id = self.resolve_bucket(call, request.bucket_id).await?.id();
        if grant {
            self.gateway.control.allow(id, &key, permissions_from_api(request.permissions)).await?;
        } else {
            self.gateway.control.deny(id, &key, permissions_from_api(request.permissions)).await?;
        }
        call.record_begun();
        self.bucket_to_api(id).await
    }
}

/// The location of the error in a stored-format policy; `None` for other settings, and for errors of the document as a whole.
fn policy_error_location(setting: &Value) -> Option<String> {
    let error = BucketPolicy::deserialize(setting).ok()?.read().err()?;
    Some(error.at).filter(|at| at.starts_with(char::is_uppercase))
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

pub(super) fn bucket_id(text: &str) -> AdminResult<BucketId> {
    text.parse().map_err(|_| no_such_bucket(text))
}
