//! Stateless temporary credentials. The session token holds the parent key, the expiry and the session policy, authenticated by a
//! MAC under the key's secret. No I/O.
//!
//! The credentials stop working when they expire or the key is deleted.

use super::sigv4::{equal, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hayloft_common::policy::{Policy, PolicyError};
use serde::{Deserialize, Serialize};

/// The token's prefix: its format version.
const FORMAT_VERSION: &str = "H1";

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
    text: &'a str,
    mac: &'a str,
}

/// A verified session, with its policy parsed.
#[derive(Debug, Clone, PartialEq)]
pub struct SessionScope {
    policy: Option<Policy>,
    until_secs: u64,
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

    /// Parses the session policy.
    pub fn parse_scope(&self) -> Result<SessionScope, PolicyError> {
        let policy = (!self.policy.is_empty()).then(|| Policy::parse_session(self.policy.as_bytes()));
        Ok(SessionScope { policy: policy.transpose()?, until_secs: self.until_secs })
    }
}

impl<'a> UnverifiedToken<'a> {
    pub fn parse(token: &'a str) -> Option<Self> {
        let mut parts = token.split('.');
        let (FORMAT_VERSION, text, mac, None) = (parts.next()?, parts.next()?, parts.next()?, parts.next())
        else {
            return None;
        };
        let session: Session = serde_json::from_slice(&BASE64.decode(text).ok()?).ok()?;
        // Check the policy size here too, because a key's holder can create tokens without going through STS.
        (session.policy.len() <= MAX_POLICY).then_some(Self { session, text, mac })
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

    proptest! {
        #[test]
        fn arbitrary_token_does_not_panic(text in "(H1)?.{0,5}[.]?[a-zA-Z0-9]{0,30}[.]?.{0,5}") {
            let _ = UnverifiedToken::parse(&text);
        }
    }
}
