//! Reports of effective access, for a bucket and for a key. What a caller can do is decided by [`hayloft_gateway_api::authorize::effective`].

use super::{Admin, AdminResult};
use hayloft_common::crdt::{Lww, LwwMap};
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Lifecycle, ObjectLock, Origin, Setting as _, Versioning, Website};
use hayloft_common::schema::{BucketRow, KeyId, KeyRow, Permissions, SettingsRow};
use hayloft_gateway_api::authorize::effective;
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::{Bucket, CallerAccess, DomainError, VersioningMode};
use hayloft_gateway_data::{ControlRows, Freshness};
use hayloft_proto::admin::{
    AccessGrant, AccessOfKey, AccessSource, AccessToBucket, BucketAccess, BucketProperties, EffectiveAccess,
    FeatureState,
};
use std::sync::Arc;

/// A placeholder for any key that no policy or ACL mentions. Its id and name are the literal policy variables, so a pattern such as
/// `home/${aws:username}/*` appears unchanged in the report.
fn placeholder_key() -> Arc<KeyRow> {
    Arc::new(KeyRow {
        id: KeyId("${aws:userid}".to_owned()),
        secret: String::new(),
        created_ms: 0,
        deleted: false,
        name: Lww { value: "${aws:username}".to_owned(), ..Lww::default() },
        expires_ms: Lww::default(),
        create_bucket: Lww::default(),
        buckets: LwwMap::new(),
        local_aliases: LwwMap::new(),
        sealed: None,
    })
}

fn rights_of(key: &KeyRow, bucket: BucketId) -> Permissions {
    key.buckets.get(&bucket).map_or_default(|rights| rights.value)
}

/// The bucket's access rules, for a caller with no key rights.
fn caller_access(row: &BucketRow, settings: &Settings) -> Result<CallerAccess, DomainError> {
    let bucket = Arc::new(Bucket { name: row.id.to_string(), row: row.clone() });
    Ok(CallerAccess { bucket, permissions: Permissions::default(), rules: settings.rules()? })
}

/// Whether a caller has a name by which to address the bucket.
fn is_addressable(row: &BucketRow, key: Option<&Arc<KeyRow>>) -> bool {
    let is_local = |key: &Arc<KeyRow>| key.local_aliases.values().any(|target| target.value == Some(row.id));
    !row.names().is_empty() || key.is_some_and(is_local)
}

fn access_of(bucket: &CallerAccess, key: Option<&Arc<KeyRow>>) -> EffectiveAccess {
    let row = &bucket.bucket.row;
    if !is_addressable(row, key) {
        return no_access("none (the bucket has no name for this caller)");
    }
    let permissions = key.map_or_default(|key| rights_of(key, row.id));
    let grants = effective::grants(&CallerAccess { permissions, ..bucket.clone() }, key);
    EffectiveAccess { summary: summary(&grants), grants }
}

fn no_access(summary: &str) -> EffectiveAccess {
    EffectiveAccess { grants: Vec::new(), summary: summary.to_owned() }
}

/// Describes grants as text. Operations with the same restrictions form one clause, which starts with the restrictions.
/// Placed at the end, the restrictions would seem to apply only to the last operation.
fn summary(grants: &[AccessGrant]) -> String {
    let mut clauses: Vec<(Vec<&str>, (String, &str))> = Vec::new();
    for grant in grants {
        let mut words = Vec::new();
        match grant.objects.as_str() {
            "*" => {}
            "" => words.push("with an empty prefix".to_owned()),
            pattern => words.push(pattern.to_owned()),
        }
        if !grant.except.is_empty() {
            words.push(format!("except {}", grant.except.join(", ")));
        }
        if grant.create_only {
            words.push("without overwriting".to_owned());
        }
        if !grant.conditions.is_empty() {
            words.push(format!("depending on {}", grant.conditions.join(", ")));
        }
        let source = match grant.source {
            AccessSource::KeyRights => "(key rights)",
            AccessSource::Policy => "(policy)",
            AccessSource::Acl => "(ACL)",
        };
        let restrictions = (words.join(" "), source);
        match clauses.iter_mut().find(|(_, other)| *other == restrictions) {
            Some((operations, _)) => operations.push(&grant.operation),
            None => clauses.push((vec![&grant.operation], restrictions)),
        }
    }
    let clauses = clauses.iter().map(|(operations, (limits, source))| match &operations[..] {
        _ if limits.is_empty() => format!("{} {source}", operations.join(", ")),
        [operation] => format!("{operation} {limits} {source}"),
        _ if limits.starts_with("except ") => {
            format!("all objects {limits}: {} {source}", operations.join(", "))
        }
        _ => format!("{limits}: {} {source}", operations.join(", ")),
    });
    if grants.is_empty() { "none".to_owned() } else { clauses.collect::<Vec<_>>().join("; ") }
}

/// Summarizes a bucket's settings. Unreadable settings are reported in the result, so that one damaged bucket cannot fail a listing.
pub(super) fn properties(row: &BucketRow, settings: &Settings) -> BucketProperties {
    read_properties(row, settings).unwrap_or_else(|error| BucketProperties {
        labels: vec!["unreadable settings".to_owned()],
        error: Some(error.to_string()),
        ..BucketProperties::default()
    })
}

fn read_properties(row: &BucketRow, settings: &Settings) -> Result<BucketProperties, DomainError> {
    let bucket = caller_access(row, settings)?;
    let versioning = match (settings.versioning_mode()?, settings.get::<Versioning>()?) {
        (VersioningMode::Enabled, _) => FeatureState::Enabled,
        (_, Some(_)) => FeatureState::Suspended,
        (_, None) => FeatureState::Off,
    };
    let owner = CallerAccess { permissions: Permissions::ALL, ..bucket.clone() };
    let protection = match (effective::could_delete_versions(&owner, &placeholder_key()), versioning) {
        (false, FeatureState::Enabled) => FeatureState::Enabled,
        (false, FeatureState::Suspended) => FeatureState::Suspended,
        _ => FeatureState::Off,
    };
    let public = !access_of(&bucket, None).grants.is_empty();
    let object_lock = settings.get::<ObjectLock>()?.is_some();
    let labels = [
        (public, "public"),
        (versioning == FeatureState::Enabled, "versioned"),
        (versioning == FeatureState::Suspended, "versioning suspended"),
        (object_lock, "locked"),
        (protection == FeatureState::Enabled, "protected"),
        (protection == FeatureState::Suspended, "protection suspended"),
        (!settings.default_class()?.is_standard(), "coded"),
    ];
    Ok(BucketProperties {
        public,
        versioning,
        object_lock,
        protection,
        noncurrent_days: settings.get::<Lifecycle>()?.and_then(|rules| rules.shortest_noncurrent_days()),
        public_object_acls: effective::object_acls_can_publish(&bucket),
        labels: labels.iter().filter(|(applies, _)| *applies).map(|(_, word)| (*word).to_owned()).collect(),
        website: settings.row.document(Website::NUMBER).is_some(),
        migrating: matches!(settings.get(), Ok(Some(Origin { is_detached: false, .. }))),
        error: None,
    })
}

/// The settings of all buckets, fetched together.
pub(super) struct AllSettings(ControlRows<Settings>);

impl AllSettings {
    pub(super) fn of(&self, bucket: BucketId) -> Arc<Settings> {
        self.0
            .get(&bucket.0[..])
            .cloned()
            .unwrap_or_else(|| Arc::new(SettingsRow { bucket, ..SettingsRow::default() }.into()))
    }
}

impl Admin {
    pub(super) async fn all_settings(&self) -> AdminResult<AllSettings> {
        Ok(AllSettings(self.gateway.control.settings_listing(Freshness::Latest).await?))
    }

    fn deny_if_expired(&self, key: &KeyRow, access: EffectiveAccess) -> EffectiveAccess {
        if self.gateway.control.is_expired(key) { no_access("none (the key has expired)") } else { access }
    }

    pub(super) async fn bucket_access(&self, id: BucketId) -> AdminResult<BucketAccess> {
        let control = &self.gateway.control;
        let (row, settings, all_keys) =
            tokio::try_join!(control.bucket_row(id), control.read_settings(id), control.list_keys())?;
        let properties = properties(&row, &settings);
        if properties.error.is_some() {
            return Ok(BucketAccess { properties, ..BucketAccess::default() });
        }
        let bucket = caller_access(&row, &settings)?;
        let other_keys = access_of(&bucket, Some(&placeholder_key()));
        let mut keys = Vec::new();
        for key in all_keys.into_iter().map(Arc::new) {
            tokio::task::yield_now().await;
            let access = access_of(&bucket, Some(&key));
            if rights_of(&key, id).any() || access.grants != other_keys.grants {
                keys.push(AccessOfKey {
                    access_key_id: key.id.to_string(),
                    name: key.name.value.clone(),
                    access: self.deny_if_expired(&key, access),
                });
            }
        }
        Ok(BucketAccess { properties, anonymous: access_of(&bucket, None), other_keys, keys })
    }

    pub(super) async fn key_access(&self, key: KeyRow) -> AdminResult<Vec<AccessToBucket>> {
        let (key, all) = (Arc::new(key), self.all_settings().await?);
        let mut accessible = Vec::new();
        for row in self.gateway.control.list_buckets().await? {
            tokio::task::yield_now().await;
            let settings = all.of(row.id);
            let access = match caller_access(&row, &settings) {
                Ok(bucket) => access_of(&bucket, Some(&key)),
                // Real requests also fail authorization when the settings cannot be read.
                Err(_) => no_access("none (the bucket's settings cannot be read)"),
            };
            if rights_of(&key, row.id).any() || !access.grants.is_empty() {
                accessible.push(AccessToBucket {
                    id: row.id,
                    global_aliases: row.names(),
                    properties: properties(&row, &settings),
                    access: self.deny_if_expired(&key, access),
                });
            }
        }
        Ok(accessible)
    }
}
