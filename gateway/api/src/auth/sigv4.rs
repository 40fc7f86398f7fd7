//! The parts of signature version 4 that only verification needs: parsing the `Authorization` header, and a cache of signing keys.

use super::error::AuthError;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::Arc;

pub use hayloft_proto::http::sigv4::{ALGORITHM, Credential, SigningKey, hmac, sha256_hex};

/// A parsed `Authorization: AWS4-HMAC-SHA256 …` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authorization {
    pub credential: Credential,
    /// Lower case, sorted, without duplicates.
    pub signed_headers: Vec<String>,
    /// 64 hex digits.
    pub signature: String,
}

impl Authorization {
    pub fn parse(header: &str) -> Result<Self, AuthError> {
        let Some(rest) = header.strip_prefix(ALGORITHM).filter(|rest| rest.starts_with([' ', '\t'])) else {
            return Err(AuthError::UnsupportedMechanism);
        };
        let malformed = |what: &str| AuthError::MalformedHeader(what.to_owned());
        let (mut credential, mut signed_headers, mut signature) = (None, None, None);
        for piece in rest.split(',') {
            let (name, value) =
                piece.trim().split_once('=').ok_or_else(|| malformed("a component has no '='."))?;
            let slot = match name {
                "Credential" => &mut credential,
                "SignedHeaders" => &mut signed_headers,
                "Signature" => &mut signature,
                _ => return Err(malformed("it has an unknown component.")),
            };
            if slot.replace(value).is_some() {
                return Err(malformed("a component is given twice."));
            }
        }
        let credential = credential.ok_or_else(|| malformed("Credential is missing."))?;
        let signed_headers = signed_headers.ok_or_else(|| malformed("SignedHeaders is missing."))?;
        let signature = signature.ok_or_else(|| malformed("Signature is missing."))?;
        Ok(Self {
            credential: Credential::parse(credential).ok_or_else(|| {
                malformed(
                    "the Credential is mal-formed; expecting \"<YOUR-AKID>/YYYYMMDD/REGION/SERVICE/aws4_request\".",
                )
            })?,
            signed_headers: parse_signed_headers(signed_headers)
                .ok_or_else(|| malformed("SignedHeaders must be unique lower-case names that include host."))?,
            signature: parse_signature(signature)
                .ok_or_else(|| malformed("the Signature is not 64 hexadecimal digits."))?,
        })
    }
}

/// Parses and sorts `host;x-amz-date`. Names must be lower case, unique and include `host`.
pub fn parse_signed_headers(text: &str) -> Option<Vec<String>> {
    let mut names: Vec<String> = text.split(';').map(str::to_owned).collect();
    names.sort_unstable();
    let valid =
        names.iter().all(|n| !n.is_empty() && !n.bytes().any(|b| b.is_ascii_uppercase() || b <= b' '))
            && names.windows(2).all(|pair| pair[0] != pair[1])
            && names.iter().any(|n| n == "host");
    valid.then_some(names)
}

/// Accepts 64 hex digits.
pub fn parse_signature(text: &str) -> Option<String> {
    (text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit())).then(|| text.to_ascii_lowercase())
}

/// An LRU cache of signing keys, with their secrets. Each key is valid for a day.
#[derive(Debug, Clone)]
pub struct SigningKeys(Arc<Mutex<LruCache<Credential, (String, SigningKey)>>>);

impl Default for SigningKeys {
    fn default() -> Self {
        const CAPACITY: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
        Self(Arc::new(Mutex::new(LruCache::new(CAPACITY))))
    }
}

impl SigningKeys {
    /// As [`SigningKey::derive`].
    pub fn derive(&self, secret: &str, credential: &Credential) -> SigningKey {
        if let Some((cached_secret, key)) = self.0.lock().get(credential)
            && cached_secret == secret
        {
            return key.clone();
        }
        let key = SigningKey::derive(secret, credential);
        self.0.lock().put(credential.clone(), (secret.to_owned(), key.clone()));
        key
    }
}

/// Constant-time comparison.
pub fn equal(expected: &str, provided: &str) -> bool {
    expected.len() == provided.len()
        && expected.bytes().zip(provided.bytes()).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEADER: &str = "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,SignedHeaders=host;range;x-amz-date, Signature=fe5f80f77d5fa3beca038a248ff027d0445342fe2855ddc963176630326f1024";

    #[test]
    fn aws_example_header_parses() {
        let parsed = Authorization::parse(HEADER).unwrap();
        assert_eq!(parsed.credential.access_key, "AKIAIOSFODNN7EXAMPLE");
        assert_eq!(parsed.credential.scope(), "20130524/us-east-1/s3/aws4_request");
        assert_eq!(parsed.signed_headers, ["host", "range", "x-amz-date"]);
        assert!(parsed.signature.starts_with("fe5f"));
    }

    #[test]
    fn signing_keys_are_cached_by_secret_and_scope() {
        let (keys, today) = (SigningKeys::default(), Authorization::parse(HEADER).unwrap().credential);
        let tomorrow = Credential { date: "20130525".into(), ..today.clone() };
        for (secret, credential) in
            [("a", &today), ("a", &today), ("b", &today), ("a", &today), ("a", &tomorrow)]
        {
            assert_eq!(
                keys.derive(secret, credential).sign("text"),
                SigningKey::derive(secret, credential).sign("text")
            );
        }
    }

    #[test]
    fn malformed_headers_are_refused_with_a_reason() {
        for (from, to) in [
            ("Credential=", "Credentials="),
            ("/aws4_request", "/aws5_request"),
            ("20130524", "2013"),
            ("host;range", "range"),
            ("host;range", "host;Range"),
            ("host;range", "host;host"),
            ("fe5f80", "fe5f8"),
            ("fe5f80", "ze5f80"),
            (",SignedHeaders=host;range;x-amz-date", ""),
            (", Signature", ",Signature=00, Signature"),
        ] {
            let error = Authorization::parse(&HEADER.replace(from, to)).unwrap_err();
            assert!(matches!(error, AuthError::MalformedHeader(_)), "{to}: {error:?}");
        }
        for other in ["AWS AKID:signature", "Basic abc", "Bearer x", "", "AWS4-HMAC-SHA256x Credential=a"] {
            assert!(matches!(Authorization::parse(other), Err(AuthError::UnsupportedMechanism)), "{other}");
        }
    }

    #[test]
    fn signature_comparison_checks_every_byte_and_the_length() {
        assert!(equal("ab", "ab"));
        assert!(!equal("ab", "ac"));
        assert!(!equal("ab", "abc"));
    }

    proptest! {
        #[test]
        fn arbitrary_header_does_not_panic(text in any::<String>()) {
            let _ = Authorization::parse(&text);
            let _ = Authorization::parse(&format!("{ALGORITHM} {text}"));
        }
    }
}
