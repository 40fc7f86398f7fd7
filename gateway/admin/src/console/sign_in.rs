//! Signing in with a token, a link, an access key or single sign-on, and signing out.

use super::identity::Identity;
use super::response::{HttpError, HttpResult, json_response};
use super::session::{self, Subject};
use super::sign_on::{self, SignOn};
use super::{Console, read};
use crate::AdminCaller;
use crate::tokens::ANY_TOKEN;
use hayloft_common::guesses::{Admission, TooManyGuesses};
use hayloft_common::schema::{KeyId, KeyRow};
use hayloft_gateway_api::auth::session::Origin;
use hayloft_gateway_api::auth::sigv4::{equal, sha256_hex};
use hayloft_gateway_data::{DomainError, Freshness};
use hayloft_gateway_http::access_log;
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::server::RequestInfo;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const TRUSTS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", untagged)]
enum SignIn {
    Token {
        token: String,
    },
    Link {
        link: String,
    },
    #[serde(rename_all = "camelCase")]
    Key {
        access_key_id: String,
        secret_access_key: String,
    },
}

impl Console {
    pub(super) async fn sign_in(&self, request: Request<RequestBody>, info: &RequestInfo) -> HttpResult {
        let (failure_message, tried, subject) = match read(request.into_body()).await? {
            SignIn::Token { token } => {
                let subject = match self.admin.authenticate_token(Some(token.trim())).await {
                    Ok(AdminCaller::Token(row)) => {
                        Some((Subject::Token(row.id.clone()), row.secret.to_string()))
                    }
                    Ok(_) => Some((Subject::Master, token.trim().to_owned())),
                    Err(error) if error.is_transient() => {
                        return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()));
                    }
                    Err(_) => None,
                };
                ("the admin token is wrong or has expired", ANY_TOKEN.to_owned(), subject)
            }
            SignIn::Link { link } => {
                let text =
                    "this sign-in link was used before, has expired or is incomplete: create a new one";
                (text, ANY_TOKEN.to_owned(), self.redeem_link(link.trim()).await?)
            }
            SignIn::Key { access_key_id, secret_access_key } => {
                let id = KeyId(access_key_id.trim().to_owned());
                let key = match self.gateway.control.key(&id).await {
                    Ok(key) => Some(key),
                    Err(DomainError::NoSuchKeyId { .. }) => None,
                    Err(error) => return Err(error.into()),
                };
                let tried = if key.is_some() { id.0 } else { "unknown key".to_owned() };
                let secret_hash = sha256_hex(secret_access_key.trim().as_bytes());
                let has_secret = |key: &Arc<KeyRow>| equal(&sha256_hex(key.secret.as_bytes()), &secret_hash);
                let subject =
                    key.filter(has_secret).map(|key| (Subject::Key(key.id.0.clone()), key.secret.clone()));
                ("the access key ID or the secret is wrong", tried, subject)
            }
        };
        let admission = self
            .gateway
            .guesses
            .admit(&self.env, &info.peer, &tried, subject.as_ref().map(|(_, secret)| secret.as_str()))
            .await;
        let (subject, credential) = match (admission, subject) {
            (Ok(_), Some(signed_in)) => signed_in,
            (Ok(Admission::Immediate), None) => {
                return Err(HttpError::new(StatusCode::FORBIDDEN, failure_message));
            }
            _ => return Err(HttpError::new(StatusCode::TOO_MANY_REQUESTS, TooManyGuesses::TEXT)),
        };
        if let Subject::Key(id) = &subject {
            access_log::annotate(|request| request.access_key = Some(id.clone()));
        }
        let mut response = json_response(StatusCode::OK, &json!({}));
        response.headers_mut().insert(header::SET_COOKIE, self.new_session(subject, &credential, info));
        Ok(response)
    }

    fn new_session(&self, subject: Subject, credential: &str, info: &RequestInfo) -> HeaderValue {
        self.sessions().cookie(subject, credential, self.env.random_u64(), self.now_secs(), info.tls)
    }

    /// Deletes the cookie from the browser and revokes the session, so that copies stop working.
    pub(super) async fn sign_out(&self, headers: &HeaderMap) -> HttpResult {
        let revoke = async {
            if let Some((_, claims)) = self.user(headers).await? {
                self.gateway.control.sign_out(&claims.subject.id(), claims.nonce, claims.until_secs).await?;
            }
            Ok::<_, HttpError>(())
        };
        let mut response = match revoke.await {
            Ok(()) => json_response(StatusCode::OK, &json!({})),
            Err(HttpError { status, message }) => {
                let message =
                    format!("this browser is signed out, but the session was not revoked: {message}");
                json_response(status, &json!({ "message": message }))
            }
        };
        response.headers_mut().insert(header::SET_COOKIE, session::expired_cookie());
        Ok(response)
    }

    pub(super) fn sign_on(&self) -> Result<&SignOn, HttpError> {
        self.sign_on.as_ref().ok_or_else(|| {
            HttpError::new(StatusCode::NOT_FOUND, "single sign-on is not set up (console.oidc_issuer)")
        })
    }

    pub(super) async fn begin_sign_on(&self, request: &Parts, info: &RequestInfo) -> HttpResult {
        let sign_on = self.sign_on()?;
        // Operators must be able to sign in without a quorum.
        let trusts =
            tokio::time::timeout(TRUSTS_TIMEOUT, self.gateway.control.trusts(Freshness::Reported)).await;
        let mut trusts = trusts.into_iter().flatten().flatten();
        sign_on
            .begin(
                request,
                info.tls,
                trusts.any(|trust| trust.rule.group.is_some() && sign_on.is_for(&trust.rule)),
            )
            .await
    }

    /// The oldest key that is named after the address, so that creating a key of the same name does not take over the user's sessions.
    async fn key_named(&self, email: &str) -> Result<Option<(Subject, String)>, HttpError> {
        let keys = self.gateway.control.list_keys().await?.into_iter();
        let named = keys.filter(|key| {
            key.name.value.eq_ignore_ascii_case(email) && !self.gateway.control.is_expired(key)
        });
        Ok(named.min_by_key(|key| key.created_ms).map(|key| (Subject::Key(key.id.0), key.secret)))
    }

    /// The oldest key that trusts the user.
    async fn trusting_key(
        &self,
        sign_on: &SignOn,
        claims: &[Value],
    ) -> Result<Option<(Subject, String)>, HttpError> {
        let name = claims.iter().find_map(|claims| claims["sub"].as_str()).unwrap_or_default();
        for trust in self.gateway.control.trusts(Freshness::Latest).await? {
            if sign_on.is_for(&trust.rule) && claims.iter().any(|claims| trust.rule.admits(claims)) {
                let subject = Subject::Trusted(trust.key.clone(), Origin::new(&trust, name));
                if let Some((_, credential)) = self.resolve(&subject).await? {
                    return Ok(Some((subject, credential)));
                }
            }
        }
        Ok(None)
    }

    pub(super) async fn finish_sign_on(&self, request: &Parts, info: &RequestInfo) -> HttpResult {
        let sign_on = self.sign_on()?;
        let (identity, claims) = sign_on.finish(request, info.tls, self.now_secs()).await?;
        let by_name = match &identity {
            Identity::Operator(name) => Some((Subject::Person(name.clone()), sign_on.session_credential())),
            Identity::User(email) => self.key_named(email).await?,
            Identity::Unverified => None,
        };
        let found = if by_name.is_some() { by_name } else { self.trusting_key(sign_on, &claims).await? };
        let (subject, credential) = found.ok_or_else(|| {
            let text = match identity {
                Identity::User(email) => format!(
                    "{email} is not an operator (console.oidc_operators), and no access key has that name or trusts this user"
                ),
                _ => "sign-in refused: the provider sent no verified e-mail address and no operator group, and no access key trusts \
                      this user. Verify the address there; if the provider never sends `email_verified`, see \
                      console.oidc_assume_email_verified"
                    .to_owned(),
            };
            HttpError::new(StatusCode::FORBIDDEN, text)
        })?;
        Ok(sign_on::redirect_to_console(self.new_session(subject, &credential, info)))
    }
}
