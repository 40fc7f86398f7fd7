//! Prepares an object for upload to another S3 store: splits it into parts, and computes the checksums and request headers.

use super::rewritten::{METADATA, SENT_AS_UTF8};
use bytes::Bytes;
use futures::TryStreamExt as _;
use hayloft_common::limits::{MAX_PARTS, MAX_USER_METADATA};
use hayloft_common::schema::ObjectVersion;
use hayloft_gateway_api::s3::headers::TAGS;
use hayloft_gateway_data::{DomainError, Upload};
use md5::{Digest as _, Md5};
use std::ops::Range;

/// Metadata on an exported object whose remote ETag differs from the local one: `MD5:ETAG`.
pub const SOURCE: &str = "x-amz-meta-hayloft-source";
/// Metadata on every replicated copy: the stamp of its write, in microseconds.
///
/// After the writes A, B, A and a restore of the metadata to B, nothing else tells a copy of the second A from a slow upload of the first.
/// The sender cannot know which writes repeat earlier contents, so it stamps them all.
pub(super) const WRITTEN: &str = "x-amz-meta-hayloft-written";
/// The metadata that Hayloft adds to copies. It is neither compared nor passed on.
pub(crate) const MARKS: [&str; 3] = [SOURCE, SENT_AS_UTF8, WRITTEN];

/// Objects up to this size are read once and sent from memory.
const MAX_BUFFERED: u64 = 128 << 10;

/// The ETag in a [`SOURCE`] header. `None` if the object's `md5` shows that an application has rewritten it and kept its metadata.
pub fn source_etag(header: Option<&str>, md5: Option<[u8; 16]>) -> Option<&str> {
    let (sent, etag) = header?.split_once(':')?;
    md5.is_none_or(|md5| hex::encode(md5) == sent).then_some(etag)
}

/// A range of an object that is sent with one request.
pub(super) struct Part {
    pub(super) range: Range<u64>,
    pub(super) md5: [u8; 16],
    pub(super) buffered: Option<Bytes>,
}

/// Whether all ranges but a shorter last one have the same size.
pub(super) fn are_uniform(ranges: &[Range<u64>]) -> bool {
    let sizes: Vec<u64> = ranges.iter().map(|range| range.end - range.start).collect();
    sizes.split_last().is_none_or(|(last, rest)| rest.iter().all(|size| *size == rest[0] && size >= last))
}

/// The byte ranges of the parts that a version was uploaded in. `None` if uploading these parts would not reproduce its `ETag`, as for a
/// migrated object.
pub(super) fn original_parts(version: &ObjectVersion) -> Option<Vec<Range<u64>>> {
    let (parts, mut end) = (&version.detail.as_ref()?.parts, 0);
    let ranges = parts.iter().map(|part| {
        end += part.size;
        end - part.size..end
    });
    version
        .etag
        .ends_with(&format!("-{}", parts.len()))
        .then(|| ranges.collect::<Vec<_>>())
        .filter(|all| !all.is_empty())
}

/// Ranges of equal size, and a shorter last one. An empty object has one empty range.
pub(super) fn equal_parts(size: u64, part_size: u64) -> Vec<Range<u64>> {
    let part_size = part_size.max(size.div_ceil(u64::from(MAX_PARTS)));
    (0..size.max(1)).step_by(part_size as usize).map(|first| first..(first + part_size).min(size)).collect()
}

/// The `ETag` that S3 gives to an object of these parts.
pub(super) fn multipart_etag(parts: &[Part]) -> String {
    let md5 = parts.iter().fold(Md5::new(), |md5, part| md5.chain_update(part.md5));
    format!("{}-{}", hex::encode(md5.finalize()), parts.len())
}

/// An object with the checksums and headers of its upload.
pub(super) struct Prepared<'a> {
    pub(super) object: Upload<'a>,
    pub(super) parts: Vec<Part>,
    /// The MD5 of the whole content. The ETag of a multipart or migrated object is not its MD5.
    pub(super) md5: String,
    tags: Option<String>,
    storage: &'a [(&'static str, String)],
    /// The value of [`SOURCE`].
    pub(super) source: String,
}

impl<'a> Prepared<'a> {
    /// Reads the content once for the MD5 of the whole and of each part.
    pub(super) async fn read(
        storage: &'a [(&'static str, String)],
        object: Upload<'a>,
        ranges: Vec<Range<u64>>,
    ) -> Result<Self, DomainError> {
        let (mut object_md5, mut parts, is_multipart) = (Md5::new(), Vec::new(), ranges.len() > 1);
        for range in ranges {
            let (mut content, mut md5) = ((object.content)(range.clone()), Md5::new());
            let mut buffered = (object.head.version.size <= MAX_BUFFERED).then(Vec::new);
            while let Some(piece) = content.try_next().await? {
                md5.update(&piece);
                if is_multipart {
                    object_md5.update(&piece);
                }
                if let Some(bytes) = &mut buffered {
                    bytes.extend_from_slice(&piece);
                }
            }
            parts.push(Part { range, md5: md5.finalize().into(), buffered: buffered.map(Bytes::from) });
        }
        let md5 =
            if let [only] = &parts[..] { hex::encode(only.md5) } else { hex::encode(object_md5.finalize()) };
        let source = format!("{md5}:{}", object.head.version.etag);
        Ok(Self { object, parts, md5, tags: object.head.metadata().tags().to_header(), storage, source })
    }

    pub(super) fn has_original_parts(&self) -> bool {
        original_parts(&self.object.head.version)
            .is_some_and(|own| own.iter().eq(self.parts.iter().map(|part| &part.range)))
    }

    pub(super) fn etag(&self) -> &str {
        &self.object.head.version.etag
    }

    /// The object's metadata and tags, and the target's encryption and storage class.
    /// Locks and ACLs are not sent: their meaning depends on that store's accounts and settings.
    pub(super) fn plain_headers(&self) -> Vec<(&str, &str)> {
        let headers = self.object.head.metadata().headers().filter(|(name, _)| !MARKS.contains(name));
        let storage = self.storage.iter().map(|(name, value)| (*name, value.as_str()));
        headers.chain(storage).chain(self.tags.as_deref().map(|tags| (TAGS, tags))).collect()
    }

    /// The plain headers plus [`SOURCE`]. `None` if that would exceed the user metadata limit.
    pub(super) fn headers_with_source(&self) -> Option<Vec<(&str, &str)>> {
        let mut headers = self.plain_headers();
        headers.push((SOURCE, &self.source));
        let sizes =
            headers.iter().filter_map(|(name, value)| Some(name.strip_prefix(METADATA)?.len() + value.len()));
        (sizes.sum::<usize>() <= MAX_USER_METADATA).then_some(headers)
    }
}

pub(super) fn not_comparable(key: &str) -> DomainError {
    let why = "its ETag there is not an MD5, and its metadata leaves no space for";
    DomainError::InvalidArgument {
        reason: format!("{key} was uploaded but cannot be compared: {why} {SOURCE}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::limits::{MAX_OBJECT_SIZE, MAX_PUT_SIZE};

    #[test]
    fn objects_of_any_size_are_split_within_the_limits_of_s3() {
        for size in [0, 1, MAX_PUT_SIZE + 1, MAX_OBJECT_SIZE] {
            let parts = equal_parts(size, super::super::PART_SIZE);
            assert!((1..=usize::from(MAX_PARTS)).contains(&parts.len()), "{size}");
            assert!(parts.iter().all(|part| part.end - part.start <= MAX_PUT_SIZE), "{size}");
            assert_eq!(parts.iter().map(|part| part.end - part.start).sum::<u64>(), size);
        }
    }
}
