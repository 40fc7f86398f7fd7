//! Buckets that are filled from another store, the proof that everything arrived, and the way back.

mod cursor;
mod export;
mod verify;

use super::buckets::bucket_id;
use super::{Admin, AdminError, Call};
use crate::domain::{Bucket, DomainError, ListStart, Origin};
use crate::limits::CONTROL_REFRESH;
use crate::origin::fill;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{self, Setting as _, encode};
use hayloft_proto::admin::{
    BucketOrigin, Comparison, ExportObjects, ExportedObjects, OtherStore, RemoveBucketOrigin,
    SetBucketOrigin, VerifyBucketOrigin,
};
use http::StatusCode;
use std::sync::Arc;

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
        self.connect(&origin)?.page("", &ListStart::Beginning, 1).await?;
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

    pub(super) async fn verify_origin(&self, request: VerifyBucketOrigin) -> Result<Comparison, AdminError> {
        let bucket = self.bucket(request.bucket_id).await?;
        let other = self.connect(&self.origin_of(bucket.id()).await?)?;
        let verify = verify::Verify { gateway: &self.gateway, bucket: &bucket, other: &*other };
        Ok(verify.step(cursor::Cursor::read(request.after)).await?)
    }

    pub(super) async fn export(&self, request: ExportObjects) -> Result<ExportedObjects, AdminError> {
        let bucket = self.bucket(request.bucket_id).await?;
        let other = self.connect(&stored(&request.to))?;
        let ExportObjects { delete, dry_run, after, .. } = request;
        let export =
            export::Export { gateway: &self.gateway, bucket: &bucket, other: &*other, delete, dry_run };
        Ok(export.step(cursor::Cursor::read(after)).await?)
    }
}
