//! Buckets that are filled from another store, the proof that everything arrived, and the way back.

use super::buckets::bucket_id;
use super::{Admin, AdminError, Call};
use crate::domain::{Bucket, DomainError, Keeps, ListRequest, ListStart, Listed, ObjectEntry, Origin};
use crate::limits::{CONTROL_REFRESH, FAN_OUT};
use crate::origin::fill;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hayloft_common::id::BucketId;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::setting::{self, Setting as _, encode};
use hayloft_proto::admin::{
    BucketOrigin, Comparison, ExportObjects, ExportedObjects, OtherStore, RemoveBucketOrigin,
    SetBucketOrigin, VerifyBucketOrigin,
};
use http::StatusCode;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Objects that one call sends, so that it ends while its client waits.
const EXPORTED: usize = 200;

fn stored(other: &OtherStore) -> setting::Origin {
    setting::Origin {
        endpoint: other.endpoint.clone(),
        region: other.region.clone(),
        bucket: other.bucket.clone(),
        access_key_id: other.access_key_id.clone(),
        secret_access_key: other.secret_access_key.clone(),
        is_filled: false,
        is_left: false,
    }
}

fn no_origin() -> AdminError {
    AdminError::not_found("NoSuchOrigin", "the bucket is filled from no other store")
}

/// The objects among entries, by their keys.
fn by_key(entries: Vec<Listed<ObjectEntry>>) -> BTreeMap<String, ObjectEntry> {
    let objects = entries.into_iter().filter_map(|listed| match listed {
        Listed::Entry(entry) => Some((entry.key.clone(), entry)),
        Listed::Prefix(_) => None,
    });
    objects.collect()
}

/// The same range of keys on both sides.
struct Both {
    here: BTreeMap<String, ObjectEntry>,
    there: BTreeMap<String, ObjectEntry>,
    /// Where the next begins.
    next: Option<String>,
}

impl Admin {
    async fn bucket(&self, id: BucketId) -> Result<Arc<Bucket>, DomainError> {
        let row = self.gateway.control.bucket_row(id).await?;
        Ok(Arc::new(Bucket { name: row.names().into_iter().next().unwrap_or_default(), row }))
    }

    async fn origin_of(&self, id: BucketId) -> Result<setting::Origin, AdminError> {
        let settings = self.gateway.control.read_settings(id).await?;
        settings.get::<setting::Origin>()?.filter(|origin| !origin.is_left).ok_or_else(no_origin)
    }

    /// Other gateways follow within a moment; until then nobody is told that it is done.
    async fn set_origin(&self, id: BucketId, origin: &setting::Origin) -> Result<(), AdminError> {
        let json = encode(origin).map_err(|e| AdminError::bad(e.to_string()))?;
        self.gateway.control.set_setting(id, setting::Origin::NUMBER, Some(json)).await?;
        tokio::time::sleep(CONTROL_REFRESH + CONTROL_REFRESH / 4).await;
        Ok(())
    }

    pub(super) async fn bucket_origin(&self, call: &Call) -> Result<BucketOrigin, AdminError> {
        self.shown_origin(bucket_id(call.need("id")?)?).await
    }

    async fn shown_origin(&self, id: BucketId) -> Result<BucketOrigin, AdminError> {
        let setting::Origin { endpoint, region, bucket, access_key_id, is_filled, .. } =
            self.origin_of(id).await?;
        let notes = fill::notes(&self.gateway.control.read_settings(id).await?.row);
        let origin = OtherStore { endpoint, region, bucket, access_key_id, secret_access_key: String::new() };
        Ok(BucketOrigin {
            origin,
            filled: is_filled,
            objects: notes.values().map(|note| note.objects).sum(),
            bytes: notes.values().map(|note| note.bytes).sum(),
            gateways: notes.len(),
            failures: notes.into_values().flat_map(|note| note.failures).collect(),
        })
    }

    pub(super) async fn set_bucket_origin(
        &self,
        request: SetBucketOrigin,
    ) -> Result<BucketOrigin, AdminError> {
        let bucket = self.bucket(request.bucket_id).await?;
        let origin = stored(&request.origin);
        // What does not work is told now, not when somebody reads.
        self.connect(&origin)?.list("", None, "", 1).await?;
        self.set_origin(bucket.id(), &origin).await?;
        self.shown_origin(bucket.id()).await
    }

    fn connect(&self, to: &setting::Origin) -> Result<Arc<dyn Origin>, AdminError> {
        to.check().map_err(|e| AdminError::bad(e.to_string()))?;
        Ok(self.gateway.objects.other_store(to)?)
    }

    pub(super) async fn remove_bucket_origin(&self, request: RemoveBucketOrigin) -> Result<(), AdminError> {
        let origin = self.origin_of(request.bucket_id).await?;
        if !origin.is_filled && !request.incomplete {
            let text = "not everything was fetched yet: wait, or say `incomplete`";
            return Err(AdminError::new(StatusCode::CONFLICT, "Conflict", text));
        }
        self.set_origin(request.bucket_id, &setting::Origin { is_left: true, ..origin }).await
    }

    async fn both(
        &self,
        bucket: &Bucket,
        other: &dyn Origin,
        after: &str,
        max: usize,
    ) -> Result<Both, DomainError> {
        let start = if after.is_empty() { ListStart::Beginning } else { ListStart::After(after.to_owned()) };
        let list = ListRequest { start, max, ..ListRequest::default() };
        let (here, (there, more)) = tokio::try_join!(
            self.gateway.objects.list_stored(bucket, list),
            other.list("", None, after, max)
        )?;
        let is_cut = here.next.is_some();
        let (mut here, mut there) = (by_key(here.entries), by_key(there));
        let end = |side: &BTreeMap<String, ObjectEntry>, more: bool| {
            side.keys().next_back().filter(|_| more).cloned()
        };
        let next = [end(&here, is_cut), end(&there, more)].into_iter().flatten().min();
        if let Some(last) = &next {
            here.retain(|key, _| key <= last);
            there.retain(|key, _| key <= last);
        }
        Ok(Both { here, there, next })
    }

    pub(super) async fn verify_origin(&self, request: VerifyBucketOrigin) -> Result<Comparison, AdminError> {
        let bucket = self.bucket(request.bucket_id).await?;
        let other = self.connect(&self.origin_of(bucket.id()).await?)?;
        let after = request.after.unwrap_or_default();
        let Both { mut here, there, next } = self.both(&bucket, &*other, &after, MAX_LIST_PAGE).await?;
        let mut found = Comparison { next, ..Comparison::default() };
        let last = there.keys().next_back().cloned().unwrap_or_default();
        let known = fill::known(&self.gateway, &bucket, &after, &last).await?;
        let is_versioned = self.gateway.control.keeps(bucket.id()).await? == Keeps::Versions;
        for (key, theirs) in there {
            let (theirs, ours) = (theirs.version, here.remove(&key).map(|entry| entry.version));
            // In a versioned bucket, an object that was overwritten or deleted must still be here as an earlier version.
            let is_lost = is_versioned
                && !known.get(&key).into_iter().flatten().any(|seen| seen.has_content_of(&theirs));
            match ours {
                Some(ours) if (ours.size, &ours.etag) == (theirs.size, &theirs.etag) => found.same += 1,
                Some(ours) if ours.modified_ms > theirs.modified_ms && is_lost => found.missing.push(key),
                Some(ours) if ours.modified_ms > theirs.modified_ms => found.newer += 1,
                Some(ours) => found.different.push(format!(
                    "{key}: {} bytes with ETag {} here, {} bytes with ETag {} there",
                    ours.size, ours.etag, theirs.size, theirs.etag
                )),
                None if known.contains_key(&key) && !is_lost => found.newer += 1,
                None => found.missing.push(key),
            }
        }
        found.only_here = here.len() as u64;
        Ok(found)
    }

    pub(super) async fn export(&self, request: ExportObjects) -> Result<ExportedObjects, AdminError> {
        let bucket = self.bucket(request.bucket_id).await?;
        let other = self.connect(&stored(&request.to))?;
        let after = request.after.unwrap_or_default();
        let Both { here, mut there, next } = self.both(&bucket, &*other, &after, EXPORTED).await?;
        let mut done = ExportedObjects { next, ..ExportedObjects::default() };
        let mut to_send = Vec::new();
        for (key, entry) in here {
            let ours = entry.version;
            // What is there may have another ETag though it is the same: that of an object in parts, for one.
            let is_same = there.remove(&key).is_some_and(|theirs| {
                let theirs = theirs.version;
                theirs.size == ours.size
                    && (theirs.etag == ours.etag || theirs.modified_ms >= ours.modified_ms)
            });
            if is_same {
                done.same += 1;
            } else {
                done.copied += 1;
                done.bytes += ours.size;
                to_send.push(key);
            }
        }
        let to_delete: Vec<String> = if request.delete { there.into_keys().collect() } else { Vec::new() };
        done.deleted = to_delete.len() as u64;
        if request.dry_run {
            return Ok(done);
        }
        let (objects, bucket, other) = (&self.gateway.objects, &*bucket, &*other);
        let sent = to_send.into_iter().map(|key| async move {
            match objects.open(bucket, &key, None).await {
                Err(DomainError::NoSuchKey { .. }) => Ok(()),
                object => {
                    let object = object?;
                    let (head, size) = (object.head.clone(), object.head.version.size);
                    other.put(&key, &head, object.read(0..size)).await
                }
            }
        });
        stream::iter(sent).buffer_unordered(FAN_OUT).try_collect::<()>().await?;
        let deleted = to_delete.into_iter().map(|key| async move { other.delete(&key).await });
        stream::iter(deleted).buffer_unordered(FAN_OUT).try_collect::<()>().await?;
        Ok(done)
    }
}
