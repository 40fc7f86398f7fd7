//! Lists and reads every object version through the first gateway, so that the data before and after an accident can be compared.

use crate::api::customer_keys::customer_key_of;
use crate::clients::{Failure, SimContext};
use crate::forge::ForgedRow;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::crypt::CustomerKey;
use hayloft_common::id::VersionId;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::Encryption;
use hayloft_common::schema::TableId;
use hayloft_gateway::data::{Bucket, DomainError, Gateway, ListVersions, Listed, VersionEntry, VersionStart};
use std::collections::BTreeMap;
use std::sync::Arc;

const CONCURRENT_READS: usize = 4;

/// The ID of each version's blocks and the hash of its content, by bucket, key and version.
pub(super) type Catalog = BTreeMap<String, (VersionId, blake3::Hash)>;

/// Lists the versions of all buckets. Skips a bucket in which a dishonest node has forged an object, because gateways refuse to list it.
async fn list(
    gateway: Arc<Gateway>,
    forged_rows: Vec<ForgedRow>,
) -> Result<Vec<(Arc<Bucket>, VersionEntry)>, DomainError> {
    let mut all = Vec::new();
    for row in gateway.control.list_buckets().await? {
        if forged_rows.iter().any(|ForgedRow { place, .. }| {
            place.table == TableId::Object && place.partition_key.starts_with(&row.id.0)
        }) {
            continue;
        }
        let bucket = Arc::new(Bucket { name: row.id.to_string(), row });
        let mut next = Some(VersionStart::Beginning);
        while let Some(start) = next.take() {
            let request = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
            let page = gateway.objects.list_versions(&bucket, request).await?;
            for listed in page.entries {
                let Listed::Entry(entry) = listed else { continue };
                next = page.next.is_some().then(|| VersionStart::After(entry.key.clone(), entry.name));
                all.push((bucket.clone(), entry));
            }
        }
    }
    Ok(all)
}

async fn hash(
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
    entry: VersionEntry,
) -> Result<blake3::Hash, DomainError> {
    let mut hasher = blake3::Hasher::new();
    let mut object = match gateway.objects.open_version(&bucket, &entry.key, entry.name, None).await {
        Err(DomainError::DeleteMarker { .. }) => return Ok(hasher.finalize()),
        opened => opened?,
    };
    if matches!(object.head.metadata().encryption(), Some(Encryption::Customer(_))) {
        object.head.unlock(customer_key_of(&entry.key).map(CustomerKey::new).as_ref())?;
    }
    let mut body = object.read(0..u64::MAX);
    while let Some(bytes) = body.try_next().await? {
        hasher.update(&bytes);
    }
    Ok(hasher.finalize())
}

/// Builds the catalog of all versions that the operator has not purged. The error names the version that cannot be read.
pub(super) async fn read(ctx: &SimContext, is_purged: impl Fn(VersionId) -> bool) -> Result<Catalog, String> {
    let listed = ctx.call(0, |daemon| list(daemon.gateway, ctx.world.forger.forged_rows())).await;
    let listed = listed.map_err(|failure| format!("the buckets cannot be listed: {failure}"))?;
    let listed = listed.into_iter().filter(|(_, entry)| !is_purged(entry.version.blocks_id()));
    let reads = futures::stream::iter(listed).map(async |(bucket, entry)| {
        let name = format!("[{}] {} in {}", entry.key, entry.name, bucket.name);
        let version = entry.version.blocks_id();
        let hash = ctx.call(0, |daemon| hash(daemon.gateway, bucket, entry)).await;
        let hash = hash.map_err(|failure: Failure| format!("{name} cannot be read: {failure}"))?;
        Ok((name, (version, hash)))
    });
    reads.buffered(CONCURRENT_READS).try_collect().await
}
