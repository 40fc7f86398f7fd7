//! Admin endpoints for migration from an origin (a bucket in another S3 store), for export, and for verifying or repairing from a replica.

use super::audit::record_object;
use super::buckets::bucket_id;
use super::changes::without_credentials;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_gateway_data::DomainError;
use hayloft_gateway_jobs::delivery::replicate::{self, Authority, RepairError};
use hayloft_gateway_remote::migration::{Depth, MigrationError, export, origin, verify};
use hayloft_proto::admin::{
    BucketOrigin, Comparison, Endpoint, ExportObjects, ExportedObjects, RemoveBucketOrigin, RepairObject,
    RepairedObject, ReplicaComparison, SetBucketOrigin, VERSION_IS_READABLE, VerifyBucketOrigin,
    VerifyReplica,
};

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
    pub(super) async fn bucket_origin(&self, call: &Call) -> AdminResult<BucketOrigin> {
        let bucket = self.resolve_bucket(call, bucket_id(call.required_param("id")?)?).await?;
        Ok(origin::status(&self.gateway, bucket.id()).await?)
    }

    pub(super) async fn set_bucket_origin(&self, call: &Call) -> AdminResult<BucketOrigin> {
        let request: SetBucketOrigin = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        Ok(origin::set(&self.gateway, &bucket, origin::setting_of(request.origin)?, request.dry_run).await?)
    }

    pub(super) async fn remove_bucket_origin(&self, call: &Call) -> AdminResult<BucketOrigin> {
        let request: RemoveBucketOrigin = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        Ok(origin::remove(&self.gateway, &bucket, request.incomplete).await?)
    }

    pub(super) async fn verify_origin(&self, call: &Call) -> AdminResult<Comparison> {
        let request: VerifyBucketOrigin = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        let depth = if request.deep { Depth::Contents } else { Depth::Attributes };
        Ok(verify::step(&self.gateway, &bucket, depth, request.after).await?)
    }

    pub(super) async fn verify_replica(&self, call: &Call) -> AdminResult<ReplicaComparison> {
        let request: VerifyReplica = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        Ok(replicate::verify(&self.gateway, bucket, request.deep, request.after).await?)
    }

    pub(super) async fn repair_object(&self, call: &Call) -> AdminResult<RepairedObject> {
        let RepairObject { bucket_id, key, version } = call.json()?;
        let bucket = self.resolve_bucket(call, bucket_id).await?;
        record_object(&key);
        let version = version.map(|name| name.parse()).transpose();
        let version = version.ok().ok_or_else(|| AdminError::bad_request("`version` is not a version id"))?;
        // A node answers for an unmounted disk as if its blocks were gone.
        if let Some(disk) = version.and_then(|_| self.monitor.facts().missing_disk()) {
            return Err(AdminError::unavailable(format!(
                "nothing was repaired, because {disk} is missing, and may have the version's blocks. Mount it, or first replace it as `hayloft status` advises"
            )));
        }
        let authority = if self.has_consent(Endpoint::RepairObject, call) {
            call.record_details(["signed by the owner".to_owned()]);
            Authority::Owner
        } else {
            Authority::Operator
        };
        let repaired = Box::pin(replicate::repair(&self.gateway, bucket, &key, version, authority)).await;
        let bytes = repaired.map_err(|error| match error {
            RepairError::Readable => AdminError::conflict(VERSION_IS_READABLE, error.to_string()),
            RepairError::Unverifiable(_) => {
                self.needs_owner(call, &format!("this would trust the replica: {error}"))
            }
            RepairError::Domain(error) => error.into(),
        })?;
        call.record_counts([("bytes", bytes)]);
        Ok(RepairedObject { bytes })
    }

    pub(super) async fn export(&self, call: &Call) -> AdminResult<ExportedObjects> {
        let request: ExportObjects = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        call.record_destination(format!(
            "{}/{}",
            without_credentials(&request.to.endpoint),
            request.to.bucket
        ));
        let (is_following, is_dry_run) = (request.changes_after.is_some(), request.dry_run);
        let exported = export::step(&self.gateway, &bucket, request).await.inspect_err(|error| {
            // A page fails if one of its keys does, after it has sent the others.
            if !matches!(error, DomainError::InvalidArgument { .. }) {
                call.record_begun();
            }
        })?;
        let ExportedObjects { copied, deleted, bytes, .. } = exported;
        if is_dry_run || is_following && copied + deleted == 0 {
            call.record_no_change();
        } else {
            call.record_counts([("copied", copied), ("deleted", deleted), ("bytes", bytes)]);
        }
        Ok(exported)
    }
}
