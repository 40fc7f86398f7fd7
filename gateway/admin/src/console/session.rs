//! Console sessions: a signed cookie that any gateway of the cluster can check. Only sign-outs are stored.
//!
//! The signature covers a secret of the gateways and the user's credential, so changing that credential ends the session.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hayloft_common::config::{GatewayConfig, RpcSecret};
use hayloft_common::env::Env;
use hayloft_gateway_api::auth::session::Origin;
use hayloft_gateway_api::auth::sigv4::{equal, hmac};
use hayloft_proto::roster::trust::Trust;
use http::{HeaderMap, HeaderValue, header};
use serde::{Deserialize, Serialize};

const NAME: &str = "hayloft";
const LIFETIME_SECS: u64 = 12 * 3600;
/// The minimum length of an admin token from which the cookie key may be derived.
const MIN_TOKEN_LEN: usize = 32;

/// The identity in a cookie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Subject {
    /// The holder of the configured admin token.
    Master,
    /// The id of an admin token.
    Token(String),
    /// The id of an access key.
    Key(String),
    /// An operator who used single sign-on, by e-mail address.
    Person(String),
    /// A user of single sign-on, and the id of the access key that trusts that user.
    Trusted(String, Origin),
}

impl Subject {
    /// A name that no other subject has.
    pub(super) fn id(&self) -> String {
        match self {
            Self::Master => "master".to_owned(),
            Self::Token(id) => format!("token {id}"),
            Self::Key(id) => format!("key {id}"),
            Self::Person(name) => format!("person {name}"),
            Self::Trusted(_, origin) => format!("trusted {} {}", origin.trust, origin.subject),
        }
    }
}

/// The signed content of a cookie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) subject: Subject,
    pub(super) until_secs: u64,
    /// Tells apart sessions that began in the same second. Cookies of release 0.2 have none.
    #[serde(default)]
    pub(super) nonce: u64,
}

/// A parsed cookie whose signature and expiry have not been verified.
pub(super) struct UnverifiedCookie<'a> {
    pub(super) claims: Claims,
    text: &'a str,
    signature: &'a str,
}

impl<'a> UnverifiedCookie<'a> {
    pub(super) fn parse(cookie: &'a str) -> Option<Self> {
        let (text, signature) = cookie.split_once('.')?;
        Some(Self { claims: serde_json::from_slice(&BASE64.decode(text).ok()?).ok()?, text, signature })
    }
}

/// The secrets that sign cookies. A cookie has a signature by each, so it is valid wherever one is known, and outlasts the rotation of one.
pub(super) struct Sessions(Vec<[u8; 32]>);

impl Sessions {
    /// Derives the cookie signing key from the cluster secret or, in a cluster that uses a roster instead, from the admin token. Gateways
    /// with the same secret or token accept each other's cookies.
    ///
    /// A short token is not used, because a user could brute-force it offline from a cookie. The key is then random, so sessions end when
    /// the gateway restarts.
    pub(super) fn of(config: &GatewayConfig, env: &Env) -> Self {
        match (config.rpc_secret().filter(|_| config.roster_file.is_none()), config.admin.admin_token()) {
            (Some(secret), _) => Self::new(secret),
            (None, Some(token)) if token.expose().len() >= MIN_TOKEN_LEN => {
                Self(vec![hmac(token.expose().as_bytes(), b"hayloft console")])
            }
            (None, _) => Self(vec![env.random_bytes()]),
        }
    }

    /// Adds the keys that all gateways of an encrypted cluster, or of a pool, have.
    pub(super) fn with_shared_keys(&self, trust: &Trust) -> Self {
        Self([self.0.clone(), trust.shared_keys("hayloft console sessions")].concat())
    }

    fn new(secret: &RpcSecret) -> Self {
        let others = secret.accepted().filter(|other| *other != secret.own());
        Self(
            [secret.own()].into_iter().chain(others).map(|secret| hmac(secret, b"hayloft console")).collect(),
        )
    }

    fn signature(secret: &[u8; 32], text: &str, credential: &str) -> String {
        BASE64.encode(hmac(&hmac(secret, credential.as_bytes()), text.as_bytes()))
    }

    /// The text that [`UnverifiedCookie::parse`] reads.
    pub(super) fn sign(&self, claims: &Claims, credential: &str) -> String {
        let text = BASE64.encode(serde_json::to_vec(claims).unwrap_or_default());
        let signatures: Vec<_> =
            self.0.iter().map(|secret| Self::signature(secret, &text, credential)).collect();
        format!("{text}.{}", signatures.join("."))
    }

    /// `Set-Cookie` for a user who authenticated with `credential`.
    pub(super) fn cookie(
        &self,
        subject: Subject,
        credential: &str,
        nonce: u64,
        now_secs: u64,
        tls: bool,
    ) -> HeaderValue {
        let claims = Claims { subject, until_secs: now_secs + LIFETIME_SECS, nonce };
        let (signed, secure) = (self.sign(&claims, credential), if tls { "; Secure" } else { "" });
        let cookie = format!("{NAME}={signed}; Max-Age={LIFETIME_SECS}; HttpOnly; SameSite=Strict{secure}");
        // Cannot fail: all of its characters are valid in a header.
        HeaderValue::from_bytes(cookie.as_bytes()).unwrap_or_else(|_| expired_cookie())
    }

    pub(super) fn is_valid(
        &self,
        unverified: &UnverifiedCookie<'_>,
        credential: &str,
        now_secs: u64,
    ) -> bool {
        unverified.claims.until_secs > now_secs
            && self.0.iter().any(|secret| {
                let expected = Self::signature(secret, unverified.text, credential);
                unverified.signature.split('.').any(|signature| equal(&expected, signature))
            })
    }
}

/// A `Set-Cookie` value that deletes the session cookie.
pub(super) fn expired_cookie() -> HeaderValue {
    HeaderValue::from_static("hayloft=; Max-Age=0; HttpOnly; SameSite=Strict")
}

/// The session cookie of a request.
pub(super) fn find(headers: &HeaderMap) -> Option<&str> {
    cookie_value(headers, NAME)
}

pub(super) fn cookie_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
    let mut pairs =
        cookies.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(found, _)| *found == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_is_bound_to_its_lifetime_credential_and_cluster() {
        let sessions = Sessions::new(&RpcSecret::new([1; 32]));
        let set_cookie = sessions.cookie(Subject::Key("GK1".into()), "secret", 7, 100, true);
        let set_cookie = set_cookie.to_str().unwrap().to_owned();
        assert!(set_cookie.ends_with("; Secure") && set_cookie.contains("HttpOnly; SameSite=Strict"));
        let mut headers = HeaderMap::new();
        let sent = format!("a=b; {}", set_cookie.split(';').next().unwrap());
        headers.insert(header::COOKIE, sent.parse().unwrap());
        let unverified = UnverifiedCookie::parse(find(&headers).unwrap()).unwrap();
        assert_eq!(unverified.claims.subject, Subject::Key("GK1".into()));
        assert!(sessions.is_valid(&unverified, "secret", 200));
        assert!(!sessions.is_valid(&unverified, "another", 200), "the key was replaced");
        assert!(!sessions.is_valid(&unverified, "secret", 200 + LIFETIME_SECS));
        assert!(!Sessions::new(&RpcSecret::new([2; 32])).is_valid(&unverified, "secret", 200));
        let forged = BASE64.encode(
            serde_json::to_vec(&Claims { subject: Subject::Master, until_secs: 900_000, nonce: 7 }).unwrap(),
        );
        let forged = format!("{forged}.{}", unverified.signature);
        assert!(!sessions.is_valid(&UnverifiedCookie::parse(&forged).unwrap(), "secret", 200));
        assert!(UnverifiedCookie::parse("").is_none() && UnverifiedCookie::parse("e30.x").is_none());
    }
}
