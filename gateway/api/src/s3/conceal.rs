//! Redacts response headers and error details that the caller is not authorized to see.

use super::actions::on_version;
use super::error::{Code, S3Error, S3Result};
use super::headers::{LOCK_HOLD, LOCK_MODE, LOCK_UNTIL, has};
use super::response::S3Response;
use crate::auth::AuthError;
use crate::authorize::{Action, NotAuthorized, Permit, Requester};
use hayloft_gateway_data::Right;

/// Response headers, each with the action that a caller needs to see it.
const GUARDED_HEADERS: [(&str, &str); 4] = [
    (LOCK_MODE, "s3:GetObjectRetention"),
    (LOCK_UNTIL, "s3:GetObjectRetention"),
    (LOCK_HOLD, "s3:GetObjectLegalHold"),
    ("x-amz-tagging-count", "s3:GetObjectTagging"),
];

/// The S3 error for a request that is not authorized.
pub fn refusal(requester: &Requester, error: NotAuthorized) -> S3Error {
    match error {
        NotAuthorized::Denied { .. } if requester.is_anonymous() => AuthError::Anonymous.into(),
        NotAuthorized::Denied { ref bucket, .. } => {
            S3Error::access_denied(error.to_string()).with("BucketName", bucket)
        }
        NotAuthorized::Failed(error) => without_internals(requester, error.into()),
    }
}

/// Redacts an operation's result according to the caller's permit.
pub(super) fn result(permit: &Permit, outcome: S3Result<S3Response>) -> S3Result<S3Response> {
    let mut response = outcome.map_err(|failure| error(permit, failure))?;
    if permit.needs_object_check() {
        return Err(refusal(&permit.request().requester, permit.denied()));
    }
    headers(permit, &mut response);
    Ok(response)
}

/// Replaces an operation's error with a denial if it would reveal whether an object exists, unless the caller is allowed to learn
/// that.
pub fn error(permit: &Permit, error: S3Error) -> S3Error {
    let request = permit.request();
    let is_hidden = match error.code {
        Code::NoSuchKey => request.object.is_some() && !permit.reveals_absence(),
        Code::NoSuchVersion => permit.needs_object_check() || !permit.reveals_absence(),
        code => permit.needs_object_check() && code.status() < 500,
    };
    if is_hidden {
        refusal(&request.requester, permit.denied())
    } else {
        without_internals(&request.requester, error)
    }
}

/// Replaces the message of a server error for anonymous callers, because it may name storage nodes or quote a migration origin.
fn without_internals(requester: &Requester, mut error: S3Error) -> S3Error {
    if requester.is_anonymous() && matches!(error.code.status(), 500 | 503) {
        tracing::info!(%error, "an anonymous request failed");
        "The request could not be completed. Try again later.".clone_into(&mut error.message);
    }
    error
}

/// Removes the response headers that the caller is not authorized to read.
pub fn headers(permit: &Permit, response: &mut S3Response) {
    for (header, name) in GUARDED_HEADERS {
        if has(response.headers(), header) {
            let action = Action { name, right: Right::Read };
            if !permit.allows(if permit.version().is_some() { on_version(action) } else { action }) {
                response.headers_mut().remove(header);
            }
        }
    }
}
