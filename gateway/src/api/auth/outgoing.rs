//! Signs outgoing requests to other stores.

use super::canonical::{CanonicalForm, Signable, canonical_request};
use super::error::Signed;
use super::sigv4::{ALGORITHM, Credential, SigningKeys};
use crate::http::query::Query;
use crate::http::{date, percent};
use http::{HeaderName, HeaderValue, Request, header};

/// Bodies are not hashed, to avoid reading them twice.
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

/// Signs with an access key of another store.
#[derive(Clone)]
pub struct Signer {
    pub access_key: String,
    pub secret: String,
    pub region: String,
    pub keys: SigningKeys,
}

impl Signer {
    /// Adds date and signature to a request whose URI is a path with its query.
    pub fn sign<B>(&self, request: &mut Request<B>, host: &str, now_secs: u64) {
        let date = date::amz(now_secs);
        let credential = Credential {
            access_key: self.access_key.clone(),
            date: date[..8].to_owned(),
            region: self.region.clone(),
            service: "s3".to_owned(),
        };
        let mut set = |name: &'static str, value: &str| {
            if let Ok(value) = HeaderValue::from_str(value) {
                request.headers_mut().insert(HeaderName::from_static(name), value);
            }
        };
        set("x-amz-date", &date);
        set("x-amz-content-sha256", UNSIGNED);
        let ours = request.headers().keys().map(HeaderName::as_str).filter(|name| name.starts_with("x-amz-"));
        let mut names: Vec<&str> = ours.chain(["host"]).collect();
        names.sort_unstable();
        let path = percent::decode(request.uri().path(), false).unwrap_or_default();
        let signable = Signable {
            method: request.method().as_str(),
            raw_path: request.uri().path(),
            path: &path,
            query: &Query::parse(request.uri().query().unwrap_or_default()).unwrap_or_default(),
            headers: request.headers(),
            host,
        };
        // Cannot fail: every signed header is present.
        let canonical =
            canonical_request(signable, CanonicalForm::Encoded, &names, UNSIGNED).unwrap_or_default();
        let signed = Signed::new(canonical, now_secs, &credential);
        let signature = self.keys.derive(&self.secret, &credential).sign(&signed.string_to_sign);
        let text = format!(
            "{ALGORITHM} Credential={}/{}, SignedHeaders={}, Signature={signature}",
            self.access_key,
            credential.scope(),
            names.join(";")
        );
        if let Ok(text) = HeaderValue::from_str(&text) {
            request.headers_mut().insert(header::AUTHORIZATION, text);
        }
    }
}
