//! Trusts: the OpenID Connect identities that may act as an access key.
//!
//! A trust is a record in the settings table, so it is authenticated, cached and invalidated like a bucket's policy.

use crate::hash::Hash;
use crate::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::net::IpAddr;

/// The longest issuer, audience, subject or group, in bytes.
pub const MAX_CLAIM: usize = 1024;
/// The longest key set or list of certificates, in bytes.
const MAX_FILE: usize = 48 << 10;
/// Subjects that begin with one of these name their owner next, up to the separator: GitHub's, GitLab's and Kubernetes'.
const OWNED_SUBJECTS: [(&str, char); 3] =
    [("repo:", '/'), ("project_path:", '/'), ("system:serviceaccount:", ':')];
/// Groups of which every workload is a member.
const EVERYONE: [&str; 2] = ["system:authenticated", "system:serviceaccounts"];

/// The tokens that a trust accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TrustRule {
    /// The claim `iss`.
    pub issuer: String,
    /// One value of the claim `aud`.
    pub audience: String,
    /// The claim `sub`, in which `*` stands for any text. A rule has either this or `group`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// One value of the claim `groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The issuer's public keys, as a JSON Web Key Set. With them, gateways never contact the issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks: Option<String>,
    /// The PEM certificates of the issuer's private CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

/// A stored trust.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTrust {
    pub key: String,
    pub rule: TrustRule,
    /// Sessions name it, so that adding a removed trust again does not revive them.
    pub nonce: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTrust {
    #[error("the {0} must have 1 to {MAX_CLAIM} bytes, without control characters or spaces around it")]
    Claim(&'static str),
    #[error("a trust needs either a subject or a group")]
    SubjectOrGroup,
    #[error("only the subject may contain `*`")]
    Wildcard,
    #[error("the issuer must be an https:// URL without a query, unless its keys are given as a file")]
    Issuer,
    #[error(
        "the issuer's keys must be a JSON Web Key Set of public keys, such as the document at its `jwks_uri`"
    )]
    KeySet,
    #[error("a key set or a CA file may have at most {} KiB", MAX_FILE >> 10)]
    TooLarge,
    #[error("a CA has no effect with a key set, because the issuer is then never contacted")]
    UnusedCa,
}

/// The keys of a JSON Web Key Set.
pub fn parse_key_set(json: &str) -> Option<Vec<Value>> {
    serde_json::from_str::<Value>(json).ok()?["keys"].as_array().cloned()
}

/// The values of a claim that is a text or a list of texts.
pub fn claim_values<'a>(claims: &'a Value, name: &str) -> impl Iterator<Item = &'a str> {
    let claim = &claims[name];
    claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice).iter().filter_map(Value::as_str)
}

pub fn has_group(claims: &Value, wanted: &str) -> bool {
    // Keycloak sends paths: `/admins` is the top-level group `admins`.
    claim_values(claims, "groups")
        .flat_map(|group| [group, group.strip_prefix('/').unwrap_or(group)])
        .any(|group| group.eq_ignore_ascii_case(wanted))
}

/// Whether traffic to the host of a URL stays on this machine.
pub fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|address| address.to_canonical().is_loopback())
}

fn is_secure_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let authority = rest.split('/').next().unwrap_or_default();
    let host =
        authority.trim_end_matches(|c: char| c.is_ascii_digit()).strip_suffix(':').unwrap_or(authority);
    !host.is_empty()
        && !authority.contains(['@', ' '])
        && !rest.contains(['?', '#'])
        && (scheme == "https" || scheme == "http" && is_loopback(host))
}

fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    inner
        .and_then(|inner| middle.split('*').try_fold(inner, |left, part| Some(left.split_once(part)?.1)))
        .is_some()
}

impl TrustRule {
    pub fn check(&self) -> Result<(), InvalidTrust> {
        let (subject, group) = (self.subject.as_ref(), self.group.as_ref());
        if subject.is_some() == group.is_some() {
            return Err(InvalidTrust::SubjectOrGroup);
        }
        for (name, text) in [
            ("issuer", Some(&self.issuer)),
            ("audience", Some(&self.audience)),
            ("subject", subject),
            ("group", group),
        ] {
            let Some(text) = text else { continue };
            if !(1..=MAX_CLAIM).contains(&text.len())
                || text.trim() != text
                || text.contains(char::is_control)
            {
                return Err(InvalidTrust::Claim(name));
            }
            if name != "subject" && text.contains('*') {
                return Err(InvalidTrust::Wildcard);
            }
        }
        if self.jwks.iter().chain(&self.ca).any(|file| file.len() > MAX_FILE) {
            return Err(InvalidTrust::TooLarge);
        }
        let is_public = |key: &Value| key["kty"].is_string() && key["d"].is_null() && key["k"].is_null();
        match self.jwks.as_deref().map(parse_key_set) {
            None if is_secure_url(&self.issuer) => Ok(()),
            None => Err(InvalidTrust::Issuer),
            Some(_) if self.ca.is_some() => Err(InvalidTrust::UnusedCa),
            Some(Some(keys)) if !keys.is_empty() && keys.iter().all(is_public) => Ok(()),
            Some(_) => Err(InvalidTrust::KeySet),
        }
    }

    /// Whether the rule can match third parties: its wildcard does not come after the name of an owner, or everyone is in its group.
    pub fn is_wide(&self) -> bool {
        let names_owner = |fixed: &str| {
            let owner = |(prefix, end): &(&str, char)| Some(fixed.strip_prefix(prefix)?.split_once(*end)?.0);
            OWNED_SUBJECTS.iter().filter_map(owner).any(|owner| !owner.is_empty())
        };
        let before_wildcard = self.subject.as_ref().and_then(|subject| subject.split_once('*'));
        before_wildcard.is_some_and(|(fixed, _)| !names_owner(fixed))
            || self
                .group
                .as_ref()
                .is_some_and(|group| EVERYONE.iter().any(|all| all.eq_ignore_ascii_case(group)))
    }

    pub fn has_issuer(&self, issuer: &str) -> bool {
        self.issuer.trim_end_matches('/') == issuer.trim_end_matches('/')
    }

    /// Whether these claims have the rule's subject or group. The caller checks their issuer and audience.
    pub fn admits(&self, claims: &Value) -> bool {
        match (&self.subject, &self.group) {
            (Some(pattern), None) => claims["sub"].as_str().is_some_and(|sub| matches_pattern(pattern, sub)),
            (None, Some(group)) => has_group(claims, group),
            _ => false,
        }
    }

    /// The ID of this rule on a key. It does not depend on how the issuer's keys are obtained, so that those can be replaced.
    pub fn id(&self, key: &str) -> BucketId {
        let identity = (key, self.issuer.trim_end_matches('/'), &self.audience, &self.subject, &self.group);
        let hash = Hash::of(serde_json::json!(["hayloft key trust", identity]).to_string().as_bytes());
        BucketId(std::array::from_fn(|at| hash.as_bytes()[at]))
    }

    /// Such as `the subject repo:acme/app:* of https://issuer.example (audience hayloft)`.
    pub fn describe(&self) -> String {
        let (kind, name) = match (&self.subject, &self.group) {
            (Some(subject), _) => ("subject", subject.as_str()),
            (None, group) => ("group", group.as_deref().unwrap_or_default()),
        };
        let source = match (&self.jwks, &self.ca) {
            (Some(_), _) => ", with given keys",
            (None, Some(_)) => ", with a private CA",
            (None, None) => "",
        };
        format!("the {kind} {name} of {} (audience {}{source})", self.issuer, self.audience)
    }
}

impl KeyTrust {
    pub fn id(&self) -> BucketId {
        self.rule.id(&self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn rule(issuer: &str, subject: &str) -> TrustRule {
        TrustRule {
            issuer: issuer.into(),
            audience: "s3".into(),
            subject: Some(subject.into()),
            ..TrustRule::default()
        }
    }

    #[test]
    fn a_pattern_covers_the_whole_subject() {
        for (pattern, subject, is_match) in [
            ("repo:acme/app:*", "repo:acme/app:ref:refs/heads/main", true),
            ("repo:acme/app:*", "repo:acme/app2:ref", false),
            ("repo:acme/*:ref:main", "repo:acme/x:ref:main", true),
            ("repo:acme/*:ref:main", "repo:acme/x:ref:main2", false),
            ("a*b*c*d", "abcd", true),
            ("a*b*c*d", "acbd", false),
            ("ab*ba", "aba", false),
            ("app", "App", false),
        ] {
            assert_eq!(rule("", pattern).admits(&json!({"sub": subject})), is_match, "{pattern} {subject}");
        }
        assert!(!rule("", "*").admits(&json!({"sub": ["a"]})));
    }

    #[test]
    fn a_wildcard_must_follow_an_owner() {
        for wide in [
            "*",
            "repo:*",
            "repo:acme*",
            "repo:*/app:*",
            "repo:/*",
            "*:ref:main",
            "system:serviceaccount:*:app",
        ] {
            assert!(rule("", wide).is_wide(), "{wide}");
        }
        for narrow in ["anna", "repo:acme/*", "project_path:acme/app:*", "system:serviceaccount:shop:*"] {
            assert!(!rule("", narrow).is_wide(), "{narrow}");
        }
    }

    #[test]
    fn an_issuer_cannot_be_intercepted() {
        for url in [
            "https://login.example",
            "https://a.example:8443/realms/chez léa/",
            "http://127.0.0.1:9",
            "http://[::1]",
        ] {
            assert_eq!(rule(url, "a").check(), Ok(()), "{url}");
        }
        for url in
            ["login.example", "http://login.example", "http://localhost@a.example", "https://", "https://a?b"]
        {
            assert_eq!(rule(url, "a").check(), Err(InvalidTrust::Issuer), "{url}");
        }
        let with_keys =
            |key| TrustRule { jwks: Some(json!({"keys": [key]}).to_string()), ..rule("kubernetes", "a") };
        assert_eq!(with_keys(json!({"kty": "RSA"})).check(), Ok(()));
        assert_eq!(with_keys(json!({"kty": "oct", "k": "c2VjcmV0"})).check(), Err(InvalidTrust::KeySet));
    }
}
