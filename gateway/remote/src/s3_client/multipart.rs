//! Multipart uploads to another store. Each is recorded in the journal before its first part, so that any gateway can resume or abort it.

use super::S3Bucket;
use super::prepared::{Prepared, SOURCE, multipart_etag, not_comparable};
use super::reply::{self, StoredPart};
use super::transport::{Call, Pairs};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_gateway_api::s3::xml::XmlWriter;
use hayloft_gateway_data::overlay::journal::{Journal, OpenUpload, UploadState};
use hayloft_gateway_data::overlay::remote::Attributes;
use hayloft_gateway_data::{DomainError, ObjectHead, RemoteBucket, VersionName};
use hayloft_gateway_http::body::ResponseBody;
use http::{Method, StatusCode, header};
use std::collections::BTreeMap;

/// How often the record of an upload in progress is renewed, so that it does not count as idle.
const RENEW_INTERVAL_MS: u64 = 3_600_000;

/// The ETags of the parts that are already uploaded, by part number.
type UploadedParts = BTreeMap<usize, String>;

/// How a multipart upload ended.
pub(super) enum Completion {
    Done {
        etag: Option<String>,
        omitted: Attributes,
    },
    /// The store does not accept parts of these sizes, or any parts.
    PartsRefused(DomainError),
}

/// Aborts an upload. Its journal record is kept until the store has confirmed the abort.
pub(crate) async fn discard_upload(
    store: &dyn RemoteBucket,
    journal: &Journal,
    mut upload: OpenUpload,
    now_ms: u64,
) -> Result<(), DomainError> {
    if upload.state == UploadState::Resumable {
        upload.state = UploadState::Abandoned;
        journal.save_upload(&upload).await?;
    }
    match store.abort_upload(&upload.key, &upload.id).await {
        Ok(()) => journal.remove_upload(&upload).await,
        Err(DomainError::InvalidArgument { .. }) => {
            journal
                .save_upload(&OpenUpload { state: UploadState::AbortRefused, updated_ms: now_ms, ..upload })
                .await
        }
        Err(error) => Err(error),
    }
}

/// Sends one version of an object in parts.
pub(super) struct Multipart<'a> {
    pub(super) store: &'a S3Bucket,
    pub(super) key: &'a str,
    pub(super) head: &'a ObjectHead,
    pub(super) journal: Option<&'a Journal>,
}

impl Multipart<'_> {
    fn version(&self) -> String {
        VersionName::of(self.head.version.id).to_string()
    }

    fn now_ms(&self) -> u64 {
        self.store.http.env.wall_millis()
    }

    /// The recorded uploads of this key and version name. Their content or metadata may be outdated.
    pub(super) async fn unfinished(&self) -> Result<Vec<OpenUpload>, DomainError> {
        let Some(journal) = self.journal else { return Ok(Vec::new()) };
        let (mut uploads, version) = (journal.uploads().await?, self.version());
        uploads.retain(|upload| {
            upload.key == self.key && upload.version == version && upload.state == UploadState::Resumable
        });
        Ok(uploads)
    }

    fn fingerprint(&self, prepared: &Prepared<'_>, headers: Pairs<'_>) -> String {
        let mut lines: Vec<String> = headers.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        lines.sort_unstable();
        lines.push(format!("{} {}", multipart_etag(&prepared.parts), self.store.http.is_replica));
        Hash::of(lines.join("\n").as_bytes()).to_string()
    }

    /// Uploads the object in parts. Adds [`SOURCE`] metadata unless the remote ETag matches the local one.
    pub(super) async fn send(&self, prepared: &Prepared<'_>) -> Result<Completion, DomainError> {
        let (source_headers, keeps_etag) =
            (prepared.headers_with_source(), multipart_etag(&prepared.parts) == prepared.etag());
        let fingerprint = source_headers.as_ref().map(|headers| self.fingerprint(prepared, headers));
        let had_source_header =
            self.unfinished().await?.iter().any(|upload| Some(&upload.fingerprint) == fingerprint.as_ref());
        let behavior = &self.store.http.behavior;
        let has_nonstandard_etags =
            self.store.has_opaque_etags() || behavior.lock().has_nonstandard_multipart_etags;
        if source_headers.is_none() || (keeps_etag && !has_nonstandard_etags && !had_source_header) {
            match self.send_with(prepared, &prepared.plain_headers()).await? {
                Completion::Done { etag, .. } if etag.as_deref() != Some(prepared.etag()) => {
                    behavior.lock().has_nonstandard_multipart_etags |= keeps_etag;
                }
                completion => return Ok(completion),
            }
        }
        self.send_with(prepared, &source_headers.ok_or_else(|| not_comparable(self.key))?).await
    }

    async fn send_with(
        &self,
        prepared: &Prepared<'_>,
        headers: Pairs<'_>,
    ) -> Result<Completion, DomainError> {
        let (http, fingerprint) = (&self.store.http, self.fingerprint(prepared, headers));
        let (mut upload, sent) = if let Some(resumed) = self.resume(prepared, &fingerprint).await? {
            resumed
        } else {
            let headers = [headers, &[("content-length", "0")]].concat();
            let create =
                Call { method: Method::POST, key: self.key, query: &[("uploads", "")], headers: &headers };
            let (created, omitted) = self.store.send_adapted(&create, || ResponseBody::Empty).await?;
            if created.status == StatusCode::NOT_IMPLEMENTED {
                return Ok(Completion::PartsRefused(http.refusal(&created)));
            }
            let upload = OpenUpload {
                key: self.key.to_owned(),
                id: reply::upload_id(&http.write_result(created)?.body)?,
                version: self.version(),
                etag: prepared.etag().to_owned(),
                fingerprint,
                has_original_parts: prepared.has_original_parts(),
                omitted,
                state: UploadState::Resumable,
                updated_ms: self.now_ms(),
            };
            if let Err(error) = self.save(&upload).await {
                self.discard(upload, None).await;
                return Err(error);
            }
            (upload, UploadedParts::new())
        };
        let done = self.upload_missing_parts(&mut upload, prepared, sent).await;
        match (&done, self.journal) {
            (Ok(Completion::Done { .. }), Some(journal)) => {
                journal.remove_upload(&upload).await?;
                // Another gateway may have begun the same upload at the same time.
                for other in self.unfinished().await? {
                    if other.fingerprint == upload.fingerprint {
                        self.discard(other, self.journal).await;
                    }
                }
            }
            (Ok(Completion::PartsRefused(_)) | Err(DomainError::InvalidArgument { .. }), _)
            | (Err(_), None) => {
                self.discard(upload, self.journal).await;
            }
            _ => {}
        }
        done
    }

    async fn save(&self, upload: &OpenUpload) -> Result<(), DomainError> {
        let Some(journal) = self.journal else { return Ok(()) };
        journal.save_upload(upload).await
    }

    /// Aborts an upload. Failures are only logged, because an upload in the journal is aborted later.
    async fn discard(&self, upload: OpenUpload, journal: Option<&Journal>) {
        let aborted = match journal {
            Some(journal) => discard_upload(self.store, journal, upload, self.now_ms()).await,
            None => self.store.abort_upload(self.key, &upload.id).await,
        };
        if let Err(error) = aborted {
            tracing::warn!(key = self.key, %error, "cannot abort a multipart upload; its parts are still in the other store");
        }
    }

    /// Finds the upload to continue, and aborts those with other content or headers.
    async fn resume(
        &self,
        prepared: &Prepared<'_>,
        fingerprint: &str,
    ) -> Result<Option<(OpenUpload, UploadedParts)>, DomainError> {
        let mut found = None;
        for upload in self.unfinished().await? {
            if found.is_none()
                && upload.fingerprint == fingerprint
                && let Some(stored) = self.stored_parts(&upload.id, prepared.parts.len()).await?
            {
                found = Some((upload, reusable(prepared, stored)));
            } else {
                self.discard(upload, self.journal).await;
            }
        }
        Ok(found)
    }

    /// `None` if the upload no longer exists, or its parts cannot be listed.
    async fn stored_parts(&self, id: &str, count: usize) -> Result<Option<Vec<StoredPart>>, DomainError> {
        let (http, mut all, mut after) = (&self.store.http, Vec::new(), 0);
        loop {
            let marker = after.to_string();
            let mut query = vec![("uploadId", id)];
            query.extend((after > 0).then_some(("part-number-marker", marker.as_str())));
            let reply = http.request(&Call::get(self.key, &query)).await?;
            if reply.has_code("NoSuchUpload") || reply.is_missing() {
                return Ok(None);
            }
            if reply.is_refused() {
                let error = http.refusal(&reply);
                tracing::warn!(key = self.key, %error, "cannot resume an upload, so it starts again; the key needs s3:ListMultipartUploadParts");
                return Ok(None);
            }
            let (page, has_more) = reply::parts(&http.success(reply)?.body)?;
            let last = page.last().map_or(after, |part| part.number);
            all.extend(page);
            if !has_more || last <= after || all.len() >= count {
                return Ok(Some(all));
            }
            after = last;
        }
    }

    /// Sends the missing parts, and completes the upload.
    async fn upload_missing_parts(
        &self,
        upload: &mut OpenUpload,
        prepared: &Prepared<'_>,
        mut sent: UploadedParts,
    ) -> Result<Completion, DomainError> {
        let mut xml = XmlWriter::with_root("CompleteMultipartUpload");
        for (index, part) in (1..).zip(&prepared.parts) {
            if self.now_ms().saturating_sub(upload.updated_ms) > RENEW_INTERVAL_MS {
                upload.updated_ms = self.now_ms();
                self.save(upload).await?;
            }
            let number = usize::to_string(&index);
            let etag = if let Some(etag) = sent.remove(&index) {
                format!("\"{etag}\"")
            } else {
                let query = [("partNumber", number.as_str()), ("uploadId", &upload.id)];
                let (headers, _) = self.store.send_part(self.key, &query, &[], prepared.object, part).await?;
                headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default().to_owned()
            };
            xml.open("Part").text("PartNumber", &number).text("ETag", &etag).close("Part");
        }
        xml.close("CompleteMultipartUpload");
        self.complete(upload, prepared, Bytes::from(xml.finish())).await
    }

    async fn complete(
        &self,
        upload: &OpenUpload,
        prepared: &Prepared<'_>,
        document: Bytes,
    ) -> Result<Completion, DomainError> {
        let (http, omitted) = (&self.store.http, upload.omitted.clone());
        let complete =
            Call { method: Method::POST, key: self.key, query: &[("uploadId", &upload.id)], headers: &[] };
        let reply = http.exchange(&complete, || document.clone().into()).await?;
        // An attempt whose response was lost may have completed the upload.
        if reply.has_code("NoSuchUpload")
            && let Some(headers) = self.store.headers(self.key, None).await?
        {
            let etag = reply::head(&headers)?.0.head.version.etag;
            if etag == multipart_etag(&prepared.parts)
                || headers.get(SOURCE).is_some_and(|source| *source == prepared.source)
            {
                return Ok(Completion::Done { etag: Some(etag), omitted });
            }
        }
        let has_wrong_parts = reply.has_code("InvalidPart") || reply.has_code("EntityTooSmall");
        match http.write_result(reply) {
            Ok(reply) => Ok(Completion::Done { etag: reply::completed_etag(&reply.body)?, omitted }),
            Err(error) if has_wrong_parts => Ok(Completion::PartsRefused(error)),
            Err(error) => Err(error),
        }
    }
}

/// The stored parts that need not be sent again.
///
/// With SSE-KMS, ETags are not MD5s and cannot be compared. Each part was verified when sent, and an upload stops at the first bad part,
/// so all stored parts except the last can be reused.
fn reusable(prepared: &Prepared<'_>, stored: Vec<StoredPart>) -> UploadedParts {
    let last = stored.iter().map(|part| part.number).max();
    let ours = |theirs: &StoredPart| {
        prepared
            .parts
            .get(theirs.number.checked_sub(1)?)
            .filter(|ours| ours.range.end - ours.range.start == theirs.size)
    };
    let has_md5 = |theirs: &StoredPart| ours(theirs).is_some_and(|ours| theirs.etag == hex::encode(ours.md5));
    let is_opaque = !stored.iter().any(has_md5);
    let is_intact = |theirs: &StoredPart| {
        has_md5(theirs) || (is_opaque && ours(theirs).is_some() && Some(theirs.number) != last)
    };
    stored.into_iter().filter(is_intact).map(|part| (part.number, part.etag)).collect()
}
