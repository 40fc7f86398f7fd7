//! Uploads to another store: with checksums, in parts if the object is large or has parts, and recognizable afterwards.

use super::transport::{Call, Pairs};
use super::{S3Bucket, reply};
use crate::api::s3::headers::TAGS;
use crate::api::s3::xml::XmlWriter;
use crate::data::overlay::remote::unexpected;
use crate::data::{DomainError, Upload};
use crate::http::body::ResponseBody;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::limits::{MAX_PARTS, MAX_USER_METADATA};
use hayloft_common::schema::ObjectVersion;
use hayloft_common::schema::setting::TagSet;
use http::{HeaderMap, Method, header};
use md5::{Digest as _, Md5};
use std::io;
use std::ops::Range;

const METADATA: &str = "x-amz-meta-";
/// Metadata on an exported object whose ETag there differs from ours: `MD5:ETAG`.
pub(crate) const SOURCE: &str = "x-amz-meta-hayloft-source";

/// Objects up to this size are read once and sent from memory. Only such a request can reuse a connection.
const MAX_BUFFERED: u64 = 128 << 10;

/// A range of an object that is sent with one request.
struct Part {
    range: Range<u64>,
    md5: [u8; 16],
    buffered: Option<Bytes>,
}

/// How a multipart upload ended.
enum Completion {
    Done {
        etag: Option<String>,
    },
    /// The store does not accept parts of these sizes, or any parts.
    PartsRefused(DomainError),
}

/// The ranges of the parts that a version was uploaded in, if they can reproduce its `ETag`. Those of a migrated object cannot.
fn own_parts(version: &ObjectVersion) -> Option<Vec<Range<u64>>> {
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
fn equal_parts(size: u64, part_size: u64) -> Vec<Range<u64>> {
    let part_size = part_size.max(size.div_ceil(u64::from(MAX_PARTS)));
    (0..size.max(1)).step_by(part_size as usize).map(|first| first..(first + part_size).min(size)).collect()
}

/// The `ETag` that S3 gives to an object of these parts.
fn multipart_etag(parts: &[Part]) -> String {
    let md5 = parts.iter().fold(Md5::new(), |md5, part| md5.chain_update(part.md5));
    format!("{}-{}", hex::encode(md5.finalize()), parts.len())
}

/// An object with the checksums and headers of its upload.
struct Prepared<'a> {
    object: Upload<'a>,
    parts: Vec<Part>,
    /// Of the whole content. The ETag of a multipart or migrated object is not its MD5.
    md5: String,
    tags: Option<String>,
    /// The value of [`SOURCE`].
    source: String,
}

impl<'a> Prepared<'a> {
    /// Reads the content once for the MD5 of the whole and of each part.
    async fn read(object: Upload<'a>, ranges: Vec<Range<u64>>) -> Result<Self, DomainError> {
        let (mut whole, mut parts, has_several) = (Md5::new(), Vec::new(), ranges.len() > 1);
        for range in ranges {
            let (mut content, mut md5) = ((object.content)(range.clone()), Md5::new());
            let mut buffered = (object.head.version.size <= MAX_BUFFERED).then(Vec::new);
            while let Some(piece) = content.try_next().await? {
                md5.update(&piece);
                if has_several {
                    whole.update(&piece);
                }
                if let Some(bytes) = &mut buffered {
                    bytes.extend_from_slice(&piece);
                }
            }
            parts.push(Part { range, md5: md5.finalize().into(), buffered: buffered.map(Bytes::from) });
        }
        let md5 = if let [only] = &parts[..] { hex::encode(only.md5) } else { hex::encode(whole.finalize()) };
        let source = format!("{md5}:{}", object.head.version.etag);
        Ok(Self { object, parts, md5, tags: object.head.metadata().tags().to_header(), source })
    }

    fn etag(&self) -> &str {
        &self.object.head.version.etag
    }

    /// The object's metadata and tags. Locks and ACLs are not sent: their meaning depends on that store's accounts and settings.
    fn plain_headers(&self) -> Vec<(&str, &str)> {
        let headers = self.object.head.metadata().headers().filter(|(name, _)| *name != SOURCE);
        headers.chain(self.tags.as_deref().map(|tags| (TAGS, tags))).collect()
    }

    /// The same with [`SOURCE`], unless the metadata leaves no space for it.
    fn marked_headers(&self) -> Option<Vec<(&str, &str)>> {
        let mut headers = self.plain_headers();
        headers.push((SOURCE, &self.source));
        let sizes =
            headers.iter().filter_map(|(name, value)| Some(name.strip_prefix(METADATA)?.len() + value.len()));
        (sizes.sum::<usize>() <= MAX_USER_METADATA).then_some(headers)
    }
}

fn not_comparable(key: &str) -> DomainError {
    let why = "its ETag there is not an MD5, and its metadata leaves no space for";
    DomainError::InvalidArgument {
        reason: format!("{key} was uploaded but cannot be compared: {why} {SOURCE}"),
    }
}

impl S3Bucket {
    /// The user's metadata stays untouched wherever the `ETag` can show that both sides are equal. Otherwise [`SOURCE`] is added.
    pub(super) async fn upload(&self, key: &str, object: Upload<'_>) -> Result<(), DomainError> {
        if let Some(ranges) = own_parts(&object.head.version) {
            // Some stores, such as R2, accept only parts of equal size.
            let prepared = Prepared::read(object, ranges).await?;
            if let Completion::Done { .. } = self.upload_multipart(key, &prepared).await? {
                return Ok(());
            }
        }
        let prepared = Prepared::read(object, equal_parts(object.head.version.size, self.part_size)).await?;
        if let [whole] = &prepared.parts[..] {
            return self.upload_whole(key, &prepared, whole).await;
        }
        match self.upload_multipart(key, &prepared).await? {
            Completion::Done { .. } => Ok(()),
            Completion::PartsRefused(error) => Err(error),
        }
    }

    async fn upload_whole(
        &self,
        key: &str,
        prepared: &Prepared<'_>,
        whole: &Part,
    ) -> Result<(), DomainError> {
        let marked = prepared.marked_headers();
        if marked.is_none() || (prepared.etag() == prepared.md5 && !self.http.learned.lock().has_opaque_etags)
        {
            let headers = self.send_part(key, &[], &prepared.plain_headers(), prepared.object, whole).await?;
            if reply::reported_md5(&headers).is_some() {
                return Ok(());
            }
            self.http.learned.lock().has_opaque_etags = true;
        }
        let marked = marked.ok_or_else(|| not_comparable(key))?;
        self.send_part(key, &[], &marked, prepared.object, whole).await.map(drop)
    }

    async fn upload_multipart(&self, key: &str, prepared: &Prepared<'_>) -> Result<Completion, DomainError> {
        let (marked, keeps_etag) =
            (prepared.marked_headers(), multipart_etag(&prepared.parts) == prepared.etag());
        let has_other_etags = {
            let learned = self.http.learned.lock();
            learned.has_opaque_etags || learned.has_own_multipart_etags
        };
        if marked.is_none() || (keeps_etag && !has_other_etags) {
            match self.upload_parts(key, prepared, &prepared.plain_headers()).await? {
                Completion::Done { etag } if etag.as_deref() != Some(prepared.etag()) => {
                    self.http.learned.lock().has_own_multipart_etags |= keeps_etag;
                }
                completion => return Ok(completion),
            }
        }
        self.upload_parts(key, prepared, &marked.ok_or_else(|| not_comparable(key))?).await
    }

    pub(super) async fn upload_tags(&self, key: &str, tags: &TagSet) -> Result<(), DomainError> {
        let call = Call::get(key, &[("tagging", "")]);
        if tags.tags.is_empty() {
            return self
                .http
                .written(self.http.ask(&Call { method: Method::DELETE, ..call }).await?)
                .map(drop);
        }
        let mut xml = XmlWriter::with_root("Tagging");
        xml.open("TagSet");
        for tag in &tags.tags {
            xml.open("Tag").text("Key", &tag.key).text("Value", &tag.value).close("Tag");
        }
        xml.close("TagSet").close("Tagging");
        let document = Bytes::from(xml.finish());
        let checksum = BASE64.encode(Md5::digest(&document));
        let call = Call { method: Method::PUT, headers: &[("content-md5", &checksum)], ..call };
        self.http.written(self.http.exchange(&call, || document.clone().into()).await?).map(drop)
    }

    /// Sends one PUT. Returns the response headers, which have an ETag.
    async fn send_part(
        &self,
        key: &str,
        query: Pairs<'_>,
        headers: Pairs<'_>,
        object: Upload<'_>,
        part: &Part,
    ) -> Result<HeaderMap, DomainError> {
        let size = part.range.end - part.range.start;
        let (length, checksum) = (size.to_string(), BASE64.encode(part.md5));
        let headers = [headers, &[("content-length", &length), ("content-md5", &checksum)]].concat();
        let content = || (object.content)(part.range.clone()).map(|piece| piece.map_err(io::Error::other));
        let body = || match &part.buffered {
            _ if size == 0 => ResponseBody::Empty,
            Some(bytes) => bytes.clone().into(),
            None => ResponseBody::sized(content(), size),
        };
        let call = Call { method: Method::PUT, key, query, headers: &headers };
        let headers = self.http.written(self.http.exchange(&call, body).await?)?.headers;
        match reply::reported_md5(&headers) {
            Some(md5) if md5 != part.md5 => {
                Err(unexpected("the ETag of the uploaded object is not the MD5 of what was sent"))
            }
            None if !headers.contains_key(header::ETAG) => {
                Err(unexpected("the upload was answered without an ETag"))
            }
            _ => Ok(headers),
        }
    }

    async fn upload_parts(
        &self,
        key: &str,
        prepared: &Prepared<'_>,
        headers: Pairs<'_>,
    ) -> Result<Completion, DomainError> {
        let headers = [headers, &[("content-length", "0")]].concat();
        let create = Call { method: Method::POST, key, query: &[("uploads", "")], headers: &headers };
        let created = self.http.ask(&create).await?;
        if created.status == http::StatusCode::NOT_IMPLEMENTED {
            return Ok(Completion::PartsRefused(self.http.refusal(&created)));
        }
        let id = reply::upload_id(&self.http.written(created)?.body)?;
        let done = self.fill_upload(key, &id, prepared).await;
        if !matches!(done, Ok(Completion::Done { .. })) {
            let abort = Call { method: Method::DELETE, key, query: &[("uploadId", &id)], headers: &[] };
            if let Err(error) = self.http.ask(&abort).await.and_then(|reply| self.http.success(reply)) {
                tracing::warn!(key, %error, "cannot abort a failed multipart upload; its parts may remain in the other store");
            }
        }
        done
    }

    async fn fill_upload(
        &self,
        key: &str,
        id: &str,
        prepared: &Prepared<'_>,
    ) -> Result<Completion, DomainError> {
        let Prepared { object, parts, .. } = prepared;
        let mut xml = XmlWriter::with_root("CompleteMultipartUpload");
        for (number, part) in (1_u32..).zip(parts) {
            let number = number.to_string();
            let headers =
                self.send_part(key, &[("partNumber", &number), ("uploadId", id)], &[], *object, part).await?;
            let etag = headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default();
            xml.open("Part").text("PartNumber", &number).text("ETag", etag).close("Part");
        }
        xml.close("CompleteMultipartUpload");
        let document = Bytes::from(xml.finish());
        let complete = Call { method: Method::POST, key, query: &[("uploadId", id)], headers: &[] };
        let reply = self.http.exchange(&complete, || document.clone().into()).await?;
        // An attempt whose response was lost may have completed the upload.
        if reply.has_code("NoSuchUpload")
            && let Some(headers) = self.headers(key, None).await?
        {
            let etag = reply::head(&headers)?.0.head.version.etag;
            if etag == multipart_etag(parts)
                || headers.get(SOURCE).is_some_and(|source| *source == prepared.source)
            {
                return Ok(Completion::Done { etag: Some(etag) });
            }
        }
        let has_wrong_parts = reply.has_code("InvalidPart") || reply.has_code("EntityTooSmall");
        match self.http.written(reply) {
            Ok(reply) => Ok(Completion::Done { etag: reply::completed_etag(&reply.body)? }),
            Err(error) if has_wrong_parts => Ok(Completion::PartsRefused(error)),
            Err(error) => Err(error),
        }
    }

    /// Whether the object there carries the mark of a version with this ETag.
    pub(super) async fn has_source(&self, key: &str, etag: &str) -> Result<bool, DomainError> {
        let Some(headers) = self.headers(key, None).await? else { return Ok(false) };
        let source = headers.get(SOURCE).and_then(|value| value.to_str().ok()?.split_once(':'));
        // An application may have rewritten the object and kept its metadata.
        let has_content =
            |sent: &str| reply::reported_md5(&headers).is_none_or(|md5| hex::encode(md5) == sent);
        Ok(source.is_some_and(|(md5, source)| source == etag && has_content(md5)))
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
