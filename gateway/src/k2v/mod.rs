//! The K2V interface: from an HTTP request to a call of the domain, and back.
//!
//! After the steps that all interfaces share ([`crate::front`]) come headers, rights, operation. Nothing of the body is read
//! before the last. Every error is JSON ([`error`]).
//!
//! Polls give their place among the requests under way to others while they wait, and end early (304, as when nothing
//! came) when the gateway stops: their client goes on with the same token or marker at another one.

pub mod accept;
pub mod error;
pub mod json;
mod op;
mod request;
pub mod route;

use crate::auth::payload::Payload;
use crate::auth::{AuthConfig, AuthError};
use crate::domain::{DomainError, Gateway, Right};
use crate::front::{self, Accepted, Action, Api, Front, FrontError, Head, Place, RequestFacts};
use crate::http::body::ResponseBody;
use crate::http::percent;
use error::{K2vFailure, K2vResult};
use futures::future::BoxFuture;
use hayloft_common::env::Env;
use http::{HeaderMap, Response};
use request::K2vRequest;
use route::{Operation, Target};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Behind what took longer, rights are asked for again.
const SHORT: Duration = Duration::from_secs(5);

/// The handler of the K2V port.
pub type K2vApi = Front<K2v>;

/// The interface itself.
pub struct K2v {
    gateway: Arc<Gateway>,
    /// Ends polls.
    stop: CancellationToken,
}

impl K2vApi {
    /// `auth` must be for the service `k2v`. `stop`: the gateway ends.
    pub fn new(gateway: Arc<Gateway>, env: Env, auth: AuthConfig, stop: CancellationToken) -> Self {
        Self::of(K2v { gateway: gateway.clone(), stop }, gateway, env, auth)
    }
}

impl Api for K2v {
    type Operation = (Operation, Target);
    type Failure = K2vFailure;

    /// Parameters of presigned URLs that stand for headers ask for nothing that K2V has.
    fn find(&self, head: &Head) -> K2vResult<(Operation, Target)> {
        let target = Target::of(&head.path, &head.query)?;
        Ok((route::route(&head.method, &target, &head.query)?, target))
    }

    fn name((operation, _): &(Operation, Target)) -> &'static str {
        operation.name()
    }

    fn bucket(&self, _: &str, path: &str) -> Option<String> {
        let name = path.trim_start_matches('/').split('/').next()?;
        percent::decode(name, false).ok().filter(|name| !name.is_empty())
    }

    fn run(
        &self,
        request: Accepted<(Operation, Target)>,
    ) -> BoxFuture<'_, K2vResult<Response<ResponseBody>>> {
        Box::pin(async move {
            let Accepted { operation: (operation, target), mut caller, now_secs, head, body, info } = request;
            if caller.key.is_none() {
                return Err(FrontError::Auth(AuthError::Anonymous).into());
            }
            check_headers(&head.headers)?;
            let right = if operation.writes() { Right::Write } else { Right::Read };
            let action = Action { name: operation.name(), right };
            let payload = std::mem::replace(&mut caller.payload, Payload::Unsigned);
            let facts = RequestFacts {
                caller: &caller,
                headers: &head.headers,
                query: &head.query,
                peer: &info.peer,
                tls: info.tls,
                now_secs,
                creates: None,
                version: None,
                tags: &[],
            };
            let standing = front::may(&self.gateway, &facts, action, &target.bucket, None).await?.0;
            let (bucket, was_given) = (standing.bucket, right.is_in(standing.given));
            let (began, name, key) =
                (Instant::now(), target.bucket.clone(), caller.key.map(|key| key.id.clone()));
            let Head { query, headers, .. } = head;
            let (body, slot) = (body.into(), info.slot);
            let request = K2vRequest { operation, target, query, headers, payload, body, slot };
            let answer =
                op::Call { gateway: &self.gateway, bucket: &bucket, stop: &self.stop }.run(request).await?;
            if was_given && began.elapsed() > SHORT {
                // A poll may have waited for minutes: what it tells is for who may read it now.
                let standing = self.gateway.control.standing(key.as_ref(), &name, false).await?;
                if !right.is_in(standing.given) {
                    return Err(DomainError::AccessDenied { bucket: name, need: right }.into());
                }
            }
            Ok(answer)
        })
    }

    fn answer(&self, failure: K2vFailure, place: Place<'_>) -> Response<ResponseBody> {
        failure.response(place.path, place.region)
    }
}

/// Refuses conditions, and checksums of the body that nobody would verify. Other headers pass, as in S3: signers and proxies
/// add their own.
fn check_headers(headers: &HeaderMap) -> K2vResult<()> {
    let asks = |name: &str| {
        name.starts_with("x-amz-checksum-")
            || matches!(
                name,
                "x-amz-trailer" | "if-match" | "if-none-match" | "if-modified-since" | "if-unmodified-since"
            )
    };
    match headers.keys().find(|name| asks(name.as_str())) {
        Some(name) => Err(K2vFailure::not_implemented(format_args!("the header `{name}` in K2V"))),
        None => Ok(()),
    }
}
