//! Uploads to another store: with checksums, in parts if the object is large, and recognizable afterwards.

use super::transport::{Call, Pairs};
use super::{S3Bucket, reply};
use crate::domain::{DomainError, Upload};
use crate::http::body::ResponseBody;
use crate::overlay::remote::unexpected;
use crate::s3::headers::TAGS;
use crate::s3::xml::XmlWriter;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::limits::{MAX_PARTS, MAX_USER_METADATA};
use http::{HeaderMap, Method, header};
use md5::{Digest as _, Md5};
use std::io;
use std::ops::Range;

const METADATA: &str = "x-amz-meta-";
/// Metadata on an exported object whose ETag there differs from ours: `MD5:ETAG`.
pub(crate) const SOURCE: &str = "x-amz-meta-hayloft-source";

/// A range of an object that is sent with one request.
struct Part {
    range: Range<u64>,
    md5: [u8; 16],
}

/// Reads the content once for the MD5 of the whole and of each part. The ETag of a multipart or migrated object is not its MD5.
async fn checksums(object: Upload<'_>, part_size: u64) -> Result<([u8; 16], Vec<Part>), DomainError> {
    let size = object.head.version.size;
    let part_size = part_size.max(size.div_ceil(u64::from(MAX_PARTS)));
    let (mut whole, mut parts) = (Md5::new(), Vec::new());
    for first in (0..size.max(1)).step_by(part_size as usize) {
        let range = first..(first + part_size).min(size);
        let (mut content, mut md5) = ((object.content)(range.clone()), Md5::new());
        while let Some(piece) = content.try_next().await? {
            md5.update(&piece);
            if size > part_size {
                whole.update(&piece);
            }
        }
        parts.push(Part { range, md5: md5.finalize().into() });
    }
    let whole = if let [only] = &parts[..] { only.md5 } else { whole.finalize().into() };
    Ok((whole, parts))
}

impl S3Bucket {
    pub(super) async fn upload(&self, key: &str, object: Upload<'_>) -> Result<(), DomainError> {
        let (md5, parts) = checksums(object, self.part_size).await?;
        let (md5, etag) = (hex::encode(md5), &object.head.version.etag);
        // Locks and ACLs are not sent: their meaning depends on that store's accounts and settings.
        let tags = object.head.metadata().tags().to_header();
        let headers = object.head.metadata().headers().filter(|(name, _)| *name != SOURCE);
        let plain: Vec<(&str, &str)> = headers.chain(tags.as_deref().map(|tags| (TAGS, tags))).collect();
        let source = format!("{md5}:{etag}");
        let marked = [&plain[..], &[(SOURCE, &source)]].concat();
        let metadata =
            marked.iter().filter_map(|(name, value)| Some(name.strip_prefix(METADATA)?.len() + value.len()));
        let mark_fits = metadata.sum::<usize>() <= MAX_USER_METADATA;
        let not_comparable = || {
            let why = "its ETag there is not an MD5, and its metadata leaves no space for";
            unexpected(format!("{key} was uploaded but cannot be compared: {why} {SOURCE}"))
        };
        let [whole] = &parts[..] else {
            self.upload_parts(key, object, &parts, if mark_fits { &marked } else { &plain }).await?;
            return if mark_fits { Ok(()) } else { Err(not_comparable()) };
        };
        // The user's metadata stays untouched wherever the ETag can show that both sides are equal.
        if !mark_fits || (*etag == md5 && !self.http.learned.lock().has_opaque_etags) {
            if reply::reported_md5(&self.send_part(key, &[], &plain, object, whole).await?).is_some() {
                return Ok(());
            }
            self.http.learned.lock().has_opaque_etags = true;
        }
        if !mark_fits {
            return Err(not_comparable());
        }
        self.send_part(key, &[], &marked, object, whole).await.map(drop)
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
        let body = || if size == 0 { ResponseBody::Empty } else { ResponseBody::sized(content(), size) };
        let call = Call { method: Method::PUT, key, query, headers: &headers };
        let headers = self.http.success(self.http.exchange(&call, body).await?)?.headers;
        match reply::reported_md5(&headers) {
            Some(md5) if md5 != part.md5 => {
                Err(unexpected(format!("the ETag of the uploaded {key} is not the MD5 of what was sent")))
            }
            None if !headers.contains_key(header::ETAG) => {
                Err(unexpected(format!("the upload of {key} was answered without an ETag")))
            }
            _ => Ok(headers),
        }
    }

    async fn upload_parts(
        &self,
        key: &str,
        object: Upload<'_>,
        parts: &[Part],
        headers: Pairs<'_>,
    ) -> Result<(), DomainError> {
        let headers = [headers, &[("content-length", "0")]].concat();
        let create = Call { method: Method::POST, key, query: &[("uploads", "")], headers: &headers };
        let id = reply::upload_id(&self.http.success(self.http.ask(&create).await?)?.body)?;
        let done = self.fill_upload(key, &id, object, parts).await;
        if done.is_err() {
            let abort = Call { method: Method::DELETE, key, query: &[("uploadId", &id)], headers: &[] };
            if let Err(error) = self.http.ask(&abort).await.and_then(|reply| self.http.success(reply)) {
                tracing::warn!(key, %error, "a failed export may have left an unfinished upload in the other store");
            }
        }
        done
    }

    async fn fill_upload(
        &self,
        key: &str,
        id: &str,
        object: Upload<'_>,
        parts: &[Part],
    ) -> Result<(), DomainError> {
        let mut xml = XmlWriter::with_root("CompleteMultipartUpload");
        for (number, part) in (1_u32..).zip(parts) {
            let number = number.to_string();
            let headers =
                self.send_part(key, &[("partNumber", &number), ("uploadId", id)], &[], object, part).await?;
            let etag = headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default();
            xml.open("Part").text("PartNumber", &number).text("ETag", etag).close("Part");
        }
        xml.close("CompleteMultipartUpload");
        let document = bytes::Bytes::from(xml.finish());
        let complete = Call { method: Method::POST, key, query: &[("uploadId", id)], headers: &[] };
        let reply = self.http.exchange(&complete, || document.clone().into()).await?;
        // An attempt whose response was lost may have completed the upload.
        if reply.has_code("NoSuchUpload") && self.has_source(key, &object.head.version.etag).await? {
            return Ok(());
        }
        reply::document(&self.http.success(reply)?.body, "CompleteMultipartUploadResult").map(drop)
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
