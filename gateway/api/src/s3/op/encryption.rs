//! A bucket's default encryption: its operations, and its effect on writes.

use super::{Context, empty, setting};
use crate::s3::S3Response;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::xml;
use hayloft_common::schema::Encryption;
use hayloft_common::schema::setting::{
    BucketEncryption, DefaultEncryption, EncryptionRule, Setting as _, SseAlgorithm, encode,
};
use hayloft_gateway_data::{Bucket, EncryptionStatus};
use http::StatusCode;
use std::sync::Arc;

const MAX_BODY: usize = 64 << 10;

/// GetBucketEncryption. Reports the encryption that new objects actually get: an encrypted cluster reports `AES256` even without a
/// stored default.
pub(in crate::s3) async fn get(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let control = &cx.gateway.control;
    let stored = control.setting::<BucketEncryption>(&bucket).await?;
    let mut rule = stored.map_or_default(BucketEncryption::into_rule);
    if control.check_algorithm(SseAlgorithm::Aes256).is_ok() {
        rule.default
            .get_or_insert(DefaultEncryption { algorithm: SseAlgorithm::Aes256, key_id: String::new() });
    } else {
        // The cluster does not encrypt. Ignore any default that was stored while the operator still declared the disks encrypted.
        rule.default = None;
    }
    if rule == EncryptionRule::default() {
        let text = "The server side encryption configuration was not found";
        return Err(S3Error::new(Code::ServerSideEncryptionConfigurationNotFoundError, text)
            .with("BucketName", &bucket.name));
    }
    setting::response(&BucketEncryption { rules: vec![rule] })
}

pub(in crate::s3) async fn put(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let configuration = xml::read_setting::<BucketEncryption>(&cx.read_xml(MAX_BODY, false).await?)?;
    let document = encode(&configuration)?;
    // `set_setting` makes the same check, but reports a 400. Check here first, so that the client gets NotImplemented.
    cx.gateway.control.check_default_encryption(&configuration)?;
    cx.gateway.control.set_setting(bucket.id(), BucketEncryption::NUMBER, Some(document)).await?;
    Ok(empty(StatusCode::OK))
}

pub(in crate::s3) async fn delete(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    setting::delete::<BucketEncryption>(cx, bucket).await
}

impl Context {
    /// The encryption mode to store with a new object or upload.
    pub(super) async fn encryption_mode(&self, bucket: &Bucket) -> S3Result<Option<Encryption>> {
        let (control, objects) = (&self.gateway.control, &self.gateway.objects);
        self.check_not_blocked(bucket).await?;
        if let Some(algorithm) = self.encryption.algorithm() {
            control.check_algorithm(algorithm)?;
        }
        let managed = self.encryption.managed_mode(&control.encryption_rule(bucket.id()).await?)?;
        match self.encryption.customer_key() {
            Some(key) => Ok(Some(objects.customer_encryption(key)?)),
            // Store no mode if only the disks are encrypted, because the operator can later stop declaring them encrypted.
            None => Ok(managed.filter(|_| objects.is_encrypted())),
        }
    }

    /// Refuses a write with a customer's key if the bucket blocks SSE-C.
    pub(super) async fn check_not_blocked(&self, bucket: &Bucket) -> S3Result<()> {
        if self.encryption.customer_key().is_some()
            && self.gateway.control.encryption_rule(bucket.id()).await?.blocks_customer_keys()
        {
            let text = "Access Denied: this bucket blocks uploads with customer-provided keys (SSE-C). Its owner can allow them \
                        by setting BlockedEncryptionTypes to NONE.";
            return Err(S3Error::access_denied(text).with("BucketName", &bucket.name));
        }
        Ok(())
    }

    /// A function that adds the encryption headers to a response. It remains usable after reading the body has consumed the context.
    pub(super) fn encryption_reporter(&self) -> impl Fn(&mut S3Response, &EncryptionStatus) + Send + use<> {
        let (requested, disks_encrypted) =
            (self.encryption.clone(), self.gateway.control.disks_are_encrypted());
        move |response: &mut S3Response, status: &EncryptionStatus| {
            requested.report(response.headers_mut(), status, disks_encrypted);
        }
    }

    /// Adds the encryption headers to a response.
    pub(super) fn report_encryption(&self, response: &mut S3Response, status: &EncryptionStatus) {
        self.encryption.report(response.headers_mut(), status, self.gateway.control.disks_are_encrypted());
    }
}
