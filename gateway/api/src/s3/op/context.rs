//! Helpers that several S3 operations share: reading the authorized version through [`Context`], and building response headers and
//! XML.

use super::authorized::Context;
use crate::auth::AuthError;
use crate::s3::error::{Code, DELETE_MARKER, S3Error, S3Result, VERSION_ID};
use crate::s3::request::S3Request;
use crate::s3::response::OperationFuture;
use crate::s3::xml::XmlWriter;
use crate::s3::{S3Response, checksum};
use hayloft_common::id::VersionId;
use hayloft_common::limits::MAX_OBJECT_KEY;
use hayloft_common::policy::ACCOUNT;
use hayloft_common::schema::ObjectMetadata;
use hayloft_gateway_data::limits::CONTROL_PROPAGATION;
use hayloft_gateway_data::{
    Bucket, Checksum, DomainError, DomainResult, ObjectHead, VersionName, VersioningMode,
};
use hayloft_gateway_http::response::{set_header, typed_response};
use http::{HeaderMap, HeaderName};

impl Context {
    /// Fails if the object's ACL or tags deny the caller access.
    pub(super) fn check_object(&self, head: &ObjectHead) -> S3Result<()> {
        self.permit()?.check_object(head.metadata()).map_err(|error| self.refusal(error))
    }

    /// The head of the authorized version, checked against the permit and unlocked with the request's SSE-C key, if it needs one.
    pub(super) async fn unlocked_head(&self, bucket: &Bucket, part: Option<u16>) -> S3Result<ObjectHead> {
        let mut head = match self.gateway.overlay.head(bucket, self.object_key()?, self.version(), part).await
        {
            Ok(head) => head,
            Err(error) => return Err(self.missing(bucket, error).await),
        };
        self.check_object(&head)?;
        head.unlock(self.encryption.customer_key())?;
        Ok(head)
    }

    /// The head of the authorized version, checked against the permit. An object that is only in the migration origin is first
    /// copied into this cluster.
    pub(super) async fn local_head(&self, bucket: &Bucket) -> S3Result<ObjectHead> {
        let key = self.object_key()?;
        self.gateway.overlay.copy_up(bucket, key).await?;
        let head = self.gateway.objects.head_version(bucket, key, self.version(), None).await?;
        self.check_object(&head)?;
        Ok(head)
    }

    /// Changes the metadata of the authorized version, and returns the version's id. The permit is checked against the ACL and
    /// tags that the version has when the change is applied.
    pub(super) async fn update_metadata(
        &self,
        bucket: &Bucket,
        change: impl Fn(&mut ObjectMetadata) -> DomainResult<()> + Send + Sync,
    ) -> S3Result<VersionId> {
        let permit = self.permit()?;
        let checked = |metadata: &mut ObjectMetadata| {
            permit.check_object(metadata)?;
            change(metadata)
        };
        Ok(self.gateway.overlay.update_metadata(bucket, self.object_key()?, self.version(), checked).await?)
    }

    /// The id of the caller's access key.
    pub(super) fn key(&self) -> Option<&str> {
        self.request.requester.key_id()
    }

    /// The object's key, checked for length.
    pub(super) fn object_key(&self) -> DomainResult<&str> {
        let len = self.request.object.len();
        if len > MAX_OBJECT_KEY {
            return Err(DomainError::KeyLength { len });
        }
        Ok(&self.request.object)
    }

    /// Sets `x-amz-version-id`, unless the bucket is unversioned.
    pub(super) async fn report_version(
        &self,
        headers: &mut HeaderMap,
        bucket: &Bucket,
        id: VersionId,
    ) -> S3Result<()> {
        // An object that is served directly from a migration origin has no version id yet.
        if self.gateway.control.versioning_mode(bucket.id()).await? != VersioningMode::Unversioned
            && id != VersionId::default()
        {
            set(headers, "x-amz-version-id", &VersionName::of(id).to_string());
        }
        Ok(())
    }

    /// The error for a missing object, with its delete marker's headers if it has one.
    pub(super) async fn missing(&self, bucket: &Bucket, error: DomainError) -> S3Error {
        let DomainError::NoSuchKey { key } = &error else { return error.into() };
        let marker = match self.gateway.control.versioning_mode(bucket.id()).await {
            Ok(VersioningMode::Unversioned) => Ok(None),
            Ok(_) => self.gateway.objects.latest_marker(bucket, key).await,
            Err(error) => Err(error),
        };
        match marker {
            Ok(None) => error.into(),
            Ok(Some(marker)) => S3Error::from(error)
                .with_header(DELETE_MARKER, "true")
                .with_header(VERSION_ID, VersionName::of(marker.id).to_string()),
            Err(error) => error.into(),
        }
    }
}

/// Reports the new version's id, unless it is null.
pub(super) fn set_new_version(headers: &mut HeaderMap, version: VersionName) {
    if version != VersionName::Null {
        set(headers, "x-amz-version-id", &version.to_string());
    }
}

/// Sets `x-amz-expiration`, if the object expires.
pub(super) fn set_expiry(headers: &mut HeaderMap, expiry: Option<&str>) {
    if let Some(expiry) = expiry {
        set(headers, "x-amz-expiration", expiry);
    }
}

/// Reports a failed precondition as a denial, for a create-only caller.
pub(super) fn deny_overwrite(running: OperationFuture) -> OperationFuture {
    let deny = |error: S3Error| match error.code {
        Code::PreconditionFailed => S3Error::access_denied(
            "Access Denied: you may only create new objects, and this key already exists.",
        ),
        _ => error,
    };
    Box::pin(async move { running.await.map_err(deny) })
}

/// Builds a generic AccessDenied error, without the reason for the denial.
fn denied(request: &S3Request) -> S3Error {
    if request.requester.caller.key.is_none() {
        return AuthError::Anonymous.into();
    }
    S3Error::access_denied("Access Denied").with("BucketName", &request.bucket)
}

/// Denies a request whose expected bucket owner does not match.
pub(super) fn check_owner(request: &S3Request, header: &'static str) -> S3Result<()> {
    match request.header(header)? {
        Some(expected) if expected != ACCOUNT && expected != owner(request).0 => Err(denied(request)),
        _ => Ok(()),
    }
}

/// Delays the response until a setting that writes depend on has reached the other gateways.
pub(super) async fn after_propagation(response: S3Response) -> S3Result<S3Response> {
    tokio::time::sleep(CONTROL_PROPAGATION).await;
    Ok(response)
}

/// A 200 response with an XML body.
pub(super) fn xml_response(xml: XmlWriter) -> S3Response {
    typed_response("application/xml", xml.finish())
}

/// Sets a header, unless the text is not a valid header value.
pub(super) fn set(headers: &mut HeaderMap, name: &'static str, value: &str) {
    set_header(headers, HeaderName::from_static(name), value);
}

pub(super) fn set_etag(headers: &mut HeaderMap, etag: &str) {
    set(headers, "etag", &["\"", etag, "\""].concat());
}

/// Sets `x-amz-checksum-…` and its type. `parts` is the part count.
pub(super) fn set_checksum(headers: &mut HeaderMap, sum: Option<&Checksum>, parts: usize) {
    if let Some(sum) = sum {
        set(headers, checksum::header(sum.algorithm), &checksum::display(sum, parts));
        set(headers, "x-amz-checksum-type", checksum::kind_name(sum.kind));
    }
}

/// `<ChecksumCRC32>…</ChecksumCRC32><ChecksumType>…</ChecksumType>`.
pub(super) fn write_checksum(xml: &mut XmlWriter, sum: Option<&Checksum>, parts: usize) {
    if let Some(sum) = sum {
        xml.text(checksum::element(sum.algorithm), &checksum::display(sum, parts));
        xml.text("ChecksumType", checksum::kind_name(sum.kind));
    }
}

/// The owner's id and name. Callers see themselves as the owner; anonymous ones see `anonymous`.
pub(super) fn owner(request: &S3Request) -> (&str, &str) {
    let key = request.requester.caller.key.as_deref();
    key.map_or(("anonymous", "anonymous"), |key| (key.id.0.as_str(), key.name.value.as_str()))
}

/// Writes the owner as `element`.
pub(super) fn write_owner(xml: &mut XmlWriter, element: &str, request: &S3Request) {
    let (id, name) = owner(request);
    xml.open(element).text("ID", id).text("DisplayName", name).close(element);
}
