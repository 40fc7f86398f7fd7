//! Single sign-on, the browser's side: the authorization code flow with `state`, `nonce` and PKCE.
//!
//! The values of a sign-in in progress are kept in a cookie, so any gateway can finish it.

use super::identity::{Identity, IdentityRules};
use super::oidc::{Grant, OidcError, Provider};
use super::response::{HttpError, HttpResponse, HttpResult};
use super::session::cookie_value;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hayloft_common::config::ConsoleConfig;
use hayloft_common::env::Env;
use hayloft_common::schema::setting::key_trust::TrustRule;
use hayloft_common::sha256::Sha256;
use hayloft_gateway_api::auth::sigv4::equal;
use hayloft_gateway_api::identity::fetch::secure_url;
use hayloft_gateway_api::pipeline::host_of;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::client::Client;
use hayloft_gateway_http::query::Query;
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of the cookie that holds a [`Pending`] sign-in.
const COOKIE: &str = "hayloft-sign-in";

pub(super) struct SignOn {
    provider: Provider,
    rules: IdentityRules,
    session_credential: String,
    public_url: Option<String>,
    env: Env,
}

/// A sign-in in progress.
#[derive(Serialize, Deserialize)]
struct Pending {
    state: String,
    nonce: String,
    verifier: String,
}

fn failed(error: impl std::fmt::Display) -> HttpError {
    HttpError::new(StatusCode::BAD_GATEWAY, format!("single sign-on failed: {error}"))
}

impl From<OidcError> for HttpError {
    fn from(error: OidcError) -> Self {
        failed(error)
    }
}

impl SignOn {
    pub(super) fn new(config: &ConsoleConfig, env: Env) -> Option<Self> {
        let (issuer, client_id, client_secret) = config.provider()?;
        let issuer = issuer.trim_end_matches('/').to_owned();
        // The gateway starts anyway: S3 does not depend on single sign-on.
        if let Err(error) = secure_url(&issuer) {
            tracing::error!(%error, "console.oidc_issuer is unusable; every single sign-on will be refused");
        }
        let assumed = if config.oidc_assume_email_verified { " assume-email-verified" } else { "" };
        Some(Self {
            session_credential: format!(
                "{issuer} {} {}{assumed}",
                client_secret.expose(),
                config.oidc_operators.join(" ")
            ),
            provider: Provider {
                issuer,
                client_id: client_id.to_owned(),
                client_secret: client_secret.clone(),
                http: Client::new(env.clone()),
            },
            rules: IdentityRules::new(config),
            public_url: config.public_url.clone(),
            env,
        })
    }

    /// The settings that decide who is an operator. Operators' cookies are signed with this value, so changing a setting ends their
    /// sessions.
    pub(super) fn session_credential(&self) -> String {
        self.session_credential.clone()
    }

    fn redirect_uri(&self, request: &Parts, tls: bool) -> String {
        let public = self.public_url.as_deref().map(|url| url.trim_end_matches('/').to_owned());
        let scheme = if tls { "https" } else { "http" };
        let base = public.unwrap_or_else(|| format!("{scheme}://{}", host_of(request)));
        format!("{base}/signed-in")
    }

    /// Whether a trust is about the users of this sign-on.
    pub(super) fn is_for(&self, rule: &TrustRule) -> bool {
        rule.has_issuer(&self.provider.issuer) && rule.audience == self.provider.client_id
    }

    /// Redirects the browser to the provider. `trusts_groups` says whether some key trusts one of its groups.
    pub(super) async fn begin(&self, request: &Parts, tls: bool, trusts_groups: bool) -> HttpResult {
        let metadata = self.provider.discover().await?;
        let random = || BASE64.encode(self.env.random_bytes::<32>());
        let pending = Pending { state: random(), nonce: random(), verifier: random() };
        // Request the `groups` scope only if the provider offers it. Dex and Authelia need it, but Keycloak rejects unknown scopes.
        let groups = if (trusts_groups || self.rules.uses_groups()) && metadata.offers_scope("groups") {
            " groups"
        } else {
            ""
        };
        let location = metadata.authorization_url(&[
            ("response_type", "code"),
            ("scope", &format!("openid email profile{groups}")),
            ("client_id", &self.provider.client_id),
            ("redirect_uri", &self.redirect_uri(request, tls)),
            ("state", &pending.state),
            ("nonce", &pending.nonce),
            ("code_challenge", &BASE64.encode(Sha256::digest(pending.verifier.as_bytes()))),
            ("code_challenge_method", "S256"),
        ])?;
        let text = BASE64.encode(serde_json::to_vec(&pending).map_err(failed)?);
        let secure = if tls { "; Secure" } else { "" };
        // `Lax`, because the browser comes back from another site.
        let cookie = format!("{COOKIE}={text}; Max-Age=600; HttpOnly; SameSite=Lax{secure}");
        Response::builder()
            .status(StatusCode::FOUND)
            .header(header::LOCATION, location.as_bytes())
            .header(header::SET_COOKIE, cookie)
            .body(ResponseBody::Empty)
            .map_err(failed)
    }

    /// Handles the provider's callback: checks `state`, redeems the authorization code, and identifies the user, whose verified claims it also returns.
    pub(super) async fn finish(
        &self,
        request: &Parts,
        tls: bool,
        now_secs: u64,
    ) -> Result<(Identity, Vec<Value>), HttpError> {
        let query = Query::parse(request.uri.query().unwrap_or_default()).unwrap_or_default();
        let pending = cookie_value(&request.headers, COOKIE).and_then(|text| BASE64.decode(text).ok());
        let pending: Option<Pending> = pending.and_then(|json| serde_json::from_slice(&json).ok());
        let pending = pending
            .filter(|pending| query.get("state").is_some_and(|state| equal(&pending.state, state)))
            .ok_or_else(|| {
                HttpError::bad_request("this sign-in has expired or began in another browser; sign in again")
            })?;
        let Some(code) = query.get("code") else {
            let reason = query.get("error_description").or_else(|| query.get("error"));
            return Err(failed(reason.unwrap_or("the provider sent no authorization code")));
        };
        let redirect_uri = &self.redirect_uri(request, tls);
        let grant = Grant { code, redirect_uri, pkce_verifier: &pending.verifier, nonce: &pending.nonce };
        let claims = self.provider.claims(&grant, now_secs).await?;
        Ok((self.rules.identify(&claims), claims))
    }
}

/// Sends the browser to the console with its new cookie. It uses an HTML refresh instead of an HTTP redirect, because browsers withhold a
/// `SameSite=Strict` cookie in a redirect that began on another site.
pub(super) fn redirect_to_console(cookie: HeaderValue) -> HttpResponse {
    let page = "<!DOCTYPE html><meta http-equiv=\"refresh\" content=\"0; url=./\"><title>Hayloft</title>\
        <a href=\"./\">Continue to Hayloft</a>";
    let mut response = Response::new(ResponseBody::from(page));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::SET_COOKIE, cookie);
    response
}
