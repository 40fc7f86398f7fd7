//! Records the operations that create, change or delete a bucket in the event log.

use super::Context;
use crate::s3::response::OperationFuture;
use hayloft_gateway_data::Gateway;
use http::HeaderValue;
use std::sync::Arc;

/// An authorized change of a bucket. If it is dropped while it runs, it records that it was interrupted.
pub(super) struct BucketChange {
    gateway: Arc<Gateway>,
    who: String,
    what: String,
    is_running: bool,
}

impl BucketChange {
    /// `None` for other operations.
    pub(super) fn of(cx: &Context) -> Option<Box<Self>> {
        let request = &cx.request;
        request.operation.changes_bucket().then(|| {
            let who = match &request.requester.caller.key {
                Some(key) if key.name.value.is_empty() => key.id.to_string(),
                Some(key) => key.name.value.clone(),
                None if request.requester.is_operator() => "the operator".to_owned(),
                None => "an anonymous caller".to_owned(),
            };
            // A key's local alias can be the global name of another bucket.
            let names = cx.access.as_ref().map_or_default(|access| access.bucket.row.names());
            let name = names.first().filter(|_| !names.contains(&request.bucket)).unwrap_or(&request.bucket);
            let what = request.operation.describe_change(name);
            Box::new(Self { gateway: cx.gateway.clone(), who, what, is_running: false })
        })
    }

    /// Runs the operation, and stores its event before it returns the response.
    pub(super) fn record(mut self: Box<Self>, operation: OperationFuture) -> OperationFuture {
        Box::pin(async move {
            self.is_running = true;
            let outcome = operation.await;
            self.is_running = false;
            let mut response = outcome?;
            let state =
                self.gateway.events.store_change(&self.gateway.items, &self.who, self.what.clone()).await;
            if let Some((name, value)) = state.header() {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            Ok(response)
        })
    }
}

impl Drop for BucketChange {
    fn drop(&mut self) {
        if self.is_running {
            self.gateway.events.record_interrupted_change(&self.who, &self.what);
        }
    }
}
