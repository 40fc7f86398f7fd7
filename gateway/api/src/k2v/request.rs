//! An authenticated and routed K2V request.

use super::error::{K2vFailure, K2vResult};
use super::route::{Operation, Target};
use crate::auth::payload::{self, Payload};
use crate::authorize::Permit;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hayloft_gateway_data::{Body, Claimed, DomainError, Gateway};
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::Slot;
use http::HeaderMap;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use std::sync::Arc;

/// An authorized request.
pub(super) struct K2vRequest {
    pub(super) operation: Operation,
    pub(super) target: Target,
    pub(super) query: Query,
    pub(super) headers: HeaderMap,
    pub(super) payload: Payload,
    /// Never locked: the mutex makes the stream `Sync`.
    pub(super) body: Mutex<RequestBody>,
    pub(super) slot: Slot,
    pub(super) permit: Arc<Permit>,
}

/// A header's value, if it is given once and is text.
pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> K2vResult<Option<&'a str>> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match value.to_str() {
        Ok(text) if values.next().is_none() => Ok(Some(text.trim())),
        _ => Err(K2vFailure::invalid(format!(
            "the header `{name}` is repeated or contains invalid characters"
        ))),
    }
}

impl K2vRequest {
    fn declared_length(&self) -> K2vResult<Option<u64>> {
        let name = if self.payload.is_chunked() { "x-amz-decoded-content-length" } else { "content-length" };
        let Some(text) = header_text(&self.headers, name)? else {
            if self.payload.is_chunked() {
                let text = format!("the header `{name}` is missing");
                return Err(K2vFailure::new(411, "MissingContentLength", text));
            }
            return Ok(None);
        };
        let number = text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten();
        number
            .map(Some)
            .ok_or_else(|| K2vFailure::invalid(format!("the header `{name}` is not a valid length")))
    }

    /// Reads and verifies a body of at most `max` bytes, reserving `memory_factor` times its size ([`hayloft_gateway_data::Items::receive`]).
    pub(super) async fn receive(
        &mut self,
        gateway: &Gateway,
        max: usize,
        memory_factor: usize,
    ) -> K2vResult<Claimed<Vec<u8>>> {
        let length = self.declared_length()?;
        let md5 = header_text(&self.headers, "content-md5")?.map(|text| STANDARD.decode(text)).transpose();
        let md5 = md5.map_err(|_| K2vFailure::new(400, "InvalidDigest", "the Content-MD5 is not base64"))?;
        let raw: RequestBody = std::mem::replace(self.body.get_mut(), Box::pin(futures::stream::empty()));
        let payload = std::mem::replace(&mut self.payload, Payload::Unsigned);
        let body: Body = payload::verified(raw, payload, length.unwrap_or_default(), None);
        let data = gateway.items.receive(body, length, max, memory_factor).await?;
        if md5.is_some_and(|expected| Md5::digest(data.get())[..] != expected[..]) {
            return Err(K2vFailure::new(400, "BadDigest", "the body does not match its Content-MD5"));
        }
        self.permit.confirm(gateway).await.map_err(DomainError::from)?;
        Ok(data)
    }
}
