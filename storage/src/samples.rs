//! Sample values for unit tests.

use hayloft_common::id::VersionId;
use hayloft_common::schema::{
    ObjectData, ObjectDetail, ObjectMetadata, ObjectState, ObjectVersion, VersionExtension,
};

/// A live version without data. An empty `etag` makes it a delete marker.
pub(crate) fn live_version(id: VersionId, etag: &str, metadata: ObjectMetadata) -> ObjectState {
    let data = ObjectData::Inline(Vec::new());
    let detail = ObjectDetail { metadata, checksum: None, parts: Vec::new(), data, sealed: None };
    ObjectState::Live(Box::new(ObjectVersion {
        id,
        modified_ms: 0,
        size: 0,
        etag: etag.to_owned(),
        checksum: None,
        detail: Some(Box::new(detail)),
        extension: VersionExtension::default(),
    }))
}
