//! Describes writes for the change feed.

use super::types::VersionName;
use crate::control::types::VersioningMode;
use crate::feed::{Change, ChangeKind};
use hayloft_common::schema::ObjectVersion;

/// A change that writes `version`.
pub(super) fn written(
    kind: ChangeKind,
    key: &str,
    version: &ObjectVersion,
    versioning: VersioningMode,
) -> Change {
    let has_version_id = versioning != VersioningMode::Unversioned || version.id.is_versioned();
    let name = has_version_id.then(|| VersionName::of(version.id).to_string());
    Change { kind, key: key.to_owned(), version: name, size: version.size, etag: version.etag.clone() }
}

/// The deletion of an unversioned object, or the permanent deletion of a version.
pub(super) fn deleted(key: &str, version: Option<VersionName>) -> Change {
    let version = version.map(|name| name.to_string());
    Change { kind: ChangeKind::Delete, key: key.to_owned(), version, size: 0, etag: String::new() }
}

pub(super) fn delete_marker_created(key: &str, marker: VersionName) -> Change {
    Change { kind: ChangeKind::DeleteMarker, ..deleted(key, Some(marker)) }
}
