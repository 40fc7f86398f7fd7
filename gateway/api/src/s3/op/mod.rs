//! The S3 operations. Each is a function that parses its parameters, calls the `data` layer and builds the response.

pub(super) mod acl;
pub(super) mod attributes;
mod audit;
mod authorized;
pub(super) mod bucket;
mod context;
pub(super) mod copy;
pub(super) mod delete;
pub(super) mod encryption;
pub(super) mod get;
pub(super) mod lifecycle;
pub(super) mod list;
pub(super) mod listen;
pub(super) mod lock;
pub(super) mod multipart;
pub(super) mod policy;
pub(super) mod put;
mod replication;
pub(super) mod setting;
pub(super) mod tags;
pub(super) mod versioning;
mod wait;

use authorized::Context;
use context::{
    after_propagation, check_owner, deny_overwrite, owner, set, set_checksum, set_etag, set_expiry,
    set_new_version, write_checksum, write_owner, xml_response,
};
pub use get::read_response;
pub(crate) use get::{conditions_hold, prefetch_range};

use super::config::S3Config;
use super::encryption::Requested;
use super::error::{Code, S3Result};
use super::keep_alive::{self, RequestDetails};
use super::operation::Operation;
use super::request::S3Request;
use super::response::{OperationFuture, S3Response};
use super::strict;
use super::{cause, conceal};
use crate::auth::AuthError;
use crate::pipeline::empty;
use hayloft_gateway_data::{Bucket, Gateway, caused_by};
use std::sync::Arc;

/// An operation's handler.
pub(super) enum Function {
    /// For operations that need no existing bucket.
    NoBucket(fn(Context) -> OperationFuture),
    OnBucket(fn(Context, Arc<Bucket>) -> OperationFuture),
}

/// Authorizes a request and runs its operation. For a form, `client_operation` is PostObject and `request` the PutObject that it stands for.
pub(super) async fn run(
    gateway: Arc<Gateway>,
    config: Arc<S3Config>,
    request: S3Request,
    client_operation: &'static Operation,
    function: &'static Function,
) -> S3Result<S3Response> {
    let operation = request.operation;
    let details = operation.is_long_running().then(|| RequestDetails {
        path: format!("/{}/{}", request.bucket, request.object),
        id: request.id.clone(),
        region: config.auth.region.clone(),
    });
    let validation = strict::check(operation, &request.headers)
        .and_then(|()| config.unknown.check(operation, &request.headers, &request.query))
        .and_then(|()| Requested::of(operation, &request.headers, request.requester.is_confidential()));
    let cx = match Context::authorize(gateway, config, request).await {
        // As in S3, a denial takes precedence over validation errors.
        Err(error) if error.code == Code::AccessDenied => return Err(error),
        authorized => {
            let encryption = validation?;
            let mut cx = authorized?;
            cx.encryption = encryption;
            cx
        }
    };
    let permit = cx.permit().ok().cloned();
    let cause = client_operation
        .changes_objects()
        .then(|| cause::of(client_operation.name, &cx.request))
        .transpose()?;
    let change = audit::BucketChange::of(&cx);
    let mut running = match (function, cx.access.as_ref().map(|access| access.bucket.clone())) {
        (Function::NoBucket(function), _) => function(cx),
        (Function::OnBucket(function), Some(bucket)) => {
            check_owner(&cx.request, "x-amz-expected-bucket-owner")?;
            function(cx, bucket)
        }
        (Function::OnBucket(_), None) => return Err(AuthError::Anonymous.into()),
    };
    if permit.as_ref().is_some_and(|permit| permit.is_create_only()) {
        running = deny_overwrite(running);
    }
    if let Some(change) = change {
        running = change.record(running);
    }
    if let Some(cause) = cause {
        // Attach the event cause to the future, so that it still applies when a keep-alive body continues the operation.
        running = Box::pin(caused_by(cause, running));
    }
    let redacted = async move {
        let outcome = running.await;
        let Some(permit) = permit else { return outcome };
        conceal::result(&permit, outcome)
    };
    match details {
        Some(details) => keep_alive::respond(Box::pin(redacted), details).await,
        None => redacted.await,
    }
}
