//! Keep-alive responses for long-running operations.
//!
//! Clients and proxies time out if the response headers take too long. After a delay, the gateway therefore does what S3 does: it sends
//! status 200, then whitespace at intervals, and finally the result document, which may be an error.

use super::error::S3Result;
use super::response::{OperationFuture, S3Response};
use crate::pipeline::ErrorContext;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::response::typed_response;
use std::io;
use std::time::Duration;

/// How long to wait for the result before sending the headers. Proxies time out after a minute, and some clients after 30 seconds.
const KEEP_ALIVE_DELAY: Duration = Duration::from_secs(15);
/// The interval between keep-alive bytes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The XML declaration. It must precede any whitespace, so it is sent with the headers.
const DECLARATION: &[u8] = b"<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// The request details that an error document includes.
pub(super) struct RequestDetails {
    pub(super) path: String,
    pub(super) id: String,
    pub(super) region: String,
}

impl RequestDetails {
    /// The result or error document, without the XML declaration that has already been sent.
    fn document(&self, result: S3Result<S3Response>) -> Bytes {
        let context =
            ErrorContext { path: &self.path, request_id: &self.id, region: &self.region, is_head: false };
        let response = result.unwrap_or_else(|error| error.response(context));
        match response.into_body() {
            ResponseBody::Full(text) if text.starts_with(DECLARATION) => text.slice(DECLARATION.len()..),
            ResponseBody::Full(text) => text,
            _ => Bytes::new(),
        }
    }
}

/// Awaits an operation, and switches to a keep-alive response if it takes long.
pub(super) async fn respond(mut running: OperationFuture, context: RequestDetails) -> S3Result<S3Response> {
    if let Ok(result) = tokio::time::timeout(KEEP_ALIVE_DELAY, &mut running).await {
        return result;
    }
    let rest = stream::unfold(Some((running, context)), |state| async move {
        let (mut running, context) = state?;
        Some(match tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut running).await {
            Err(_) => (Ok(Bytes::from_static(b" ")), Some((running, context))),
            Ok(result) => (Ok::<_, io::Error>(context.document(result)), None),
        })
    });
    let first = stream::iter([Ok(Bytes::from_static(DECLARATION))]);
    let body = ResponseBody::Stream { stream: first.chain(rest).boxed(), left: None };
    Ok(typed_response("application/xml", body))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::error::{Code, S3Error};
    use crate::s3::xml::XmlWriter;
    use http_body_util::BodyExt as _;

    async fn respond_after(pause: Duration, result: S3Result<S3Response>) -> (S3Result<()>, String) {
        let running = Box::pin(async move {
            tokio::time::sleep(pause).await;
            result
        });
        let context = RequestDetails { path: "/b/k".into(), id: "ID".into(), region: "r".into() };
        match respond(running, context).await {
            Err(error) => (Err(error), String::new()),
            Ok(response) => {
                let text = response.into_body().collect().await.unwrap().to_bytes();
                (Ok(()), String::from_utf8(text.to_vec()).unwrap())
            }
        }
    }

    fn document() -> S3Response {
        let mut xml = XmlWriter::document();
        xml.open("Done").close("Done");
        S3Response::new(ResponseBody::from(xml.finish()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_operation_sends_keep_alive_bytes() {
        assert!(respond_after(KEEP_ALIVE_INTERVAL, Ok(document())).await.1.ends_with("?>\n<Done></Done>"));
        let (_, slow_body) = respond_after(
            KEEP_ALIVE_DELAY + 2 * KEEP_ALIVE_INTERVAL + KEEP_ALIVE_INTERVAL / 2,
            Ok(document()),
        )
        .await;
        assert!(slow_body.ends_with("?>\n  <Done></Done>"), "{slow_body:?}");
        let failed = || Err(S3Error::new(Code::SlowDown, "busy"));
        assert!(respond_after(KEEP_ALIVE_INTERVAL, failed()).await.0.is_err());
        let (result, slow_body) = respond_after(KEEP_ALIVE_DELAY + KEEP_ALIVE_INTERVAL / 2, failed()).await;
        assert!(result.is_ok() && slow_body.contains("?>\n<Error><Code>SlowDown</Code>"), "{slow_body:?}");
    }
}
