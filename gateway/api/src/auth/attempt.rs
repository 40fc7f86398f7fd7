//! Applies the limit on guessing to signed requests, and names their keys in the access log and in the keys' activity.

use super::error::AuthError;
use super::session::{Origin, UnverifiedToken};
use super::sigv4::{Authorization, Credential};
use super::verify::{Caller, KeyLookup, RequestHead};
use async_trait::async_trait;
use hayloft_common::guesses::TooManyGuesses;
use hayloft_common::schema::{KeyId, KeyRow};
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::{DomainError, Gateway};
use hayloft_gateway_http::access_log;
use hayloft_gateway_http::attribution::{self, KeyStatus};
use std::sync::{Arc, OnceLock};

/// One authentication. It notes the key that is looked up, which for temporary credentials is not the one that the client names.
pub(crate) struct Attempt<'a> {
    gateway: &'a Gateway,
    key: OnceLock<Option<Arc<KeyRow>>>,
}

#[async_trait]
impl KeyLookup for Attempt<'_> {
    async fn find(&self, id: &str) -> Result<Option<Arc<KeyRow>>, DomainError> {
        let key = self.gateway.find(id).await?;
        if self.key.get_or_init(|| key.clone()).is_none() {
            claim(id);
        }
        Ok(key)
    }

    async fn is_trusted(&self, key: &KeyId, origin: &Origin) -> Result<bool, DomainError> {
        self.gateway.is_trusted(key, origin).await
    }
}

fn claim(id: &str) {
    if KeyId::is_well_formed(id) {
        attribution::set_key(id, KeyStatus::Claimed);
    }
}

/// Notes the key of a request that was refused before the lookup, such as one from a wrong clock.
pub(crate) fn note_claimed_key(request: RequestHead<'_>) {
    let header = |name: &str| request.headers.get(name)?.to_str().ok();
    let token = header("x-amz-security-token").or_else(|| request.query.get("X-Amz-Security-Token"));
    let credential = match header("authorization") {
        Some(text) => Authorization::parse(text).ok().map(|parsed| parsed.credential),
        None => request.query.get("X-Amz-Credential").and_then(Credential::parse),
    };
    let parent = token.and_then(UnverifiedToken::parse).map(|token| token.session.key);
    if let Some(id) = parent.or(credential.map(|credential| credential.access_key)) {
        claim(&id);
    }
}

/// Names an authenticated key, and the identity that acts as it.
pub fn note_authenticated(key: &KeyId, origin: Option<&Origin>) {
    attribution::set_key(&key.0, KeyStatus::Authenticated);
    access_log::annotate(|request| {
        (request.access_key, request.subject) =
            (Some(key.to_string()), origin.map(|origin| origin.subject.clone()));
    });
}

/// Why a request with an existing key was refused. No text comes from the caller, who could otherwise crowd out the real reasons.
fn reason(error: &AuthError) -> Option<&'static str> {
    use AuthError as E;
    Some(match error {
        E::Lookup(_) => return None,
        E::BadSignature(_) | E::BadSignatureWithoutDetails { .. } => {
            "wrong signature: check the client's secret"
        }
        E::ChangedByProxy(_) | E::SignedHeaderMissing(_) => "a proxy changed the signed request",
        E::Skewed { .. } | E::NotYetValid { .. } => "the client's clock is wrong",
        E::Expired { .. } => "the presigned URL has expired",
        E::SessionExpired => "the temporary credentials have expired",
        E::SecurityToken => "the temporary credentials are not valid, or their trust was removed or paused",
        E::UnknownKey { .. } => "the key has expired, or is paused for a review",
        _ => "the request is not signed as S3 requires",
    })
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(gateway: &'a Gateway) -> Self {
        Self { gateway, key: OnceLock::new() }
    }

    /// Returns `result` when the client may learn it. A request that got no further than its syntax has tested no secret.
    pub(crate) async fn finish(
        &self,
        peer: &str,
        result: Result<Caller, AuthError>,
    ) -> Result<Caller, AuthError> {
        if let Err(error) = &result {
            if let Some(Some(key)) = self.key.get() {
                attribution::set_key(&key.id.0, KeyStatus::Exists);
            }
            if let Some(reason) = reason(error) {
                attribution::set_refusal(|| reason.to_owned());
            }
        }
        if let Some(key) = self.key.get() {
            let credential = key.as_ref().map_or("unknown key", |key| &key.id.0);
            let matched = key.as_ref().filter(|_| result.is_ok()).map(|key| key.secret.as_str());
            let admitted = self.gateway.guesses.admit(self.gateway.env(), peer, credential, matched).await;
            admitted
                .map_err(|_| AuthError::Lookup(DomainError::Overloaded { what: TooManyGuesses::TEXT }))?;
        }
        if let Ok(Caller { key: Some(key), session, .. }) = &result {
            note_authenticated(&key.id, session.as_ref().and_then(|session| session.origin()));
        }
        result
    }
}
