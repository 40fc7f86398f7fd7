//! Stateless temporary credentials. The session token holds the parent key, the expiry and the session policy, authenticated by a
//! MAC under the key's secret. No I/O.
//!
//! The credentials stop working when they expire, the key is deleted, or the trust from which they come is removed.

use super::sigv4::{equal, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hayloft_common::id::BucketId;
use hayloft_common::policy::{Policy, PolicyError};
use hayloft_common::schema::setting::key_trust::KeyTrust;
use serde::{Deserialize, Serialize};

/// The token's prefix: its format version.
const FORMAT_VERSION: &str = "H1";
/// The version of a token with an [`Origin`]. Its MAC covers the version, so that a gateway of 0.5, which would not notice the removal of the
/// trust, cannot be given it as an `H1`.
const WITH_ORIGIN: &str = "H2";

/// Longest session policy, in bytes, as in AWS. It is parsed for every request.
pub const MAX_POLICY: usize = 2048;

/// The contents of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The id of the parent key.
    pub key: String,
    /// Seconds since the epoch.
    pub until_secs: u64,
    /// Restricts the key's permissions. Empty: no restriction.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub policy: String,
}

/// The trust through which an identity got a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub trust: BucketId,
    pub nonce: u64,
    pub subject: String,
}

impl Origin {
    pub fn new(trust: &KeyTrust, subject: &str) -> Self {
        Self { trust: trust.id(), nonce: trust.nonce, subject: subject.to_owned() }
    }
}

/// The temporary credentials that a client signs its requests with.
#[derive(Clone)]
pub struct Credentials {
    pub id: String,
    pub secret: String,
    pub token: String,
}

/// A parsed but unverified token.
#[derive(Debug)]
pub struct UnverifiedToken<'a> {
    pub session: Session,
    origin: Option<Origin>,
    /// What the MAC covers.
    text: &'a str,
    mac: &'a str,
}

/// A verified session, with its policy parsed.
#[derive(Debug, Clone, PartialEq)]
pub struct SessionScope {
    policy: Option<Policy>,
    until_secs: u64,
    origin: Option<Origin>,
}

/// Derives the MAC, access key id and secret for a token's text.
fn derive(secret: &str, text: &str) -> (String, String, String) {
    let sign = |purpose: &str| hmac(&hmac(secret.as_bytes(), purpose.as_bytes()), text.as_bytes());
    let mac = BASE64.encode(&sign("hayloft session")[..24]);
    let id = format!("ASIA{}", hex::encode_upper(&sign("hayloft session id")[..8]));
    (mac, id, hex::encode(sign("hayloft session secret")))
}

impl Session {
    /// Derives the credentials from the parent key's `secret`.
    pub fn credentials(&self, secret: &str) -> Credentials {
        let text = BASE64.encode(serde_json::to_vec(self).unwrap_or_default());
        let (mac, id, secret) = derive(secret, &text);
        Credentials { id, secret, token: format!("{FORMAT_VERSION}.{text}.{mac}") }
    }

    /// As [`Session::credentials`], for a session that also ends with its trust.
    pub fn credentials_from(&self, origin: &Origin, secret: &str) -> Credentials {
        let text = format!(
            "{WITH_ORIGIN}.{}",
            BASE64.encode(serde_json::to_vec(&(self, origin)).unwrap_or_default())
        );
        let (mac, id, secret) = derive(secret, &text);
        Credentials { id, secret, token: format!("{text}.{mac}") }
    }

    /// Parses the session policy.
    pub fn parse_scope(&self) -> Result<SessionScope, PolicyError> {
        let policy = (!self.policy.is_empty()).then(|| Policy::parse_session(self.policy.as_bytes()));
        Ok(SessionScope { policy: policy.transpose()?, until_secs: self.until_secs, origin: None })
    }
}

impl<'a> UnverifiedToken<'a> {
    pub fn parse(token: &'a str) -> Option<Self> {
        let (versioned, mac) = token.rsplit_once('.')?;
        let (version, payload) = versioned.split_once('.')?;
        let json = BASE64.decode(payload).ok()?;
        let ((session, origin), text): ((Session, _), _) = match version {
            FORMAT_VERSION => ((serde_json::from_slice(&json).ok()?, None), payload),
            WITH_ORIGIN => (serde_json::from_slice(&json).ok()?, versioned),
            _ => return None,
        };
        // Check the policy size here too, because a key's holder can create tokens without going through STS.
        (session.policy.len() <= MAX_POLICY).then_some(Self { session, origin, text, mac })
    }

    pub(super) fn into_scope(self) -> Result<SessionScope, PolicyError> {
        Ok(SessionScope { origin: self.origin, ..self.session.parse_scope()? })
    }

    /// The session's secret, if the token was issued with the parent key's `secret` for this id.
    pub fn secret(&self, secret: &str, id: &str) -> Option<String> {
        let (mac, real_id, derived) = derive(secret, self.text);
        (equal(&mac, self.mac) && real_id == id).then_some(derived)
    }
}

impl SessionScope {
    /// The session policy. Without one the session has all rights of its key.
    pub fn policy(&self) -> Option<&Policy> {
        self.policy.as_ref()
    }

    pub fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    pub fn is_expired(&self, now_secs: u64) -> bool {
        self.until_secs < now_secs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn session_secret_requires_the_parent_secret_and_an_intact_token() {
        let session = Session { key: "k".into(), until_secs: 7, policy: String::new() };
        let issued = session.credentials("secret");
        let unverified = UnverifiedToken::parse(&issued.token).unwrap();
        assert_eq!(unverified.session, session);
        assert_eq!(unverified.secret("secret", &issued.id), Some(issued.secret.clone()));
        assert_eq!(unverified.secret("other", &issued.id), None);
        assert_eq!(unverified.secret("secret", "ASIA0000000000000000"), None);
        let longer = Session { until_secs: 8, ..session }.credentials("?").token;
        let mac = issued.token.rsplit_once('.').unwrap().1;
        let forged = format!("{}.{mac}", longer.rsplit_once('.').unwrap().0);
        assert_eq!(UnverifiedToken::parse(&forged).unwrap().secret("secret", &issued.id), None);
    }

    #[test]
    fn a_session_cannot_shed_its_trust() {
        let session = Session { key: "k".into(), until_secs: 7, policy: "{}".into() };
        let origin = Origin { trust: BucketId([1; 16]), nonce: 2, subject: "app".into() };
        let issued = session.credentials_from(&origin, "secret");
        let verify = |token: &str| UnverifiedToken::parse(token)?.secret("secret", &issued.id);
        assert_eq!(verify(&issued.token), Some(issued.secret.clone()));
        assert_eq!(UnverifiedToken::parse(&issued.token).unwrap().origin, Some(origin));
        for token in [issued.token.replacen("H2", "H1", 1), format!("H1.{}", issued.token)] {
            assert_eq!(verify(&token), None);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_token_does_not_panic(text in "(H1)?.{0,5}[.]?[a-zA-Z0-9]{0,30}[.]?.{0,5}") {
            let _ = UnverifiedToken::parse(&text);
        }
    }
}
