//! Earlier versions that come from elsewhere: each gets its place behind what is here, by its date.

use super::Objects;
use super::delete::delete_marker;
use super::displace::kept_row;
use super::elsewhere::body_of;
use super::origin::{Arrival, Earlier, Fetched, Origin};
use super::row::{check_key, owner};
use crate::blocks::body::BodyChecks;
use crate::blocks::read::data_of;
use crate::blocks::receive::{Content, Target, receive};
use crate::blocks::references::{Referred, not_fresh};
use crate::control::types::Bucket;
use crate::error::DomainError;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{Headers, ObjectData, ObjectDetail, ObjectState, ObjectVersion, Slot};
use hayloft_common::stamp::Stamp;
use std::sync::Arc;

impl Objects {
    /// Fetches an earlier version, or a delete marker, of a key whose object is here or was deleted. `born`: when it was written, in
    /// microseconds; of two versions the later one has more. 2 R behind the last of them.
    pub async fn fetch_earlier(
        &self,
        bucket: &Arc<Bucket>,
        earlier: &Earlier,
        born: u64,
        origin: &dyn Origin,
    ) -> Result<Fetched, DomainError> {
        let Earlier { key, name, version: theirs, .. } = earlier;
        check_key(key)?;
        if theirs.is_marker() {
            let marker = delete_marker(self.earlier_id(born), theirs.modified_ms);
            return self.write_earlier(bucket, key, marker, None).await.map(Fetched::Stored);
        }
        let Some(arrival) = origin.open_version(key, name).await? else { return Ok(Fetched::NotFound) };
        let headers =
            self.headers_of(bucket, (key, Some(name)), origin, &arrival.head, arrival.has_tags).await?;
        let version = ObjectVersion { id: self.earlier_id(born), ..theirs.clone() };
        self.keep_earlier(bucket, key, version, headers, arrival).await.map(Fetched::Stored)
    }

    /// Fetches, as an earlier version, an object of an origin without versions that was overwritten or deleted here before it arrived.
    /// `born` is as for [`Objects::fetch_earlier`].
    pub async fn fetch_superseded(
        &self,
        bucket: &Arc<Bucket>,
        key: &str,
        born: u64,
        origin: &dyn Origin,
    ) -> Result<Fetched, DomainError> {
        check_key(key)?;
        let Some(arrival) = origin.open(key, None).await? else { return Ok(Fetched::NotFound) };
        let headers = self.headers_of(bucket, (key, None), origin, &arrival.head, arrival.has_tags).await?;
        let version = ObjectVersion { id: self.earlier_id(born), ..arrival.head.version.clone() };
        self.keep_earlier(bucket, key, version, headers, arrival).await.map(Fetched::Stored)
    }

    fn earlier_id(&self, born: u64) -> VersionId {
        VersionId::kept(Stamp { micros: born, writer: self.rows.env.random_u64() })
    }

    async fn keep_earlier(
        &self,
        bucket: &Bucket,
        key: &str,
        version: ObjectVersion,
        headers: Headers,
        arrival: Arrival,
    ) -> Result<u64, DomainError> {
        let (data, referred) = self.receive_earlier(bucket, key, version.id, arrival).await?;
        let detail = ObjectDetail { headers, checksum: None, parts: Vec::new(), data };
        let version = ObjectVersion { detail: Some(Box::new(detail)), ..version };
        self.write_earlier(bucket, key, version, referred).await
    }

    async fn write_earlier(
        &self,
        bucket: &Bucket,
        key: &str,
        version: ObjectVersion,
        referred: Option<Referred>,
    ) -> Result<u64, DomainError> {
        let rows = |stamp| {
            if referred.as_ref().is_some_and(|referred| !referred.is_fresh(&self.rows.env)) {
                return Err(not_fresh());
            }
            let (slot, kept) =
                (version.id.slot().unwrap_or(Slot::KEPT_NULL), ObjectState::Live(Box::new(version.clone())));
            Ok(vec![kept_row(bucket, key, slot, stamp, kept)])
        };
        self.write_beside(bucket, key, rows).await?;
        Ok(version.size)
    }

    async fn receive_earlier(
        &self,
        bucket: &Bucket,
        key: &str,
        version: VersionId,
        arrival: Arrival,
    ) -> Result<(ObjectData, Option<Referred>), DomainError> {
        let size = arrival.head.version.size;
        let _room = self.admit_object(bucket, key, size).await?;
        let target = Target {
            version,
            owner: owner(bucket, key),
            inline_max: self.blocks.config.inline_max.min(self.blocks.config.block_size),
            whole: false,
            algorithm: None,
        };
        let checks = BodyChecks { length: Some(size), md5: arrival.md5, checksum: None };
        match receive(&self.blocks, &target, &checks, body_of(arrival.body)).await?.content {
            Content::Inline(bytes) => Ok((ObjectData::Inline(bytes), None)),
            Content::Blocks(referred) => Ok((data_of(referred.blocks.clone()), Some(referred))),
            Content::Whole(_) => {
                Err(DomainError::Internal("a block was kept back that nobody stores".into()))
            }
        }
    }
}
