//! The user of a session, and that user's permissions.

use super::Console;
use super::response::HttpError;
use super::session::{self, Claims, Subject};
use crate::AdminCaller;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{KeyId, KeyRow};
use hayloft_gateway_api::auth::session::Origin;
use hayloft_gateway_api::auth::{self, AuthSource, Caller, KeyLookup as _, Payload, SignatureVersion};
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_http::query::Query;
use http::{HeaderMap, StatusCode};
use std::sync::Arc;
use std::time::Duration;

/// How long a cluster management read waits for the list of revoked sessions.
const SIGN_OUT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) enum User {
    Operator(AdminCaller),
    /// With the trust through which the user acts as the key, if any.
    Key(Arc<KeyRow>, Option<Origin>),
}

impl User {
    fn logged(self) -> Self {
        match self {
            Self::Operator(operator) => Self::Operator(operator.logged()),
            Self::Key(ref key, ref origin) => {
                auth::note_authenticated(&key.id, origin.as_ref());
                self
            }
        }
    }
}

impl Console {
    /// The user and the session of a valid cookie. The session may have been signed out.
    pub(super) async fn user(&self, headers: &HeaderMap) -> Result<Option<(User, Claims)>, HttpError> {
        let Some(unverified) = session::find(headers).and_then(session::UnverifiedCookie::parse) else {
            return Ok(None);
        };
        let Some((user, credential)) = self.resolve(&unverified.claims.subject).await? else {
            return Ok(None);
        };
        Ok(self
            .sessions()
            .is_valid(&unverified, &credential, self.now_secs())
            .then(|| (user.logged(), unverified.claims)))
    }

    /// The user that a subject stands for now, and the credential that signs its cookies.
    pub(super) async fn resolve(&self, subject: &Subject) -> Result<Option<(User, String)>, HttpError> {
        Ok(Some(match subject {
            Subject::Master => match &self.admin.access.load().admin_token {
                Some(token) => (User::Operator(AdminCaller::Master), token.expose().to_owned()),
                None => return Ok(None),
            },
            Subject::Token(id)
                if self.gateway.control.is_paused_for_clients(|| Item::Token(id.clone())).await? =>
            {
                return Ok(None);
            }
            Subject::Token(id) => match self.gateway.control.admin_token(id).await? {
                Some(row) if !row.is_expired(self.env.wall_millis()) => {
                    let credential = row.secret.to_string();
                    (User::Operator(AdminCaller::Token(row)), credential)
                }
                _ => return Ok(None),
            },
            Subject::Key(id) => match self.gateway.control.key(&KeyId(id.clone())).await {
                Ok(key) => {
                    let credential = key.secret.clone();
                    (User::Key(key, None), credential)
                }
                Err(DomainError::NoSuchKeyId { .. }) => return Ok(None),
                Err(error) => return Err(error.into()),
            },
            Subject::Trusted(id, origin) => match self.gateway.find(id).await? {
                Some(key) if self.gateway.is_trusted(&key.id, origin).await? => {
                    let credential = key.secret.clone();
                    (User::Key(key, Some(origin.clone())), credential)
                }
                _ => return Ok(None),
            },
            Subject::Person(name) => match &self.sign_on {
                Some(sign_on) => {
                    (User::Operator(AdminCaller::SsoUser(name.clone())), sign_on.session_credential())
                }
                None => return Ok(None),
            },
        }))
    }

    /// Whether a session was ended by signing out. If the record cannot be read, only cluster management stays available: operators
    /// need it precisely when there is no quorum, or no layout yet.
    pub(super) async fn is_signed_out(
        &self,
        claims: &Claims,
        path: &str,
        is_read: bool,
    ) -> Result<bool, HttpError> {
        let user = claims.subject.id();
        let lookup = self.gateway.control.is_signed_out(&user, claims.nonce, claims.until_secs);
        if !is_cluster_management(path) {
            return Ok(lookup.await?);
        }
        let found =
            if is_read { tokio::time::timeout(SIGN_OUT_TIMEOUT, lookup).await } else { Ok(lookup.await) };
        let reason = match found {
            Ok(Ok(is_signed_out)) => return Ok(is_signed_out),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            path,
            reason,
            "sign-outs cannot be read; the session is accepted for cluster management"
        );
        Ok(false)
    }
}

/// The caller that S3 and K2V authorize for a user.
pub(super) fn caller(user: &User) -> Result<Caller, HttpError> {
    match user {
        User::Key(key, _) => Ok(Caller {
            key: Some(key.clone()),
            session: None,
            payload: Payload::Unsigned,
            auth_source: AuthSource::Header,
            signature: Some(SignatureVersion::V4),
        }),
        User::Operator(operator) if operator.covers("*") => {
            Ok(Caller { auth_source: AuthSource::Operator, ..Caller::anonymous() })
        }
        User::Operator(_) => Err(HttpError::new(
            StatusCode::FORBIDDEN,
            "access to objects and K2V items needs an admin token with the scope `*`",
        )),
    }
}

/// Whether the admin API call only reads the details of `key` itself, or of a bucket that it owns.
pub(super) fn is_own_key_or_bucket(key: &KeyRow, endpoint: &str, query: &Query) -> bool {
    let only_id = query.iter().all(|(name, _)| name == "id");
    let Some(id) = query.get("id").filter(|_| only_id) else { return false };
    match endpoint {
        "GetKeyInfo" => id == key.id.0,
        "GetBucketInfo" => {
            let rights = id.parse::<BucketId>().ok().and_then(|id| key.buckets.get(&id));
            rights.is_some_and(|rights| rights.value.owner)
        }
        _ => false,
    }
}

/// Whether a path concerns machines, nodes and the layout, and no keys, tokens, buckets or objects.
fn is_cluster_management(path: &str) -> bool {
    let Some(endpoint) = path.strip_prefix("/api/") else { return ["/session", "/traffic"].contains(&path) };
    ["Cluster", "Node", "Worker"].iter().any(|word| endpoint.contains(word))
        || ["ListEvents", "ListBlockErrors", "GetRoster", "CreateInvitation", "RemoveMachine"]
            .contains(&endpoint)
}
