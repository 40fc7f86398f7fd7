//! The multipart uploads of the workload (`clients.rs`).

use super::clients::{BUCKET, Failure, SimContext};
use super::content::{ContentSpec, body};
use super::journal::Intent;
use hayloft_common::limits::MIN_PART_SIZE;
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::feed::ChangeKind;
use hayloft_gateway::data::{BodyChecks, CompleteUpload, CreateUpload, NamedPart, UploadRef};
use hayloft_loadtest_core::history::Outcome;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::ops::Range;

impl SimContext {
    /// Runs a multipart upload, sending each part through a random gateway. A failed completion is retried.
    pub(super) async fn multipart(&self, actor: &str, random: &mut StdRng, key: &str, len: u64) -> bool {
        let gateways = self.world.knobs.gateways.len();
        let content = ContentSpec::fresh(key, self.history.generation(), len);
        let first = random.random_range(0..gateways);
        let Some(target) = self.create_upload(first, key, content.metadata()).await else { return false };
        let mut parts = Vec::new();
        let mut offset = 0;
        while offset < len || parts.is_empty() {
            let end = (offset + MIN_PART_SIZE).min(len);
            let number = parts.len() as u32 + 1;
            let replaces_part = random.random_bool(0.2);
            if replaces_part {
                // Upload junk under this part number first. The real part must replace it.
                let junk = ContentSpec::fresh("junk", content.generation, end - offset);
                let part = self.part(random.random_range(0..gateways), &target, number, &junk, 0..junk.len);
                if part.await.is_none() {
                    return false;
                }
            }
            let gateway = random.random_range(0..gateways);
            let Some(part) = self.part(gateway, &target, number, &content, offset..end).await else {
                return false;
            };
            parts.push(part);
            offset = end;
        }
        self.complete(actor, &target, &content, parts, || random.random_range(0..gateways)).await
    }

    /// Completes an upload of `content`. Each attempt goes through the gateway that `next_gateway` returns.
    pub(super) async fn complete(
        &self,
        actor: &str,
        target: &UploadRef,
        content: &ContentSpec,
        parts: Vec<NamedPart>,
        mut next_gateway: impl FnMut() -> usize,
    ) -> bool {
        let (key, len) = (target.key.as_str(), content.len);
        let result = async {
            let (mut failed, start) = (None, self.now());
            for _ in 0..3 {
                let complete = CompleteUpload {
                    target: target.clone(),
                    parts: parts.clone(),
                    checksum: None,
                    size: Some(len),
                };
                let gateway = next_gateway();
                let ticket =
                    self.journal.begin_repeat(key, Intent::Create(ChangeKind::CompleteUpload, len), start);
                let result = self.request(("complete", len), gateway, move |daemon| {
                    ticket.tag(async move { daemon.gateway.objects.complete_upload(complete).await })
                });
                match self.journal.record(ticket, result).await {
                    // The outcome of the earlier attempts stays unknown.
                    Err(failure) if failure.is_not_written() => drop(failed.get_or_insert(failure)),
                    Err(failure) => {
                        self.world
                            .log
                            .event(actor, format!("complete [{key}] at gateway {gateway}: {failure}"));
                        // Like any failed write, the attempt may take effect after its retry. With monotonic reads, at most one of them does.
                        if !self.world.knobs.monotonic {
                            let attempt = self.history.begin(key, content.state(), self.now());
                            self.history.end(attempt, Outcome::Unknown, self.now());
                        }
                        failed = Some(failure);
                    }
                    Ok(_) => return Ok(()),
                }
            }
            Err(failed.unwrap_or(Failure::Down))
        };
        self.write(actor, key, content.state(), "complete", result).await
    }

    /// Starts a multipart upload with one part, and then either aborts it or leaves it open.
    pub(super) async fn abandon(
        &self,
        actor: &str,
        random: &mut StdRng,
        gateway: usize,
        key: &str,
        len: u64,
    ) {
        let content = ContentSpec::fresh("abandoned", self.history.generation(), len);
        let Some(target) = self.create_upload(gateway, key, content.metadata()).await else { return };
        self.part(gateway, &target, 1, &content, 0..len).await;
        self.world.log.event(actor, format!("upload [{key}] #{} is abandoned", content.generation));
        if random.random_bool(0.5) {
            let aborted = self.request(("abort", 0), gateway, move |daemon| async move {
                daemon.gateway.objects.abort_upload(&target).await
            });
            self.count("abort", &aborted.await);
        }
    }

    pub(super) async fn create_upload(
        &self,
        gateway: usize,
        key: &str,
        metadata: ObjectMetadata,
    ) -> Option<UploadRef> {
        let (name, class) = (key.to_owned(), self.class);
        let created = self.request(("create upload", 0), gateway, move |daemon| async move {
            let bucket = daemon.gateway.control.resolve(BUCKET).await?;
            let target =
                CreateUpload { bucket: bucket.clone(), key: name.clone(), metadata, checksum: None, class };
            let upload = daemon.gateway.objects.create_upload(target).await?;
            Ok(UploadRef { bucket, key: name, upload })
        });
        let created = created.await;
        self.count("create upload", &created);
        created.ok()
    }

    pub(super) async fn part(
        &self,
        gateway: usize,
        target: &UploadRef,
        number: u32,
        content: &ContentSpec,
        range: Range<u64>,
    ) -> Option<NamedPart> {
        let (target, content) = (target.clone(), content.clone());
        let result = self.request(("put part", range.end - range.start), gateway, move |daemon| async move {
            let body = body(&content, range, 3);
            daemon.gateway.objects.put_part(target, number, BodyChecks::default(), body).await
        });
        let result = result.await;
        self.count("put part", &result);
        let failed =
            |failure: &Failure| self.world.log.event("t", format!("put part {number} failed: {failure}"));
        let done = result.inspect_err(failed).ok()?;
        Some(NamedPart { number, etag: done.etag, checksum: None })
    }
}
