//! Signed JSON Web Tokens: choosing the key, and verifying the signature. The caller checks the claims.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;

#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    #[error("its algorithm {0:?} is not allowed")]
    Algorithm(String),
    #[error("its header has an unsupported `{0}`")]
    Header(&'static str),
    #[error("No matching key is published by the provider")]
    NoMatchingKey,
    #[error("Signature verification failed")]
    Signature,
}

pub struct Jwt<'a> {
    header: Value,
    /// Untrusted until [`Jwt::verify`] succeeds.
    pub claims: Value,
    signed: &'a str,
    signature: &'a str,
}

impl<'a> Jwt<'a> {
    pub fn parse(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let json = |part| serde_json::from_slice(&decode(part)?).ok();
        Some(Self {
            header: json(header)?,
            claims: json(claims)?,
            signed,
            signature: signature.trim_end_matches('='),
        })
    }

    pub fn algorithm(&self) -> &str {
        self.header["alg"].as_str().unwrap_or_default()
    }

    /// Refuses what no published key could verify, so that an issuer is not contacted for it.
    pub(super) fn check_is_asymmetric(&self) -> Result<(), JwtError> {
        match self.verify(&[], None) {
            Err(JwtError::NoMatchingKey) => Ok(()),
            other => other,
        }
    }

    /// Verifies an HMAC with `secret`, and any other signature with the `published` JSON Web Keys. A published key is never an HMAC key,
    /// because anyone can read it.
    pub fn verify(&self, published: &[Value], secret: Option<&str>) -> Result<(), JwtError> {
        self.check_header()?;
        let not_allowed = || JwtError::Algorithm(self.algorithm().chars().take(16).collect());
        let algorithm: Algorithm = self.algorithm().parse().map_err(|_| not_allowed())?;
        let keys: Vec<_> = if matches!(algorithm, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512) {
            DecodingKey::from_secret(secret.ok_or_else(not_allowed)?.as_bytes()).into_iter().collect()
        } else {
            published.iter().filter(|key| self.may_be_signed_by(key)).filter_map(public_key).collect()
        };
        if keys.is_empty() {
            return Err(JwtError::NoMatchingKey);
        }
        let verify =
            |key| jsonwebtoken::crypto::verify(self.signature, self.signed.as_bytes(), key, algorithm);
        if keys.iter().any(|key| matches!(verify(key), Ok(true))) { Ok(()) } else { Err(JwtError::Signature) }
    }

    /// Refuses tokens of another type, such as access tokens, nested ones, and those with extensions that a reader must understand.
    fn check_header(&self) -> Result<(), JwtError> {
        let media_type = self.header["typ"].as_str().unwrap_or("jwt").to_ascii_lowercase();
        if !matches!(media_type.trim_start_matches("application/"), "jwt" | "jose") {
            return Err(JwtError::Header("typ"));
        }
        let unsupported = ["cty", "crit"].into_iter().find(|name| !self.header[name].is_null());
        unsupported.map_or(Ok(()), |name| Err(JwtError::Header(name)))
    }

    fn may_be_signed_by(&self, key: &Value) -> bool {
        (self.header["kid"].is_null() || self.header["kid"] == key["kid"])
            && (key["use"].is_null() || key["use"] == "sig")
            && (key["alg"].is_null() || key["alg"] == self.header["alg"])
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// `None` for a key of an unknown type, which must not make the provider's other keys unusable.
fn public_key(key: &Value) -> Option<DecodingKey> {
    let field = |name: &str| Some(key[name].as_str()?.trim_end_matches('='));
    // Some providers write a leading zero, which AWS-LC refuses.
    let integer =
        |name| Some(decode(field(name)?)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>());
    match field("kty")? {
        "RSA" => Some(DecodingKey::from_rsa_raw_components(&integer("n")?, &integer("e")?)),
        "EC" => DecodingKey::from_ec_components(field("x")?, field("y")?).ok(),
        "OKP" => DecodingKey::from_ed_components(field("x")?).ok(),
        _ => None,
    }
}
