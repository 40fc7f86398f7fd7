//! Admin API endpoints that list, create, import, update and delete access keys.

use super::delegation::KEY_SECRETS;
use super::search::find_one;
use super::state::AdminCaller;
use super::tokens::expiration;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::id::BucketId;
use hayloft_common::schema::{BucketRow, KeyId, KeyRow, Permissions};
use hayloft_gateway_data::{KeyChange, NewKey};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    BucketPermissions, Endpoint, ImportKey, KeyBucket, KeyInfo, KeyListItem, KeyPermissions, KeySettings,
};
use std::collections::BTreeMap;

impl Admin {
    pub(super) async fn list_keys(&self, call: &Call) -> AdminResult<Vec<KeyListItem>> {
        let keys = self.gateway.control.list_keys().await?;
        let items = keys.iter().map(|row| KeyListItem {
            id: row.id.to_string(),
            name: row.name.value.clone(),
            expired: self.gateway.control.is_expired(row),
            created: Some(date::iso(row.created_ms)),
            expiration: row.expires_ms.value.map(date::iso),
        });
        paged(call, items.collect())
    }

    pub(super) async fn list_keys_info(&self, call: &Call) -> AdminResult<Vec<KeyInfo>> {
        let (keys, buckets) = (self.gateway.control.list_keys().await?, self.buckets_by_id().await?);
        Ok(paged(call, keys)?.iter().map(|row| self.describe_key(row, &buckets, false)).collect())
    }

    pub(super) async fn key_info(&self, call: &Call) -> AdminResult<KeyInfo> {
        let show = call.flag("showSecretKey");
        if show {
            call.caller.require(KEY_SECRETS, "show secret keys")?;
        }
        let id = match (call.query.get("id"), call.query.get("search")) {
            (Some(id), None) => KeyId(id.to_owned()),
            (None, Some(text)) => self.find_key(text).await?,
            _ => return Err(AdminError::bad_request("give either `id` or `search`")),
        };
        let row = self.resolve_key(call, &id.0).await?;
        let mut info = self.key_to_api(&row, show).await?;
        if call.flag("access") {
            info.access = Some(self.key_access(KeyRow::clone(&row)).await?);
        }
        Ok(info)
    }

    /// Reads the key that a call acts on, and records it for the audit trail.
    pub(super) async fn resolve_key(&self, call: &Call, id: &str) -> AdminResult<KeyRow> {
        let row = self.gateway.control.key_info(&KeyId(id.to_owned())).await?;
        call.record_key(&row);
        Ok(row)
    }

    async fn find_key(&self, text: &str) -> AdminResult<KeyId> {
        let keys = self.gateway.control.list_keys().await?;
        let found = find_one("keys", text, &keys, |key| (key.id.to_string(), key.name.value.clone()))?;
        let not_found = || AdminError::not_found("NoSuchAccessKey", format!("no key matches `{text}`"));
        found.map(|key| key.id.clone()).ok_or_else(not_found)
    }

    pub(super) async fn create_key(&self, call: &Call) -> AdminResult<KeyInfo> {
        let settings: KeySettings = call.json()?;
        crate::check_name(settings.name.as_deref())?;
        let new = NewKey {
            name: settings.name.clone().unwrap_or_default(),
            expires_ms: expiration(settings.expiration.as_deref(), settings.never_expires)?.flatten(),
            create_bucket: settings.allow.is_some_and(|allow| allow.create_bucket),
        };
        if new.create_bucket {
            authorize_create_bucket(&call.caller)?;
        }
        let row = self.gateway.control.create_key(new).await?;
        call.record_key(&row);
        call.record_begun();
        self.key_to_api(&row, true).await
    }

    pub(super) async fn import_key(&self, call: &Call) -> AdminResult<KeyInfo> {
        let import: ImportKey = call.json()?;
        for (what, is_valid) in [
            ("accessKeyId", KeyId::is_well_formed(&import.access_key_id)),
            ("secretAccessKey", KeyId::is_valid_secret(&import.secret_access_key)),
        ] {
            if !is_valid {
                return Err(AdminError::bad_request(format!("`{what}` is not valid: {}", KeyId::RULES)));
            }
        }
        crate::check_name(import.name.as_deref())?;
        let new = NewKey { name: import.name.unwrap_or_default(), ..NewKey::default() };
        let id = KeyId(import.access_key_id);
        let row = if call.flag("replaceSecret") {
            call.caller.require(KEY_SECRETS, "replace a key's secret")?;
            self.gateway.control.replace_secret(&id, import.secret_access_key).await?
        } else {
            self.gateway.control.import_key(id, import.secret_access_key, new).await?
        };
        call.record_key(&row);
        call.record_begun();
        self.key_to_api(&row, true).await
    }

    pub(super) async fn update_key(&self, call: &Call) -> AdminResult<KeyInfo> {
        let (id, settings): (_, KeySettings) = (call.required_param("id")?, call.json()?);
        crate::check_name(settings.name.as_deref())?;
        let create_bucket = match (settings.allow, settings.deny) {
            (_, Some(KeyPermissions { create_bucket: true })) => Some(false),
            (Some(KeyPermissions { create_bucket: true }), _) => Some(true),
            _ => None,
        };
        let key = self.resolve_key(call, id).await?;
        if create_bucket == Some(true) && !key.create_bucket.value {
            authorize_create_bucket(&call.caller)?;
        }
        // Renaming a key to an e-mail address lets that address's owner use it through single sign-on, so it needs the same scope as
        // reading the key's secret.
        let is_new_address = |name: &str| name.contains('@') && !name.eq_ignore_ascii_case(&key.name.value);
        if settings.name.as_deref().is_some_and(is_new_address) {
            call.caller.require(KEY_SECRETS, "rename a key to an e-mail address")?;
        }
        let change = KeyChange {
            expires_ms: expiration(settings.expiration.as_deref(), settings.never_expires)?,
            name: settings.name,
            create_bucket,
        };
        let row = self.gateway.control.update_key(&key.id, change).await?;
        call.record_begun();
        self.key_to_api(&row, false).await
    }

    pub(super) async fn delete_key(&self, call: &Call) -> AdminResult<()> {
        let key = self.resolve_key(call, call.required_param("id")?).await?;
        Ok(self.gateway.control.delete_key(&key.id).await?)
    }

    async fn key_to_api(&self, row: &KeyRow, show_secret: bool) -> AdminResult<KeyInfo> {
        Ok(self.describe_key(row, &self.buckets_by_id().await?, show_secret))
    }

    async fn buckets_by_id(&self) -> AdminResult<BTreeMap<BucketId, BucketRow>> {
        Ok(self.gateway.control.list_buckets().await?.into_iter().map(|row| (row.id, row)).collect())
    }

    fn describe_key(
        &self,
        row: &KeyRow,
        buckets: &BTreeMap<BucketId, BucketRow>,
        show_secret: bool,
    ) -> KeyInfo {
        let mut entries: BTreeMap<BucketId, KeyBucket> = BTreeMap::new();
        let entry = |id: &BucketId| {
            buckets.get(id).map(|bucket| KeyBucket {
                id: *id,
                global_aliases: bucket.names(),
                local_aliases: Vec::new(),
                permissions: BucketPermissions::default(),
            })
        };
        for (id, rights) in row.buckets.iter().filter(|(_, rights)| rights.value.any()) {
            if let Some(key_bucket) = entry(id) {
                entries.entry(*id).or_insert(key_bucket).permissions = permissions(rights.value);
            }
        }
        for (alias, target) in &row.local_aliases {
            if let Some(id) = target.value
                && let Some(key_bucket) = entry(&id)
            {
                entries.entry(id).or_insert(key_bucket).local_aliases.push(alias.clone());
            }
        }
        KeyInfo {
            access_key_id: row.id.to_string(),
            secret_access_key: show_secret.then(|| row.secret.clone()),
            name: row.name.value.clone(),
            created: Some(date::iso(row.created_ms)),
            expiration: row.expires_ms.value.map(date::iso),
            expired: self.gateway.control.is_expired(row),
            permissions: KeyPermissions { create_bucket: row.create_bucket.value },
            buckets: entries.into_values().collect(),
            access: None,
            public_url: self.domains.public_url.clone().filter(|_| show_secret),
        }
    }
}

fn authorize_create_bucket(caller: &AdminCaller) -> AdminResult<()> {
    Ok(caller.require(Endpoint::CreateBucket.name(), "allow a key to create buckets")?)
}

pub(super) fn permissions(rights: Permissions) -> BucketPermissions {
    BucketPermissions { read: rights.read, write: rights.write, owner: rights.owner }
}

/// The part of a list that `offset` and `limit` ask for.
pub(super) fn paged<T>(call: &Call, items: Vec<T>) -> AdminResult<Vec<T>> {
    let number = |name: &str, default: usize| match call.query.get(name) {
        None => Ok(default),
        Some(text) => text.parse().map_err(|_| AdminError::bad_request(format!("`{name}` is not a number"))),
    };
    let (offset, limit) = (number("offset", 0)?, number("limit", usize::MAX)?);
    Ok(items.into_iter().skip(offset).take(limit).collect())
}
