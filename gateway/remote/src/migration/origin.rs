//! Attaches and detaches a bucket's origin (the S3 store that it migrates from), and reports the status of the migration.

use super::compare::Depth;
use super::error::MigrationError;
use super::progress::{self, FINDINGS, Findings};
use super::{probe, verify};
use hayloft_common::boxed;
use hayloft_common::date::write_iso;
use hayloft_common::id::BucketId;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::setting::{self, Origin, Setting as _};
use hayloft_gateway_data::limits::CONTROL_PROPAGATION;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ListVersions, VersionKind, VersionStart};
use hayloft_proto::admin::{BucketOrigin, OtherStore};

/// After a verification that passed within this time, removing the origin only compares the listings again.
const VERIFICATION_VALID_MS: u64 = 60 * 60 * 1000;
/// The maximum number of differences listed in an error message.
const MAX_LISTED_DIFFERENCES: usize = 3;

/// Converts another store's address and key to the stored setting.
pub fn setting_of(store: OtherStore) -> Result<Origin, DomainError> {
    let OtherStore {
        endpoint,
        region,
        bucket,
        access_key_id,
        secret_access_key,
        session_token,
        virtual_host,
        ca_certificates,
    } = store;
    let origin = Origin {
        endpoint,
        region,
        bucket,
        access_key_id,
        secret_access_key,
        session_token,
        virtual_host,
        ca_certificates,
        ..Origin::default()
    };
    origin.check().map_err(|e| DomainError::InvalidArgument { reason: e.to_string() })?;
    Ok(origin)
}

/// The status of a migration that has done nothing yet, without the origin's secrets.
fn initial_status(origin: Origin, warnings: Vec<String>) -> BucketOrigin {
    let Origin { endpoint, region, bucket, access_key_id, virtual_host, is_filled, .. } = origin;
    BucketOrigin {
        origin: OtherStore { endpoint, region, bucket, access_key_id, virtual_host, ..OtherStore::default() },
        filled: is_filled,
        objects: 0,
        bytes: 0,
        gateways: 0,
        failures: Vec::new(),
        warnings,
        verified_at: None,
    }
}

/// Probes a store, and makes it the bucket's origin unless `dry_run` is set. Setting an origin again restarts the background copy.
#[boxed]
pub async fn set(
    gateway: &Gateway,
    bucket: &Bucket,
    origin: Origin,
    dry_run: bool,
) -> Result<BucketOrigin, MigrationError> {
    let remote = gateway.overlay.connect(&origin)?;
    // Check this before reading any object: a bucket that is its own origin would forward each request to itself forever.
    if remote.hayloft_bucket_id().await? == Some(bucket.id().to_string()) {
        let reason = "the origin is this bucket itself: give the address of the old store".to_owned();
        return Err(DomainError::InvalidArgument { reason }.into());
    }
    let warnings = probe::warnings(gateway, bucket, &*remote).await?;
    if dry_run {
        return Ok(initial_status(origin, warnings));
    }
    // Results for the previous origin do not apply to this one.
    let settings = gateway.control.read_settings(bucket.id()).await?;
    for (number, mut record) in progress::of_gateways(&settings.row) {
        (record.idle_with, record.failures) = (None, Vec::new());
        gateway.control.set_record(bucket.id(), number, &record).await?;
    }
    let findings = Findings { warnings, verified_ms: None, ..progress::findings(&settings.row) };
    gateway.control.set_record(bucket.id(), FINDINGS, &findings).await?;
    publish(gateway, bucket.id(), &origin).await?;
    status(gateway, bucket.id()).await
}

/// Writes the setting, and waits until all gateways apply it.
async fn publish(gateway: &Gateway, bucket: BucketId, origin: &Origin) -> Result<(), DomainError> {
    gateway.control.set_record(bucket, Origin::NUMBER, origin).await?;
    tokio::time::sleep(CONTROL_PROPAGATION).await;
    Ok(())
}

#[boxed]
pub async fn status(gateway: &Gateway, bucket: BucketId) -> Result<BucketOrigin, MigrationError> {
    let settings = gateway.control.read_settings(bucket).await?;
    let origin = settings.active_origin()?.cloned().ok_or(MigrationError::NoOrigin)?;
    let (gateways, findings) = (progress::of_gateways(&settings.row), progress::findings(&settings.row));
    let mut failures: Vec<String> = gateways.values().flat_map(|record| record.failures.clone()).collect();
    // Hide failures once the copy is complete: a stopped gateway's record may still list stale ones.
    failures.retain(|_| !origin.is_filled);
    failures.sort_unstable();
    failures.dedup();
    Ok(BucketOrigin {
        objects: gateways.values().map(|record| record.objects).sum(),
        bytes: gateways.values().map(|record| record.bytes).sum(),
        gateways: gateways.len(),
        failures,
        verified_at: findings.verified_ms.map(write_iso),
        ..initial_status(origin, findings.warnings)
    })
}

/// Detaches the origin, and returns its last status. Unless `force` is set, a verification must pass first.
#[boxed]
pub async fn remove(gateway: &Gateway, bucket: &Bucket, force: bool) -> Result<BucketOrigin, MigrationError> {
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let origin = settings.active_origin()?.cloned().ok_or(MigrationError::NoOrigin)?;
    let verified_ms = progress::findings(&settings.row).verified_ms;
    if !force {
        let is_recent = verified_ms
            .is_some_and(|at| at.abs_diff(gateway.overlay.env.wall_millis()) <= VERIFICATION_VALID_MS);
        if !origin.is_filled && !is_recent {
            return Err(MigrationError::NotFilled);
        }
        let comparison =
            verify::run(gateway, bucket, if is_recent { Depth::Listings } else { Depth::Attributes }).await?;
        if comparison.passed != Some(true) {
            let missing = comparison.missing.iter().map(|key| format!("{key} is missing here"));
            let examples: Vec<String> =
                missing.chain(comparison.different.clone()).take(MAX_LISTED_DIFFERENCES).collect();
            let count = comparison.missing.len() + comparison.different.len();
            return Err(MigrationError::NotVerified { count, examples: examples.join("; ") });
        }
    }
    let last = status(gateway, bucket.id()).await?;
    publish(gateway, bucket.id(), &Origin { is_detached: true, ..origin }).await?;
    Ok(last)
}

/// Cleans up after an origin was detached. Deletes the delete markers of an unversioned bucket, the whiteouts (records of local deletions),
/// the progress records and the origin setting.
#[boxed]
pub async fn clean_up(gateway: &Gateway, bucket: &Bucket) -> Result<(), DomainError> {
    // Wait until all gateways have seen the removal. One that still reads the origin would resurrect deleted objects.
    tokio::time::sleep(2 * CONTROL_PROPAGATION).await;
    // Stop cleaning up if an origin is attached again, because it needs the delete markers and whiteouts.
    let is_removed = async || {
        let origin = gateway.control.setting::<Origin>(bucket).await?;
        Ok::<_, DomainError>(origin.is_some_and(|origin| origin.is_detached))
    };
    let mut start = Some(VersionStart::Beginning);
    while let Some(from) = start.take() {
        if gateway
            .control
            .read_settings(bucket.id())
            .await?
            .row
            .document(setting::Versioning::NUMBER)
            .is_some()
        {
            break;
        }
        let list = ListVersions { start: from, max: MAX_LIST_PAGE, ..ListVersions::default() };
        let page = gateway.objects.list_versions(bucket, list).await?;
        for marker in page.items().filter(|entry| entry.version.is_marker()) {
            if !is_removed().await? {
                return Ok(());
            }
            gateway
                .objects
                .expire_version(bucket, &marker.key, marker.name, VersionKind::DeleteMarker)
                .await?;
        }
        let last = page.items().last().filter(|_| page.next.is_some());
        start = last.map(|entry| VersionStart::After(entry.key.clone(), entry.name));
    }
    if is_removed().await? {
        forget(gateway, bucket.id()).await?;
    }
    Ok(())
}

/// Deletes the records of a migration. The origin setting is deleted last, so that the migration job retries an interrupted cleanup.
#[boxed]
pub async fn forget(gateway: &Gateway, bucket: BucketId) -> Result<(), DomainError> {
    gateway.overlay.whiteouts.clear(bucket).await?;
    let gateways = progress::of_gateways(&gateway.control.read_settings(bucket).await?.row);
    for number in gateways.into_keys().chain([FINDINGS, Origin::NUMBER]) {
        gateway.control.set_setting(bucket, number, None).await?;
    }
    Ok(())
}
