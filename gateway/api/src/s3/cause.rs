//! Builds the `Cause` of a write: the operation, access key and client address that the change feed records with each event.

use super::error::{S3Error, S3Result};
use super::request::S3Request;
use crate::auth::AuthSource;
use hayloft_common::schema::feed::Cause;

/// Marks a write replicated from another cluster. Such writes are not replicated further, which prevents loops.
pub(super) const REPLICA: &str = "x-hayloft-replica";

/// Builds the change feed's record of a request. `operation` is the name of the operation that the client called.
pub(super) fn of(operation: &str, request: &S3Request) -> S3Result<Cause> {
    let requester = &request.requester;
    let is_replica = match request.header(REPLICA)? {
        None => false,
        // The holder of a presigned URL can add headers that its signer never saw.
        Some(value) if matches!(requester.caller.auth_source, AuthSource::Query { .. }) => {
            let text = "This header cannot be used with a presigned URL.";
            return Err(S3Error::argument(REPLICA, value, text));
        }
        Some("true") => true,
        Some(value) => return Err(S3Error::argument(REPLICA, value, "The only valid value is `true`.")),
    };
    Ok(Cause {
        operation: operation.to_owned(),
        access_key: requester.key_id().unwrap_or_default().to_owned(),
        request_id: request.id.clone(),
        address: requester.ip().map_or_default(|ip| ip.to_string()),
        is_replica,
    })
}
