//! Verifies the POST policy and the signature of a browser-based upload (POST Object).

use super::error::{AuthError, names_customer_key};
use super::payload::Payload;
use super::sigv2;
use super::sigv4::{ALGORITHM, Credential, SigningKey, equal, parse_signature};
use super::verify::{AuthConfig, AuthSource, Caller, KeyLookup, SignatureVersion, credentials_of};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_gateway_http::date;
use jiff::Timestamp;
use serde_json::Value;
use std::ops::RangeInclusive;

/// Fields that need no policy condition.
const EXEMPT_FIELDS: [&str; 5] = ["policy", "x-amz-signature", "signature", "awsaccesskeyid", "file"];

/// The form fields that precede the file, in request order, with lower-case names.
pub type Fields = Vec<(String, String)>;

/// Why a form is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    #[error("Invalid Policy: {0}.")]
    Malformed(String),
    #[error("Invalid according to Policy: Policy expired.")]
    Expired,
    #[error("Invalid according to Policy: Policy Condition failed: {0}")]
    Failed(String),
    #[error("Invalid according to Policy: Extra input fields: {0}")]
    Extra(String),
}

pub fn field<'a>(fields: &'a Fields, name: &str) -> Option<&'a str> {
    fields.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
}

/// The signature of a form.
#[derive(Debug)]
pub struct Signed<'a> {
    access_key: String,
    kind: Kind,
    signature: String,
    policy: &'a str,
    token: Option<&'a str>,
}

#[derive(Debug)]
enum Kind {
    /// As secure as version 4 here: the policy covers all fields.
    Version2,
    Version4(Credential),
}

impl<'a> Signed<'a> {
    /// `None` if the form is unsigned.
    pub fn of(fields: &'a Fields) -> Result<Option<Self>, AuthError> {
        let malformed = |text: &str| AuthError::MalformedQuery(text.to_owned());
        let Some(policy) = field(fields, "policy") else { return Ok(None) };
        let token = field(fields, "x-amz-security-token");
        if let Some(signature) = field(fields, "signature") {
            let id = field(fields, "awsaccesskeyid");
            let id =
                id.ok_or_else(|| malformed("The form has a signature but no field `AWSAccessKeyId`."))?;
            let (access_key, signature) = (id.to_owned(), signature.to_owned());
            return Ok(Some(Self { access_key, kind: Kind::Version2, signature, policy, token }));
        }
        let get = |name: &str| {
            field(fields, name)
                .ok_or_else(|| malformed(&format!("The form has a policy but no field `{name}`.")))
        };
        if get("x-amz-algorithm")? != ALGORITHM {
            return Err(AuthError::UnsupportedMechanism);
        }
        let credential = Credential::parse(get("x-amz-credential")?)
            .ok_or_else(|| malformed("The field `x-amz-credential` is mal-formed."))?;
        let signature = parse_signature(get("x-amz-signature")?)
            .ok_or_else(|| malformed("The field `x-amz-signature` is not 64 hexadecimal digits."))?;
        let day = date::parse_amz(get("x-amz-date")?).map(|secs| date::amz(secs)[..8].to_owned());
        if credential.service != "s3" || day.as_deref() != Some(credential.date.as_str()) {
            return Err(malformed("The date in `x-amz-credential` does not match `x-amz-date`."));
        }
        let access_key = credential.access_key.clone();
        Ok(Some(Self { access_key, kind: Kind::Version4(credential), signature, policy, token }))
    }

    /// Verifies the signature and returns the signer.
    pub async fn authenticate(
        &self,
        config: &AuthConfig,
        now_secs: u64,
        keys: &dyn KeyLookup,
    ) -> Result<Caller, AuthError> {
        if matches!(self.kind, Kind::Version2) && !config.version_2 {
            return Err(AuthError::UnsupportedMechanism);
        }
        let (key, session, secret) = credentials_of(now_secs, &self.access_key, self.token, keys).await?;
        if !self.is_signed_by(secret.as_deref().unwrap_or(&key.secret)) {
            return Err(AuthError::BadSignatureWithoutDetails { access_key: self.access_key.clone() });
        }
        let version =
            if matches!(self.kind, Kind::Version2) { SignatureVersion::V2 } else { SignatureVersion::V4 };
        Ok(Caller {
            key: Some(key),
            session,
            payload: Payload::Unsigned,
            auth_source: AuthSource::Form,
            signature: Some(version),
        })
    }

    fn is_signed_by(&self, secret: &str) -> bool {
        let expected = match &self.kind {
            Kind::Version2 => sigv2::sign(secret, self.policy),
            Kind::Version4(credential) => SigningKey::derive(secret, credential).sign(self.policy),
        };
        equal(&expected, &self.signature)
    }
}

/// Checks a form against its policy. Returns the allowed file sizes.
pub fn check(fields: &Fields, bucket: &str, now_ms: u64) -> Result<RangeInclusive<u64>, FormError> {
    let malformed = |text: &str| FormError::Malformed(text.to_owned());
    let text = BASE64.decode(field(fields, "policy").unwrap_or_default());
    let text = text.map_err(|_| malformed("it is not base64"))?;
    let policy: Value = serde_json::from_slice(&text)
        .map_err(|error| FormError::Malformed(format!("invalid JSON: {error}")))?;
    let expiration = policy["expiration"].as_str().filter(|text| !text.contains(' '));
    let expiration = expiration.and_then(|text| text.parse::<Timestamp>().ok());
    let expiration =
        expiration.ok_or_else(|| malformed("its expiration is missing or is not a valid date"))?;
    if expiration.as_millisecond() < i64::try_from(now_ms).unwrap_or(i64::MAX) {
        return Err(FormError::Expired);
    }
    let conditions =
        policy["conditions"].as_array().ok_or_else(|| malformed("its conditions are missing"))?;
    let mut size = 0..=u64::MAX;
    let mut covered_fields = Vec::new();
    let value_of = |name: &str| if name == "bucket" { Some(bucket) } else { field(fields, name) };
    for condition in conditions {
        let (kind, name, expected) = match condition {
            Value::Object(pair) if pair.len() == 1 => {
                let (name, expected) = pair.iter().next().ok_or_else(|| malformed("a condition is empty"))?;
                ("eq".to_owned(), name.to_ascii_lowercase(), expected)
            }
            Value::Array(parts) => match &parts[..] {
                [Value::String(kind), from, to] if kind.eq_ignore_ascii_case("content-length-range") => {
                    let number = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
                    let bounds = number(from).zip(number(to));
                    let (from, to) =
                        bounds.ok_or_else(|| malformed("content-length-range requires two numbers"))?;
                    size = from.max(*size.start())..=to.min(*size.end());
                    continue;
                }
                [Value::String(kind), Value::String(name), expected] => {
                    let name = name
                        .strip_prefix('$')
                        .ok_or_else(|| malformed("a condition's field name must start with `$`"))?;
                    (kind.to_ascii_lowercase(), name.to_ascii_lowercase(), expected)
                }
                _ => return Err(malformed("a condition must have three elements")),
            },
            _ => return Err(malformed("a condition is neither an object with one field nor a list")),
        };
        let expected = expected.as_str().ok_or_else(|| malformed("a condition's value must be a string"))?;
        let actual = value_of(&name).unwrap_or_default();
        let is_met = match kind.as_str() {
            "eq" => actual == expected,
            // The field may list several content types.
            "starts-with" if name == "content-type" => {
                actual.split(',').all(|media_type| media_type.trim().starts_with(expected))
            }
            "starts-with" => actual.starts_with(expected),
            _ => return Err(FormError::Malformed(format!("unknown condition `{kind}`"))),
        };
        if !is_met {
            let redacted = if names_customer_key(&name) { name } else { condition.to_string() };
            return Err(FormError::Failed(redacted));
        }
        covered_fields.push(name);
    }
    // Checksum fields need no policy condition, because they can only make the upload fail.
    let is_exempt = |name: &str| {
        EXEMPT_FIELDS.contains(&name) || name.starts_with("x-ignore-") || name.starts_with("x-amz-checksum-")
    };
    // Require a bucket condition, or the policy would be valid for every bucket that the signing key can access.
    let mut names = fields.iter().map(|(name, _)| name.as_str()).chain(["bucket"]);
    match names.find(|name| !is_exempt(name) && !covered_fields.iter().any(|other| other == name)) {
        Some(name) => Err(FormError::Extra(name.to_owned())),
        None => Ok(size),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000;

    fn form(policy: &str, fields: &[(&str, &str)]) -> Fields {
        let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        fields.chain([("policy".to_owned(), BASE64.encode(policy))]).collect()
    }

    fn evaluate(conditions: &str, fields: &[(&str, &str)]) -> Result<RangeInclusive<u64>, FormError> {
        let policy = format!(r#"{{"expiration": "2030-01-01T00:00:00.000Z", "conditions": [{conditions}]}}"#);
        check(&form(&policy, fields), "photos", NOW)
    }

    #[test]
    fn policy_conditions_are_enforced() {
        let conditions = r#"{"bucket": "photos"}, ["starts-with", "$key", "user/"], {"acl": "public-read"},
            ["starts-with", "$Content-Type", "image/"], ["content-length-range", 1, "100"]"#;
        let fields = [("key", "user/a"), ("acl", "public-read"), ("content-type", "image/png")];
        assert_eq!(evaluate(conditions, &fields), Ok(1..=100));
        let evaluate_with = |name: &str, value: &'static str| {
            evaluate(conditions, &fields.map(|(n, v)| if n == name { (n, value) } else { (n, v) }))
        };
        for (name, value) in [("key", "other/a"), ("acl", "private"), ("content-type", "text/html")] {
            assert!(matches!(evaluate_with(name, value), Err(FormError::Failed(_))), "{name}");
        }
        assert_eq!(
            evaluate(r#"{"key": "a"}"#, &[("key", "a"), ("x-amz-meta-a", "1")]),
            Err(FormError::Extra("x-amz-meta-a".into()))
        );
        assert!(
            evaluate(r#"{"bucket": "photos"}, {"key": "a"}"#, &[("key", "a"), ("x-ignore-me", "1")]).is_ok()
        );
        assert_eq!(evaluate(r#"{"key": "a"}"#, &[("key", "a")]), Err(FormError::Extra("bucket".into())));
        assert!(matches!(evaluate(r#"{"bucket": "videos"}"#, &[]), Err(FormError::Failed(_))));
    }

    #[test]
    fn malformed_and_expired_policies_are_rejected() {
        for text in [
            "{",
            "{}",
            r#"{"expiration": "soon", "conditions": []}"#,
            r#"{"expiration": "2030-01-01T00:00:00Z"}"#,
            r#"{"expiration": "2030-01-01T00:00:00Z", "conditions": [["eq", "key", "a"]]}"#,
            r#"{"expiration": "2030-01-01T00:00:00Z", "conditions": [["ends-with", "$key", "a"]]}"#,
            r#"{"expiration": "2030-01-01T00:00:00Z", "conditions": ["a"]}"#,
        ] {
            assert!(matches!(check(&form(text, &[]), "b", NOW), Err(FormError::Malformed(_))), "{text}");
        }
        let old = r#"{"expiration": "2020-01-01T00:00:00Z", "conditions": []}"#;
        assert_eq!(check(&form(old, &[]), "b", NOW), Err(FormError::Expired));
    }
}
