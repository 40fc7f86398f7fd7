//! How checksums are stored in the rows of objects, uploads and parts.
//!
//! Release 0.2 cannot decode a row that names an algorithm it does not know, and it runs alongside later releases during an upgrade.
//! SHA-512, MD5 and the XXHash family are therefore stored in encodings that it preserves unchanged:
//!
//! - Objects and uploads keep them in their [`ObjectMetadata`].
//! - Parts have no metadata. A real part checksum is never composite, so `Composite` is reused to mark a value encoded as `NAME DIGEST`.

use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use crate::blocks::digest::combine;
use hayloft_common::schema::{
    self, ChecksumKind, ChecksumMethod, ObjectDetail, ObjectMetadata, PartEntry, PartVersion,
};

/// The algorithm of an upload's parts, and how the object's checksum is derived from theirs.
type Method = (ChecksumAlgorithm, ChecksumKind);
type StoredMethod = (schema::ChecksumAlgorithm, ChecksumKind);

fn by_name((algorithm, kind): Method) -> ChecksumMethod<'static> {
    ChecksumMethod { algorithm: algorithm.name(), kind }
}

/// Returns `None` for an algorithm that only a later release knows. The object is still readable without its checksum.
fn parse_method(method: ChecksumMethod<'_>) -> Option<Method> {
    Some((ChecksumAlgorithm::by_name(method.algorithm)?, method.kind))
}

fn from_schema(stored: &schema::Checksum) -> Checksum {
    Checksum { algorithm: stored.algorithm.into(), kind: stored.kind, value: stored.value.clone() }
}

fn to_schema(checksum: &Checksum) -> Option<schema::Checksum> {
    let algorithm = checksum.algorithm.in_schema()?;
    Some(schema::Checksum { algorithm, kind: checksum.kind, value: checksum.value.clone() })
}

/// Returns the checksum field of an object's row. Replaces any checksum that `metadata` inherited from a copy source or an upload.
pub(super) fn store_in_object(
    checksum: Option<&Checksum>,
    metadata: &mut ObjectMetadata,
) -> Option<schema::Checksum> {
    let stored = checksum.and_then(to_schema);
    let in_metadata = checksum.filter(|_| stored.is_none());
    metadata.set_object_checksum(in_metadata.map(|sum| (by_name((sum.algorithm, sum.kind)), &sum.value[..])));
    stored
}

/// The checksum of an object. The row's field takes precedence, because a 0.2 gateway that copies an object with another algorithm leaves the old
/// checksum in the metadata.
pub(super) fn of_object(detail: &ObjectDetail) -> Option<Checksum> {
    if let Some(stored) = &detail.checksum {
        return Some(from_schema(stored));
    }
    let (method, value) = detail.metadata.object_checksum()?;
    let (algorithm, kind) = parse_method(method)?;
    Some(Checksum { algorithm, kind, value })
}

/// Combines the parts' CRCs into the full-object CRC. `None` if a part has no checksum or the algorithm is not a CRC.
pub(super) fn combine_parts(algorithm: ChecksumAlgorithm, parts: &[PartEntry]) -> Option<Vec<u8>> {
    let sums = parts.iter().map(|part| Some((part.checksum.as_ref()?.to_vec(), part.size)));
    combine(algorithm, &sums.collect::<Option<Vec<_>>>()?)
}

/// Returns the checksum field of an upload's row.
pub(super) fn store_in_upload(method: Option<Method>, metadata: &mut ObjectMetadata) -> Option<StoredMethod> {
    let (algorithm, kind) = method?;
    let stored = algorithm.in_schema();
    if stored.is_none() {
        metadata.set_upload_checksum(Some(by_name((algorithm, kind))));
    }
    stored.map(|algorithm| (algorithm, kind))
}

pub(super) fn of_upload(stored: Option<StoredMethod>, metadata: &ObjectMetadata) -> Option<Method> {
    match stored {
        Some((algorithm, kind)) => Some((algorithm.into(), kind)),
        None => parse_method(metadata.upload_checksum()?),
    }
}

/// Returns the checksum field of a part's row.
pub(super) fn store_in_part(checksum: &Checksum) -> schema::Checksum {
    to_schema(checksum).unwrap_or_else(|| schema::Checksum {
        // This algorithm is only a placeholder. A 0.2 gateway does not use it: it sees an upload without an algorithm, and for
        // such uploads it combines only CRC64NVME part checksums.
        algorithm: schema::ChecksumAlgorithm::Sha256,
        kind: ChecksumKind::Composite,
        value: [checksum.algorithm.name().as_bytes(), b" ", &checksum.value].concat(),
    })
}

pub(super) fn of_part(part: &PartVersion) -> Option<Checksum> {
    let stored = part.checksum.as_ref()?;
    if stored.kind == ChecksumKind::FullObject {
        return Some(from_schema(stored));
    }
    let mut fields = stored.value.splitn(2, |byte| *byte == b' ');
    let algorithm = ChecksumAlgorithm::by_name(std::str::from_utf8(fields.next()?).ok()?)?;
    Some(Checksum { algorithm, kind: ChecksumKind::FullObject, value: fields.next()?.to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::VersionId;
    use hayloft_common::schema::ObjectData;

    #[test]
    fn every_algorithm_survives_storage() {
        for algorithm in ChecksumAlgorithm::ALL {
            // The digest consists of spaces, to test a value that contains the field separator.
            let value = vec![b' '; algorithm.digest_len()];
            let full_object = Checksum { algorithm, kind: ChecksumKind::FullObject, value };
            let part = PartVersion {
                id: VersionId::default(),
                modified_ms: 0,
                size: 0,
                md5: [0; 16],
                checksum: Some(store_in_part(&full_object)),
                blocks: Vec::new(),
                manifest_chunks: 0,
                sealed: None,
            };
            assert_eq!(of_part(&part).as_ref(), Some(&full_object));

            let (mut metadata, method) =
                (ObjectMetadata::default(), Some((algorithm, ChecksumKind::Composite)));
            let stored = store_in_upload(method, &mut metadata);
            assert_eq!(of_upload(stored, &metadata), method);

            let checksum = store_in_object(Some(&full_object), &mut metadata);
            assert_eq!(metadata.raw_entries().len(), usize::from(checksum.is_none()));
            assert!(metadata.raw_entries().iter().all(|(name, _)| http::HeaderName::try_from(name).is_err()));
            let detail = ObjectDetail {
                metadata,
                checksum,
                parts: Vec::new(),
                data: ObjectData::Inline(Vec::new()),
                sealed: None,
            };
            assert_eq!(of_object(&detail), Some(full_object));
        }
    }
}
