//! How checksums are stored in the rows of objects, uploads and parts.
//!
//! Release 0.2 cannot decode a row that names an algorithm it does not know, and it runs beside later releases during an upgrade.
//! SHA-512, MD5 and the XXHash family are therefore stored in forms that it carries unchanged:
//!
//! - Objects and uploads keep them in a pseudo-header. Its name is not a valid HTTP header name, so no release sends it to clients.
//! - Parts have no headers. Their checksum is otherwise never composite, so that kind marks a value of the form `NAME DIGEST`.

use crate::blocks::checksum::{Checksum, ChecksumAlgorithm};
use hayloft_common::schema::{self, ChecksumKind, Headers, ObjectDetail, PartVersion};

/// Holds `NAME KIND HEX_DIGEST`.
const OBJECT_HEADER: &str = ":checksum";
/// Holds `NAME KIND`. It differs from [`OBJECT_HEADER`] because a 0.2 gateway copies it to the object that it completes.
const UPLOAD_HEADER: &str = ":upload-checksum";

/// The algorithm of an upload's parts, and how the object's checksum is derived from theirs.
type Method = (ChecksumAlgorithm, ChecksumKind);
type StoredMethod = (schema::ChecksumAlgorithm, ChecksumKind);

fn kind_name(kind: ChecksumKind) -> &'static str {
    match kind {
        ChecksumKind::FullObject => "full",
        ChecksumKind::Composite => "composite",
    }
}

fn format_method((algorithm, kind): Method) -> String {
    format!("{} {}", algorithm.name(), kind_name(kind))
}

/// `None` for an algorithm of a later release: the data is readable without its checksum.
fn parse_method(text: &str) -> Option<Method> {
    let (name, kind) = text.split_once(' ')?;
    let mut kinds = [ChecksumKind::FullObject, ChecksumKind::Composite].into_iter();
    Some((ChecksumAlgorithm::by_name(name)?, kinds.find(|known| kind_name(*known) == kind)?))
}

fn header<'a>(headers: &'a Headers, wanted: &str) -> Option<&'a str> {
    headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
}

fn from_schema(stored: &schema::Checksum) -> Checksum {
    Checksum { algorithm: stored.algorithm.into(), kind: stored.kind, value: stored.value.clone() }
}

fn to_schema(checksum: &Checksum) -> Option<schema::Checksum> {
    let algorithm = checksum.algorithm.in_schema()?;
    Some(schema::Checksum { algorithm, kind: checksum.kind, value: checksum.value.clone() })
}

/// Returns the checksum field of an object's row. Replaces any checksum that `headers` inherited from a copy source or an upload.
pub(super) fn store_in_object(
    checksum: Option<&Checksum>,
    headers: &mut Headers,
) -> Option<schema::Checksum> {
    headers.retain(|(name, _)| name != OBJECT_HEADER && name != UPLOAD_HEADER);
    let checksum = checksum?;
    let stored = to_schema(checksum);
    if stored.is_none() {
        let method = format_method((checksum.algorithm, checksum.kind));
        headers.push((OBJECT_HEADER.to_owned(), format!("{method} {}", hex::encode(&checksum.value))));
    }
    stored
}

/// The checksum of an object. The field comes first: a 0.2 gateway that copies with another algorithm keeps the pseudo-header.
pub(super) fn of_object(detail: &ObjectDetail) -> Option<Checksum> {
    if let Some(stored) = &detail.checksum {
        return Some(from_schema(stored));
    }
    let (method, digest) = header(&detail.headers, OBJECT_HEADER)?.rsplit_once(' ')?;
    let (algorithm, kind) = parse_method(method)?;
    Some(Checksum { algorithm, kind, value: hex::decode(digest).ok()? })
}

/// Returns the checksum field of an upload's row.
pub(super) fn store_in_upload(method: Option<Method>, headers: &mut Headers) -> Option<StoredMethod> {
    let (algorithm, kind) = method?;
    let stored = algorithm.in_schema();
    if stored.is_none() {
        headers.push((UPLOAD_HEADER.to_owned(), format_method((algorithm, kind))));
    }
    stored.map(|algorithm| (algorithm, kind))
}

pub(super) fn of_upload(stored: Option<StoredMethod>, headers: &Headers) -> Option<Method> {
    match stored {
        Some((algorithm, kind)) => Some((algorithm.into(), kind)),
        None => parse_method(header(headers, UPLOAD_HEADER)?),
    }
}

/// Returns the checksum field of a part's row.
pub(super) fn store_in_part(checksum: &Checksum) -> schema::Checksum {
    to_schema(checksum).unwrap_or_else(|| schema::Checksum {
        // A 0.2 gateway sees an upload without an algorithm here, and of those it combines only CRC64NVME values.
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
            // Spaces, because they also separate the fields.
            let value = vec![b' '; algorithm.digest_len()];
            let whole = Checksum { algorithm, kind: ChecksumKind::FullObject, value };
            let part = PartVersion {
                id: VersionId::default(),
                modified_ms: 0,
                size: 0,
                md5: [0; 16],
                checksum: Some(store_in_part(&whole)),
                blocks: Vec::new(),
                manifest_chunks: 0,
            };
            assert_eq!(of_part(&part).as_ref(), Some(&whole));

            let (mut headers, method) = (Headers::new(), Some((algorithm, ChecksumKind::Composite)));
            let stored = store_in_upload(method, &mut headers);
            assert_eq!(of_upload(stored, &headers), method);

            let checksum = store_in_object(Some(&whole), &mut headers);
            assert_eq!(headers.len(), usize::from(checksum.is_none()));
            assert!(headers.iter().all(|(name, _)| http::HeaderName::try_from(name).is_err()));
            let detail =
                ObjectDetail { headers, checksum, parts: Vec::new(), data: ObjectData::Inline(Vec::new()) };
            assert_eq!(of_object(&detail), Some(whole));
        }
    }
}
