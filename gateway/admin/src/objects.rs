//! Object endpoints: inspection, snapshots and cleanup of uploads.

use super::audit::record_object;
use super::buckets::bucket_id;
use super::{Admin, AdminError, AdminResult, Call};
use hayloft_common::config::moment::Moment;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::Schedule;
use hayloft_common::schema::{BlockEntry, Encryption, ObjectData};
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::{Bucket, bucket_name};
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    BucketSnapshot, CleanedUploads, CleanupIncompleteUploads, CreateBucketSnapshot, DeleteBucketSnapshot,
    InspectedBlock, InspectedObject, InspectedVersion, ScheduleBucketSnapshots,
};
use serde_json::{Value, json};
use std::sync::Arc;

impl Admin {
    /// Parses a point in time: a date, or a duration before now.
    pub(super) fn parse_time(&self, text: &str) -> AdminResult<Moment> {
        let now_ms = self.monitor.now_ms();
        // A number alone counts seconds.
        let text = if text.trim().parse::<f64>().is_ok() { &format!("{text}s") } else { text };
        let moment = Moment::parse(text, now_ms);
        moment.map_err(|error| AdminError::bad_request(format!("{error}, or name a snapshot of the bucket")))
    }

    pub(super) async fn stored_bucket(&self, id: BucketId) -> AdminResult<Arc<Bucket>> {
        let row = self.gateway.control.bucket_row(id).await?;
        Ok(Arc::new(Bucket { name: bucket_name(&row), row }))
    }

    /// Reads the bucket that a call acts on, and records it for the audit trail.
    pub(super) async fn resolve_bucket(&self, call: &Call, id: BucketId) -> AdminResult<Arc<Bucket>> {
        let bucket = self.stored_bucket(id).await?;
        call.record_bucket(&bucket.row);
        Ok(bucket)
    }

    pub(super) async fn create_snapshot(&self, call: &Call) -> AdminResult<BucketSnapshot> {
        let CreateBucketSnapshot { bucket_id, name, at } = call.json()?;
        let bucket = self.resolve_bucket(call, bucket_id).await?;
        let at_ms = at.map(|at| self.parse_time(&at)).transpose()?.map(|moment| moment.first_ms);
        let snapshot = self.gateway.control.take_snapshot(bucket.id(), name, at_ms).await?;
        Ok(BucketSnapshot { name: snapshot.name, at: snapshot.at })
    }

    pub(super) async fn delete_snapshot(&self, call: &Call) -> AdminResult<Value> {
        let request: DeleteBucketSnapshot = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        self.gateway.control.drop_snapshot(bucket.id(), &request.name).await?;
        Ok(json!({}))
    }

    pub(super) async fn schedule_snapshots(&self, call: &Call) -> AdminResult<Value> {
        let ScheduleBucketSnapshots { bucket_id, every_hours, keep } = call.json()?;
        let bucket = self.resolve_bucket(call, bucket_id).await?;
        let schedule = (every_hours > 0).then_some(Schedule { every_hours, keep });
        self.gateway.control.schedule_snapshots(bucket.id(), schedule).await?;
        Ok(json!({}))
    }

    /// Aborts incomplete uploads older than the given age.
    pub(super) async fn cleanup_uploads(&self, call: &Call) -> AdminResult<CleanedUploads> {
        let request: CleanupIncompleteUploads = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        let now_ms = self.gateway.env().confirmed_wall_millis().ok_or_else(|| {
            AdminError::unavailable(
                "the age of uploads is unknown until a majority of the storage nodes has reported the time",
            )
        })?;
        let before = now_ms.saturating_sub(request.older_than_secs.saturating_mul(1000));
        call.record_begun();
        let uploads_deleted = self.gateway.objects.abort_uploads_before(&bucket, before).await?;
        call.record_counts([("aborted", uploads_deleted as u64)]);
        Ok(CleanedUploads { uploads_deleted })
    }

    /// Describes how an object is stored, without revealing any encryption key.
    pub(super) async fn inspect_object(&self, call: &Call) -> AdminResult<InspectedObject> {
        let (id, key) = (bucket_id(call.required_param("bucketId")?)?, call.required_param("key")?);
        let bucket = self.resolve_bucket(call, id).await?;
        record_object(key);
        let head = self.gateway.overlay.head(&bucket, key, None, None).await?;
        let (version, mut offset) = (&head.version, 0);
        let data = version.detail.as_ref().map(|detail| &detail.data);
        let mut block = |entry: &BlockEntry| {
            let at = offset;
            offset += u64::from(entry.len);
            InspectedBlock { part_number: 1, offset: at, hash: entry.hash, size: entry.len }
        };
        let blocks = match data {
            Some(ObjectData::Blocks(blocks) | ObjectData::Manifest { first: blocks, .. }) => {
                blocks.iter().map(&mut block).collect()
            }
            Some(ObjectData::Inline(_) | ObjectData::InlineBlock { .. }) | None => Vec::new(),
        };
        let (encryption, mut metadata) = (head.encryption(), head.metadata().clone());
        let has_customer_key = matches!(encryption.mode, Some(Encryption::Customer(_)));
        if has_customer_key {
            // Hide the stored SSE-C metadata, which would allow offline guessing of the customer's key.
            metadata.set_encryption(None);
            metadata.set_header("x-amz-server-side-encryption-customer-algorithm", Some("AES256".into()));
        }
        metadata.set_part_md5s(&[]);
        let headers = metadata.raw_entries().to_vec();
        let version = InspectedVersion {
            uuid: version.id,
            timestamp: date::iso(version.modified_ms),
            encrypted: encryption.is_encrypted,
            uploading: false,
            aborted: false,
            delete_marker: false,
            inline: matches!(data, Some(ObjectData::Inline(_) | ObjectData::InlineBlock { .. })),
            storage_class: version.class(),
            size: version.size,
            etag: version.etag.clone(),
            headers,
            blocks,
        };
        Ok(InspectedObject { bucket_id: id, key: key.to_owned(), versions: vec![version] })
    }
}
