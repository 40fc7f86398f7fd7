//! Admin endpoints for migration from an origin (a bucket in another S3 store), for export, and for verifying or repairing from a replica.

use super::buckets::bucket_id;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::id::BucketId;
use hayloft_gateway_data::{Bucket, DomainError};
use hayloft_gateway_jobs::delivery::replicate;
use hayloft_gateway_remote::migration::{Depth, MigrationError, export, origin, verify};
use hayloft_proto::admin::{
    BucketOrigin, Comparison, ExportObjects, ExportedObjects, RemoveBucketOrigin, RepairObject,
    RepairedObject, ReplicaComparison, SetBucketOrigin, VerifyBucketOrigin, VerifyReplica,
};
use std::sync::Arc;

impl From<MigrationError> for AdminError {
    fn from(error: MigrationError) -> Self {
        match error {
            MigrationError::NoOrigin => Self::not_found("NoSuchOrigin", error.to_string()),
            MigrationError::NotFilled | MigrationError::NotVerified { .. } => {
                Self::conflict("Conflict", error.to_string())
            }
            MigrationError::Domain(error) => error.into(),
        }
    }
}

impl Admin {
    async fn bucket(&self, id: BucketId) -> Result<Arc<Bucket>, DomainError> {
        let row = self.gateway.control.bucket_row(id).await?;
        Ok(Arc::new(Bucket { name: row.names().into_iter().next().unwrap_or_default(), row }))
    }

    pub(super) async fn bucket_origin(&self, call: &Call) -> AdminResult<BucketOrigin> {
        Ok(origin::status(&self.gateway, bucket_id(call.required_param("id")?)?).await?)
    }

    pub(super) async fn set_bucket_origin(&self, request: SetBucketOrigin) -> AdminResult<BucketOrigin> {
        let bucket = self.bucket(request.bucket_id).await?;
        Ok(origin::set(&self.gateway, &bucket, origin::setting_of(request.origin)?, request.dry_run).await?)
    }

    pub(super) async fn remove_bucket_origin(
        &self,
        request: RemoveBucketOrigin,
    ) -> AdminResult<BucketOrigin> {
        let bucket = self.bucket(request.bucket_id).await?;
        Ok(origin::remove(&self.gateway, &bucket, request.incomplete).await?)
    }

    pub(super) async fn verify_origin(&self, request: VerifyBucketOrigin) -> AdminResult<Comparison> {
        let bucket = self.bucket(request.bucket_id).await?;
        let depth = if request.deep { Depth::Contents } else { Depth::Attributes };
        Ok(verify::step(&self.gateway, &bucket, depth, request.after).await?)
    }

    pub(super) async fn verify_replica(&self, request: VerifyReplica) -> AdminResult<ReplicaComparison> {
        let bucket = self.bucket(request.bucket_id).await?;
        Ok(replicate::verify(&self.gateway, bucket, request.deep, request.after).await?)
    }

    pub(super) async fn repair_object(&self, request: RepairObject) -> AdminResult<RepairedObject> {
        let bucket = self.bucket(request.bucket_id).await?;
        let version = request.version.map(|name| name.parse()).transpose();
        let version = version.ok().ok_or_else(|| AdminError::bad_request("`version` is not a version id"))?;
        let bytes = Box::pin(replicate::repair(&self.gateway, bucket, &request.key, version)).await?;
        Ok(RepairedObject { bytes })
    }

    pub(super) async fn export(&self, request: ExportObjects) -> AdminResult<ExportedObjects> {
        Ok(export::step(&self.gateway, &self.bucket(request.bucket_id).await?, request).await?)
    }
}
