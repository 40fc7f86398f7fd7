//! Routes a request: pages and sign-in need no session, everything else does.

use super::forward::{KEY_IN_QUERY, forward, s3_target, without_prefix};
use super::response::{HttpError, HttpResponse, HttpResult, json_response};
use super::user::{User, caller, is_own_key_or_bucket};
use super::{CSRF_HEADER, Console, pages};
use crate::AdminCaller;
use futures::future::BoxFuture;
use hayloft_common::installation::{self, Installation};
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::observe::{Endpoint, Traffic};
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo};
use hayloft_proto::admin::SignInLink;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode, header};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;

impl Console {
    async fn route(&self, request: Request<RequestBody>, info: &RequestInfo) -> HttpResult {
        let path = request.uri().path().to_owned();
        let is_read = [Method::GET, Method::HEAD].contains(request.method());
        if let Some(page) = pages::find(&path, request.headers()).filter(|_| is_read) {
            return Ok(page);
        }
        // It takes a bearer token and no cookie, so it cannot be forged.
        if request.method() == Method::POST && path == SignInLink::PATH {
            return self.create_link(request, info).await;
        }
        if !is_read && !request.headers().contains_key(&CSRF_HEADER) {
            return Err(HttpError::new(
                StatusCode::FORBIDDEN,
                "the request lacks the header x-hayloft-console",
            ));
        }
        match (request.method(), path.as_str()) {
            (&Method::POST, "/session") => return self.sign_in(request, info).await,
            (&Method::DELETE, "/session") => return self.sign_out(request.headers()).await,
            (&Method::GET, "/sign-in") => {
                return self.begin_sign_on(&request.into_parts().0, info).await;
            }
            (&Method::GET, "/signed-in") => return self.finish_sign_on(&request.into_parts().0, info).await,
            _ => {}
        }
        let user = match self.user(request.headers()).await? {
            Some((user, claims)) if !self.is_signed_out(&claims, &path, is_read).await? => Some(user),
            _ => None,
        };
        if path == "/session" {
            let (parts, _) = request.into_parts();
            return Ok(json_response(StatusCode::OK, &self.describe(user.as_ref(), &parts, info)));
        }
        let user = user.ok_or_else(|| HttpError::new(StatusCode::UNAUTHORIZED, "you are not signed in"))?;
        if let Some(name) = path.strip_prefix("/api/") {
            let query = Query::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
            let operator = match user {
                User::Operator(operator) => operator,
                User::Key(key, _) if is_own_key_or_bucket(&key, name, &query) => AdminCaller::Master,
                User::Key(..) => {
                    return Err(HttpError::new(
                        StatusCode::FORBIDDEN,
                        "this needs an admin token: an access key can only see itself and the buckets it owns",
                    ));
                }
            };
            return Ok(self.admin.handle_as(operator, &format!("/v2/{name}"), request).await);
        }
        let caller = caller(&user)?;
        if let (User::Operator(operator), false) = (&user, is_read) {
            self.admin
                .require_confirmed(operator)
                .await
                .map_err(|error| HttpError::new(error.status, error.message))?;
        }
        if path.starts_with("/s3/") || path.starts_with(KEY_IN_QUERY) {
            return forward(&self.s3, s3_target(request.uri()), caller, request, info).await;
        }
        if path.starts_with("/k2v/") {
            let disabled = "K2V is disabled on this gateway: set k2v_api.api_bind_addr to enable it";
            let k2v = self.k2v.as_ref().ok_or_else(|| HttpError::new(StatusCode::NOT_FOUND, disabled))?;
            return forward(k2v, without_prefix(request.uri(), "/k2v"), caller, request, info).await;
        }
        match (request.method(), path.as_str()) {
            (&Method::POST, "/share") => self.share(&user, caller, request, info).await,
            (&Method::GET, "/archive") => self.archive(caller, &request.into_parts().0, info).await,
            (&Method::GET, "/past-object") => self.past_object(&caller, &request.into_parts().0).await,
            (&Method::GET, "/traffic") => {
                let Traffic { requests, failures, received, sent } = &*self.traffic;
                let [requests, failures, received, sent] =
                    [requests, failures, received, sent].map(|count| count.load(Ordering::Relaxed));
                let now_ms = self.env.now().as_millis() as u64;
                let traffic = json!({"atMs": now_ms, "requests": requests, "failures": failures, "received": received, "sent": sent});
                Ok(json_response(StatusCode::OK, &traffic))
            }
            _ => Err(HttpError::new(StatusCode::NOT_FOUND, format!("{path} was not found"))),
        }
    }

    /// The response to `GET /session`.
    fn describe(&self, user: Option<&User>, request: &Parts, info: &RequestInfo) -> Value {
        let is_loopback =
            info.peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().to_canonical().is_loopback());
        let installation = Installation::of_daemon();
        let mut session = json!({
            "isPackage": installation == Installation::Package,
            "commandPrefix": installation.command_prefix(),
            "hasAdminToken": self.admin.access.load().admin_token.is_some(),
            "signedIn": user.is_some(),
            "singleSignOn": self.sign_on.is_some(),
            "isPrivate": info.tls || is_loopback,
        });
        let Some(user) = user else { return session };
        let (name, key, scope) = match user {
            User::Operator(operator @ (AdminCaller::Master | AdminCaller::SsoUser(_))) => {
                (operator.name(), None, json!(["*"]))
            }
            User::Operator(operator @ AdminCaller::Token(row)) => {
                (operator.name(), None, json!(row.scope.value))
            }
            User::Key(key, _) => (key.name.value.clone(), Some(key.id.0.clone()), json!([])),
        };
        session["scope"] = scope;
        session["name"] = name.into();
        session["accessKeyId"] = key.into();
        session["mayBrowse"] = caller(user).is_ok().into();
        for (name, endpoint) in self.endpoints.describe(request, info.tls) {
            session[name] = endpoint;
        }
        session["image"] = installation::image().into();
        session["version"] = env!("CARGO_PKG_VERSION").into();
        session
    }
}

impl Handler for Console {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> BoxFuture<'_, HttpResponse> {
        Box::pin(async move {
            let result = self.route(request, &info).await;
            let mut response = result
                .unwrap_or_else(|error| json_response(error.status, &json!({"message": error.message})));
            response.headers_mut().insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
            if response.extensions().get::<Endpoint>().is_none() {
                response.extensions_mut().insert(Endpoint("Console"));
            }
            response
        })
    }

    fn refuse(&self, _: &Parts, _: &RequestInfo, reason: Refusal) -> HttpResponse {
        let (status, message) = reason.status_and_message();
        json_response(status, &json!({ "message": message }))
    }
}
