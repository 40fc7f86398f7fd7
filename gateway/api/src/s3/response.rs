//! The response types of operations.

use super::error::S3Result;
use futures::future::BoxFuture;
use hayloft_gateway_http::body::ResponseBody;
use http::Response;

pub type S3Response = Response<ResponseBody>;

/// A running operation. Each is boxed separately, so that a small future does not take the size of the largest.
pub(super) type OperationFuture = BoxFuture<'static, S3Result<S3Response>>;
