//! The OpenID Connect provider: discovery, the code exchange, ID token verification and UserInfo.
//!
//! Requests go through the gateway's own HTTP client, over TLS unless the provider is on
//! loopback. The discovery document and the signing keys are fetched for every sign-in, so a rotated key works at once and a withdrawn
//! key stops working at once.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hayloft_common::config::Secret;
use hayloft_gateway_api::auth::sigv4::equal;
use hayloft_gateway_api::identity::fetch::{
    self, FetchError, describe, is_loopback, protocol_error, secure_url,
};
use hayloft_gateway_api::identity::jwt::Jwt;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::client::Client;
use hayloft_gateway_http::percent::encode;
use http::{Method, Request, header};
use serde::Deserialize;
use serde_json::Value;

/// Why the provider did not identify the user.
#[derive(Debug, thiserror::Error)]
pub(super) enum OidcError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("the provider's issuer is `{found}`, not `{configured}`; correct console.oidc_issuer")]
    WrongIssuer { configured: String, found: String },
    #[error("the provider publishes no signing keys (jwks_uri), so its tokens cannot be verified")]
    NoSigningKeys,
    #[error("the ID token is invalid: {0}")]
    InvalidToken(String),
    #[error("the UserInfo response is invalid: {0}")]
    InvalidUserInfo(String),
}

fn form_encoded(fields: &[(&str, &str)]) -> String {
    fields.iter().map(|(name, value)| format!("{name}={}", encode(value, true))).collect::<Vec<_>>().join("&")
}

/// The fields of the discovery document that are used.
#[derive(Deserialize)]
pub(super) struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    userinfo_endpoint: Option<String>,
    jwks_uri: Option<String>,
    scopes_supported: Option<Vec<String>>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
    id_token_signing_alg_values_supported: Option<Vec<String>>,
}

fn is_listed(list: Option<&[String]>, value: &str) -> bool {
    list.into_iter().flatten().any(|listed| listed == value)
}

impl Metadata {
    pub(super) fn authorization_url(&self, parameters: &[(&str, &str)]) -> Result<String, OidcError> {
        let url = secure_url(&self.authorization_endpoint)?;
        let separator = if url.query().is_some() { '&' } else { '?' };
        Ok(format!("{url}{separator}{}", form_encoded(parameters)))
    }

    pub(super) fn offers_scope(&self, scope: &str) -> bool {
        is_listed(self.scopes_supported.as_deref(), scope)
    }
}

#[derive(Deserialize)]
struct KeySet {
    /// Authentik omits them when it signs with the client secret.
    keys: Option<Vec<Value>>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: Option<String>,
}

/// An authorization code, with the values of the request that led to it.
pub(super) struct Grant<'a> {
    pub(super) code: &'a str,
    pub(super) redirect_uri: &'a str,
    pub(super) pkce_verifier: &'a str,
    pub(super) nonce: &'a str,
}

pub(super) struct Provider {
    /// The issuer URL, without a trailing slash.
    pub(super) issuer: String,
    pub(super) client_id: String,
    pub(super) client_secret: Secret,
    pub(super) http: Client,
}

impl Provider {
    pub(super) async fn discover(&self) -> Result<Metadata, OidcError> {
        let metadata: Metadata =
            fetch::get(&self.http, &format!("{}/.well-known/openid-configuration", self.issuer)).await?;
        if metadata.issuer.trim_end_matches('/') != self.issuer {
            return Err(OidcError::WrongIssuer { configured: self.issuer.clone(), found: metadata.issuer });
        }
        Ok(metadata)
    }

    /// Redeems a code. Returns the verified claims of the ID token, followed by those of UserInfo if there are any.
    pub(super) async fn claims(&self, grant: &Grant<'_>, now_secs: u64) -> Result<Vec<Value>, OidcError> {
        let metadata = self.discover().await?;
        let tokens = self.exchange(&metadata, grant).await?;
        let keys = self.signing_keys(&metadata).await?;
        let token = Jwt::parse(&tokens.id_token);
        let token = token.ok_or_else(|| OidcError::InvalidToken("it is not a signed JWT".into()))?;
        if let Some(keys) = &keys {
            // The client secret is a key only if the provider announces that, as Authentik does when it has no signing key.
            let announced = metadata.id_token_signing_alg_values_supported.as_deref();
            let secret = is_listed(announced, token.algorithm()).then(|| self.client_secret.expose());
            token.verify(keys, secret).map_err(|e| OidcError::InvalidToken(describe(e)))?;
        }
        let claims = token.claims;
        self.check_claims(&metadata, &claims, grant.nonce, now_secs)?;
        let (Some(url), Some(access_token)) = (&metadata.userinfo_endpoint, &tokens.access_token) else {
            return Ok(vec![claims]);
        };
        let request = Request::builder().header(header::AUTHORIZATION, format!("Bearer {access_token}"));
        match fetch::send(&self.http, url, request, ResponseBody::Empty).await {
            Ok(body) => {
                let user_info = self.user_info(&metadata, keys, &body, &claims["sub"])?;
                Ok(vec![claims, user_info])
            }
            // Some providers refuse UserInfo to ordinary clients, and put everything in the token instead.
            Err(error @ FetchError::Status { .. }) if claims["email"].is_string() => {
                tracing::warn!(%error, "UserInfo failed; only the claims of the ID token are used");
                Ok(vec![claims])
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn exchange(&self, metadata: &Metadata, grant: &Grant<'_>) -> Result<Tokens, OidcError> {
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", grant.code),
            ("redirect_uri", grant.redirect_uri),
            ("code_verifier", grant.pkce_verifier),
        ];
        let mut request = Request::builder().method(Method::POST);
        let (id, secret) = (self.client_id.as_str(), self.client_secret.expose());
        let methods = metadata.token_endpoint_auth_methods_supported.as_deref();
        if is_listed(methods, "client_secret_post") && !is_listed(methods, "client_secret_basic") {
            fields.extend([("client_id", id), ("client_secret", secret)]);
        } else {
            let credentials = STANDARD.encode(format!("{}:{}", encode(id, true), encode(secret, true)));
            request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
        }
        let body = form_encoded(&fields);
        let request = request
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(header::CONTENT_LENGTH, body.len());
        let url = &metadata.token_endpoint;
        let response = fetch::send(&self.http, url, request, ResponseBody::from(body)).await?;
        Ok(serde_json::from_slice(&response).map_err(|e| protocol_error(url, e))?)
    }

    /// Fetches the provider's signing keys. Returns `None` only for a loopback provider that publishes none. Its tokens need no signature
    /// check, because they never leave this machine (compare OpenID Connect Core, 3.1.3.7, point 6).
    async fn signing_keys(&self, metadata: &Metadata) -> Result<Option<Vec<Value>>, OidcError> {
        let Some(url) = &metadata.jwks_uri else {
            if !is_loopback(&secure_url(&self.issuer)?)
                || !is_loopback(&secure_url(&metadata.token_endpoint)?)
            {
                return Err(OidcError::NoSigningKeys);
            }
            tracing::warn!(
                "the OpenID provider on loopback has no jwks_uri; token signatures are not verified"
            );
            return Ok(None);
        };
        Ok(Some(fetch::get::<KeySet>(&self.http, url).await?.keys.unwrap_or_default()))
    }

    fn is_client(&self, value: &Value) -> bool {
        *value == *self.client_id
    }

    /// The checks that every token must pass, with or without signing keys.
    fn check_claims(
        &self,
        metadata: &Metadata,
        claims: &Value,
        nonce: &str,
        now_secs: u64,
    ) -> Result<(), OidcError> {
        let audiences = audiences(claims);
        let is_client = |value| self.is_client(value);
        let is_authorized_party = claims.get("azp").map_or(audiences.len() == 1, is_client);
        let checks = [
            (claims["iss"] == *metadata.issuer, "it has another issuer"),
            (audiences.iter().any(is_client) && is_authorized_party, "it was issued to another client"),
            (
                claims["nonce"].as_str().is_some_and(|sent| equal(sent, nonce)),
                "it belongs to another sign-in",
            ),
            (claims["exp"].as_f64().is_some_and(|end| end > now_secs as f64), "it has expired"),
            (claims["sub"].as_str().is_some_and(|subject| !subject.is_empty()), "it has no subject"),
        ];
        match checks.into_iter().find(|(passes, _)| !passes) {
            Some((_, reason)) => Err(OidcError::InvalidToken(reason.to_owned())),
            None => Ok(()),
        }
    }

    /// Reads a UserInfo response, which is JSON or a signed JWT, and must be about the subject of the ID token.
    fn user_info(
        &self,
        metadata: &Metadata,
        keys: Option<Vec<Value>>,
        body: &[u8],
        subject: &Value,
    ) -> Result<Value, OidcError> {
        let invalid = OidcError::InvalidUserInfo;
        let text = String::from_utf8_lossy(body);
        let text = text.trim();
        let claims = if text.starts_with('{') {
            serde_json::from_str(text).map_err(|e| invalid(describe(e)))?
        } else {
            let token =
                Jwt::parse(text).ok_or_else(|| invalid("it is neither JSON nor a signed JWT".into()))?;
            token.verify(&keys.ok_or(OidcError::NoSigningKeys)?, None).map_err(|e| invalid(describe(e)))?;
            if token.claims["iss"] != *metadata.issuer {
                return Err(invalid("it has another issuer".into()));
            }
            if !matches!(audiences(&token.claims), [audience] if self.is_client(audience)) {
                return Err(invalid("it was issued to another client".into()));
            }
            token.claims
        };
        if claims["sub"] != *subject {
            return Err(invalid("it describes another user than the ID token".into()));
        }
        Ok(claims)
    }
}

fn audiences(claims: &Value) -> &[Value] {
    claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice)
}
