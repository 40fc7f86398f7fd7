//! The response types of operations.

use super::error::S3Result;
use crate::http::body::ResponseBody;
use futures::future::BoxFuture;
use http::Response;

/// Answers to the operations.
pub type S3Response = Response<ResponseBody>;

/// An operation under way. Each is boxed on its own, so that the state of a small one is not as large as that of the largest.
pub(super) type Running = BoxFuture<'static, S3Result<S3Response>>;
