//! Uploads to another store, with checksums. Large and multipart objects are sent in parts. Each copy can later be matched to its source.

use super::multipart::{Completion, Multipart};
use super::optional::CHECKSUM;
use super::prepared::{
    Part, Prepared, SOURCE, WRITTEN, are_uniform, equal_parts, not_comparable, original_parts, source_etag,
};
use super::rewritten::{METADATA, SENT_AS_UTF8};
use super::transport::{Call, Pairs, Reply};
use super::{ENCRYPTION, S3Bucket, reply};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::limits::MAX_USER_METADATA;
use hayloft_common::schema::setting::TagSet;
use hayloft_gateway_api::s3::xml::XmlWriter;
use hayloft_gateway_data::overlay::journal::Journal;
use hayloft_gateway_data::overlay::remote::{Attributes, unexpected};
use hayloft_gateway_data::{DomainError, ObjectHead, Upload};
use hayloft_gateway_http::body::ResponseBody;
use http::{HeaderMap, Method, header};
use md5::{Digest as _, Md5};
use std::io;

/// The metadata that both marks and [`SOURCE`] take at most.
const MARK_BYTES: usize = 160;

impl S3Bucket {
    /// Uploads an object. Adds [`SOURCE`] to its metadata only if the `ETag` cannot show that both sides are equal.
    /// Returns the attributes that were left out.
    pub(super) async fn upload(
        &self,
        key: &str,
        object: Upload<'_>,
        journal: Option<&Journal>,
    ) -> Result<Attributes, DomainError> {
        let (multipart, version) =
            (Multipart { store: self, key, head: object.head, journal }, &object.head.version);
        let added = self.added_headers(object.head);
        if let Some(ranges) = original_parts(version) {
            let (is_uniform, unfinished) = (are_uniform(&ranges), multipart.unfinished().await?);
            // Resume an interrupted upload with the same part boundaries.
            let keeps_parts = match unfinished.iter().find(|upload| upload.etag == version.etag) {
                Some(upload) => upload.has_original_parts,
                None => is_uniform || !self.http.behavior.lock().support.needs_equal_parts,
            };
            if keeps_parts {
                if let Completion::Done { omitted, .. } =
                    multipart.send(&Prepared::read(&added, object, ranges).await?).await?
                {
                    return Ok(omitted);
                }
                self.http.behavior.lock().support.needs_equal_parts |= !is_uniform;
            }
        }
        let prepared = Prepared::read(&added, object, equal_parts(version.size, self.part_size)).await?;
        if let [part] = &prepared.parts[..] {
            return self.upload_single_part(key, &prepared, part).await;
        }
        match multipart.send(&prepared).await? {
            Completion::Done { omitted, .. } => Ok(omitted),
            Completion::PartsRefused(error) => Err(error),
        }
    }

    /// The target's encryption and storage class, and the marks that the object needs and has space for.
    fn added_headers(&self, head: &ObjectHead) -> Vec<(&'static str, String)> {
        let own = || head.metadata().headers().filter(|(name, _)| name.starts_with(METADATA));
        let marks = [
            self.http.is_replica.then(|| (WRITTEN, head.stamp.micros.to_string())),
            own().any(|(_, value)| !value.is_ascii()).then(|| (SENT_AS_UTF8, "1".to_owned())),
        ];
        let has_space = own().map(|(name, value)| name.len() + value.len()).sum::<usize>() + MARK_BYTES
            <= MAX_USER_METADATA;
        self.storage.iter().cloned().chain(marks.into_iter().flatten().filter(|_| has_space)).collect()
    }

    pub(super) fn has_opaque_etags(&self) -> bool {
        self.storage.iter().any(|(name, value)| *name == ENCRYPTION && value != "AES256")
            || self.http.behavior.lock().has_opaque_etags
    }

    async fn upload_single_part(
        &self,
        key: &str,
        prepared: &Prepared<'_>,
        part: &Part,
    ) -> Result<Attributes, DomainError> {
        // Empty objects are equal whatever their ETags.
        let (source_headers, is_empty) = (prepared.headers_with_source(), part.range.is_empty());
        if is_empty
            || source_headers.is_none()
            || (prepared.etag() == prepared.md5 && !self.has_opaque_etags())
        {
            let (headers, omitted) =
                self.send_part(key, &[], &prepared.plain_headers(), prepared.object, part).await?;
            if is_empty || reply::reported_md5(&headers).is_some() {
                return Ok(omitted);
            }
            self.http.behavior.lock().has_opaque_etags = true;
        }
        let source_headers = source_headers.ok_or_else(|| not_comparable(key))?;
        Ok(self.send_part(key, &[], &source_headers, prepared.object, part).await?.1)
    }

    pub(super) async fn upload_tags(&self, key: &str, tags: &TagSet) -> Result<Reply, DomainError> {
        let call = Call::get(key, &[("tagging", "")]);
        if tags.tags.is_empty() {
            return self.http.request(&Call { method: Method::DELETE, ..call }).await;
        }
        let mut xml = XmlWriter::with_root("Tagging");
        xml.open("TagSet");
        for tag in &tags.tags {
            xml.open("Tag").text("Key", &tag.key).text("Value", &tag.value).close("Tag");
        }
        xml.close("TagSet").close("Tagging");
        let document = Bytes::from(xml.finish());
        let checksum = BASE64.encode(Md5::digest(&document));
        let call = Call { method: Method::PUT, headers: &[(CHECKSUM, &checksum)], ..call };
        self.http.exchange(&call, || document.clone().into()).await
    }

    /// Sends one PUT. Returns the response headers, which have an ETag, and the attributes that were left out.
    pub(super) async fn send_part(
        &self,
        key: &str,
        query: Pairs<'_>,
        headers: Pairs<'_>,
        object: Upload<'_>,
        part: &Part,
    ) -> Result<(HeaderMap, Attributes), DomainError> {
        let size = part.range.end - part.range.start;
        let (length, checksum) = (size.to_string(), BASE64.encode(part.md5));
        let headers = [headers, &[("content-length", &length), (CHECKSUM, &checksum)]].concat();
        let content = || (object.content)(part.range.clone()).map(|piece| piece.map_err(io::Error::other));
        let body = || match &part.buffered {
            _ if size == 0 => ResponseBody::Empty,
            Some(bytes) => bytes.clone().into(),
            None => ResponseBody::sized(content(), size),
        };
        let call = Call { method: Method::PUT, key, query, headers: &headers };
        let (response, omitted) = self.send_adapted(&call, body).await?;
        let headers = self.http.write_result(response)?.headers;
        match reply::reported_md5(&headers) {
            Some(md5) if md5 != part.md5 && size > 0 => {
                Err(unexpected("the ETag of the uploaded object is not the MD5 of what was sent"))
            }
            None if !headers.contains_key(header::ETAG) => {
                Err(unexpected("the upload was answered without an ETag"))
            }
            _ => Ok((headers, omitted)),
        }
    }

    /// Whether the remote object's [`SOURCE`] metadata identifies it as a copy of a version with this ETag.
    pub(super) async fn has_source(&self, key: &str, etag: &str) -> Result<bool, DomainError> {
        let Some(headers) = self.headers(key, None).await? else { return Ok(false) };
        let source = headers.get(SOURCE).and_then(|value| value.to_str().ok());
        Ok(source_etag(source, reply::reported_md5(&headers)) == Some(etag))
    }
}
