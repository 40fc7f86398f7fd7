//! AssumeRoleWithWebIdentity: finds the access key that trusts the holder of a token.
//!
//! A token only selects among the stored trusts. Whether one has its subject is told only after its signature is verified.

use crate::auth::session::Origin;
use crate::auth::{self, KeyLookup as _};
use crate::identity::jwt::Jwt;
use crate::identity::{Issuers, VerifyError};
use crate::s3::error::{Code, S3Error, S3Result};
use futures::future::join_all;
use hayloft_common::boxed;
use hayloft_common::schema::KeyRow;
use hayloft_common::schema::setting::key_trust::{KeyTrust, MAX_CLAIM, claim_values};
use hayloft_gateway_data::{Freshness, Gateway};
use hayloft_gateway_http::access_log;
use hayloft_gateway_http::attribution::{self, KeyStatus};
use hayloft_gateway_http::query::Query;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

pub(super) const ACTION: &str = "AssumeRoleWithWebIdentity";
pub(super) const TOKEN: &str = "WebIdentityToken";
/// In bytes, as in AWS.
const TOKEN_LENGTH: RangeInclusive<usize> = 4..=20_000;
/// How far the issuer's clock may be ahead, in seconds.
const MAX_SKEW: f64 = 300.0;

pub(super) struct Grant {
    pub(super) key: Arc<KeyRow>,
    pub(super) trust: Arc<KeyTrust>,
    pub(super) origin: Origin,
}

fn invalid(reason: impl std::fmt::Display) -> S3Error {
    S3Error::new(Code::InvalidIdentityToken, format!("The web identity token is not valid: {reason}."))
}

/// The ID or name of the key in `RoleArn`.
fn role_of(form: &Query) -> Option<&str> {
    let arn = form.get("RoleArn").filter(|arn| !arn.is_empty())?;
    Some(arn.strip_prefix("arn:").and_then(|rest| rest.split_once('/')).map_or(arn, |(_, name)| name))
}

/// Returns the subject.
fn check_claims(claims: &Value, now_secs: u64) -> S3Result<&str> {
    let now = now_secs as f64;
    if claims["exp"].as_f64().ok_or_else(|| invalid("it has no expiry"))? <= now {
        return Err(S3Error::new(Code::ExpiredTokenException, "The web identity token has expired."));
    }
    if claims.get("nbf").is_some_and(|start| start.as_f64().is_none_or(|start| start > now + MAX_SKEW)) {
        return Err(invalid("it is for a later time"));
    }
    let subject = claims["sub"].as_str().filter(|subject| (1..=MAX_CLAIM).contains(&subject.len()));
    subject.ok_or_else(|| invalid(format_args!("it has no subject of 1 to {MAX_CLAIM} bytes")))
}

/// The trusts under whose keys the signature holds. One trust's keys never vouch for another's.
async fn verified(
    issuers: &Issuers,
    trusts: Vec<Arc<KeyTrust>>,
    token: &Jwt<'_>,
) -> S3Result<Vec<Arc<KeyTrust>>> {
    let mut by_source = BTreeMap::<_, Vec<&Arc<KeyTrust>>>::new();
    for trust in &trusts {
        by_source.entry((&trust.rule.jwks, &trust.rule.ca)).or_default().push(trust);
    }
    let results = join_all(by_source.values().map(|same| issuers.verify(&same[0].rule, token))).await;
    let (mut valid, mut failure) = (Vec::new(), None);
    for (same, result) in by_source.into_values().zip(results) {
        match result {
            Ok(()) => valid.extend(same.into_iter().cloned()),
            Err(error) => failure = Some(error),
        }
    }
    match failure.filter(|_| valid.is_empty()) {
        None => Ok(valid),
        Some(VerifyError::Invalid(reason)) => Err(invalid(reason)),
        Some(error) => {
            attribution::set_refusal(|| error.to_string());
            let text = "The gateway cannot fetch the keys of the token's issuer. Its log says why.";
            Err(S3Error::new(Code::IDPCommunicationError, text))
        }
    }
}

#[boxed]
pub(super) async fn verify(
    gateway: &Gateway,
    issuers: &Issuers,
    form: &Query,
    now_secs: u64,
) -> S3Result<Grant> {
    let text = form.get(TOKEN).unwrap_or_default().trim();
    if !TOKEN_LENGTH.contains(&text.len()) {
        let text =
            format!("{TOKEN} must have {} to {} characters.", TOKEN_LENGTH.start(), TOKEN_LENGTH.end());
        return Err(S3Error::new(Code::ValidationError, text));
    }
    let token = Jwt::parse(text).ok_or_else(|| invalid("it is not a signed JWT"))?;
    let mut trusts = gateway.control.trusts(Freshness::Reported).await?;
    trusts.retain(|trust| token.claims["iss"].as_str().is_some_and(|issuer| trust.rule.has_issuer(issuer)));
    if trusts.is_empty() {
        return Err(invalid(format_args!("no access key trusts its issuer, {}", token.claims["iss"])));
    }
    let (role, keys) = (role_of(form), gateway.control.key_listing(Freshness::Reported).await?);
    // An ID takes precedence over another key's name.
    let is_id = trusts.iter().any(|trust| role == Some(trust.key.as_str()));
    let is_requested = |trust: &KeyTrust| {
        let has_name = |role| keys.get(trust.key.as_bytes()).is_some_and(|key| key.name.value == role);
        role.is_none_or(|role| if is_id { trust.key == role } else { has_name(role) })
    };
    if let Some(trust) = trusts.iter().find(|trust| role.is_some() && is_requested(trust)) {
        attribution::set_key(&trust.key, KeyStatus::Exists);
    }
    let choose = async {
        trusts.retain(|trust| {
            claim_values(&token.claims, "aud").any(|audience| audience == trust.rule.audience)
        });
        if trusts.is_empty() {
            // The token is not verified yet, so its text stays out of the key's refusals.
            attribution::set_refusal(|| "the web identity token has another audience".to_owned());
            return Err(invalid(format_args!(
                "no trust of its issuer has its audience, {}",
                token.claims["aud"]
            )));
        }
        let subject = check_claims(&token.claims, now_secs)?;
        let is_wanted = |trust: &Arc<KeyTrust>| is_requested(trust) && trust.rule.admits(&token.claims);
        // The others only decide which error a token gets that none admits. Their keys must not hide why a wanted trust fails.
        if trusts.iter().any(is_wanted) {
            trusts.retain(is_wanted);
        }
        let mut trusts = verified(issuers, trusts, &token).await?;
        access_log::annotate(|request| request.subject = Some(subject.to_owned()));
        trusts.retain(is_wanted);
        if trusts.iter().any(|trust| trust.key != trusts[0].key) {
            let text = "Several access keys trust this identity. Give the ID of one: RoleArn=arn:aws:iam::000000000000:role/ID.";
            return Err(S3Error::new(Code::ValidationError, text));
        }
        for trust in trusts {
            let origin = Origin::new(&trust, subject);
            if let Some(key) = gateway.find(&trust.key).await?
                && gateway.is_trusted(&key.id, &origin).await?
            {
                auth::note_authenticated(&key.id, Some(&origin));
                return Ok(Grant { key, trust, origin });
            }
        }
        let key = role.map_or("no access key".to_owned(), |role| format!("no access key `{role}`"));
        Err(S3Error::access_denied(format!(
            "Not authorized to perform sts:{ACTION}: {key} is valid and trusts the subject `{subject}`."
        )))
    };
    choose.await.inspect_err(|error| attribution::set_refusal(|| error.message.clone()))
}
